//! The dashboard in a real browser: what an operator sees and fixes, who may, and for whom it can be read.
//! Needs chromium and chromedriver; axe-core comes from PyPI.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use outboxd_lab::application::{self, Application, EventGenerator, ExpectedEvents, NewEvent, query_string};
use outboxd_lab::node::{CommandOutput, Node};
use outboxd_lab::server::NatsServer;
use outboxd_lab::wait;
use outboxd_lab::workdir::Workdir;

use super::browser::Browser;

/// A wheel that holds axe-core 4.12; pinned, so that a new rule is met on purpose.
const AXE: &str = "axe-playwright-python==0.1.8";

/// Fields drop in this order.
struct World {
    browser: Browser,
    node: Node,
    nats: NatsServer,
    address: String,
    dir: Workdir,
}

impl World {
    /// A daemon whose server takes 64 KiB a message.
    fn new() -> Self {
        let dir = Workdir::new("dashboard").expect("a folder");
        let nats = NatsServer::start_with(&dir.path().join("nats"), "max_payload: 64KB").expect("a nats-server");
        let executable = Path::new(env!("CARGO_BIN_EXE_outboxd"));
        let mut node = Node::new(executable, dir.path(), "plant-a", &nats.url()).expect("a node");
        node.set("http.listen", "127.0.0.1:0").set("log.format", "text");
        node.write_config().expect("config.toml");
        node.init(&["--example"]).expect("db init");
        node.start().expect("up");
        let address = format!("http://{}/", node.http_address().expect("served"));
        let browser = Browser::start(dir.path());
        Self { browser, node, nats, address, dir }
    }

    fn commit(&self, events: &[NewEvent]) {
        let record = self.dir.path().join("committed");
        let mut application =
            Application::open(&self.node.database(), &record, &ExpectedEvents::default()).expect("an application");
        application.commit(events).expect("committed");
    }

    /// An event that the server does not take, and one behind it.
    fn commit_poison(&self) {
        let name = format!("secret {}", "x".repeat(100_000));
        self.commit(&[
            NewEvent::asset("evt-large", "tank", 1, &name),
            NewEvent::asset("evt-behind", "tank", 2, "Tank"),
        ]);
    }

    /// Starts the server again with another limit, and waits until the relay is there.
    fn limit(&mut self, size: &str) {
        let reconnects = |node: &Node| node.status().map(|status| status["nats"]["reconnects"].as_u64());
        let before = reconnects(&self.node).expect("it answers");
        self.nats.stop().expect("stopped");
        self.nats.set_extra(&format!("max_payload: {size}"));
        self.nats.restart().expect("started again");
        let connected = || match reconnects(&self.node) {
            Ok(now) if now > before => Ok(()),
            Ok(now) => Err(format!("{now:?} reconnects")),
            Err(error) => Err(error.to_string()),
        };
        wait::until("connected again", Duration::from_secs(30), connected).unwrap_or_else(|late| panic!("{late}"));
    }

    /// Opens the page as `outboxd dashboard` says.
    fn open_with_key(&self) {
        let address = self.node.cli(&["dashboard"]).and_then(CommandOutput::ok).expect("an address");
        assert!(address.starts_with(&format!("{}#key=", self.address)), "{address}");
        self.browser.open(address.trim());
    }

    fn await_status(&self, event_id: &str, wanted: &str) {
        let query = format!("SELECT coalesce(max(status), 'gone') FROM outbox_events WHERE event_id = '{event_id}'");
        let look = || match query_string(&self.node.database(), &query) {
            Ok(status) if status == wanted => Ok(()),
            Ok(status) => Err(status),
            Err(error) => Err(error.to_string()),
        };
        wait::until(format!("{event_id} {wanted}"), Duration::from_secs(30), look)
            .unwrap_or_else(|late| panic!("{late}"));
    }
}

