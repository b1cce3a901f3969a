//! Discovers size limits that a server enforces by closing the connection.
//!
//! The client checks messages against the `max_payload` in the server's `INFO`. It may not know the `max_payload` of
//! the account or user, `max_control_line`, or a limit that a reload has lowered. A message above one of these closes
//! the connection for every message in flight, and would do so again after each reconnect.
//!
//! After such a loss, the sizes of the unanswered messages are suspects. Each following connection tests one size with
//! a [`SizeProbe`], until the smallest size that the server rejects is known. From then on, messages of at least that
//! size are not sent.
//!
//! A size counts as rejected only after the server has named the limit in its reply to a probe of that size. An outage
//! therefore never fails an event.

use std::time::{Duration, Instant};

/// The average interval between rechecks of a known limit. Rechecks are rate-limited because the server logs each one
/// as an error.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of rechecks allowed in a burst.
const RECHECK_BURST: u32 = 3;

/// A limit of the NATS protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SizeLimit {
    /// `max_payload` of the server, the account or the user.
    Payload,
    /// `max_control_line` of the server.
    ControlLine,
}

impl SizeLimit {
    /// Returns the limit that an `-ERR` line from the server names, if any.
    pub fn from_server_error(error: &str) -> Option<Self> {
        let error = error.to_ascii_lowercase();
        let names = [("maximum payload", Self::Payload), ("maximum control line", Self::ControlLine)];
        names.into_iter().find(|(name, _)| error.contains(name)).map(|(_, limit)| limit)
    }
}

/// The sizes of a message in bytes, as the server compares them with its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WireSize {
    /// Headers and body.
    pub payload: usize,
    /// The arguments of `HPUB`.
    pub control_line: usize,
}

impl WireSize {
    /// Computes the sizes of a message. `headers` is the length of the whole header block.
    pub fn new(subject: &str, reply: Option<&str>, headers: usize, body: usize) -> Self {
        let payload = headers + body;
        let number = |n: usize| " 0".len() + n.checked_ilog10().unwrap_or(0) as usize;
        let reply = reply.map_or(0, |reply| 1 + reply.len());
        Self { payload, control_line: subject.len() + reply + number(headers) + number(payload) }
    }

    /// Returns the larger of each size.
    pub fn max(self, other: Self) -> Self {
        Self { payload: self.payload.max(other.payload), control_line: self.control_line.max(other.control_line) }
    }

    fn get(self, limit: SizeLimit) -> usize {
        match limit {
            SizeLimit::Payload => self.payload,
            SizeLimit::ControlLine => self.control_line,
        }
    }
}

/// A test of whether the server accepts a size. Each probe needs its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SizeProbe {
    pub limit: SizeLimit,
    pub size: usize,
}

/// The result of a [`SizeProbe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    Accepted,
    /// The server named the limit.
    Rejected,
    /// There was no connection, or it ended for another reason.
    Inconclusive,
}

/// What is known and suspected about one limit.
#[derive(Debug)]
struct LimitState {
    limit: SizeLimit,
    /// The smallest size that the server has rejected.
    rejected: Option<usize>,
    /// Sizes that remain to be decided, ascending and distinct.
    suspects: Vec<usize>,
    /// Whether the largest suspect was rejected, which starts a binary search. The largest is tested first, because if
    /// it is accepted, as after an ordinary outage, no other size needs testing.
    is_bisecting: bool,
}

/// What the client has learned about the limits of its server. It outlives connections.
#[derive(Debug)]
pub struct ProtocolLimits {
    states: [LimitState; 2],
    /// Whether the previous connection was lost with suspects too.
    had_suspects: bool,
    /// The state of the recheck rate limiter. Each recheck advances this time by one [`RECHECK_INTERVAL`].
    rechecked_until: Option<Instant>,
}

impl Default for ProtocolLimits {
    fn default() -> Self {
        let state = |limit| LimitState { limit, rejected: None, suspects: Vec::new(), is_bisecting: false };
        Self {
            states: [SizeLimit::Payload, SizeLimit::ControlLine].map(state),
            had_suspects: false,
            rechecked_until: None,
        }
    }
}

