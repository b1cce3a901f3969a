//! Checks the contents of a stream, or the requests to a webhook, against the events that the applications committed.
//!
//! The checker shares no code with the product. It relies only on the wire format and the applications' own record.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::time::Duration;

use crate::application::ExpectedEvents;
use crate::nats_client::StoredMessage;
use crate::receiver::Request;

/// The result of a delivery check. All lists of event IDs except `repeated` must be empty for it to pass.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeliveryReport {
    pub committed: usize,
    /// The number of committed events that arrived.
    pub stored: usize,
    /// Committed events that did not arrive.
    pub lost: Vec<String>,
    /// Second and later copies of an event, other than those in `repeated`.
    pub duplicated: Vec<String>,
    /// Copies that a webhook received before any later event of the aggregate, which at-least-once delivery allows.
    pub repeated: Vec<String>,
    /// Events stored after a later version of their aggregate.
    pub out_of_order: Vec<String>,
    /// Messages that were never committed.
    pub unexpected: Vec<String>,
    /// Messages whose payload differs from the committed one.
    pub altered: Vec<String>,
    /// The sorted times from the return of `COMMIT` until JetStream stored the event or its request arrived.
    pub latencies: Vec<Duration>,
}

/// A message or request, as far as the check needs it.
struct Arrival<'a> {
    id: &'a str,
    payload: &'a [u8],
    /// The stream sequence or the number of the request.
    position: u64,
    time_ns: i128,
    may_repeat: bool,
}

impl DeliveryReport {
    /// Compares `messages`, which must be in stream order, with the expected events.
    pub fn check(expected: &ExpectedEvents, messages: &[StoredMessage]) -> Self {
        let arrivals = messages.iter().map(|message| Arrival {
            id: message.header("ce-id"),
            payload: &message.payload,
            position: message.sequence,
            time_ns: message.stored_ns,
            may_repeat: false,
        });
        Self::check_arrivals(expected, arrivals)
    }

    /// Compares the requests that a webhook accepted, in order of arrival, with the expected events.
    pub fn check_requests(expected: &ExpectedEvents, requests: &[Request]) -> Self {
        let arrivals = requests.iter().zip(1..).map(|(request, position)| Arrival {
            id: request.event_id(),
            payload: &request.body,
            position,
            time_ns: request.received_ns,
            may_repeat: true,
        });
        Self::check_arrivals(expected, arrivals)
    }

    fn check_arrivals<'a>(expected: &ExpectedEvents, arrivals: impl Iterator<Item = Arrival<'a>>) -> Self {
        let committed = expected.entries();
        let mut report = Self { committed: committed.len(), ..Self::default() };
        let mut seen: HashSet<&str> = HashSet::new();
        let mut newest: HashMap<&str, i64> = HashMap::new();
        for arrival in arrivals {
            let Some((id, event)) = committed.get_key_value(arrival.id) else {
                report.unexpected.push(format!("{} at {}", arrival.id, arrival.position));
                continue;
            };
            if event.payload.as_bytes() != arrival.payload {
                report.altered.push(id.clone());
            }
            let newest = newest.entry(&event.aggregate).or_insert(0);
            if !seen.insert(id) {
                let is_allowed = arrival.may_repeat && event.version == *newest;
                if is_allowed { &mut report.repeated } else { &mut report.duplicated }.push(id.clone());
                continue;
            }
            if event.version <= *newest {
                report.out_of_order.push(id.clone());
            }
            *newest = event.version.max(*newest);
            let latency = u64::try_from(arrival.time_ns - event.committed_ns).unwrap_or(0);
            report.latencies.push(Duration::from_nanos(latency));
        }
        report.stored = seen.len();
        report.lost = committed.keys().filter(|id| !seen.contains(id.as_str())).cloned().collect();
        report.lost.sort();
        report.latencies.sort();
        report
    }

    /// Returns whether at least one event was committed and there are no violations.
    pub fn passed(&self) -> bool {
        self.committed > 0 && self.violations().iter().all(|(_, ids)| ids.is_empty())
    }

    fn violations(&self) -> [(&'static str, &Vec<String>); 5] {
        [
            ("lost", &self.lost),
            ("duplicated", &self.duplicated),
            ("out of order", &self.out_of_order),
            ("unexpected", &self.unexpected),
            ("altered", &self.altered),
        ]
    }

    /// Returns the latency at `quantile` (0 to 1), or zero if no event was stored.
    pub fn latency(&self, quantile: f64) -> Duration {
        percentile(&self.latencies, quantile)
    }
}

impl fmt::Display for DeliveryReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "committed {}, stored {}", self.committed, self.stored)?;
        for (name, ids) in self.violations() {
            write!(f, ", {name} {}", ids.len())?;
            if let Some(first) = ids.first() {
                write!(f, " (first {first})")?;
            }
        }
        Ok(())
    }
}

