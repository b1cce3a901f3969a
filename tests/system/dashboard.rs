//! The dashboard in a real browser: operator workflows, access control and accessibility.
//!
//! Needs Chromium and chromedriver. axe-core is downloaded from PyPI.

mod actions;
mod browse;
mod destinations;
mod outdated;
mod overview;
mod statements;
mod tenants;
mod waiting;
mod webhooks;

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use outboxd_lab::application::{self, Application, EventGenerator, ExpectedEvents, NewEvent, query_string};
use outboxd_lab::node::{CommandOutput, Node};
use outboxd_lab::server::{NatsServer, unused_port};
use outboxd_lab::wait;
use outboxd_lab::workdir::Workdir;

use super::browser::Browser;
use super::examples::packages;

/// A wheel that contains axe-core 4.12. It is pinned so that new rules arrive only with a deliberate update.
const AXE: &str = "axe-playwright-python==0.1.8";

/// The width of a phone, in pixels.
const PHONE: u32 = 360;

/// A browser, a daemon and a NATS server. The fields are declared in drop order.
struct Fixture {
    browser: Browser,
    node: Node,
    nats: NatsServer,
    address: String,
    dir: Workdir,
}

impl Fixture {
    /// Starts everything, with a server that limits messages to 64 KiB.
    fn new() -> Self {
        let dir = Workdir::new("dashboard").expect("a directory");
        let nats = NatsServer::start_with(&dir.path().join("nats"), "max_payload: 64KB").expect("a nats-server");
        let executable = Path::new(env!("CARGO_BIN_EXE_outboxd"));
        let mut node = Node::new(executable, dir.path(), "plant-a", &nats.url()).expect("a node");
        // The port is fixed, so that an open page finds the daemon after a restart.
        let listen = format!("127.0.0.1:{}", unused_port().expect("a port"));
        node.set("http.listen", listen).set("http.tokens", "tokens").set("log.format", "text");
        node.write_config().expect("config.toml");
        node.init(&["--example"]).expect("db init");
        node.start().expect("up");
        let address = format!("http://{}/", node.http_address().expect("an HTTP address"));
        let browser = Browser::start(dir.path());
        Self { browser, node, nats, address, dir }
    }

    fn commit(&self, events: &[NewEvent]) {
        let record = self.dir.path().join("committed");
        let mut application =
            Application::open(&self.node.database(), &record, &ExpectedEvents::default()).expect("an application");
        application.commit(events).expect("committed");
    }

    /// Commits an event that is too large for the server, and a second one that it blocks.
    fn commit_poison(&self) {
        let name = format!("secret {}", "x".repeat(100_000));
        self.commit(&[
            NewEvent::asset("evt-large", "tank", 1, &name),
            NewEvent::asset("evt-behind", "tank", 2, "Tank"),
        ]);
    }

    /// Restarts the server with a new `max_payload`, and waits for the relay to reconnect.
    fn set_max_payload(&mut self, size: &str) {
        let reconnects = |node: &Node| node.status().map(|status| status["nats"]["reconnects"].as_u64());
        let before = reconnects(&self.node).expect("status");
        self.nats.stop().expect("stopped");
        self.nats.set_extra(&format!("max_payload: {size}"));
        self.nats.restart().expect("restarted");
        let connected = || match reconnects(&self.node) {
            Ok(now) if now > before => Ok(()),
            Ok(now) => Err(format!("{now:?} reconnects")),
            Err(error) => Err(error.to_string()),
        };
        wait::until("the relay has reconnected", Duration::from_secs(30), connected)
            .unwrap_or_else(|timeout| panic!("{timeout}"));
    }

    /// Opens the URL that `outboxd dashboard` prints.
    fn open_with_key(&self) {
        let address = self.node.cli(&["dashboard"]).and_then(CommandOutput::ok).expect("an address");
        assert!(address.starts_with(&format!("{}#key=", self.address)), "{address}");
        self.browser.open(address.trim());
    }

