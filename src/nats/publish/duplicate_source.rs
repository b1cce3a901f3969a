//! Detects two relays that publish under the same source, such as a cloned machine or a copied database.
//!
//! Consumers cannot tell their events apart, so aggregate versions occur twice, and an inbox that skips its own events
//! also skips the other relay's. Neither database shows the problem. Each active relay therefore announces itself
//! periodically on a core NATS subject derived from its source, and listens for other relays.
//!
//! Detection is best effort. Without a connection or permission for the subject it finds no other relay.
//!
//! It uses a separate connection, because any client can publish a message to that subject that terminates ours.

mod listener;

use async_nats::{Client, Event, StatusCode, Subscriber};
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::config::Nats;
use crate::nats::timers::{FAST_ANNOUNCE_INTERVAL, RELAY_ANSWER_TIME};
use crate::nats::{JetStream, connect};
use crate::ports::ConnectionState;
use listener::{Announcement, Listener, Own};
pub(crate) use listener::{Claim, Detection};
use outboxd_event::jetstream::subject;

/// The source is appended as one token.
const SUBJECT_PREFIX: &str = "_OUTBOXD.relay.";

/// The server denied access to the subject, so this process stops using it.
struct Forbidden;

/// Announces this relay, and listens for others with the same source.
pub(crate) struct Monitor<'a> {
    pub source: &'a str,
    /// `None` for an established file, which waits for no other relay.
    pub claim: watch::Receiver<Option<Claim>>,
    /// What a new file has detected. The initial value is what is known so far.
    pub detection: watch::Sender<Detection>,
    pub is_active: &'a (dyn Fn() -> bool + Sync),
    /// Receives the host of any other relay.
    pub report: &'a (dyn Fn(Option<String>) + Sync),
}

impl Monitor<'_> {
    /// Runs until it is dropped, or the server denies the subject.
    pub(crate) async fn run(&self, broker: &JetStream) {
        let mut connection_state = broker.shared.connection_state.subscribe();
        let mut subject = SUBJECT_PREFIX.to_owned();
        subject::encode_token(self.source, &mut subject);
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let instance = uuid::Uuid::now_v7().to_string();
        let identity = Announcement { instance, host, claim: None, answers: true };
        let mut listener = Listener::new(&self.detection.borrow(), Instant::now());
        // Do not try to connect while the relay itself is disconnected.
        while connection_state.wait_for(ConnectionState::is_connected).await.is_ok() {
            let ended = self.run_connection(&broker.nats_config(), &subject, &identity, &mut listener).await;
            // A relay that cannot listen must still publish.
            self.conclude(&listener);
            if let Err(Forbidden) = ended {
                return;
            }
            sleep(FAST_ANNOUNCE_INTERVAL).await;
        }
    }

    fn own(&self) -> Own {
        let claim = *self.claim.borrow();
        Own { claim, is_active: (self.is_active)() }
    }

    fn payload(&self, identity: &Announcement) -> Vec<u8> {
        let claim = *self.claim.borrow();
        serde_json::to_vec(&Announcement { claim, ..identity.clone() }).unwrap_or_default()
    }

    fn is_pending(&self) -> bool {
        *self.detection.borrow() == Detection::Pending
    }

    fn conclude(&self, listener: &Listener) {
        let detected = listener.detection();
        self.detection.send_if_modified(|known| std::mem::replace(known, detected.clone()) != detected);
    }

    /// Announces and listens on one connection until it is closed.
    async fn run_connection(
        &self,
        nats: &Nats,
        subject: &str,
        identity: &Announcement,
        listener: &mut Listener,
    ) -> Result<(), Forbidden> {
        let Ok((client, mut events)) = connect::dial_for_announcements(nats, "outboxd presence").await else {
            return Ok(());
        };
        let mut forbidden = std::pin::pin!(events.permission_errors.watch(subject));
        let Ok(mut others) = client.subscribe(subject.to_owned()).await else { return Ok(()) };
        let mut replies = if self.is_pending() { ask(&client, subject, self.payload(identity)).await } else { None };
        let answer_by = Instant::now() + RELAY_ANSWER_TIME;
        listener.on_connected(Instant::now());
        loop {
            if listener.begin_round(self.own()) {
                let announce = client.publish(subject.to_owned(), self.payload(identity).into());
                // If the client's queue fills up during an outage, the publish would block forever.
                if !matches!(timeout(FAST_ANNOUNCE_INTERVAL, announce).await, Ok(Ok(()))) {
                    return Ok(());
                }
            }
            let began = Instant::now();
            loop {
                tokio::select! {
                    message = others.next() => {
                        let Some(message) = message else { return Ok(()) };
                        let other = Announcement::parse(&message.payload);
                        let Some(other) = other.filter(|other| other.instance != identity.instance) else { continue };
                        if listener.on_announcement(other, self.own(), Instant::now()) {
                            break;
                        }
                    }
                    Some(Some(reply)) = OptionFuture::from(replies.as_mut().map(StreamExt::next)) => {
                        replies = None;
                        if reply.status == Some(StatusCode::NO_RESPONDERS) {
                            self.conclude(listener);
                        }
                    }
                    () = sleep_until(answer_by), if self.is_pending() => self.conclude(listener),
                    _ = &mut forbidden => return Err(Forbidden),
                    event = events.receiver.recv() => {
                        if event.is_none_or(|event| matches!(event, Event::Disconnected | Event::Closed)) {
                            return Ok(());
                        }
                    }
                    () = sleep_until(began + listener.round_length()) => break,
                }
            }
            let other_host = listener.end_round(self.own(), Instant::now());
            if listener.has_twin() || !self.is_pending() {
                self.conclude(listener);
            }
            (self.report)(other_host);
        }
    }
}

/// Sends the first announcement of a new file, which an active relay answers with its own. If no other client
/// listens, the returned subscription gets the server's notice of that, and there is no need to wait.
async fn ask(client: &Client, subject: &str, payload: Vec<u8>) -> Option<Subscriber> {
    let inbox = client.new_inbox();
    let replies = client.subscribe(inbox.clone()).await.ok()?;
    client.publish_with_reply(subject.to_owned(), inbox, payload.into()).await.ok()?;
    Some(replies)
}
