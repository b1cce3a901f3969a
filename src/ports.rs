//! What the actors need from the world: a broker, a source of inbound messages, a clock, a die.
//!
//! The broker is reached only through [`Broker`]; `nats/` implements it for NATS and the tests with a fake.
//! Nothing in here knows NATS, SQLite or an actor.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};

use outboxd_core::event::Millis;
use outboxd_core::inbox::identity::Inbound;
use outboxd_core::inbox::progress::{Fate, Position};
use outboxd_core::outbox::lease::Epoch;

/// One message, ready for the wire.
pub use outboxd_core::message::WireMessage as Message;

pub use outboxd_core::relay::stream::{
    Found, Link, Outage, Report, Shipment, Sought, Topology, Unreadable, Whereabouts,
};

/// Hears the reports of one outlet; grouped, in the order in which they became known. It must not block.
pub type ReportSink = Arc<dyn Fn(Vec<Report>) + Send + Sync>;

/// The broker as the relay sees it.
pub trait Broker: Send + Sync + 'static {
    /// The state of the link, as a level.
    fn link(&self) -> watch::Receiver<Link>;

    /// A way to send for one publisher, whose reports go to `reports`.
    fn outlet(&self, reports: ReportSink) -> Box<dyn Outlet>;

    /// Looks for messages in the stream.
    fn look_up(&self, sought: Vec<Sought>) -> BoxFuture<'static, Result<Found, Unreadable>>;

    /// The publisher saw something (time-outs, refusals) that only the stream's own state can explain: look now.
    fn suspect(&self);

    /// This daemon owns the database under `epoch`, which may be older than the stream: a broker that compares the two shows no
    /// link that is up before it has done so.
    fn taken_over(&self, _epoch: Epoch) {}
}

/// One publisher's way to send. Bounded by the caller: it never has more than its window in flight.
pub trait Outlet: Send + 'static {
    /// Queues shipments in this order and returns at once. Each ticket is reported exactly once, at the latest
    /// `ack_wait` after it was sent, or after the last answer where it may be in a queue behind others; with the link down, or
    /// up over another connection than `over`, at once as `NotSent`.
    fn ship(&mut self, over: u64, shipments: Vec<Shipment>);
}

/// Wall clock in milliseconds. Monotonic time is tokio's, so that tests can pause it.
pub trait Clock: Send + Sync + 'static {
    fn now(&self) -> Millis;
}

/// A source of chance, uniform in `[0, 1)`.
pub type Dice = fn() -> f64;

/// Messages of a durable on their way from the stream to the inbox.
#[derive(Debug)]
pub struct Delivery {
    pub stream: Arc<str>,
    /// Creation time of the stream, as in [`Topology::created`].
    pub stream_created: Arc<str>,
    /// The message that was delivered before these. Nothing that the durable takes is left out in between.
    pub after: u64,
    /// The durable takes every message of the stream: where a sequence is missing, the stream has dropped a message.
    pub whole: bool,
    pub messages: Vec<Inbound>,
    pub receipt: Receipt,
}

/// Ticket of a delivery, and the fate of each of its messages; `None`: they are lost to the session.
pub type Answer = (u64, Option<Vec<Fate>>);

/// The answer to a [`Delivery`], owed exactly once: what to tell the broker about each message, in order. Dropped
/// without an answer it says that the messages are lost to this session, and they come again.
#[derive(Debug)]
pub struct Receipt {
    ticket: u64,
    answers: mpsc::UnboundedSender<Answer>,
    fates: Option<Vec<Fate>>,
}

impl Receipt {
    pub fn new(ticket: u64, answers: mpsc::UnboundedSender<Answer>) -> Self {
        Self { ticket, answers, fates: None }
    }

    /// Answers, after the commit.
    pub fn settle(mut self, fates: Vec<Fate>) {
        self.fates = Some(fates);
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        // the session may be gone: then the messages come again and are duplicates
        let _ = self.answers.send((self.ticket, self.fates.take()));
    }
}

/// The inbox as the pulling side sees it.
pub trait Inlet: Send + Sync + 'static {
    /// The recorded position of the durable. The error is for people; ask again.
    fn position(&self) -> BoxFuture<'static, Result<Option<Position>, String>>;

    /// Records a position: of a new durable, or of a stream that was re-created or went back.
    fn establish(&self, position: Position) -> BoxFuture<'static, Result<(), String>>;

    /// Hands messages over and returns at once; the answer comes by the receipt.
    fn deliver(&self, delivery: Delivery);
}

/// The reason that an inbox shows before its first connection.
pub const NOT_CONNECTED_YET: &str = "not connected yet";

/// Part of the reason that an inbox shows while another daemon consumes in its place.
pub const STANDING_BY: &str = "standing by";

/// Where inbound messages come from.
pub trait Source: Send + Sync + 'static {
    /// Starts to pull for `inlet` and never gives up. Ends at once when the tap is dropped.
    fn open(&self, inlet: Arc<dyn Inlet>) -> Box<dyn Tap>;
}

/// A source that flows.
pub trait Tap: Send + Sync + 'static {
    /// Pulls nothing more; what is on its way is still answered for.
    fn stop_pulling(&self);

    /// Resolves when everything on its way was answered and told to the broker, after [`Tap::stop_pulling`].
    fn closed(&self) -> BoxFuture<'static, ()>;
}