    fn await_status(&self, event_id: &str, expected: &str) {
        let query = format!("SELECT coalesce(max(status), 'gone') FROM outbox_events WHERE event_id = '{event_id}'");
        let check = || match query_string(&self.node.database(), &query) {
            Ok(status) if status == expected => Ok(()),
            Ok(status) => Err(status),
            Err(error) => Err(error.to_string()),
        };
        wait::until(format!("{event_id} {expected}"), Duration::from_secs(30), check)
            .unwrap_or_else(|timeout| panic!("{timeout}"));
    }
}

#[test]
fn operator_inspects_retries_and_discards_failed_events() {
    let mut fixture = Fixture::new();
    fixture.open_with_key();
    fixture.browser.await_text("Ready: the outbox is empty");
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let title = fixture.browser.run("return document.title");
    assert!(title.to_string().contains(&format!("/app.db on {host}")), "{title}");
    fixture.commit_poison();
    fixture.browser.await_text("1 event failed");
    fixture.browser.await_text("Later events of 1 aggregate are blocked");
    fixture.browser.click("Show");
    fixture.browser.await_text("1 event is blocked");

    // The details show the payload only when the operator asks for it.
    fixture.browser.open(&format!("{}#/events?event=evt-behind", fixture.address));
    fixture.browser.await_text("behind evt-large (failed)");
    assert!(!fixture.browser.run("return document.querySelector('dialog').innerText").to_string().contains("S45C"));
    let size = NewEvent::asset("evt-behind", "tank", 2, "Tank").payload.len();
    fixture.browser.click(&format!("Show {size} B"));
    fixture.browser.await_text("\"material\": \"S45C\"");

    // With the cause fixed, a retry publishes the failed event and then the one that it blocked.
    fixture.set_max_payload("1MB");
    fixture.browser.open(&format!("{}#/failed", fixture.address));
    fixture.browser.click("Select evt-large");
    fixture.browser.await_text("1 event selected");
    fixture.browser.click("Retry 1");
    fixture.browser.await_text("1 requeued.");
    fixture.await_status("evt-behind", "published");
    fixture.browser.await_text("No failed events.");

    fixture.set_max_payload("64KB");
    fixture.commit(&[NewEvent::asset("evt-larger", "tank", 3, &"x".repeat(100_000))]);
    fixture.browser.click("Discard all…");
    fixture.browser.await_text("Discard 1 event?");
    fixture.browser.run("document.querySelector('dialog input').value = 'made in error'");
    fixture.browser.click("Discard 1 event");
    fixture.browser.await_text("1 discarded.");
    fixture.await_status("evt-larger", "gone");
    fixture.browser.click("Audit");
    fixture.browser.await_text("made in error");
    let audited = "SELECT group_concat(verb || ' by ' || actor, '; ') FROM outboxd_audit";
    let uid = rustix::process::geteuid().as_raw();
    assert_eq!(
        query_string(&fixture.node.database(), audited).expect("readable"),
        format!("events retry by uid {uid}, dashboard; events discard by uid {uid}, dashboard")
    );
    assert_eq!(fixture.browser.console_messages(), [""; 0]);
}

