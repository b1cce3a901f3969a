//! The demo's scenarios. Once the daemons are running, each scenario ends with every committed event published and
//! applied.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::Value;

use crate::application::{self, Application, EventGenerator, ExpectedEvents, NewEvent};
use crate::demo::console::Console;
use crate::nats_client::{Client, Subscription};
use crate::node::Node;
use crate::server::NatsServer;
use crate::{LabError, baseline, cannot, ensure, wait};

/// The server's initial payload limit, which the poison event exceeds.
pub(super) const INITIAL_PAYLOAD_LIMIT: &str = "max_payload: 64KB";

/// The payload limit after the operator has raised it.
const RAISED_PAYLOAD_LIMIT: &str = "max_payload: 1MB";

pub(super) const STREAM: &str = "EVENTS";

/// How long to wait for a condition, allowing for a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// Triggers for node b that log every change to `assets`, so that an event that is applied twice can be detected.
const EFFECT_LOG_DDL: &str = "CREATE TABLE demo_effects (asset_id TEXT NOT NULL, version INTEGER NOT NULL);\
    CREATE TRIGGER demo_created AFTER INSERT ON assets BEGIN \
      INSERT INTO demo_effects VALUES (NEW.asset_id, NEW.version); END;\
    CREATE TRIGGER demo_updated AFTER UPDATE ON assets BEGIN \
      INSERT INTO demo_effects VALUES (NEW.asset_id, NEW.version); END;";

/// The processes and state of a demo run.
pub(super) struct Demo {
    pub(super) a: Node,
    pub(super) b: Node,
    pub(super) nats: NatsServer,
    pub(super) expected: ExpectedEvents,
    pub(super) fast: bool,
    /// Events that were stored but not yet recorded when the relay was killed. Each is a potential duplicate.
    pub(super) unrecorded: u64,
    pub(super) kills: usize,
}

impl Demo {
    pub(super) fn new(executable: &Path, dir: &Path, nats: NatsServer, fast: bool) -> Result<Self, LabError> {
        let mut a = Node::new(executable, dir, "plant-a", &nats.url())?;
        let mut b = Node::new(executable, dir, "plant-b", &nats.url())?;
        for node in [&mut a, &mut b] {
            node.set("nats.ping_interval", "1s").set("log.format", "text");
        }
        a.set("relay.lease", "5s").set("relay.ack_wait", "1s");
        b.set("relay.enabled", false).add_handler("asset.*", "assets", "");
        for node in [&a, &b] {
            node.write_config()?;
            node.init(&["--example"])?;
        }
        let connection = application::open(&b.database())?;
        connection.execute_batch(EFFECT_LOG_DDL).map_err(cannot("create the effect log at plant-b"))?;
        Ok(Self { a, b, nats, expected: ExpectedEvents::default(), fast, unrecorded: 0, kills: 0 })
    }

    pub(super) fn commit_and_roll_back(&mut self, console: &mut Console) -> Result<(), LabError> {
        console.section("One transaction writes the business row and its event");
        let count = if self.fast { 200 } else { 1_000 };
        let mut application = self.application()?;
        let mut events = EventGenerator::new("pump", 100);
        console.step("committing transactions", || {
            for _ in 0..count {
                wait::check_interrupted()?;
                application.commit(&events.take(1))?;
            }
            Ok(format!(
                "{count} transactions committed, each changing an asset and inserting an event (synchronous=full)"
            ))
        })?;
        console.step("rolling back transactions", || {
            for _ in 0..25 {
                application.roll_back(&events.take(1))?;
            }
            Ok("25 transactions rolled back, leaving neither a change nor an event")
        })?;
        let create = ["asset", "create", "valve-1", "--name", "油圧バルブ", "--material", "S45C"];
        let update = ["asset", "update", "valve-1", "--expected-version", "7", "--name", "x", "--material", "y"];
        console.step("creating an asset from the command line", || {
            self.a.cli(&create)?.ok()?;
            self.expected.import(&self.a.database(), "valve-1")?;
            Ok("outboxd asset create valve-1 --name 油圧バルブ --material S45C")
        })?;
        console.step("updating with the wrong version", || {
            let output = self.a.cli(&update)?;
            let is_rejected = output.code != Some(0) && self.expected.import(&self.a.database(), "valve-1")? == 0;
            ensure(is_rejected, || format!("an update with the wrong expected version was accepted: {output:?}"))?;
            Ok("an update that expects the wrong version is rejected and writes nothing")
        })?;
        let pending = application::count_by_status(&self.a.database(), "pending")?;
        let expected = self.expected.count() as i64;
        console.step("checking the outbox", || {
            ensure(pending == expected, || {
                format!("{expected} events were committed, but {pending} are pending in the outbox")
            })?;
            Ok(format!("{pending} events are pending in outbox_events; no daemon is running yet"))
        })
    }