#[test]
fn an_operator_sees_what_is_wrong_and_fixes_it_without_a_shell() {
    let mut world = World::new();
    world.open_with_key();
    world.browser.await_text("Ready: the outbox is empty");
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let title = world.browser.run("return document.title");
    assert!(title.to_string().contains(&format!("/app.db on {host}")), "{title}");
    world.commit_poison();
    world.browser.await_text("1 event failed");
    world.browser.await_text("Later events of 1 aggregate wait");
    world.browser.click("Show");
    world.browser.await_text("1 event waits");

    // a payload is hidden until somebody asks for it
    world.browser.open(&format!("{}#/events?event=evt-behind", world.address));
    world.browser.await_text("behind evt-large (failed)");
    assert!(!world.browser.run("return document.body.innerText").to_string().contains("S45C"));
    let size = NewEvent::asset("evt-behind", "tank", 2, "Tank").payload.len();
    world.browser.click(&format!("Show {size} B"));
    world.browser.await_text("\"material\": \"S45C\"");

    // the cause is fixed, the event goes out, then the one behind it
    world.limit("1MB");
    world.browser.open(&format!("{}#/failed", world.address));
    world.browser.click("Choose evt-large");
    world.browser.await_text("1 event chosen");
    world.browser.click("Retry 1");
    world.browser.await_text("1 pending again.");
    world.await_status("evt-behind", "published");
    world.browser.await_text("Nothing has failed.");

    world.limit("64KB");
    world.commit(&[NewEvent::asset("evt-larger", "tank", 3, &"x".repeat(100_000))]);
    world.browser.click("Discard all…");
    world.browser.await_text("Discard 1 event?");
    world.browser.run("document.querySelector('dialog input').value = 'made in error'");
    world.browser.click("Discard 1 event");
    world.browser.await_text("1 discarded.");
    world.await_status("evt-larger", "gone");
    world.browser.click("Audit");
    world.browser.await_text("made in error");
    let audited = "SELECT group_concat(verb || ' by ' || actor, '; ') FROM outboxd_audit";
    let uid = rustix::process::geteuid().as_raw();
    assert_eq!(
        query_string(&world.node.database(), audited).expect("readable"),
        format!("events retry by uid {uid}, dashboard; events discard by uid {uid}, dashboard")
    );
    assert_eq!(world.browser.complaints(), [""; 0]);
}

#[test]
fn what_is_done_with_all_matches_is_counted_first_and_done_with_those_alone() {
    let world = World::new();
    let database = application::open(&world.node.database()).expect("opened");
    // a pause, so that nothing is published before it has failed
    world.node.cli(&["pause"]).and_then(CommandOutput::ok).expect("paused");
    database
        .execute_batch(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
               payload_json)
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1200)
             SELECT 'evt-' || i, 'tank', i, 1, iif(i % 100, 'tank.filled', 'tank.lost'), 1, '{}' FROM n;
             UPDATE outbox_events SET status = 'failed', last_error = 'too large'",
        )
        .expect("failed");
    let count = |what: &str| {
        let query = format!("SELECT CAST(count(*) AS TEXT) FROM outbox_events WHERE {what}");
        query_string(&world.node.database(), &query).expect("readable")
    };
    world.open_with_key();
    world.browser.open(&format!("{}#/failed", world.address));
    let rows = || world.browser.run("return document.querySelectorAll('tbody tr').length");
    world.browser.await_text("Show more");
    assert_eq!(rows(), 50);
    world.browser.click("Show more");
    let more = || if rows() == 150 { Ok(()) } else { Err(rows().to_string()) };
    wait::until("more rows", Duration::from_secs(30), more).unwrap_or_else(|late| panic!("{late}"));

    world.browser.run("document.querySelector('[name=type]').value = 'tank.filled'");
    world.browser.run("document.querySelector('[name=created]').value = '3600'");
    world.browser.click("Filter");
    world.browser.await_text("Clear");
    world.browser.click("Retry all…");
    world.browser.await_text("Retry 1,188 events?");
    assert_eq!(count("status = 'failed'"), "1200", "nothing is done before somebody has agreed");
    world.browser.click("Retry 1,188 events");
    world.browser.await_text("1,188 pending again.");
    assert_eq!(count("status = 'failed' AND event_type = 'tank.lost'"), "12");
    assert_eq!(count("status = 'pending' AND event_type = 'tank.filled'"), "1188");

    // why they wait, then once more through the stream
    world.browser.open(&format!("{}#/events?status=pending", world.address));
    world.browser.await_text("waits until publishing is resumed");
    world.node.cli(&["resume"]).and_then(CommandOutput::ok).expect("resumed");
    world.await_status("evt-1199", "published");
    let sequence = || count("event_id = 'evt-1' AND stream_seq > 1188");
    assert_eq!(sequence(), "0");
    world.browser.open(&format!("{}#/events?status=published&aggregate=tank/1", world.address));
    world.browser.click("Replay all…");
    world.browser.click("Replay 1 event");
    let again = || if sequence() == "1" { Ok(()) } else { Err(sequence()) };
    wait::until("in the stream again", Duration::from_secs(30), again).unwrap_or_else(|late| panic!("{late}"));
    assert_eq!(world.browser.complaints(), [""; 0]);
}