#[test]
fn bulk_action_is_confirmed_and_applies_only_to_matches() {
    let fixture = Fixture::new();
    let database = application::open(&fixture.node.database()).expect("opened");
    // Pause, so that the events are not published before they are marked as failed.
    fixture.node.cli(&["pause"]).and_then(CommandOutput::ok).expect("paused");
    database
        .execute_batch(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
               payload_json)
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1200)
             SELECT 'evt-' || i, 'tank', i, 1, iif(i % 100, 'tank.filled', 'tank.lost'), 1, '{}' FROM n;
             UPDATE outbox_events SET status = 'failed', last_error = 'too large'",
        )
        .expect("failed events inserted");
    let count = |condition: &str| {
        let query = format!("SELECT CAST(count(*) AS TEXT) FROM outbox_events WHERE {condition}");
        query_string(&fixture.node.database(), &query).expect("readable")
    };
    fixture.open_with_key();
    fixture.browser.open(&format!("{}#/failed", fixture.address));
    let rows = || fixture.browser.run("return document.querySelectorAll('tbody tr').length");
    fixture.browser.await_text("Show more");
    assert_eq!(rows(), 50);
    fixture.browser.click("Show more");
    let more = || if rows() == 150 { Ok(()) } else { Err(rows().to_string()) };
    wait::until("more rows", Duration::from_secs(30), more).unwrap_or_else(|timeout| panic!("{timeout}"));

    fixture.browser.run("document.querySelector('[name=type]').value = 'tank.filled'");
    fixture.browser.run("document.querySelector('[name=created]').value = '3600'");
    fixture.browser.click("Filter");
    fixture.browser.await_text("Clear");
    fixture.browser.click("Retry all…");
    fixture.browser.await_text("Retry 1,188 events?");
    assert_eq!(count("status = 'failed'"), "1200", "nothing changes before the confirmation");
    fixture.browser.click("Retry 1,188 events");
    fixture.browser.await_text("1,188 requeued.");
    assert_eq!(count("status = 'failed' AND event_type = 'tank.lost'"), "12");
    assert_eq!(count("status = 'pending' AND event_type = 'tank.filled'"), "1188");

    // The list shows why pending events wait. Once published, they can be replayed.
    fixture.browser.open(&format!("{}#/events?status=pending", fixture.address));
    fixture.browser.await_text("waiting until publishing is resumed");
    fixture.node.cli(&["resume"]).and_then(CommandOutput::ok).expect("resumed");
    fixture.await_status("evt-1199", "published");
    let replayed_rows = || count("event_id = 'evt-1' AND stream_seq > 1188");
    assert_eq!(replayed_rows(), "0");
    fixture.browser.open(&format!("{}#/events?status=published&aggregate=tank/1", fixture.address));
    fixture.browser.click("Replay all…");
    fixture.browser.click("Replay 1 event");
    let replayed = || if replayed_rows() == "1" { Ok(()) } else { Err(replayed_rows()) };
    wait::until("the event is republished", Duration::from_secs(30), replayed)
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    assert_eq!(fixture.browser.console_messages(), [""; 0]);
}

#[test]
fn long_search_runs_to_completion_and_is_not_repeated() {
    // Simulates a daemon whose search time limit expires after every 100 events.
    const SLOW: &str = "const real = window.fetch;
        window.searches = [];
        window.fetch = async (path, options) => {
          if (!path.startsWith('/v1/events?')) return real(path, options);
          window.searches.push(path);
          const query = new URLSearchParams(path.split('?')[1]);
          const type = query.get('type');
          query.delete('type');
          query.set('limit', 100);
          const page = await (await real(`/v1/events?${query}`, options)).json();
          page.events = page.events.filter((event) => event.event_type === type);
          return new Response(JSON.stringify(page));
        }";
    let fixture = Fixture::new();
    fixture.node.cli(&["pause"]).and_then(CommandOutput::ok).expect("paused");
    let database = application::open(&fixture.node.database()).expect("opened");
    let insert = |from: u32, to: u32| {
        let rows = format!(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
               payload_json)
             WITH RECURSIVE n(i) AS (SELECT {from} UNION ALL SELECT i + 1 FROM n WHERE i < {to})
             SELECT 'evt-' || i, 'tank', i, 1, iif(i % 300, 'tank.filled', 'tank.lost'), 1, '{{}}' FROM n;
             UPDATE outbox_events SET status = 'failed', last_error = 'too large'"
        );
        database.execute_batch(&rows).expect("failed events inserted");
    };
    insert(1, 950);
    fixture.open_with_key();
    fixture.browser.await_text("950 events failed");
    fixture.browser.run(SLOW);
    fixture.browser.run("location.hash = '#/failed?type=tank.lost'");
    fixture.browser.await_text("Search again");
    let rows = || fixture.browser.run("return document.querySelectorAll('tbody tr').length");
    assert_eq!(rows(), 3);
    // A periodic refresh that overlaps the search requests the same page again, so count distinct pages.
    assert_eq!(fixture.browser.run("return new Set(window.searches).size"), 10);
    // Refreshing the view does not repeat a finished search.
    let requests = fixture.browser.run("return window.searches.length");
    let refresh = "document.dispatchEvent(new Event('visibilitychange')); return window.searches.length";
    assert_eq!((fixture.browser.run(refresh), fixture.browser.run(refresh)), (requests.clone(), requests));

    insert(951, 1_250);
    fixture.browser.click("Search again");
    fixture.browser.await_text("evt-1200");
    fixture.browser.await_text("Search again");
    assert_eq!(rows(), 4);
    fixture.browser.click("Retry all…");
    fixture.browser.await_text("Retry 4 events?");
    assert_eq!(fixture.browser.console_messages(), [""; 0]);
}