    pub(super) fn relay_and_apply(&mut self, console: &mut Console) -> Result<(), LabError> {
        console.section("The relay publishes the events and a second node applies them");
        let client = self.client()?;
        let subscription = client.subscribe("events.>")?;
        console.step("starting the daemons", || {
            self.a.start()?;
            self.b.start()?;
            Ok("both daemons started; the relay created the stream")
        })?;
        console.step("delivering events", || {
            self.wait_until_delivered()
                .map(|()| format!("{} events stored in JetStream and applied to plant-b.db", self.expected.count()))
        })?;
        let messages = client.messages(STREAM)?;
        if let Some(first) = messages.first() {
            console.quote(&format!("{}  →  {} bytes of JSON, unchanged", first.subject, first.payload.len()));
            for name in ["Nats-Msg-Id", "ce-type", "Outboxd-Aggregate-Version"] {
                console.quote(&format!("{name}: {}", first.header(name)));
            }
        }
        let steady = if self.fast { 200 } else { 600 };
        console.step("committing 200 transactions per second", || {
            self.application()?.commit_at_interval(
                &mut EventGenerator::new("steady", 20),
                Duration::from_millis(5),
                steady,
            )?;
            self.wait_until_delivered()?;
            Ok(format!("{steady} more events delivered, one per transaction at 200 per second"))
        })?;
        console.step("checking plain NATS clients", || {
            self.wait_until_quiet(&subscription)?;
            let stored = client.count(STREAM)?;
            let expected = self.expected.count();
            ensure(stored == expected as u64, || format!("the stream has {stored} of {expected} messages"))?;
            baseline::pull(&self.nats.url(), STREAM, expected, 500)?;
            Ok(format!(
                "a plain NATS subscriber received {} messages and a durable consumer read {expected}",
                subscription.count()
            ))
        })
    }

    pub(super) fn kill_between_ack_and_record(&mut self, console: &mut Console) -> Result<(), LabError> {
        console.section("kill -9 after JetStream stores events, before the outbox records it");
        let client = self.client()?;
        let subscription = client.subscribe("events.>")?;
        let (required_hits, max_rounds) = if self.fast { (2, 12) } else { (5, 25) };
        let mut events = EventGenerator::new("burst", 200);
        let mut hits = 0;
        let mut round = 0;
        while hits < required_hits && round < max_rounds {
            round += 1;
            let mut unrecorded = 0;
            console.step("killing the relay during a burst", || {
                unrecorded = self.kill_relay_during_burst(&client, &mut events, round)?;
                if round % 2 == 0 {
                    self.b.kill()?;
                    self.b.spawn()?;
                    self.kills += 1;
                }
                let also = if round % 2 == 0 { " (plant-b killed too)" } else { "" };
                self.wait_until_delivered()?;
                Ok(format!(
                    "kill -9 with {unrecorded} events stored but not recorded; all delivered after restart{also}"
                ))
            })?;
            self.unrecorded += unrecorded;
            hits += usize::from(unrecorded > 0);
        }
        ensure(hits > 0, || format!("none of {max_rounds} kills happened between storing an event and recording it"))?;
        console.step("counting duplicates", || {
            self.wait_until_quiet(&subscription)?;
            Ok(format!("{} messages were sent again; JetStream stored no duplicates", subscription.duplicates()))
        })
    }

