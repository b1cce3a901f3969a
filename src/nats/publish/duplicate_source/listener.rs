//! Decides when a daemon announces itself, and what it concludes from the announcements of others.
//!
//! | The sender is | An established file | A new file |
//! |---|---|---|
//! | an established file, or a new one that began earlier and publishes | warns | waits until the sender is silent |
//! | any other | warns | warns |

use std::collections::HashMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::limits;
use crate::nats::timers::{ANNOUNCE_INTERVAL, FAST_ANNOUNCE_INTERVAL, MIN_RELAY_SILENCE};
use outboxd_event::Millis;

const FAST_ANNOUNCEMENTS: u32 = 4;

/// How many announcements a peer must send before it is reported. A single one may come from a leader that was just
/// replaced.
const MIN_ANNOUNCEMENTS: u32 = 2;

/// What a file that is new at its location says about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claim {
    /// The time of its first start there.
    pub since: Millis,
    /// It does not publish, so no other file has to wait for it.
    pub is_passive: bool,
}

/// What a new file knows about the relays that it has to wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Detection {
    /// It has not listened yet.
    Pending,
    Alone,
    Twin {
        host: String,
    },
}

/// The message with which a daemon announces itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Announcement {
    /// Identifies the daemon. Generated when it opens the database.
    pub instance: String,
    /// The host name, for display.
    pub host: String,
    /// `None` for an established file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<Claim>,
    /// Whether the relay uses the fast interval while a new file waits for it. Earlier releases do not.
    #[serde(default)]
    pub answers: bool,
}

impl Announcement {
    pub(super) fn parse(payload: &[u8]) -> Option<Self> {
        if payload.len() > limits::ANNOUNCEMENT_BYTES {
            return None;
        }
        serde_json::from_slice(payload).ok()
    }

    /// Returns whether a file with the claim `own` has to wait for the sender.
    fn outranks(&self, own: Option<Claim>) -> bool {
        match (own, self.claim) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some(own), Some(other)) => !other.is_passive && other.since < own.since,
        }
    }
}

/// What a daemon is at the moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Own {
    /// `None` for an established file.
    pub claim: Option<Claim>,
    /// Whether the daemon is the leader.
    pub is_active: bool,
}

/// The host, announcement count and last announcement time of each peer, by instance.
#[derive(Debug, Default)]
struct Peers(HashMap<String, (String, u32, Instant)>);

impl Peers {
    /// Records an announcement and returns whether the peer is new. Any client can send announcements, so the number of
    /// tracked peers is limited.
    fn record(&mut self, announcement: Announcement, now: Instant) -> bool {
        if self.0.len() >= limits::KNOWN_RELAYS && !self.0.contains_key(&announcement.instance) {
            return false;
        }
        let (_, count, last) = self.0.entry(announcement.instance).or_insert((announcement.host, 0, now));
        *count = count.saturating_add(1);
        *last = now;
        *count == 1
    }

    /// Returns the host of another active relay, if there is one.
    ///
    /// A standby forgets all peers, because it receives the announcements of its own database's leader, which it may
    /// replace at any moment.
    fn duplicate_host(&mut self, now: Instant, active: bool) -> Option<String> {
        self.0.retain(|_, (_, _, last)| active && now - *last < ANNOUNCE_INTERVAL * 3);
        self.0.values().find(|(_, count, _)| *count >= MIN_ANNOUNCEMENTS).map(|(host, _, _)| host.clone())
    }
}

/// A relay that a new file waits for.
#[derive(Debug)]
struct Twin {
    host: String,
    first_seen: Instant,
    last_seen: Instant,
    /// The shortest silence that shows that the relay has stopped.
    min_silence: Duration,
}

impl Twin {
    fn new(host: String, now: Instant) -> Self {
        Self { host, first_seen: now, last_seen: now, min_silence: MIN_RELAY_SILENCE }
    }

    /// Returns when the relay counts as stopped. A long overlap is no rolling deploy, so a restart must not end it.
    fn gone_at(&self) -> Instant {
        let overlap = self.last_seen - self.first_seen;
        self.last_seen + self.min_silence.max(overlap / 2)
    }
}

