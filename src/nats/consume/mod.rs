//! Consumes a stream for an inbox, using a durable pull consumer.
//!
//! Each inbox has its own connection, so a malformed message that breaks it does not affect the relay. When a session
//! ends, the next one starts at the position recorded in the database (see `plan`). If a session loses its connection
//! before it has received any of a backlog, the next one first reads from the stream directly, because the client may be
//! unable to parse the next message.
//!
//! The state appears in the status as `inbox_connected` and, while no messages can be received, `inbox_reason`.

mod batch_size;
mod batches;
pub(crate) mod durable;
mod expiry_warning;
pub(crate) mod history;
pub(crate) mod plan;
mod pull;
mod session;

use std::sync::Arc;

use async_nats::Client;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::config::{Apply, Config, Inbox, Nats};
use crate::limits;
use crate::nats::connect::ClientEvents;
use crate::nats::consume::session::SessionHistory;
use crate::nats::reconnect::{self, ConnectionHandler, SessionEnd, Shutdown};
use crate::ports::{DeliverySink, InboxSubscription, MessageSource};
use crate::telemetry::shared_status::{ConsumerState, ConsumerStatus, SharedDatabaseStatus};

/// Settings of a subscription. Only the fields of `inbox` that affect pulling are used.
#[derive(Clone, Debug, PartialEq)]
pub struct PullSettings {
    pub nats: Nats,
    pub inbox: Inbox,
    /// The database's source ID, which marks the durable consumer as belonging to it.
    pub source: String,
    /// The host and the path of the database, if the inbox only copies tables. Such an inbox can safely start anew.
    pub copy_file: Option<String>,
    /// This daemon is the leader while it pulls, so any other client of the durable consumer is there by mistake.
    pub is_leader: bool,
}

impl PullSettings {
    /// Returns the settings of one of the inboxes of `config`.
    pub fn new(config: &Config, inbox: &Inbox, source: &str) -> Self {
        let is_copy = !inbox.handler.is_empty() && inbox.handler.iter().all(|handler| handler.apply == Apply::Table);
        let system = rustix::system::uname();
        let file = format!("{}:{}", system.nodename().to_string_lossy(), config.database.path.display());
        Self {
            nats: config.nats.clone(),
            inbox: inbox.clone(),
            source: source.into(),
            copy_file: is_copy.then_some(file),
            is_leader: config.relay.enabled,
        }
    }

    pub(in crate::nats) fn owner(&self) -> plan::Owner<'_> {
        plan::Owner { source: &self.source, copy_file: self.copy_file.as_deref() }
    }

    /// Resets the fields that only the consumer actor uses, so that changing them does not restart the session.
    pub(crate) fn normalized(self) -> Self {
        let Inbox { enabled, stream, domain, durable, name, filter_subjects, deliver, batch, ack_wait, .. } =
            self.inbox;
        let defaults = Config::default().inbox;
        let inbox =
            Inbox { enabled, stream, domain, durable, name, filter_subjects, deliver, batch, ack_wait, ..defaults };
        Self { inbox, ..self }
    }
}

/// JetStream as a source of inbound messages.
pub struct JetStreamSource {
    settings: watch::Sender<Arc<PullSettings>>,
    status: SharedDatabaseStatus,
}

impl JetStreamSource {
    pub fn new(settings: PullSettings, shared_status: SharedDatabaseStatus) -> Self {
        Self { settings: watch::Sender::new(Arc::new(settings.normalized())), status: shared_status }
    }

    /// Restarts open subscriptions with these settings, at the database's position. Does nothing if the settings are
    /// unchanged.
    pub fn reconfigure(&self, settings: PullSettings) {
        let settings = settings.normalized();
        if **self.settings.borrow() != settings {
            self.settings.send_replace(Arc::new(settings));
        }
    }

    /// Restarts open subscriptions even if the settings are unchanged, because a credential file has changed.
    pub(crate) fn force_reconfigure(&self, settings: PullSettings) {
        self.settings.send_replace(Arc::new(settings.normalized()));
    }
}

impl MessageSource for JetStreamSource {
    fn subscribe(&self, sink: Arc<dyn DeliverySink>) -> Box<dyn InboxSubscription> {
        let stop = Shutdown::new();
        let closed = CancellationToken::new();
        let closing = closed.clone().drop_guard();
        let durable = self.settings.borrow().inbox.durable.clone();
        self.status.update_inbox(&durable, ConsumerStatus::start);
        let settings = self.settings.borrow().clone();
        let settings_rx = self.settings.subscribe();
        let check_replay = Arc::new(Notify::new());
        let context = ConsumeContext {
            sink,
            settings,
            settings_rx,
            status: self.status.clone(),
            stop: stop.drain.clone(),
            check_replay: Arc::clone(&check_replay),
        };
        let mut handler = ConsumeHandler { context, history: SessionHistory::default() };
        let shutdown = stop.clone();
        let shared_status = self.status.clone();
        let name = durable.clone();
        let work = move || {
            let heartbeat = shared_status.loops().register(&format!("inbox {name}"), limits::STALL);
            reconnect::run(&mut handler, &shutdown, Some(&heartbeat));
            heartbeat.deregister();
            shared_status.update_inbox(&name, ConsumerStatus::disconnect);
            drop(closing);
        };
        if let Err(error) = std::thread::Builder::new().name("outboxd-inbox".into()).spawn(work) {
            self.status.update_inbox(&durable, |status| {
                status.state = ConsumerState::Failing;
                status.reason = format!("cannot start the inbox thread: {error}");
            });
        }
        Box::new(PullHandle { stop, closed, check_replay })
    }
}

