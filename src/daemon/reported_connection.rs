//! The connection state that is reported to a relay, which may lag behind the broker's during a restore check.
//!
//! The relay's supervisor announces takeovers, and another task forwards the broker's state. They run concurrently, so
//! each change happens under the lock of the reported state.

use std::sync::Arc;

use tokio::sync::watch;

use crate::ports::{Clock, ConnectionState};
use outboxd_store::outbox::lease::Epoch;

/// A connection state that is `Up` only in an epoch in which the database has been compared with the stream.
pub(super) struct ReportedConnection {
    reported: watch::Sender<ConnectionState>,
    /// The epoch in which this daemon became the leader, or 0.
    epoch: watch::Sender<Epoch>,
    pause: watch::Sender<PauseState>,
    clock: Arc<dyn Clock>,
}

/// Whether publishing is paused. Each `resume` gives a new value, because the stream must be checked after it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PauseState {
    pub(super) is_paused: bool,
    pub(super) resumes: u64,
}

impl ReportedConnection {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        let state = ConnectionState::connecting(clock.now());
        Self {
            reported: watch::Sender::new(state),
            epoch: watch::Sender::new(0),
            pause: watch::Sender::default(),
            clock,
        }
    }

    pub(super) fn states(&self) -> watch::Receiver<ConnectionState> {
        self.reported.subscribe()
    }

    pub(super) fn epochs(&self) -> watch::Receiver<Epoch> {
        self.epoch.subscribe()
    }

    /// Starts a new epoch, which requires a new comparison.
    pub(super) fn take_over(&self, epoch: Epoch) {
        // If `forward` ran between the two changes, its `Up` for the new epoch would be overwritten and never repeated.
        self.reported.send_modify(|reported| {
            self.epoch.send_replace(epoch);
            if reported.capabilities().is_some() {
                let reason = "comparing the database with the stream before publishing".into();
                *reported = ConnectionState::Unusable { since: self.clock.now(), reason };
            }
        });
    }

    pub(super) fn pauses(&self) -> watch::Receiver<PauseState> {
        self.pause.subscribe()
    }

    /// Records a pause or its end. The end withdraws the connection, so call this before the relay learns of it.
    pub(super) fn set_paused(&self, is_paused: bool) {
        self.reported.send_modify(|reported| {
            let resumes = self.pause.borrow().resumes + u64::from(!is_paused);
            self.pause.send_replace(PauseState { is_paused, resumes });
            if !is_paused && reported.capabilities().is_some() {
                *reported = ConnectionState::connecting(self.clock.now());
            }
        });
    }

    /// Reports the broker's state. An `Up` state is withheld unless `compared` is still the current epoch, and `resumes`
    /// is still current too.
    pub(super) fn forward(&self, state: ConnectionState, compared: Epoch, resumes: u64) {
        self.reported.send_modify(|reported| {
            let is_current = compared == *self.epoch.borrow() && resumes == self.pause.borrow().resumes;
            if is_current || state.capabilities().is_none() {
                *reported = state;
            }
        });
    }

    /// Reports the connection as unusable, which stops publishing.
    pub(super) fn block(&self, reason: &str) {
        self.reported.send_modify(|reported| {
            let since = reported.outage().map_or_else(|| self.clock.now(), |outage| outage.since);
            *reported = ConnectionState::Unusable { since, reason: reason.to_owned() };
        });
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::{Mutex, mpsc};
    use std::task::{Context, Wake, Waker};
    use std::thread::JoinHandle;
    use std::time::Duration;

    use super::*;
    use crate::daemon::SystemClock;
    use outboxd_event::jetstream::types::StreamCapabilities;

    fn up() -> ConnectionState {
        let capabilities = StreamCapabilities {
            stream: "EVENTS".into(),
            created: "then".into(),
            last_seq: 0,
            atomic_batches: false,
            max_batch: 1,
            max_message_bytes: 1 << 20,
            duplicate_window: Duration::ZERO,
            server_version: String::new(),
            replicas: 1,
            round_trip: Duration::ZERO,
        };
        ConnectionState::Up { generation: 1, capabilities: Arc::new(capabilities), unconfirmed_outage: None }
    }

    fn is_up(connection: &ReportedConnection) -> bool {
        connection.states().borrow().capabilities().is_some()
    }

    #[test]
    fn connection_is_withheld_until_the_current_epoch_is_compared() {
        let connection = ReportedConnection::new(Arc::new(SystemClock));
        connection.forward(up(), 0, 0);
        assert!(is_up(&connection), "a standby reports the actual state");
        connection.take_over(7);
        assert!(!is_up(&connection));
        connection.forward(up(), 0, 0);
        assert!(!is_up(&connection));
        connection.forward(up(), 7, 0);
        assert!(is_up(&connection));
    }

    /// Forwards `Up` for epoch 7 from another thread as soon as it is woken, as for a file that needs no comparison.
    struct InstantForwarder {
        connection: Arc<ReportedConnection>,
        thread: Mutex<Option<JoinHandle<()>>>,
    }

    impl Wake for InstantForwarder {
        fn wake(self: Arc<Self>) {
            let connection = self.connection.clone();
            let (done, finished) = mpsc::channel();
            *self.thread.lock().unwrap() = Some(std::thread::spawn(move || {
                connection.forward(up(), 7, 0);
                let _ = done.send(());
            }));
            // Hold up the takeover, so that the other thread overtakes it unless a lock prevents that.
            let _ = finished.recv_timeout(Duration::from_millis(200));
        }
    }

    #[test]
    fn state_forwarded_during_a_takeover_is_not_lost() {
        let connection = Arc::new(ReportedConnection::new(Arc::new(SystemClock)));
        let forwarder = Arc::new(InstantForwarder { connection: connection.clone(), thread: Mutex::default() });
        let mut epochs = connection.epochs();
        let waker = Waker::from(forwarder.clone());
        let mut changed = pin!(epochs.changed());
        assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());

        connection.take_over(7);
        forwarder.thread.lock().unwrap().take().expect("the takeover wakes the forwarder").join().unwrap();
        assert!(is_up(&connection));
    }
}