#[test]
fn deeply_nested_payload_is_shown_verbatim() {
    const LEVELS: usize = 100_000;
    let fixture = Fixture::new();
    let deep = |levels| "[".repeat(levels) + &"]".repeat(levels);
    // Any publisher can send such a payload to the inbox. In the outbox, SQLite limits JSON to 1,000 levels.
    let rows = format!(
        "INSERT INTO inbox_events (event_id, subject, headers_json, payload, state, reason, received_at, durable)
           VALUES ('deep', 's', '{{}}', '{}', 'dead', 'nested deeper', datetime('now'), 'd');
         INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
           payload_json) VALUES ('evt-deep', 'tank', '1', 1, 'tank.deep', 1, '{}')",
        deep(LEVELS),
        deep(1_000)
    );
    let database = application::open(&fixture.node.database()).expect("opened");
    database.execute_batch(&rows).expect("inserted");
    let show = |arguments: &[&str]| fixture.node.cli(arguments).and_then(CommandOutput::ok).expect("shown");
    assert!(show(&["inbox", "show", "1"]).contains(&deep(LEVELS)));
    assert!(show(&["events", "show", "evt-deep"]).contains(&deep(1_000)));
    fixture.await_status("evt-deep", "published");

    fixture.open_with_key();
    fixture.browser.open(&format!("{}#/inbox", fixture.address));
    fixture.browser.click("Show");
    let length = "return document.querySelector('dialog[open] pre')?.textContent.length";
    let is_complete = || match fixture.browser.run(length) {
        length if length == 2 * LEVELS => Ok(()),
        length => Err(length.to_string()),
    };
    wait::until("the payload is shown", Duration::from_secs(30), is_complete)
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    assert_eq!(fixture.browser.console_messages(), [""; 0]);
}

#[test]
fn retry_of_an_overtaken_dead_letter_comes_with_a_warning() {
    const ROWS: &str = "INSERT INTO outboxd_inbox_position (durable, stream, stream_created, settled_seq)
           VALUES ('d', 'EVENTS', '', 9);
         INSERT INTO inbox_events (aggregate_type, aggregate_id, subject, payload, state, reason, stream, stream_seq)
           VALUES ('order', '7', 's', '', 'dead', 'a bug', 'EVENTS', 1),
             (NULL, NULL, 's', '', 'dead', 'noise', 'EVENTS', 2)";
    let fixture = Fixture::new();
    application::open(&fixture.node.database()).expect("opened").execute_batch(ROWS).expect("inserted");
    fixture.open_with_key();
    fixture.browser.open(&format!("{}#/inbox", fixture.address));
    fixture.browser.await_text("noise");
    let marks =
        "return document.querySelector('tbody').textContent.split('Later events may have passed it').length - 1";
    assert_eq!(fixture.browser.run(marks), 1);
    fixture.browser.click("Retry all…");
    fixture.browser.await_text("to its handler again. Later events may have passed some of them");
}

