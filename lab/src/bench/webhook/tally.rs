//! Counts, times and checks the requests of a drain as they arrive. Recording a million of them would take gigabytes.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Deserialize;

use crate::bench::{AGGREGATES, rate};
use crate::receiver::{Receiver, Request, Response};
use crate::{LabError, ensure, wait};

/// A handle to the counts that a receiver's script keeps.
pub(super) struct Tally {
    counts: Arc<Mutex<Counts>>,
    delay: Duration,
}

#[derive(Default)]
struct Counts {
    requests: usize,
    events: usize,
    first: Option<Request>,
    last_ns: i128,
    /// The number of events received of each aggregate, or `None` if the order is not checked.
    versions: Option<Vec<usize>>,
    violation: Option<String>,
}

impl Tally {
    /// Makes the receiver accept requests after `delay`, and expect each event of the backlog once and in order.
    pub(super) fn ordered(receiver: &Receiver, delay: Duration) -> Self {
        Self::attach(receiver, delay, Counts { versions: Some(vec![0; AGGREGATES]), ..Counts::default() })
    }

    /// Makes the receiver accept any request after `delay`.
    pub(super) fn unordered(receiver: &Receiver, delay: Duration) -> Self {
        Self::attach(receiver, delay, Counts::default())
    }

    fn attach(receiver: &Receiver, delay: Duration, counts: Counts) -> Self {
        let counts = Arc::new(Mutex::new(counts));
        let shared = counts.clone();
        receiver.stop_recording();
        receiver.respond(move |request| {
            lock(&shared).add(request);
            Response::ok().after(delay)
        });
        Self { counts, delay }
    }

    pub(super) fn requests(&self) -> usize {
        lock(&self.counts).requests
    }

    /// Waits for `count` events. Returns their rate from the first request to the last response, and that request.
    pub(super) fn wait_for(&self, count: usize, timeout: Duration) -> Result<(f64, Request), LabError> {
        wait::until(format!("{count} events"), timeout, || {
            let counts = lock(&self.counts);
            ensure(counts.events >= count || counts.violation.is_some(), || format!("{} events", counts.events))
        })?;
        let counts = lock(&self.counts);
        if let Some(violation) = &counts.violation {
            return Err(LabError::failed(format!("the delivery check failed: {violation}")));
        }
        let first = counts.first.clone().ok_or_else(|| LabError::failed("no request has arrived"))?;
        let elapsed = Duration::from_nanos(u64::try_from(counts.last_ns - first.received_ns).unwrap_or(0));
        Ok((rate(count, elapsed + self.delay), first))
    }
}

fn lock(counts: &Mutex<Counts>) -> MutexGuard<'_, Counts> {
    counts.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Counts {
    fn add(&mut self, request: &Request) {
        self.requests += 1;
        self.last_ns = request.received_ns;
        self.first.get_or_insert_with(|| request.clone());
        if !request.body.starts_with(b"[") {
            return self.add_event(request.event_id());
        }
        match serde_json::from_slice::<Vec<BatchItem<'_>>>(&request.body) {
            Ok(items) => items.iter().for_each(|item| self.add_event(item.event_id)),
            Err(error) => self.violation = Some(format!("a batch is not an array of events: {error}")),
        }
    }

    fn add_event(&mut self, event_id: &str) {
        self.events += 1;
        if let Some(versions) = &mut self.versions
            && !advance(versions, event_id)
        {
            self.violation.get_or_insert_with(|| format!("{event_id:?} is repeated or out of order"));
        }
    }
}

#[derive(Deserialize)]
struct BatchItem<'a> {
    event_id: &'a str,
}

/// Counts the event and returns `true` if it is the next of its aggregate. The generator numbers its events round-robin
/// over the aggregates.
fn advance(versions: &mut [usize], event_id: &str) -> bool {
    let Some(number) = event_id.rsplit('-').next().and_then(|digits| digits.parse::<usize>().ok()) else {
        return false;
    };
    let aggregate = number % versions.len();
    let predecessors = number / versions.len();
    let is_next = versions[aggregate] == predecessors;
    versions[aggregate] += usize::from(is_next);
    is_next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::EventGenerator;

    #[test]
    fn only_the_next_event_of_an_aggregate_passes() {
        let events = EventGenerator::new("asset", 2).take(6);
        let passes = |order: &[usize]| {
            let mut versions = [0; 2];
            order.iter().all(|n| advance(&mut versions, &events[*n].event_id))
        };
        assert!(passes(&[1, 3, 0, 5, 2, 4]));
        assert!(!passes(&[0, 4]) && !passes(&[0, 0]) && !passes(&[3, 1]));
        assert!(!advance(&mut [0], "stranger"));
    }
}