/// What a daemon knows about the others that use its source. A round begins with the daemon's own announcement.
#[derive(Debug, Default)]
pub(super) struct Listener {
    peers: Peers,
    twin: Option<Twin>,
    fast_rounds: u32,
}

impl Listener {
    /// `known` is what the file had detected before this daemon started.
    pub(super) fn new(known: &Detection, now: Instant) -> Self {
        let twin = match known {
            Detection::Twin { host } => Some(Twin::new(host.clone(), now)),
            Detection::Pending | Detection::Alone => None,
        };
        Self { twin, ..Self::default() }
    }

    pub(super) fn on_connected(&mut self, now: Instant) {
        self.peers = Peers::default();
        self.fast_rounds = FAST_ANNOUNCEMENTS;
        // Silence counts only while this daemon listens.
        if let Some(twin) = &mut self.twin {
            twin.last_seen = now;
        }
    }

    /// Returns whether the next round begins at once.
    pub(super) fn on_announcement(&mut self, other: Announcement, own: Own, now: Instant) -> bool {
        if let Some(waiting) = other.claim.filter(|claim| claim.is_passive) {
            let is_same_file = own.claim.is_some_and(|claim| claim.since == waiting.since);
            if is_same_file {
                return false;
            }
            self.fast_rounds = FAST_ANNOUNCEMENTS;
        }
        if other.outranks(own.claim) {
            let is_first = self.twin.is_none();
            let twin = self.twin.get_or_insert_with(|| Twin::new(other.host, now));
            twin.last_seen = now;
            twin.min_silence = if other.answers { MIN_RELAY_SILENCE } else { ANNOUNCE_INTERVAL + MIN_RELAY_SILENCE };
            return is_first;
        }
        let is_new_peer = own.is_active && self.peers.record(other, now);
        if is_new_peer {
            self.fast_rounds = FAST_ANNOUNCEMENTS;
        }
        is_new_peer
    }

    /// Begins a round, and returns whether the daemon announces itself.
    pub(super) fn begin_round(&mut self, own: Own) -> bool {
        self.fast_rounds = self.fast_rounds.saturating_sub(1);
        own.is_active || self.has_twin()
    }

    pub(super) fn round_length(&self) -> Duration {
        if self.fast_rounds > 0 || self.has_twin() { FAST_ANNOUNCE_INTERVAL } else { ANNOUNCE_INTERVAL }
    }

    /// Ends a round, and returns the host of another relay, if there is one.
    pub(super) fn end_round(&mut self, own: Own, now: Instant) -> Option<String> {
        self.twin.take_if(|twin| own.claim.is_none() || twin.gone_at() <= now);
        let peer = self.peers.duplicate_host(now, own.is_active);
        peer.or_else(|| self.twin.as_ref().map(|twin| twin.host.clone()))
    }

    pub(super) fn has_twin(&self) -> bool {
        self.twin.is_some()
    }