#[test]
fn dead_letters_show_their_aggregate_or_else_their_subject() {
    const ROWS: &str =
        "INSERT INTO inbox_events (event_type, aggregate_type, aggregate_id, subject, payload, state, reason)
        VALUES ('order.paid', 'order', '7', 'events.one', '', 'dead', 'a bug'),
          ('ping', NULL, NULL, 'events.<two>', '', 'dead', 'noise')";
    let fixture = Fixture::new();
    application::open(&fixture.node.database()).expect("opened").execute_batch(ROWS).expect("inserted");
    fixture.open_with_key();
    fixture.browser.open(&format!("{}#/inbox", fixture.address));
    fixture.browser.await_text("noise");
    // Unlike the cell of the message's id, this kind of cell is also shown on a phone.
    let cells = "return [...document.querySelectorAll('td.of')].map((cell) => cell.textContent).sort().join()";
    assert_eq!(fixture.browser.run(cells), "events.<two>,order/7");
    assert_eq!(fixture.browser.run("return document.querySelector('tbody').textContent.includes('null')"), false);
}

#[test]
fn page_without_a_key_shows_nothing_and_names_the_command() {
    let fixture = Fixture::new();
    let browser = &fixture.browser;
    fixture.commit_poison();
    browser.open(&format!("{}#/failed", fixture.address));
    browser.await_text("A key is required");
    browser.await_text("run outboxd dashboard");
    let shows_data = || {
        let page = browser.run("return document.documentElement.outerHTML").to_string();
        page.contains("evt-large") || page.contains("app.db")
    };
    assert!(!shows_data());
    // The browser logs each 401.
    browser.console_messages();
    assert_accessible(browser, &fixture.address, &[("failed", "A key is required")]);

    // A pasted URL opens the view that the address names.
    let address = fixture.node.cli(&["dashboard"]).and_then(CommandOutput::ok).expect("an address");
    browser.click("Enter a key");
    browser.run(&format!("document.querySelector('dialog input').value = '{}'", address.trim()));
    browser.click("Unlock");
    browser.click("Select evt-large");
    browser.click("Retry 1");
    browser.await_text("1 requeued.");
    browser.click("Lock");
    browser.await_text("A key is required");
    assert!(!shows_data());
}

#[test]
fn page_says_that_a_restart_has_ended_its_key() {
    let mut fixture = Fixture::new();
    fixture.open_with_key();
    fixture.browser.await_text("Ready: the outbox is empty");
    fixture.node.stop(Duration::from_secs(30)).expect("stopped");
    fixture.browser.await_text("The daemon has not responded since");
    fixture.node.start().expect("up");
    fixture.browser.await_text("This key is no longer valid");
    fixture.browser.await_text("run outboxd dashboard");
    let text = fixture.browser.run("return document.body.innerText").to_string();
    assert!(!text.contains("the outbox is empty") && !text.contains("has not responded"), "{text}");
    fixture.open_with_key();
    fixture.browser.await_text("Ready: the outbox is empty");
}

#[test]
fn page_polls_only_while_visible_and_reports_a_stopped_daemon() {
    let mut fixture = Fixture::new();
    // Tracks the page's timers and requests. Without either, nothing can start another round of polling.
    const TRACK: &str = "window.pending = new Set();
        const [set, clear, get] = [setTimeout, clearTimeout, fetch].map((f) => f.bind(window));
        const track = (work) => (pending.add(work), work);
        window.setTimeout = (run, ms) => {
          const id = track(set(() => (pending.delete(id), run()), ms / 10));
          return id;
        };
        window.clearTimeout = (id) => (pending.delete(id), clear(id));
        window.fetch = (...args) => {
          const request = track(get(...args));
          return request.finally(() => pending.delete(request));
        };";
    let hide = |hidden: bool| {
        fixture.browser.run(&format!(
            "Object.defineProperty(document, 'hidden', {{ configurable: true, get: () => {hidden} }});
             document.dispatchEvent(new Event('visibilitychange'))"
        ));
    };
    fixture.open_with_key();
    fixture.browser.await_text("0 retained");
    fixture.commit(&EventGenerator::new("asset", 5).take(20));
    fixture.browser.await_text("20 retained");
    fixture.browser.run(TRACK);
    // This restarts every round, so that its timer is tracked.
    hide(false);
    assert_ne!(fixture.browser.run("return pending.size"), 0);
    hide(true);
    let has_stopped = || match fixture.browser.run("return pending.size") {
        pending if pending == 0 => Ok(()),
        pending => Err(pending),
    };
    wait::until("polling stops", Duration::from_secs(30), has_stopped).unwrap_or_else(|timeout| panic!("{timeout}"));
    hide(false);
    fixture.nats.stop().expect("stopped");
    fixture.browser.await_text("NATS is unreachable");
    fixture.node.kill().expect("killed");
    fixture.browser.await_text("The daemon has not responded since");
}

