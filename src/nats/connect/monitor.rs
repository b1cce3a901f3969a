//! Watches the link of a connection: reports its large transfers, and ends it if nothing moves.
//!
//! The client's own pings are disabled. They end a connection on which no whole message has arrived for three intervals,
//! and a large message takes longer on a slow link.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::{Client, ClientError, Event, Statistics, Subscriber};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::activity::{Activity, Allowance, Counters};
use outboxd_event::link::INITIAL_BYTES;

/// A connection ends when this many pings in a row get no response.
const MAX_UNANSWERED_PINGS: u32 = 2;

/// How often the counters are read in each ping interval.
const SAMPLES_PER_INTERVAL: u32 = 5;

const PONG_BYTES: u64 = b"PONG\r\n".len() as u64;

/// Explains a connection that has ended while [`LinkMonitor::has_incomplete_message`].
pub(in crate::nats) const INTERRUPTED_DOWNLOAD: &str = "the download of a large message was interrupted; if that repeats on \
    a slow link, raise write_deadline in the NATS server's configuration: see \"A remote server\" in docs/operations.md";

/// A handle to the state of a connection's link. Keep one for as long as the client is used: the pings end with the last.
#[derive(Clone)]
pub(in crate::nats) struct LinkMonitor {
    link: Arc<Link>,
    /// The task that pings has a client of its own, which would keep the connection open.
    _stops_pings: Arc<DropGuard>,
}

struct Link {
    statistics: Arc<Statistics>,
    activity: Mutex<Activity>,
    /// Cancelled when the connection is lost or closed.
    ended: CancellationToken,
}

impl Link {
    fn counters(&self) -> Counters {
        Counters {
            bytes_in: self.statistics.in_bytes.load(Ordering::Relaxed),
            messages_in: self.statistics.in_messages.load(Ordering::Relaxed),
            bytes_out: self.statistics.out_bytes.load(Ordering::Relaxed),
        }
    }

    fn activity(&self, now: Instant) -> MutexGuard<'_, Activity> {
        let mut activity = self.activity.lock();
        activity.sample(self.counters(), now);
        activity
    }
}

impl LinkMonitor {
    /// Starts pinging on the current runtime. If the server stops responding, sends the events of a lost connection and
    /// cancels `ended`.
    pub(super) fn start(
        client: &Client,
        ping_interval: Duration,
        events: mpsc::UnboundedSender<Event>,
        ended: CancellationToken,
    ) -> Self {
        let stop = ended.child_token();
        let link = Arc::new(Link { statistics: client.statistics(), activity: Mutex::default(), ended });
        let monitor = Self { link: link.clone(), _stops_pings: Arc::new(stop.clone().drop_guard()) };
        let client = client.clone();
        tokio::spawn(stop.run_until_cancelled_owned(async move {
            ping_until_silent(&client, &link, ping_interval).await;
            let reason = ClientError::Other("the server does not respond to pings".into());
            // The receiver may have been dropped.
            let _ = events.send(Event::ClientError(reason));
            let _ = events.send(Event::Disconnected);
            link.ended.cancel();
        }));
        monitor
    }

    /// Returns `false` if the connection was ended because the server does not respond, or has been closed.
    pub(in crate::nats) fn is_open(&self) -> bool {
        !self.link.ended.is_cancelled()
    }

    /// Returns the time from which a timeout counts that began at `since`: the end of any large transfer after it.
    pub(in crate::nats) fn free_since(&self, since: Instant, now: Instant) -> Instant {
        self.link.activity(now).busy_until().map_or(since, |busy_until| busy_until.max(since))
    }

    /// Returns whether a large transfer is in progress, or was within this time.
    pub(in crate::nats) fn has_moved_within(&self, time: Duration, now: Instant) -> bool {
        self.link.activity(now).busy_until().is_some_and(|busy_until| now < busy_until + time)
    }

    /// Returns whether a message has begun to arrive, and takes a while.
    pub(in crate::nats) fn is_receiving(&self, now: Instant) -> bool {
        self.link.activity(now).incomplete_bytes() > 0
    }

    /// Returns whether much of a message has arrived, but not all of it.
    pub(in crate::nats) fn has_incomplete_message(&self) -> bool {
        self.link.activity(Instant::now()).incomplete_bytes() > INITIAL_BYTES as u64
    }

