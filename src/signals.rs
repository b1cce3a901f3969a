//! Turns SIGTERM, SIGINT and SIGHUP into a stream of [`Signal`]s. The first stop signal starts a graceful shutdown, and
//! a later one stops immediately.
//!
//! The handlers are installed before the rest of the daemon starts, so that a SIGHUP during startup reloads instead of
//! killing the process. An embedded daemon leaves the process's signals alone and receives the same requests through a
//! channel.

use std::io;
use std::time::Duration;

use tokio::signal::unix::{Signal as Source, SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Stop signals within this time of the first count as one. `timeout` and some process managers signal the process and
/// then its group, and a terminal may send its own signal too.
const DEBOUNCE: Duration = Duration::from_millis(500);

/// A request from an operator or the service manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signal {
    /// Drain and stop within the grace period. Caused by the first SIGTERM or SIGINT.
    Stop,
    /// Stop immediately. Caused by a SIGTERM or SIGINT at least [`DEBOUNCE`] after the first of either kind.
    StopNow,
    /// Reload the configuration. Caused by SIGHUP.
    Reload,
}

/// A receiver of [`Signal`]s. As in the kernel, unread process signals of the same kind are coalesced.
#[derive(Debug)]
pub(crate) struct Signals {
    source: SignalSource,
    /// Received by [`Signals::stop_requested`] but not yet returned by [`Signals::next`].
    pending: Option<Signal>,
    /// When the first stop was returned.
    first_stop_at: Option<Instant>,
}

#[derive(Debug)]
enum SignalSource {
    Process { terminate: Source, interrupt: Source, hangup: Source },
    Channel(mpsc::UnboundedReceiver<Signal>),
}

impl Signals {
    /// Installs the signal handlers. Requires a Tokio runtime with I/O enabled.
    pub(crate) fn install() -> io::Result<Self> {
        let source = SignalSource::Process {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        };
        Ok(Self { source, pending: None, first_stop_at: None })
    }

    /// Creates a receiver that an embedding program controls through the returned sender. No signal handlers are
    /// installed.
    pub(crate) fn from_channel() -> (mpsc::UnboundedSender<Signal>, Self) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (sender, Self { source: SignalSource::Channel(receiver), pending: None, first_stop_at: None })
    }

    /// Returns whether this receives process signals, which means that the daemon is not embedded.
    pub(crate) fn is_from_process(&self) -> bool {
        matches!(self.source, SignalSource::Process { .. })
    }

    /// Waits for a stop request without consuming it, so that long-running work can be cancelled. [`Signals::next`]
    /// still returns the request.
    pub(crate) async fn stop_requested(&mut self) {
        while !matches!(self.pending, Some(Signal::Stop | Signal::StopNow)) {
            // A reload received in the meantime stays pending, unless a stop replaces it.
            self.pending = Some(self.receive().await);
        }
    }

    /// Returns the next signal. A stop takes precedence over a reload. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Signal {
        loop {
            let signal = match self.pending.take() {
                Some(signal) => signal,
                None => self.receive().await,
            };
            match (signal, self.first_stop_at) {
                (Signal::Stop, None) => {
                    self.first_stop_at = Some(Instant::now());
                    return Signal::Stop;
                }
                (Signal::Stop, Some(first)) if first.elapsed() < DEBOUNCE => {}
                (Signal::Stop, Some(_)) => return Signal::StopNow,
                (Signal::StopNow | Signal::Reload, _) => return signal,
            }
        }
    }

    async fn receive(&mut self) -> Signal {
        match &mut self.source {
            SignalSource::Process { terminate, interrupt, hangup } => tokio::select! {
                biased;
                _ = terminate.recv() => Signal::Stop,
                _ = interrupt.recv() => Signal::Stop,
                _ = hangup.recv() => Signal::Reload,
            },
            SignalSource::Channel(channel) => match channel.recv().await {
                Some(signal) => signal,
                // The sender is gone, so no further signal can arrive.
                None => std::future::pending().await,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_lab::isolation::in_own_process;
    use rustix::process::{Signal as Number, getpid, kill_process};

    async fn next(signals: &mut Signals) -> Signal {
        tokio::time::timeout(Duration::from_secs(10), signals.next()).await.expect("no signal within 10 s")
    }

    #[test]
    fn first_stop_drains_and_second_stops_immediately() {
        // Signal handlers apply to the whole process, and Tokio never removes them.
        in_own_process("", send_and_receive_process_signals);
    }

    #[tokio::main(flavor = "current_thread")]
    async fn send_and_receive_process_signals() {
        let mut signals = Signals::install().unwrap();
        kill_process(getpid(), Number::HUP).unwrap();
        assert_eq!(next(&mut signals).await, Signal::Reload);
        kill_process(getpid(), Number::INT).unwrap();
        tokio::time::timeout(Duration::from_secs(10), signals.stop_requested())
            .await
            .expect("no stop request within 10 s");
        signals.stop_requested().await;
        assert_eq!(next(&mut signals).await, Signal::Stop, "waiting for a stop must not consume it");
        kill_process(getpid(), Number::HUP).unwrap();
        assert_eq!(next(&mut signals).await, Signal::Reload);
        tokio::time::pause();
        tokio::time::advance(DEBOUNCE).await;
        tokio::time::resume();
        kill_process(getpid(), Number::TERM).unwrap();
        assert_eq!(next(&mut signals).await, Signal::StopNow);
    }

    #[tokio::test(start_paused = true)]
    async fn stops_within_half_a_second_count_as_one() {
        let (channel, mut signals) = Signals::from_channel();
        let mut stop_after = async |wait: Duration| {
            tokio::time::sleep(wait).await;
            channel.send(Signal::Stop).unwrap();
            tokio::time::timeout(Duration::from_millis(1), signals.next()).await.ok()
        };
        assert_eq!(stop_after(Duration::ZERO).await, Some(Signal::Stop));
        assert_eq!(stop_after(Duration::from_millis(5)).await, None);
        assert_eq!(stop_after(Duration::from_millis(400)).await, None);
        assert_eq!(stop_after(Duration::from_millis(100)).await, Some(Signal::StopNow));
    }
}