    /// Commits a burst of events, kills the relay once some are stored, and restarts it. Returns how many events were
    /// stored but not yet recorded as published.
    fn kill_relay_during_burst(
        &mut self,
        client: &Client,
        events: &mut EventGenerator,
        round: u64,
    ) -> Result<u64, LabError> {
        let before = client.count(STREAM)?;
        self.commit(&events.take(2_000))?;
        wait::until("the burst to reach the stream", TIMEOUT, || {
            let stored = client.count(STREAM)? - before;
            // Vary the point of the kill from round to round.
            ensure(stored > 100 * (round % 5), || format!("{stored} of 2,000 stored"))
        })?;
        self.a.kill()?;
        self.kills += 1;
        // The server still stores the messages that the killed process had written to its socket.
        let stored = wait::until_stable("the stream to stop growing", Duration::from_millis(150), TIMEOUT, || {
            client.count(STREAM).unwrap_or(0)
        })?;
        let recorded = application::count_by_status(&self.a.database(), "published")?;
        self.a.spawn()?;
        Ok(stored.saturating_sub(recorded as u64))
    }

    pub(super) fn broker_outage(&mut self, console: &mut Console) -> Result<(), LabError> {
        console.section("NATS goes down and the application keeps committing");
        let (count, outage_seconds) = if self.fast { (200, 2) } else { (1_000, 6) };
        self.nats.kill()?;
        let start = Instant::now();
        console.step("committing while nats-server is down", || {
            let interval = Duration::from_secs(outage_seconds) / count;
            self.application()?.commit_at_interval(&mut EventGenerator::new("outage", 50), interval, count as usize)?;
            Ok(format!("nats-server killed; {count} transactions committed during the outage"))
        })?;
        console.step("checking the status", || {
            let status = self.wait_for_status("the status to show the outage", "nats", "connected", false)?;
            let pending = &status["outbox"]["pending"];
            let failed = &status["outbox"]["failed"];
            ensure(failed == 0, || format!("{failed} events failed because of the outage"))?;
            Ok(format!(
                "outboxd status: disconnected, {pending} pending, {failed} failed; an outage uses up no retries"
            ))
        })?;
        let down = start.elapsed().as_secs_f64();
        console.step("restarting nats-server and draining the outbox", || {
            self.nats.restart()?;
            let restarted = Instant::now();
            self.wait_until_delivered()?;
            Ok(format!(
                "nats-server restarted after {down:.1} s; the backlog drained in order in {:.1} s",
                restarted.elapsed().as_secs_f64()
            ))
        })
    }

    pub(super) fn poison_event(&mut self, console: &mut Console) -> Result<(), LabError> {
        console.section("A poison event blocks only its own aggregate");
        let poison = "tank-evt-2";
        console.step("committing an oversized event", || {
            let first = NewEvent::asset("tank-evt-1", "tank", 1, "Tank");
            self.commit(&[first, NewEvent::asset(poison, "tank", 2, &"x".repeat(100_000))])?;
            self.commit(&[NewEvent::asset("tank-evt-3", "tank", 3, "Tank")])?;
            self.commit(&EventGenerator::new("others", 10).take(100))?;
            let database = self.a.database();
            wait::until("the poison event to fail with only its successor pending", TIMEOUT, || {
                let failed = application::count_by_status(&database, "failed")?;
                let pending = application::count_by_status(&database, "pending")?;
                ensure((pending, failed) == (1, 1), || format!("{pending} pending, {failed} failed"))
            })?;
            Ok("a 100 KB event exceeds max_payload (64 KB) and fails; its successor is blocked, 100 others are \
                 published")
        })?;
        let reason = format!("SELECT last_error FROM outbox_events WHERE event_id = '{poison}'");
        console.quote(&format!("last_error: {}", application::query_string(&self.a.database(), &reason)?));
        console.step("raising the limit and retrying", || {
            self.nats.stop()?;
            self.nats.set_extra(RAISED_PAYLOAD_LIMIT);
            self.nats.restart()?;
            self.wait_for_status("the relay to reconnect", "nats", "connected", true)?;
            self.a.cli(&["events", "retry", poison])?.ok()?;
            self.wait_until_delivered()?;
            Ok("limit raised; `outboxd events retry tank-evt-2` published the event, then its successor")
        })
    }