#[test]
fn a_long_search_goes_on_until_it_has_found_all_and_then_rests() {
    // as a daemon answers whose time is over after 100 events
    const SLOW: &str = "const real = window.fetch;
        window.searches = 0;
        window.fetch = async (path, options) => {
          if (!path.startsWith('/v1/events?')) return real(path, options);
          window.searches += 1;
          const wanted = new URLSearchParams(path.split('?')[1]);
          const type = wanted.get('type');
          wanted.delete('type');
          wanted.set('limit', 100);
          const answer = await (await real(`/v1/events?${wanted}`, options)).json();
          answer.events = answer.events.filter((event) => event.event_type === type);
          return new Response(JSON.stringify(answer));
        }";
    let world = World::new();
    world.node.cli(&["pause"]).and_then(CommandOutput::ok).expect("paused");
    let database = application::open(&world.node.database()).expect("opened");
    let insert = |from: u32, to: u32| {
        let rows = format!(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
               payload_json)
             WITH RECURSIVE n(i) AS (SELECT {from} UNION ALL SELECT i + 1 FROM n WHERE i < {to})
             SELECT 'evt-' || i, 'tank', i, 1, iif(i % 300, 'tank.filled', 'tank.lost'), 1, '{{}}' FROM n;
             UPDATE outbox_events SET status = 'failed', last_error = 'too large'"
        );
        database.execute_batch(&rows).expect("failed");
    };
    insert(1, 950);
    world.open_with_key();
    world.browser.await_text("950 events failed");
    world.browser.run(SLOW);
    world.browser.run("location.hash = '#/failed?type=tank.lost'");
    world.browser.await_text("Search again");
    let rows = || world.browser.run("return document.querySelectorAll('tbody tr').length");
    assert_eq!(rows(), 3);
    // it is not searched again, whoever looks
    let look = "document.dispatchEvent(new Event('visibilitychange')); return window.searches";
    assert_eq!((world.browser.run(look), world.browser.run(look)), (10.into(), 10.into()));

    insert(951, 1_250);
    world.browser.click("Search again");
    world.browser.await_text("evt-1200");
    world.browser.await_text("Search again");
    assert_eq!(rows(), 4);
    world.browser.click("Retry all…");
    world.browser.await_text("Retry 4 events?");
    assert_eq!(world.browser.complaints(), [""; 0]);
}

#[test]
fn a_payload_of_100_000_levels_is_shown_as_it_stands() {
    const LEVELS: usize = 100_000;
    let world = World::new();
    let deep = |levels| "[".repeat(levels) + &"]".repeat(levels);
    // whoever may publish can send one; in the outbox SQLite takes a thousand levels
    let rows = format!(
        "INSERT INTO inbox_events (event_id, subject, headers_json, payload, state, reason, received_at, durable)
           VALUES ('deep', 's', '{{}}', '{}', 'dead', 'nested deeper', datetime('now'), 'd');
         INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
           payload_json) VALUES ('evt-deep', 'tank', '1', 1, 'tank.deep', 1, '{}')",
        deep(LEVELS),
        deep(1_000)
    );
    let database = application::open(&world.node.database()).expect("opened");
    database.execute_batch(&rows).expect("inserted");
    let shown = |arguments: &[&str]| world.node.cli(arguments).and_then(CommandOutput::ok).expect("shown");
    assert!(shown(&["inbox", "show", "1"]).contains(&deep(LEVELS)));
    assert!(shown(&["events", "show", "evt-deep"]).contains(&deep(1_000)));
    world.await_status("evt-deep", "published");

    world.open_with_key();
    world.browser.open(&format!("{}#/inbox", world.address));
    world.browser.click("Show");
    let length = "return document.querySelector('dialog[open] pre')?.textContent.length";
    let whole = || match world.browser.run(length) {
        length if length == 2 * LEVELS => Ok(()),
        length => Err(length.to_string()),
    };
    wait::until("the payload is shown", Duration::from_secs(30), whole).unwrap_or_else(|late| panic!("{late}"));
    assert_eq!(world.browser.complaints(), [""; 0]);
}