struct PullHandle {
    stop: Shutdown,
    /// Cancelled when the thread exits for any reason.
    closed: CancellationToken,
    check_replay: Arc<Notify>,
}

impl InboxSubscription for PullHandle {
    fn stop_pulling(&self) {
        self.stop.drain.cancel();
    }

    fn check_replay(&self) {
        self.check_replay.notify_one();
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        Box::pin(self.closed.clone().cancelled_owned())
    }
}

impl Drop for PullHandle {
    fn drop(&mut self) {
        self.stop.abort.cancel();
    }
}

/// State shared by all sessions of one subscription.
pub(super) struct ConsumeContext {
    pub(super) sink: Arc<dyn DeliverySink>,
    /// The settings of the current connection.
    pub(super) settings: Arc<PullSettings>,
    settings_rx: watch::Receiver<Arc<PullSettings>>,
    status: SharedDatabaseStatus,
    /// Cancelled to stop pulling and finish the batches in progress.
    pub(super) stop: CancellationToken,
    /// See [`InboxSubscription::check_replay`].
    pub(super) check_replay: Arc<Notify>,
}

impl ConsumeContext {
    /// Resolves when the settings change.
    pub(super) async fn changed(&self) {
        if self.settings_rx.clone().changed().await.is_err() {
            // The sender is gone, so the settings can no longer change.
            std::future::pending().await
        }
    }

    /// Shows in the status which check was skipped and why. An empty text ends the report.
    pub(super) fn report_unchecked(&self, text: String) {
        self.status.update_inbox(&self.settings.inbox.durable, |status| status.stream_unchecked = text);
    }

    /// Shows in the status how many messages are pending or unacknowledged. `None` means that this is unknown.
    pub(super) fn report_lag(&self, lag: Option<u64>) {
        self.status.update_inbox(&self.settings.inbox.durable, |status| status.lag = lag);
    }

    /// Shows in the status what an inbox that is not pulling yet is waiting for.
    pub(super) fn report_progress(&self, reason: &str) {
        self.status.update_inbox(&self.settings.inbox.durable, |status| {
            status.connected = false;
            status.reason = reason.to_owned();
        });
    }

    /// Updates the inbox status, and logs it if it has changed.
    pub(super) fn report_state(&self, state: ConsumerState, reason: &str) {
        let connected = state == ConsumerState::Pulling;
        let durable = &self.settings.inbox.durable;
        let changed = self.status.update_inbox(durable, |status| {
            let changed = status.connected != connected || status.reason != reason;
            status.state = state;
            status.connected = connected;
            status.reason = reason.to_owned();
            changed
        });
        match (changed, connected) {
            (false, _) => {}
            (true, true) => tracing::info!(durable, "inbox: pulling"),
            (true, false) => tracing::warn!(durable, reason, "inbox: not pulling, retrying indefinitely"),
        }
    }
}

/// Runs a consume session on each connection of the inbox thread.
struct ConsumeHandler {
    context: ConsumeContext,
    history: SessionHistory,
}

impl ConnectionHandler for ConsumeHandler {
    fn target(&mut self) -> (Nats, String) {
        let settings = self.context.settings_rx.borrow_and_update().clone();
        let target = (settings.nats.clone(), format!("outboxd inbox {}", settings.inbox.durable));
        self.context.settings = settings;
        target
    }

    async fn changed(&self) {
        self.context.changed().await;
    }

    async fn run(&mut self, client: Client, events: ClientEvents) -> SessionEnd {
        let end = session::run(&self.context, &mut self.history, client, events).await;
        let progressed = std::mem::take(&mut self.history.progressed);
        let SessionEnd::Lost { reason } = end else { return end };
        self.history.connection_lost = true;
        if !progressed {
            return SessionEnd::Lost { reason };
        }
        // A stream may contain many such messages. If the session made progress, reconnect without delay.
        self.report_down(reason);
        SessionEnd::Reconnect
    }

    fn report_down(&self, reason: String) {
        self.context.report_state(ConsumerState::Failing, &reason);
    }

    fn report_refused(&self, reason: String) {
        self.context.report_state(ConsumerState::Refused, &reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn actor_only_settings_do_not_restart_the_session() {
        let config = Config::default();
        let settings = |inbox| PullSettings::new(&config, &inbox, "hub");
        let inbox = config.inbox.clone();
        let source = JetStreamSource::new(settings(inbox.clone()), SharedDatabaseStatus::default());
        let mut receiver = source.settings.subscribe();
        source.reconfigure(settings(Inbox { max_deliver: 3, ..inbox.clone() }));
        assert!(!receiver.has_changed().unwrap());
        source.reconfigure(settings(Inbox { batch: 3, ..inbox.clone() }));
        assert!(receiver.has_changed().unwrap());
        assert_eq!(receiver.borrow_and_update().inbox.batch, 3);
        source.force_reconfigure(settings(Inbox { batch: 3, ..inbox }));
        assert!(receiver.has_changed().unwrap(), "the password file may have changed");
    }
}