impl ProtocolLimits {
    /// Returns why a message of this size must not be sent, if the server is known to reject it.
    pub fn violation(&self, size: WireSize) -> Option<String> {
        self.states.iter().find_map(|&LimitState { limit, rejected, .. }| {
            let size = size.get(limit);
            let rejected = rejected.filter(|rejected| size >= *rejected)?;
            Some(match limit {
                SizeLimit::Payload => format!(
                    "too large: {size} bytes with its headers, and max_payload of the NATS account, user or server is \
                     less than {rejected} (Maximum Payload Violation)"
                ),
                SizeLimit::ControlLine => format!(
                    "subject too long: its control line has {size} bytes, and max_control_line of the NATS server is \
                     less than {rejected} (maximum control line exceeded)"
                ),
            })
        })
    }

    /// Records that a connection was lost with `unanswered` messages. `stored` has the largest sizes that were stored
    /// over it, and `named` is the limit in the server's last error.
    ///
    /// That error is often lost, because the server resets the connection while the client is still writing. Without
    /// it, the search begins at the second loss in a row with a message larger than any stored one, so a single outage
    /// costs no probe.
    pub fn on_connection_lost(&mut self, named: Option<SizeLimit>, stored: WireSize, unanswered: &[WireSize]) {
        for state in &mut self.states {
            let cleared = match named {
                // A reload may have lowered the limit below sizes that were stored earlier.
                Some(limit) if limit == state.limit => 0,
                Some(_) => usize::MAX,
                None => stored.get(state.limit),
            };
            state.suspects =
                unanswered.iter().map(|size| size.get(state.limit)).filter(|size| *size > cleared).collect();
            state.suspects.sort_unstable();
            state.suspects.dedup();
            state.is_bisecting = false;
        }
        let has_suspects = self.next_probe().is_some();
        if !std::mem::replace(&mut self.had_suspects, has_suspects) && named.is_none() {
            self.end_search();
        }
    }

    /// Returns the probe that the next connection must run before publishing resumes.
    pub fn next_probe(&self) -> Option<SizeProbe> {
        let LimitState { limit, suspects, is_bisecting, .. } =
            self.states.iter().find(|state| !state.suspects.is_empty())?;
        let last = suspects.len() - 1;
        Some(SizeProbe { limit: *limit, size: suspects[if *is_bisecting { last / 2 } else { last }] })
    }

    /// Records the result of a probe. Returns whether it lifts a known limit.
    pub fn record(&mut self, SizeProbe { limit, size }: SizeProbe, result: ProbeResult) -> bool {
        let state = &mut self.states[limit as usize];
        match result {
            ProbeResult::Accepted => {
                state.suspects.retain(|suspect| *suspect > size);
                return state.rejected.take_if(|rejected| *rejected <= size).is_some();
            }
            ProbeResult::Rejected => {
                state.suspects.retain(|suspect| *suspect < size);
                state.rejected = Some(state.rejected.map_or(size, |rejected| rejected.min(size)));
                state.is_bisecting = true;
            }
            // Resume publishing. If a limit is the cause, the next lost connection starts another search.
            ProbeResult::Inconclusive => self.end_search(),
        }
        false
    }

    /// Returns the probes to run before oversized events fail, because an operator may have raised a limit.
    ///
    /// Returns `None` if the recheck rate limit is exceeded.
    pub fn recheck(&mut self, now: Instant) -> Option<Vec<SizeProbe>> {
        let known =
            self.states.iter().filter_map(|state| Some(SizeProbe { limit: state.limit, size: state.rejected? }));
        let probes: Vec<SizeProbe> = known.collect();
        if !probes.is_empty() {
            let until = self.rechecked_until.map_or(now, |until| until.max(now)) + RECHECK_INTERVAL;
            if until > now + RECHECK_INTERVAL * RECHECK_BURST {
                return None;
            }
            self.rechecked_until = Some(until);
        }
        Some(probes)
    }