    pub(super) fn reload(&mut self, console: &mut Console) -> Result<(), LabError> {
        console.section("A configuration reload is all or nothing");
        let generation = |node: &Node| node.status().map(|s| s["config"]["generation"].as_i64().unwrap_or(-1));
        let before = generation(&self.a)?;
        console.step("reloading with a typo", || {
            self.a.write_config_text(&self.a.config_text().replacen("[relay]", "[relay]\nbatchh = 128", 1))?;
            self.a.signal(Signal::HUP)?;
            self.wait_for_status("the reload to be rejected", "config", "last_reload", "rejected")?;
            self.commit(&EventGenerator::new("after-typo", 5).take(20))?;
            self.wait_until_delivered()?;
            ensure(generation(&self.a)? == before, || "a rejected reload changed the generation")?;
            Ok(format!("`batchh = 128` rejected; the daemon keeps publishing with configuration generation {before}"))
        })?;
        let check = self.a.cli(&["config", "check"])?;
        let text = format!("{}{}", check.stderr, check.stdout);
        if let Some(line) = text.lines().find(|l| l.contains("batchh")) {
            // Shorten the error by dropping the temporary directory and the list of known keys.
            let shortened = line.rsplit_once("config.toml").map_or(line, |(dir, _)| &line[dir.len()..]);
            console.quote(shortened.split(" (known").next().unwrap_or(shortened));
        }
        console.step("reloading with the typo fixed", || {
            self.a.set("relay.batch", 128);
            self.a.write_config()?;
            self.a.signal(Signal::HUP)?;
            self.wait_for_status("the reload to be accepted", "config", "last_reload", "ok")?;
            let now = generation(&self.a)?;
            ensure(now > before, || format!("the reload was accepted, but the generation is still {now}"))?;
            self.commit(&EventGenerator::new("after-reload", 5).take(20))?;
            self.wait_until_delivered()?;
            Ok(format!("`batch = 128` accepted without a restart; configuration generation {now}"))
        })
    }

    /// Waits until `section.key` in node a's status has the expected value, and returns the whole status.
    fn wait_for_status(
        &self,
        what: &str,
        section: &str,
        key: &str,
        expected: impl Into<Value>,
    ) -> Result<Value, LabError> {
        let expected = expected.into();
        wait::until(what, TIMEOUT, || {
            let status = self.a.status()?;
            let found = &status[section][key];
            ensure(*found == expected, || format!("{section}.{key} is {found}")).map(|()| status)
        })
    }

    /// Waits until every committed event is published by node a and applied by node b.
    pub(super) fn wait_until_delivered(&self) -> Result<(), LabError> {
        let expected = self.expected.count() as i64;
        let a = self.a.database();
        let b = self.b.database();
        wait::until("all events to be published and applied", Duration::from_secs(60), || {
            let published = application::count_by_status(&a, "published")?;
            let applied = application::query_i64(&b, "SELECT count(*) FROM demo_effects")?;
            ensure(published == expected && applied >= expected, || {
                format!("{published} published and {applied} applied of {expected}")
            })
        })
    }

    pub(super) fn client(&self) -> Result<Client, LabError> {
        Client::connect(&self.nats.url())
    }

    fn application(&self) -> Result<Application, LabError> {
        let id_log = self.a.dir().join("committed");
        Ok(Application::open(&self.a.database(), &id_log, &self.expected)?.with_assets())
    }

    /// Commits the events and the changes to their assets in one transaction.
    pub(super) fn commit(&self, events: &[NewEvent]) -> Result<(), LabError> {
        self.application()?.commit(events).map(drop)
    }

    /// Waits until the subscriber receives no more messages. It has then seen every event published since it
    /// subscribed.
    fn wait_until_quiet(&self, subscription: &Subscription) -> Result<(), LabError> {
        wait::until_stable("the subscriber to stop receiving messages", Duration::from_millis(100), TIMEOUT, || {
            subscription.count()
        })
        .map(drop)
    }
}