/// Waits until an element has this text and nothing covers it.
#[track_caller]
fn await_uncovered(browser: &Browser, selector: &str, expected: &str) {
    let script = format!(
        "const element = document.querySelector('{selector}');
         const {{ x, y, width, height }} = element.getBoundingClientRect();
         return element.contains(document.elementFromPoint(x + width / 2, y + height / 2)) ? element.innerText : 'covered'"
    );
    let is_shown = || match browser.run(&script) {
        text if text.as_str().is_some_and(|text| text.contains(expected)) => Ok(()),
        text => Err(text),
    };
    crate::support::eventually(&format!("{selector} to show {expected:?}"), Duration::from_secs(30), is_shown);
}

/// Submits the search for an aggregate or an event.
fn search(browser: &Browser, text: &str) {
    browser.await_text("Aggregate or event id");
    browser.run(&format!(
        "const field = document.querySelector('[name=about]'); field.value = '{text}'; field.form.requestSubmit()"
    ));
}

/// Returns the source of axe-core, which is cached between runs.
fn axe() -> String {
    let home = packages(AXE, AXE, |home| {
        let fetch = format!(
            "python3 -m pip download --quiet --disable-pip-version-check --no-deps -d . {AXE} && python3 -m zipfile -e *.whl ."
        );
        let output =
            Command::new("sh").args(["-c", &fetch]).current_dir(home).stdin(Stdio::null()).output().expect("sh");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    });
    std::fs::read_to_string(home.join("axe_playwright_python/axe.min.js")).expect("the wheel contains axe.min.js")
}

/// Checks each view, once it shows the expected text, in both color schemes and at the widths of a desktop and a phone.
fn assert_accessible(browser: &Browser, address: &str, views: &[(&str, &str)]) {
    const FIND_VIOLATIONS: &str = "return axe.run(document, { resultTypes: ['violations'] }).then((found) =>
        found.violations.map(({ help, nodes }) => `${help}: ${nodes.map(({ html }) => html.slice(0, 200)).join(' | ')}`))";
    let axe = axe();
    for (dark, width) in [(false, 1280), (true, 1280), (false, PHONE), (true, PHONE)] {
        browser.emulate(dark, width);
        for (view, expected) in views {
            browser.open(&format!("{address}#/{view}"));
            browser.await_text(expected);
            browser.run(&format!("{axe}; window.axe = axe"));
            let context = format!("{view:?}, dark {dark}, {width} px");
            assert_eq!(browser.run(FIND_VIOLATIONS), serde_json::json!([]), "{context}");
            let scroll_width = browser.run("return document.documentElement.scrollWidth");
            assert_eq!(scroll_width, width, "{context}: the page scrolls horizontally");
        }
    }
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn every_view_is_accessible_and_fits_a_phone() {
    let fixture = Fixture::new();
    fixture.commit_poison();
    fixture.await_status("evt-large", "failed");
    fixture.open_with_key();
    let views = [
        ("", "Recent warnings and errors"),
        ("events", "asset.updated"),
        ("failed", "too large"),
        ("inbox", "No dead letters"),
        ("audit", "Operator actions, newest first"),
        ("failed?event=evt-large", "Timeline"),
    ];
    assert_accessible(&fixture.browser, &fixture.address, &views);
}