    /// Reports that a large message is being sent.
    pub(in crate::nats) fn begin_upload(&self, allowance: Allowance, now: Instant) {
        self.link.activity(now).begin_upload(allowance, now);
    }

    pub(in crate::nats) fn end_upload(&self, now: Instant) {
        self.link.activity(now).end_upload(now);
    }

    /// Reports until when a large message may be on its way to a leaf node.
    pub(in crate::nats) fn set_hidden_until(&self, until: Option<Instant>) {
        self.link.activity.lock().set_hidden_until(until);
    }
}

/// What to do after a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PingAction {
    Wait,
    Ping,
    Disconnect,
}

/// Schedules pings. It counts samples rather than time, so that a process that was frozen does not blame the server.
#[derive(Debug, Default)]
struct PingSchedule {
    /// The samples since the last ping, or since anything but a pong has arrived.
    samples: u32,
    unanswered: u32,
}

impl PingSchedule {
    /// `received` is the number of bytes since the previous sample.
    fn on_sample(&mut self, received: u64, is_uploading: bool) -> PingAction {
        if received > 0 {
            self.unanswered = 0;
        }
        self.samples = if received > PONG_BYTES { 0 } else { self.samples.saturating_add(1) };
        if self.samples < SAMPLES_PER_INTERVAL {
            return PingAction::Wait;
        }
        if self.unanswered == MAX_UNANSWERED_PINGS {
            return if is_uploading { PingAction::Wait } else { PingAction::Disconnect };
        }
        self.samples = 0;
        self.unanswered += 1;
        PingAction::Ping
    }
}

async fn ping_until_silent(client: &Client, link: &Link, interval: Duration) {
    let step = interval / SAMPLES_PER_INTERVAL;
    let mut schedule = PingSchedule::default();
    let mut subscription = None;
    let mut bytes_in = link.counters().bytes_in;
    loop {
        sleep(step).await;
        let now = Instant::now();
        let before = std::mem::replace(&mut bytes_in, link.counters().bytes_in);
        let is_uploading = link.activity(now).is_uploading(now);
        match schedule.on_sample(bytes_in - before, is_uploading) {
            PingAction::Wait => {}
            // If the client's queue is full, the ping counts as unanswered.
            PingAction::Ping => drop(timeout(step, ping(client, &mut subscription)).await),
            PingAction::Disconnect => return,
        }
    }
}

/// async-nats has no call that only pings. It sends a `PING` whenever a subscription is drained, and nothing else if that
/// subscription has been drained before.
async fn ping(client: &Client, subscription: &mut Option<Subscriber>) {
    if subscription.is_none() {
        // Every user may subscribe to subjects of this form, since requests need them.
        *subscription = client.subscribe(format!("{}.*", client.new_inbox())).await.ok();
    }
    if let Some(subscription) = subscription {
        // This fails only if the connection has ended.
        let _ = subscription.drain().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the samples, counted from 1, at which anything happens until the connection ends.
    fn actions(received: impl Fn(u32) -> u64, is_uploading: impl Fn(u32) -> bool) -> Vec<(u32, PingAction)> {
        let mut schedule = PingSchedule::default();
        let mut actions = Vec::new();
        for sample in 1..=100 {
            match schedule.on_sample(received(sample), is_uploading(sample)) {
                PingAction::Wait => {}
                PingAction::Ping => actions.push((sample, PingAction::Ping)),
                PingAction::Disconnect => return [actions, vec![(sample, PingAction::Disconnect)]].concat(),
            }
        }
        actions
    }

    #[test]
    fn connection_ends_three_intervals_after_its_last_bytes() {
        let download = |sample| if sample <= 60 { 16_000 } else { 0 };
        let expected = [(65, PingAction::Ping), (70, PingAction::Ping), (75, PingAction::Disconnect)];
        assert_eq!(actions(download, |_| false), expected);
    }

    #[test]
    fn idle_connection_is_pinged_once_per_interval() {
        let pongs = |sample| if sample % SAMPLES_PER_INTERVAL == 1 { PONG_BYTES } else { 0 };
        assert_eq!(actions(pongs, |_| false), Vec::from_iter((5..=100).step_by(5).map(|at| (at, PingAction::Ping))));
    }

    #[test]
    fn upload_postpones_the_end_of_a_silent_connection() {
        let expected = [(5, PingAction::Ping), (10, PingAction::Ping), (60, PingAction::Disconnect)];
        assert_eq!(actions(|_| 0, |sample| sample < 60), expected);
    }
}