    /// Returns what the daemon has detected so far.
    pub(super) fn detection(&self) -> Detection {
        self.twin.as_ref().map_or(Detection::Alone, |twin| Detection::Twin { host: twin.host.clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_FILE: Own = Own { claim: Some(Claim { since: 5, is_passive: false }), is_active: false };
    const ESTABLISHED: Own = Own { claim: None, is_active: true };

    fn announcement(instance: &str) -> Announcement {
        Announcement { instance: instance.into(), host: "edge-7".into(), claim: None, answers: true }
    }

    fn claiming(since: Millis, is_passive: bool) -> Announcement {
        Announcement { claim: Some(Claim { since, is_passive }), ..announcement("a") }
    }

    #[test]
    fn new_file_waits_for_an_established_or_earlier_publisher() {
        let waits = |own, other| {
            let mut listener = Listener::default();
            listener.on_announcement(other, own, Instant::now());
            listener.has_twin()
        };
        assert!(waits(NEW_FILE, announcement("a")));
        assert!(waits(NEW_FILE, claiming(4, false)));
        assert!(!waits(NEW_FILE, claiming(4, true)));
        assert!(!waits(NEW_FILE, claiming(5, false)), "the leader of the same file");
        assert!(!waits(NEW_FILE, claiming(6, false)));
        assert!(!waits(ESTABLISHED, announcement("a")));
        assert!(!waits(ESTABLISHED, claiming(0, false)));
    }

    #[test]
    fn twin_must_be_silent_for_longer_after_a_long_overlap_or_if_it_is_an_earlier_release() {
        let start = Instant::now();
        for (overlap, answers, silence) in [(4, true, 10), (3_600, true, 1_800), (4, false, 70)] {
            let mut listener = Listener::default();
            let last = start + Duration::from_secs(overlap);
            for at in [start, last] {
                listener.on_announcement(Announcement { answers, ..announcement("a") }, NEW_FILE, at);
            }
            listener.end_round(NEW_FILE, last + Duration::from_secs(silence - 1));
            assert!(listener.has_twin());
            listener.end_round(NEW_FILE, last + Duration::from_secs(silence));
            assert!(!listener.has_twin());
        }
    }

    #[test]
    fn outage_is_no_silence() {
        let start = Instant::now();
        let mut listener = Listener::new(&Detection::Twin { host: "edge-7".into() }, start);
        listener.on_connected(start + ANNOUNCE_INTERVAL);
        assert_eq!(
            listener.end_round(NEW_FILE, start + ANNOUNCE_INTERVAL + FAST_ANNOUNCE_INTERVAL).as_deref(),
            Some("edge-7")
        );
    }

    #[test]
    fn original_announces_itself_often_while_a_copy_waits() {
        let mut listener = Listener::default();
        for _ in 0..FAST_ANNOUNCEMENTS * 2 {
            assert!(listener.begin_round(ESTABLISHED));
            listener.on_announcement(claiming(5, true), ESTABLISHED, Instant::now());
            assert_eq!(listener.round_length(), FAST_ANNOUNCE_INTERVAL);
        }
    }

    #[test]
    fn new_file_warns_of_its_clone_but_not_of_its_standby() {
        let leader = Own { is_active: true, ..NEW_FILE };
        let now = Instant::now();
        let warns = |is_passive| {
            let mut listener = Listener::default();
            for _ in 0..MIN_ANNOUNCEMENTS {
                listener.on_announcement(claiming(5, is_passive), leader, now);
            }
            listener.end_round(leader, now).is_some()
        };
        assert!(warns(false));
        assert!(!warns(true));
    }

    #[test]
    fn peer_is_reported_after_two_announcements_and_expires() {
        let mut peers = Peers::default();
        let start = Instant::now();
        assert!(peers.record(announcement("a"), start));
        assert_eq!(peers.duplicate_host(start, true), None);
        assert!(!peers.record(announcement("a"), start + FAST_ANNOUNCE_INTERVAL));
        assert_eq!(peers.duplicate_host(start + FAST_ANNOUNCE_INTERVAL, true).as_deref(), Some("edge-7"));
        assert_eq!(peers.duplicate_host(start + ANNOUNCE_INTERVAL * 4, true), None);
    }

    #[test]
    fn previous_leader_is_not_reported_after_failover() {
        let mut peers = Peers::default();
        let now = Instant::now();
        for _ in 0..MIN_ANNOUNCEMENTS {
            peers.record(announcement("owner"), now);
        }
        assert_eq!(peers.duplicate_host(now, false), None);
        assert_eq!(peers.duplicate_host(now + FAST_ANNOUNCE_INTERVAL, true), None, "the leader was replaced");
    }

    #[test]
    fn peer_count_and_announcement_size_are_limited() {
        let mut peers = Peers::default();
        let now = Instant::now();
        let new = (0..100_000).filter(|n| peers.record(announcement(&n.to_string()), now)).count();
        assert_eq!((new, peers.0.len()), (limits::KNOWN_RELAYS, limits::KNOWN_RELAYS));
        assert!(
            peers.duplicate_host(now + ANNOUNCE_INTERVAL * 4, true).is_none()
                && peers.record(announcement("later"), now + ANNOUNCE_INTERVAL * 4),
            "expired peers free their slots"
        );
        let payload =
            |host: &str| serde_json::to_vec(&Announcement { host: host.into(), ..announcement("a") }).unwrap();
        assert!(Announcement::parse(&payload(&"h".repeat(255))).is_some(), "the longest valid host name");
        assert!(Announcement::parse(&payload(&"h".repeat(limits::ANNOUNCEMENT_BYTES))).is_none());
    }
}