    fn end_search(&mut self) {
        for state in &mut self.states {
            state.suspects.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn payload(payload: usize) -> WireSize {
        WireSize { payload, control_line: 80 }
    }

    /// Runs the search against a server with these limits and returns the number of probes.
    fn search(limits: &mut ProtocolLimits, server: WireSize) -> usize {
        let mut probes = 0;
        while let Some(probe) = limits.next_probe() {
            let fits = probe.size <= server.get(probe.limit);
            limits.record(probe, if fits { ProbeResult::Accepted } else { ProbeResult::Rejected });
            probes += 1;
        }
        probes
    }

    fn rejecting(size: usize) -> ProtocolLimits {
        let mut limits = ProtocolLimits::default();
        limits.record(SizeProbe { limit: SizeLimit::Payload, size }, ProbeResult::Rejected);
        limits
    }

    proptest! {
        #[test]
        fn search_rejects_exactly_the_messages_above_a_limit(
            sizes in prop::collection::vec((1..2_000_usize, 1..2_000_usize), 1..1_024),
            server in (0..2_500_usize, 0..2_500_usize),
        ) {
            let size = |(payload, control_line)| WireSize { payload, control_line };
            let sizes: Vec<_> = sizes.into_iter().map(size).collect();
            let server = size(server);
            let mut limits = ProtocolLimits::default();
            for _ in 0..2 {
                limits.on_connection_lost(None, WireSize::default(), &sizes);
            }
            prop_assert!(search(&mut limits, server) <= 2 * 11);
            for size in sizes {
                prop_assert_eq!(limits.violation(size).is_some(), size.max(server) != server);
            }
        }
    }

    #[test]
    fn sizes_match_the_wire_format() {
        let size = WireSize::new("events.a", Some("_INBOX.x.7"), 99, 901);
        assert_eq!(size, WireSize { payload: 1_000, control_line: "events.a _INBOX.x.7 99 1000".len() });
        assert_eq!(WireSize::new("events.a", None, 100, 0).control_line, "events.a 100 100".len());
    }

    #[test]
    fn only_size_errors_name_a_limit() {
        assert_eq!(SizeLimit::from_server_error("Maximum Payload Violation"), Some(SizeLimit::Payload));
        assert_eq!(SizeLimit::from_server_error("maximum control line exceeded"), Some(SizeLimit::ControlLine));
        assert_eq!(SizeLimit::from_server_error("maximum connections exceeded"), None);
    }

    #[test]
    fn outages_never_reject_a_size() {
        let mut limits = ProtocolLimits::default();
        let unanswered = [payload(500), payload(700), payload(900)];
        limits.on_connection_lost(None, payload(400), &unanswered);
        assert_eq!(limits.next_probe(), None);
        limits.on_connection_lost(None, payload(400), &unanswered);
        assert_eq!(search(&mut limits, payload(1_000)), 1);
        limits.on_connection_lost(None, payload(400), &unanswered);
        limits.record(limits.next_probe().expect("a suspect"), ProbeResult::Inconclusive);
        assert_eq!((limits.next_probe(), limits.violation(payload(900))), (None, None));
        limits.on_connection_lost(None, payload(900), &unanswered);
        assert_eq!(limits.next_probe(), None, "messages of that size were stored");
    }

    #[test]
    fn named_limit_is_searched_immediately() {
        let mut limits = ProtocolLimits::default();
        limits.on_connection_lost(Some(SizeLimit::Payload), payload(5_000), &[payload(500), payload(2_000)]);
        assert_eq!(search(&mut limits, payload(1_000)), 2);
        assert_eq!(limits.violation(payload(500)), None);
        let reason = limits.violation(payload(2_001)).expect("too large");
        assert!(reason.contains("2001 bytes") && reason.contains("max_payload"), "{reason}");
    }

    #[test]
    fn only_an_accepted_probe_lifts_a_limit() {
        let mut limits = rejecting(2_000);
        let probe = limits.recheck(Instant::now()).expect("allowed")[0];
        assert!(!limits.record(probe, ProbeResult::Rejected) && !limits.record(probe, ProbeResult::Inconclusive));
        assert!(limits.violation(payload(2_000)).is_some());
        assert!(limits.record(probe, ProbeResult::Accepted));
        assert_eq!(limits.violation(payload(2_000)), None);
    }

    #[test]
    fn rechecks_are_limited_to_one_per_second() {
        let mut limits = rejecting(2_000);
        let start = Instant::now();
        let allowed = (0..50).filter(|tenth| limits.recheck(start + RECHECK_INTERVAL / 10 * *tenth).is_some());
        assert_eq!(allowed.collect::<Vec<u32>>(), [0, 1, 2, 10, 20, 30, 40]);
    }
}
