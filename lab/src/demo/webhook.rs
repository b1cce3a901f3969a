//! The demo's webhook scenario: a third database, whose daemon has no broker, delivers to an HTTP endpoint.

use std::path::Path;
use std::time::Duration;

use crate::application::{self, Application, EventGenerator, ExpectedEvents, NewEvent};
use crate::checker::DeliveryReport;
use crate::demo::console::Console;
use crate::demo::scenarios::TIMEOUT;
use crate::node::Node;
use crate::receiver::{Receiver, Response, SigningSecret};
use crate::{LabError, ensure, wait};

const WEBHOOK: &str = "billing";

/// The event that the endpoint rejects until it is fixed.
const POISON: &str = "boiler-evt-1";

/// How long the endpoint takes to respond, so that requests are in flight when the daemon is killed.
const RESPONSE_TIME: Duration = Duration::from_millis(20);

/// What the endpoint has received by the end of the scenario.
pub(super) struct WebhookOutcome {
    pub(super) report: DeliveryReport,
    pub(super) requests: usize,
    /// The number of requests with a valid signature.
    pub(super) signed: usize,
    pub(super) kills: usize,
}

pub(super) struct WebhookDemo {
    node: Node,
    endpoint: Receiver,
    secret: SigningSecret,
    expected: ExpectedEvents,
    events: EventGenerator,
    kills: usize,
}

impl WebhookDemo {
    pub(super) fn new(executable: &Path, dir: &Path) -> Result<Self, LabError> {
        let endpoint = Receiver::start()?;
        let secret = SigningSecret::generate();
        let mut node = Node::without_nats(executable, dir, "plant-c")?;
        secret.write(&node.dir().join("billing.secret"))?;
        node.set("log.format", "text").set("relay.lease", "5s").add_webhook(WEBHOOK, &endpoint.url());
        node.set_webhook(WEBHOOK, "secret_file", "billing.secret").set_webhook(
            WEBHOOK,
            "retry_schedule",
            vec!["100ms"],
        );
        node.write_config()?;
        node.init(&["--example"])?;
        Ok(Self {
            node,
            endpoint,
            secret,
            expected: ExpectedEvents::default(),
            events: EventGenerator::new("meter", 20),
            kills: 0,
        })
    }

    pub(super) fn run(mut self, console: &mut Console) -> Result<WebhookOutcome, LabError> {
        console.section("A webhook needs no broker, and survives an outage, a rejected event and kill -9");
        console.step("starting a daemon with a webhook", || self.deliver())?;
        if let Some(first) = self.endpoint.requests().first() {
            for name in ["webhook-id", "webhook-signature"] {
                console.quote(&format!("{name}: {}", first.header(name)));
            }
        }
        console.step("committing while the endpoint is down", || self.outage())?;
        console.step("killing the daemon while it sends the backlog", || self.kill_during_drain())?;
        console.step("committing an event that the endpoint rejects", || self.reject())?;
        console.step("fixing the endpoint and retrying", || self.retry())?;
        self.node.stop_cleanly()?;
        let requests = self.endpoint.requests();
        let signed = requests.iter().filter(|request| self.secret.has_signed(request)).count();
        Ok(WebhookOutcome {
            report: self.endpoint.check(&self.expected),
            requests: requests.len(),
            signed,
            kills: self.kills,
        })
    }

    fn deliver(&mut self) -> Result<String, LabError> {
        self.node.start()?;
        self.commit_generated(100)?;
        self.wait_for_rows(0, 0)?;
        Ok(format!("{} events of plant-c.db signed and posted to {}", self.expected.count(), self.endpoint.url()))
    }

    fn outage(&mut self) -> Result<String, LabError> {
        self.endpoint.stop();
        self.commit_generated(300)?;
        let status = wait::until("the status to show the outage", TIMEOUT, || {
            let status = self.node.webhook_status(WEBHOOK)?;
            ensure(status["state"] == "outage" && status["pending"] == 300, || status.to_string()).map(|()| status)
        })?;
        let pending = &status["pending"];
        let failed = &status["failed"];
        ensure(failed == 0, || format!("{failed} events failed because of the outage"))?;
        Ok(format!("endpoint stopped; outboxd status: outage, {pending} pending, {failed} failed"))
    }

    fn kill_during_drain(&mut self) -> Result<String, LabError> {
        let before = self.endpoint.requests().len();
        self.endpoint.always(Response::ok().after(RESPONSE_TIME));
        self.endpoint.restart()?;
        self.endpoint.wait_for_requests(before + 50, TIMEOUT)?;
        self.node.kill()?;
        self.kills += 1;
        self.endpoint.always(Response::ok());
        self.node.spawn()?;
        self.wait_for_rows(0, 0)?;
        let repeated = self.endpoint.check(&self.expected).repeated.len();
        Ok(format!("endpoint restarted, kill -9 during the drain; all delivered, {repeated} again with the same ID"))
    }

    fn reject(&mut self) -> Result<String, LabError> {
        self.endpoint.respond(|request| match request.event_id() {
            POISON => Response::status(422).body("unknown material"),
            _ => Response::ok(),
        });
        let [poison, successor] =
            [(POISON, 1), ("boiler-evt-2", 2)].map(|(id, n)| NewEvent::asset(id, "boiler", n, "Boiler"));
        self.application()?.commit(&[poison, successor])?;
        self.commit_generated(100)?;
        self.wait_for_rows(1, 1)?;
        Ok("one event gets HTTP 422 twice and fails; its successor is blocked, 100 others are delivered".to_owned())
    }

    fn retry(&mut self) -> Result<String, LabError> {
        self.endpoint.always(Response::ok());
        self.node.cli(&["events", "retry", POISON])?.ok()?;
        self.wait_for_rows(0, 0)?;
        Ok(format!("endpoint fixed; `outboxd events retry {POISON}` delivered the event, then its successor"))
    }

    fn application(&self) -> Result<Application, LabError> {
        Ok(Application::open(&self.node.database(), &self.node.dir().join("committed"), &self.expected)?.with_assets())
    }

    fn commit_generated(&mut self, count: usize) -> Result<(), LabError> {
        self.application()?.commit(&self.events.take(count)).map(drop)
    }

    /// Waits until the outbox has exactly this many pending and failed events.
    fn wait_for_rows(&self, pending: i64, failed: i64) -> Result<(), LabError> {
        let count = |status| application::count_by_status(&self.node.database(), status);
        wait::until(format!("{pending} pending and {failed} failed events"), TIMEOUT, || {
            let found = (count("pending")?, count("failed")?);
            ensure(found == (pending, failed), || format!("{} pending, {} failed", found.0, found.1))
        })
    }
}
