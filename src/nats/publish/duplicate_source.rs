//! Detects two relays that publish under the same source, such as a cloned machine or a copied database.
//!
//! Consumers cannot tell their events apart, so aggregate versions occur twice, and an inbox that skips its own events
//! also skips the other relay's. Neither database shows the problem. Each active relay therefore announces itself
//! periodically on a core NATS subject derived from its source, and listens for other relays.
//!
//! Detection is best effort. Without a connection or permission for the subject it does nothing, and nothing depends on
//! it.
//!
//! It uses a separate connection, because any client can publish a message to that subject that terminates ours.

use std::collections::HashMap;
use std::time::Duration;

use async_nats::Event;
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::Nats;
use crate::limits;
use crate::nats::{JetStream, connect};
use crate::ports::ConnectionState;
use outboxd_event::jetstream::subject;

/// The source is appended as one token.
const SUBJECT_PREFIX: &str = "_OUTBOXD.relay.";

/// The interval between announcements. The fast one applies after startup and after a new peer appears, so that both
/// sides detect each other quickly.
const INTERVAL: Duration = Duration::from_secs(60);
const FAST_INTERVAL: Duration = Duration::from_secs(2);
const FAST_ANNOUNCEMENTS: u32 = 4;

/// How many announcements a peer must send before it is reported. A single one may come from a leader that was just
/// replaced.
const MIN_ANNOUNCEMENTS: u32 = 2;

/// The server denied access to the subject, so this process stops using it.
struct Forbidden;

/// The message with which an active relay announces itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// Identifies the process. Generated at startup.
    pub instance: String,
    /// The host name, for display.
    pub host: String,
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
        self.0.retain(|_, (_, _, last)| active && now - *last < INTERVAL * 3);
        self.0.values().find(|(_, count, _)| *count >= MIN_ANNOUNCEMENTS).map(|(host, _, _)| host.clone())
    }
}

/// Announces this relay while `active` returns true, and calls `report` with the host of any other relay for `source`.
/// Runs until `stop` is cancelled.
pub(crate) async fn monitor(
    broker: &JetStream,
    source: &str,
    own: Announcement,
    active: impl Fn() -> bool,
    report: impl Fn(Option<String>),
    stop: CancellationToken,
) {
    let mut connection_state = broker.shared.connection_state.subscribe();
    let mut subject = SUBJECT_PREFIX.to_owned();
    subject::encode_token(source, &mut subject);
    let rounds = async {
        // Do not try to connect while the relay itself is disconnected.
        while connection_state.wait_for(ConnectionState::is_connected).await.is_ok() {
            if let Err(Forbidden) = monitor_connection(&broker.nats_config(), &subject, &own, &active, &report).await {
                return;
            }
            sleep(FAST_INTERVAL).await;
        }
    };
    stop.run_until_cancelled(rounds).await;
}

/// Announces and listens on one connection until it is closed.
async fn monitor_connection(
    nats: &Nats,
    subject: &str,
    own: &Announcement,
    active: &impl Fn() -> bool,
    report: &impl Fn(Option<String>),
) -> Result<(), Forbidden> {
    let Ok((client, mut events)) = connect::dial_for_announcements(nats, "outboxd presence").await else {
        return Ok(());
    };
    let mut forbidden = std::pin::pin!(events.permission_errors.watch(subject));
    let (Ok(payload), Ok(mut others)) = (serde_json::to_vec(own), client.subscribe(subject.to_owned()).await) else {
        return Ok(());
    };
    let mut peers = Peers::default();
    let mut fast_rounds = FAST_ANNOUNCEMENTS;
    loop {
        if active() {
            // If the client's queue fills up during an outage, the publish would block forever.
            let sent = timeout(FAST_INTERVAL, client.publish(subject.to_owned(), payload.clone().into())).await;
            if !matches!(sent, Ok(Ok(()))) {
                return Ok(());
            }
        }
        fast_rounds = fast_rounds.saturating_sub(1);
        let until = Instant::now() + if fast_rounds > 0 { FAST_INTERVAL } else { INTERVAL };
        loop {
            tokio::select! {
                message = others.next() => {
                    let Some(message) = message else { return Ok(()) };
                    if parse_peer(&message.payload, own).is_some_and(|other| peers.record(other, Instant::now())) {
                        fast_rounds = FAST_ANNOUNCEMENTS;
                        break;
                    }
                }
                _ = &mut forbidden => return Err(Forbidden),
                event = events.receiver.recv() => {
                    if event.is_none_or(|event| matches!(event, Event::Disconnected | Event::Closed)) {
                        return Ok(());
                    }
                }
                () = sleep_until(until) => break,
            }
        }
        report(peers.duplicate_host(Instant::now(), active()));
    }
}

/// Parses an announcement, ignoring our own.
fn parse_peer(payload: &[u8], own: &Announcement) -> Option<Announcement> {
    if payload.len() > limits::ANNOUNCEMENT_BYTES {
        return None;
    }
    serde_json::from_slice(payload).ok().filter(|other: &Announcement| other.instance != own.instance)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announcement(instance: &str) -> Announcement {
        Announcement { instance: instance.into(), host: "edge-7".into() }
    }

    #[test]
    fn peer_is_reported_after_two_announcements_and_expires() {
        let mut peers = Peers::default();
        let start = Instant::now();
        assert!(peers.record(announcement("a"), start));
        assert_eq!(peers.duplicate_host(start, true), None);
        assert!(!peers.record(announcement("a"), start + FAST_INTERVAL));
        assert_eq!(peers.duplicate_host(start + FAST_INTERVAL, true).as_deref(), Some("edge-7"));
        assert_eq!(peers.duplicate_host(start + INTERVAL * 4, true), None);
    }

    #[test]
    fn previous_leader_is_not_reported_after_failover() {
        let mut peers = Peers::default();
        let now = Instant::now();
        for _ in 0..MIN_ANNOUNCEMENTS {
            peers.record(announcement("owner"), now);
        }
        assert_eq!(peers.duplicate_host(now, false), None);
        assert_eq!(peers.duplicate_host(now + FAST_INTERVAL, true), None, "the leader was replaced");
    }

    #[test]
    fn peer_count_and_announcement_size_are_limited() {
        let mut peers = Peers::default();
        let now = Instant::now();
        let new = (0..100_000).filter(|n| peers.record(announcement(&n.to_string()), now)).count();
        assert_eq!((new, peers.0.len()), (limits::KNOWN_RELAYS, limits::KNOWN_RELAYS));
        assert!(
            peers.duplicate_host(now + INTERVAL * 4, true).is_none()
                && peers.record(announcement("later"), now + INTERVAL * 4),
            "expired peers free their slots"
        );
        let payload =
            |host: &str| serde_json::to_vec(&Announcement { instance: "a".into(), host: host.into() }).unwrap();
        assert!(parse_peer(&payload(&"h".repeat(255)), &announcement("b")).is_some(), "the longest valid host name");
        assert!(parse_peer(&payload(&"h".repeat(limits::ANNOUNCEMENT_BYTES)), &announcement("b")).is_none());
    }
}
