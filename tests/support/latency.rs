//! Tells a delay that is built into the relay from one that a busy machine causes.

use std::time::{Duration, Instant};

use outboxd_lab::application::{Application, EventGenerator};
use outboxd_lab::nats_client::Client;

use super::{eventually, s};

const SAMPLES: usize = 30;

/// Less than the 250 ms for which the daemon yields to a transaction that may go on to write.
const UNDELAYED: Duration = Duration::from_millis(200);

/// Commits series of single events until most events of a series reach the stream without yielding.
///
/// A relay that waits for readers does so in every series, whereas a busy machine only makes this take longer.
pub fn await_undelayed_events(client: &Client, application: &mut Application, events: &mut EventGenerator) {
    let mut latency = || {
        let before = eventually("the stream to exist", s(20), || client.count("EVENTS"));
        application.commit(&events.take(1)).expect("commit");
        let committed = Instant::now();
        eventually("the event to be stored", s(20), || match client.count("EVENTS") {
            Ok(count) if count == before + 1 => Ok(committed.elapsed()),
            other => Err(format!("{other:?}")),
        })
    };
    eventually("events that are not delayed", s(120), || {
        let mut latencies = [(); SAMPLES].map(|()| latency());
        latencies.sort_unstable();
        if latencies[SAMPLES / 2] < UNDELAYED { Ok(()) } else { Err(format!("{latencies:?}")) }
    });
}
