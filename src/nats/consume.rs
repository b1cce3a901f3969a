//! The pulling side of the inbox: a durable pull consumer, kept alive for ever.
//!
//! Hostile messages can end its connection, and never touch the relay's (`connection.rs`). A session that ends is followed by
//! the next, which starts where the database is (`consume_plan.rs`), and reads around what the client cannot parse.
//!
//! States are told on the board: `inbox_connected`, and `inbox_reason` where it does not flow.

use std::sync::Arc;

use async_nats::Client;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, Inbox, Nats};
use crate::limits;
use crate::nats::connect::Events;
use crate::nats::connection::{self, End, Stop, Work};
use crate::nats::consume_session::{self, History};
use crate::ports::{Inlet, NOT_CONNECTED_YET, Source, Tap};
use crate::telemetry::board::Board;

/// What a tap is made from. Of `inbox` only what concerns the pulling counts.
#[derive(Clone, Debug, PartialEq)]
pub struct PullSettings {
    pub nats: Nats,
    pub inbox: Inbox,
    /// Identity of the database, by which a durable knows its own.
    pub source: String,
    /// This daemon owns the database while it pulls: whoever else pulls from the durable does so by mistake.
    pub owns: bool,
}

impl PullSettings {
    /// Without what is the consumer actor's alone, so that its change begins no new session.
    pub(crate) fn of_pulling(self) -> Self {
        let Inbox { enabled, stream, domain, durable, filter_subjects, deliver, batch, ack_wait, .. } = self.inbox;
        let rest = Config::default().inbox;
        let inbox = Inbox { enabled, stream, domain, durable, filter_subjects, deliver, batch, ack_wait, ..rest };
        Self { inbox, ..self }
    }
}

/// JetStream as a source of inbound messages.
pub struct JetStreamSource {
    settings: watch::Sender<Arc<PullSettings>>,
    board: Board,
}

impl JetStreamSource {
    pub fn new(settings: PullSettings, board: Board) -> Self {
        Self { settings: watch::Sender::new(Arc::new(settings.of_pulling())), board }
    }

    /// Open taps begin a new session with these settings, at the position of the database. Equal settings change
    /// nothing.
    pub fn adopt(&self, settings: PullSettings) {
        let settings = settings.of_pulling();
        if **self.settings.borrow() != settings {
            self.settings.send_replace(Arc::new(settings));
        }
    }

    /// The same, but a new session begins in any case: a file that the settings name holds something else.
    pub fn renew(&self, settings: PullSettings) {
        self.settings.send_replace(Arc::new(settings.of_pulling()));
    }
}

impl Source for JetStreamSource {
    fn open(&self, inlet: Arc<dyn Inlet>) -> Box<dyn Tap> {
        let stop = Stop::new();
        let closed = CancellationToken::new();
        let closing = closed.clone().drop_guard();
        let durable = self.settings.borrow().inbox.durable.clone();
        self.board.inbox(&durable, |facts| facts.reason = NOT_CONNECTED_YET.into());
        let (settings, newest) = (self.settings.borrow().clone(), self.settings.subscribe());
        let context = Context { inlet, settings, newest, board: self.board.clone(), stop: stop.finish.clone() };
        let mut consuming = Consuming { context, history: History::default() };
        let (ends, board, name) = (stop.clone(), self.board.clone(), durable.clone());
        let work = move || {
            let heart = board.loops().register(&format!("inbox {name}"), limits::STALL);
            connection::keep(&mut consuming, &ends, Some(&heart));
            heart.retire();
            board.inbox(&name, |facts| facts.connected = false);
            drop(closing);
        };
        if let Err(error) = std::thread::Builder::new().name("outboxd-inbox".into()).spawn(work) {
            self.board.inbox(&durable, |facts| facts.reason = format!("no thread for the inbox: {error}"));
        }
        Box::new(Pull { stop, closed })
    }
}

struct Pull {
    stop: Stop,
    /// Cancelled when the thread is gone, whatever ended it.
    closed: CancellationToken,
}

impl Tap for Pull {
    fn stop_pulling(&self) {
        self.stop.finish.cancel();
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.closed.clone().cancelled_owned())
    }
}

impl Drop for Pull {
    fn drop(&mut self) {
        self.stop.now.cancel();
    }
}

/// What every session of one tap has.
pub(super) struct Context {
    pub(super) inlet: Arc<dyn Inlet>,
    /// Those of the connection that is made or used now.
    pub(super) settings: Arc<PullSettings>,
    newest: watch::Receiver<Arc<PullSettings>>,
    board: Board,
    /// Pull nothing more, finish what is on its way.
    pub(super) stop: CancellationToken,
}

impl Context {
    /// Resolves when other settings are in force.
    pub(super) async fn changed(&self) {
        if self.newest.clone().changed().await.is_err() {
            // nobody is left who could change them
            std::future::pending().await
        }
    }

    /// Tells that messages flow, or why they do not. One log line a change.
    pub(super) fn tell(&self, connected: bool, reason: &str) {
        let durable = &self.settings.inbox.durable;
        let changed = self.board.inbox(durable, |facts| {
            let changed = facts.connected != connected || facts.reason != reason;
            facts.connected = connected;
            facts.reason = reason.to_owned();
            changed
        });
        match (changed, connected) {
            (false, _) => {}
            (true, true) => tracing::info!(durable, "inbox: pulling"),
            (true, false) => tracing::warn!(durable, reason, "inbox: not pulling, trying again for ever"),
        }
    }
}

/// What the thread of a tap does with its connections.
struct Consuming {
    context: Context,
    history: History,
}

impl Work for Consuming {
    fn target(&mut self) -> (Nats, String) {
        let settings = self.context.newest.borrow_and_update().clone();
        let target = (settings.nats.clone(), format!("outboxd inbox {}", settings.inbox.durable));
        self.context.settings = settings;
        target
    }

    async fn changed(&self) {
        self.context.changed().await;
    }

    async fn run(&mut self, client: Client, events: Events) -> End {
        let end = consume_session::run(&self.context, &mut self.history, client, events).await;
        let progressed = std::mem::take(&mut self.history.progressed);
        let End::Lost { reason } = end else { return end };
        // the client ends in more than one way over a message that it cannot parse: an error, a panic, silence
        self.history.broken = true;
        if !progressed {
            return End::Lost { reason };
        }
        // a stream may hold many of them: after a session that got further the next one begins at once
        self.tell(reason);
        End::Again
    }

    fn tell(&self, reason: String) {
        self.context.tell(false, &reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_that_is_the_consumers_alone_begins_no_new_session() {
        let Config { nats, inbox, .. } = Config::default();
        let settings = |inbox| PullSettings { nats: nats.clone(), inbox, source: "hub".into(), owns: true };
        let source = JetStreamSource::new(settings(inbox.clone()), Board::default());
        let mut seen = source.settings.subscribe();
        source.adopt(settings(Inbox { max_deliver: 3, ..inbox.clone() }));
        assert!(!seen.has_changed().unwrap());
        source.adopt(settings(Inbox { batch: 3, ..inbox.clone() }));
        assert!(seen.has_changed().unwrap());
        assert_eq!(seen.borrow_and_update().inbox.batch, 3);
        source.renew(settings(Inbox { batch: 3, ..inbox }));
        assert!(seen.has_changed().unwrap(), "a new password under the old name");
    }
}