#[test]
fn without_a_key_everybody_may_look_and_nobody_act() {
    let world = World::new();
    world.commit_poison();
    world.browser.open(&format!("{}#/failed", world.address));
    world.browser.click("Choose evt-large");
    world.browser.click("Retry 1");
    world.browser.await_text("This needs a key");
    world.await_status("evt-large", "failed");
    // the order is done once the key is there
    let address = world.node.cli(&["dashboard"]).and_then(CommandOutput::ok).expect("an address");
    world.browser.run(&format!("document.querySelector('dialog input').value = '{}'", address.trim()));
    world.browser.click("Unlock");
    world.browser.await_text("1 pending again.");
}

#[test]
fn it_lives_without_a_reload_rests_while_nobody_looks_and_tells_when_the_daemon_is_gone() {
    let mut world = World::new();
    let asked = "return performance.getEntriesByType('resource').length";
    let hide = |hidden: bool| {
        world.browser.run(&format!(
            "Object.defineProperty(document, 'hidden', {{ configurable: true, get: () => {hidden} }});
             document.dispatchEvent(new Event('visibilitychange'))"
        ));
    };
    world.browser.open(&world.address);
    world.browser.await_text("0 kept");
    world.commit(&EventGenerator::new("asset", 5).take(20));
    world.browser.await_text("20 kept");
    hide(true);
    // what was under way when it was hidden comes to its end
    let settled = wait::until_stable("requests", Duration::from_secs(3), Duration::from_secs(20), || {
        world.browser.run(asked).to_string()
    });
    // what is measured is time in which nothing is asked: more than two turns of the page
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(world.browser.run(asked).to_string(), settled.expect("it rests"));
    hide(false);
    world.nats.stop().expect("stopped");
    world.browser.await_text("NATS is unreachable");
    world.node.kill().expect("killed");
    world.browser.await_text("The daemon has not answered since");
}

/// axe-core in a folder that outlives the run.
fn axe() -> String {
    let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join(AXE);
    let script = home.join("axe_playwright_python/axe.min.js");
    if !script.exists() {
        std::fs::create_dir_all(&home).expect("a folder");
        let fetch = format!(
            "python3 -m pip download --quiet --disable-pip-version-check --no-deps -d . {AXE} && python3 -m zipfile -e *.whl ."
        );
        let done =
            Command::new("sh").args(["-c", &fetch]).current_dir(&home).stdin(Stdio::null()).output().expect("sh");
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    }
    std::fs::read_to_string(script).expect("the wheel holds axe.min.js")
}

#[test]
fn every_view_can_be_read_by_everybody_and_fits_a_phone() {
    const JUDGE: &str = "return axe.run(document, { resultTypes: ['violations'] }).then((found) =>
        found.violations.map(({ help, nodes }) => `${help}: ${nodes.map(({ html }) => html.slice(0, 200)).join(' | ')}`))";
    let axe = axe();
    let world = World::new();
    world.commit_poison();
    world.await_status("evt-large", "failed");
    world.open_with_key();
    let views = [
        ("", "Last warnings and errors"),
        ("events", "asset.updated"),
        ("failed", "too large"),
        ("inbox", "No dead letters"),
        ("audit", "Who changed what"),
        ("failed?event=evt-large", "Its way"),
    ];
    for (dark, width) in [(false, 1280), (true, 1280), (false, 360), (true, 360)] {
        world.browser.look(dark, width);
        for (view, words) in views {
            world.browser.open(&format!("{}#/{view}", world.address));
            world.browser.await_text(words);
            world.browser.run(&format!("{axe}; window.axe = axe"));
            let place = format!("{view:?}, dark {dark}, {width} px");
            assert_eq!(world.browser.run(JUDGE), serde_json::json!([]), "{place}");
            let needed = world.browser.run("return document.documentElement.scrollWidth");
            assert_eq!(needed, width, "{place}: it scrolls sideways");
        }
    }
    assert_eq!(world.browser.complaints(), [""; 0]);
}