/// Returns the value at `quantile` (0 to 1) of a sorted slice, by the nearest-rank method.
pub(crate) fn percentile(sorted: &[Duration], quantile: f64) -> Duration {
    let rank = (quantile.clamp(0.0, 1.0) * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::application::{Application, EventGenerator, NewEvent};
    use crate::workdir::Workdir;

    /// Commits `events` to a real table, so that the application's recording is tested too.
    fn commit_events(events: &[NewEvent]) -> ExpectedEvents {
        let dir = Workdir::new("proof").expect("a temporary directory");
        let database = dir.path().join("app.db");
        let connection = rusqlite::Connection::open(&database).expect("a database");
        let columns =
            "event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json";
        connection.execute_batch(&format!("CREATE TABLE outbox_events ({columns})")).expect("a table");
        let expected = ExpectedEvents::default();
        let id_log = dir.path().join("record");
        let mut application = Application::open(&database, &id_log, &expected).expect("an application");
        application.roll_back(&EventGenerator::new("undone", 1).take(3)).expect("rolled back");
        application.commit(events).expect("committed");
        let recorded = std::fs::read_to_string(&id_log).expect("a record");
        assert_eq!(recorded.lines().count(), events.len(), "only committed ids are recorded");
        expected
    }

    fn stored(event: &NewEvent, sequence: u64) -> StoredMessage {
        StoredMessage {
            sequence,
            subject: format!("events.asset.{}.updated", event.aggregate_id),
            headers: HashMap::from([("ce-id".to_owned(), event.event_id.clone())]),
            payload: Bytes::copy_from_slice(event.payload.as_bytes()),
            stored_ns: i128::MAX >> 64,
        }
    }

    #[test]
    fn correct_stream_passes() {
        let events = EventGenerator::new("a", 3).take(9);
        let stream: Vec<_> = (1..).zip(&events).map(|(n, e)| stored(e, n)).collect();
        let report = DeliveryReport::check(&commit_events(&events), &stream);
        assert!(report.passed(), "{report}");
        assert_eq!((report.committed, report.stored, report.latencies.len()), (9, 9, 9));
    }

    #[test]
    fn detects_every_kind_of_violation() {
        let events = EventGenerator::new("a", 1).take(4);
        let expected = commit_events(&events);
        let correct: Vec<_> = (1..).zip(&events).map(|(n, e)| stored(e, n)).collect();
        let check_with = |change: &dyn Fn(&mut Vec<StoredMessage>)| {
            let mut stream = correct.clone();
            change(&mut stream);
            let report = DeliveryReport::check(&expected, &stream);
            assert!(!report.passed(), "{report}");
            report
        };
        assert_eq!(check_with(&|s| drop(s.remove(2))).lost.len(), 1);
        assert_eq!(check_with(&|s| s.push(correct[3].clone())).duplicated.len(), 1);
        assert_eq!(check_with(&|s| s.swap(1, 2)).out_of_order.len(), 1);
        assert_eq!(check_with(&|s| s[0].payload = Bytes::from_static(b"{}")).altered.len(), 1);
        let unknown = stored(&NewEvent::asset("stranger", "x", 1, "x"), 5);
        assert_eq!(check_with(&|s| s.push(unknown.clone())).unexpected.len(), 1);
        assert!(!DeliveryReport::check(&ExpectedEvents::default(), &[]).passed(), "an empty run must not pass");
    }

    #[test]
    fn webhook_may_repeat_only_the_newest_event_of_an_aggregate() {
        let events = EventGenerator::new("a", 1).take(2);
        let expected = commit_events(&events);
        let request = |n: usize| Request {
            method: hyper::Method::POST,
            target: "/".to_owned(),
            headers: [("ce-id".parse().expect("a name"), events[n].event_id.parse().expect("a value"))]
                .into_iter()
                .collect(),
            body: events[n].payload.clone().into(),
            received_ns: 0,
            status: Some(204),
        };
        let report = DeliveryReport::check_requests(&expected, &[0, 0, 1, 1].map(request));
        assert!(report.passed() && report.repeated.len() == 2, "{report}");
        let report = DeliveryReport::check_requests(&expected, &[0, 1, 0].map(request));
        assert!(!report.passed() && report.duplicated == [events[0].event_id.clone()], "{report}");
    }

    #[test]
    fn percentile_uses_nearest_rank() {
        let ms: Vec<_> = (1..=100).map(Duration::from_millis).collect();
        assert_eq!(percentile(&ms, 0.5), Duration::from_millis(50));
        assert_eq!(percentile(&ms, 0.99), Duration::from_millis(99));
        assert_eq!(percentile(&ms, 1.0), Duration::from_millis(100));
        assert_eq!(percentile(&[], 0.5), Duration::ZERO);
    }

    #[test]
    fn generator_pads_payloads_to_requested_size() {
        let mut generator = EventGenerator::new("a", 1000).with_payload_size(300);
        for event in generator.take(50) {
            assert!((295..=305).contains(&event.payload.len()), "{}", event.payload.len());
        }
    }
}
