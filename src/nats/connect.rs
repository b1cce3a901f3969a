//! One connection to NATS from the configuration: addresses, credentials, TLS.
//!
//! Every file is read again at each connect, so that rotated secrets and certificates are taken without a restart.
//! The client never reconnects by itself: commands in its queue would be sent after the reconnect, long after their
//! outcome was reported as unknown. A lost connection is dropped with its runtime, and a new one is made.
//!
//! Invariants: no secret is ever part of an error or a log line.

mod files;
pub(super) mod probe;

use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_nats::{Client, ConnectErrorKind, ConnectOptions, Event, ServerAddr};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, timeout};

use crate::config::Nats;
use crate::limits;
use crate::nats::denied::{self, Denied};
pub(super) use files::Secrets;

/// Longest wait for one address: TCP, TLS, INFO and the answer to CONNECT.
const CONNECT: Duration = Duration::from_secs(5);

/// Longest wait for the system's resolver: it asks again after 5 s, and may go on for minutes.
const LOOK_UP: Duration = Duration::from_secs(6);

/// Refusals that wait for those who ask.
const DENIALS: usize = 64;

/// Commands that the client may hold before they are written to the socket.
const QUEUE: usize = 4_096;

/// Why there is no connection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct DialError {
    /// The server refused the credentials, or one side does not believe the other's certificate: trying often is pointless, and
    /// looks like an attack.
    pub refused: bool,
    pub reason: String,
}

/// Something is wrong before any server has judged the credentials.
fn fault(reason: String) -> DialError {
    DialError { refused: false, reason }
}

/// What the client notices once it is connected: a lost connection, errors of the server, lame duck mode.
pub(super) struct Events {
    pub(super) heard: mpsc::UnboundedReceiver<Event>,
    pub(super) denials: Denials,
    /// How long it took to connect, which is at least two round trips.
    handshake: Duration,
}

/// What the server does not allow on one connection.
#[derive(Clone, Debug)]
pub(super) struct Denials {
    heard: broadcast::Sender<Denied>,
    /// No answer can arrive, on any request.
    pub(super) answers: Arc<OnceLock<Denied>>,
    any: Arc<AtomicBool>,
}

impl Denials {
    fn new() -> Self {
        Self { heard: broadcast::Sender::new(DENIALS), answers: Arc::default(), any: Arc::default() }
    }

    /// Whether there was one.
    pub(super) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    fn note(&self, denied: Denied) {
        self.any.store(true, Ordering::Relaxed);
        if matches!(denied, Denied::Answers(_)) {
            self.answers.get_or_init(|| denied.clone());
        }
        // nobody listens while nothing is asked
        let _ = self.heard.send(denied);
    }

    /// Resolves when the server refuses what is published to `subject` from now on, or the answer to it; else never.
    pub(super) fn watch(&self, subject: &str) -> impl Future<Output = Denied> + use<> {
        let (mut heard, answers, subject) = (self.heard.subscribe(), self.answers.clone(), subject.to_owned());
        async move {
            if let Some(denied) = answers.get() {
                return denied.clone();
            }
            loop {
                match heard.recv().await {
                    Ok(Denied::Publish(other)) if other != subject => {}
                    Ok(denied) => return denied,
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => std::future::pending().await,
                }
            }
        }
    }
}

/// A connection and what the client notices on it, or why there is none.
pub(super) type Dialled = Result<(Client, Events), DialError>;

/// Connects once, to the first of the addresses that answers.
pub(super) async fn dial(nats: &Nats, name: &str) -> Dialled {
    dial_with(nats, &Secrets::read(nats)?, name).await
}

/// The same for a subject to which anybody may publish: of messages that come faster than they are read, few are kept.
pub(super) async fn dial_for_signs(nats: &Nats, name: &str) -> Dialled {
    dial_as(nats, &Secrets::read(nats)?, name, |options| options.subscription_capacity(limits::SIGNS_UNREAD)).await
}

/// The same with credentials that were read before.
pub(super) async fn dial_with(nats: &Nats, secrets: &Secrets, name: &str) -> Dialled {
    dial_as(nats, secrets, name, |options| options).await
}

async fn dial_as(nats: &Nats, secrets: &Secrets, name: &str, change: fn(ConnectOptions) -> ConnectOptions) -> Dialled {
    let look_up = |address: ServerAddr| async move {
        drop(address.socket_addrs().await);
        address
    };
    let connect = |addresses: Vec<ServerAddr>| async move {
        let mut reading = 0;
        loop {
            let (sink, heard) = mpsc::unbounded_channel();
            let (denials, connected) = (Denials::new(), Arc::new(AtomicBool::new(false)));
            let options = change(options(nats, name, sink, denials.clone(), connected.clone()));
            let mut copies = Vec::new();
            let options = with_tls(with_login(options, nats, secrets, reading)?, nats, secrets, &mut copies)?;
            let begun = Instant::now();
            match options.connect(addresses.as_slice()).await {
                Ok(client) => {
                    // nothing can run between the connect and this line: the first reconnect attempt sees it
                    connected.store(true, Ordering::SeqCst);
                    return Ok((client, Events { heard, denials, handshake: begun.elapsed() }));
                }
                Err(error) if denied::is_refusal(error.kind()) && reading + 1 < secrets.readings() => reading += 1,
                Err(error) => return Err(explain(&error, nats)),
            }
        }
    };
    let silence = || Err(fault(format!("{} does not resolve within {LOOK_UP:?}", nats.urls.join(", "))));
    first(addresses(&nats.urls)?, look_up, connect).await.unwrap_or_else(silence)
}

/// Connects to the addresses in the order in which the system's resolver answers for their names: the client would wait for
/// it without a limit, and try no other address meanwhile. That a name does not exist is an answer, for the client to tell.
/// `None` where there is no answer in time.
async fn first<T, L, C>(
    addresses: Vec<ServerAddr>,
    look_up: impl Fn(ServerAddr) -> L,
    connect: impl Fn(Vec<ServerAddr>) -> C,
) -> Option<Result<T, DialError>>
where
    L: Future<Output = ServerAddr>,
    C: Future<Output = Result<T, DialError>>,
{
    let count = addresses.len();
    let look_ups: FuturesUnordered<_> = addresses.into_iter().map(look_up).collect();
    let (mut answered, mut last) = (look_ups.ready_chunks(count), None);
    while let Ok(Some(addresses)) = timeout(LOOK_UP, answered.next()).await {
        last = Some(connect(addresses).await);
        if matches!(last, Some(Ok(_))) {
            break;
        }
    }
    last
}

fn addresses(urls: &[String]) -> Result<Vec<ServerAddr>, DialError> {
    let addresses: Result<Vec<ServerAddr>, _> = urls.iter().map(|url| url.parse()).collect();
    let addresses = addresses.map_err(|error| fault(format!("nats.urls: {error}")))?;
    if addresses.is_empty() { Err(fault("nats.urls is empty".into())) } else { Ok(addresses) }
}

fn options(
    nats: &Nats,
    name: &str,
    events: mpsc::UnboundedSender<Event>,
    denials: Denials,
    connected: Arc<AtomicBool>,
) -> ConnectOptions {
    ConnectOptions::new()
        .name(name)
        .connection_timeout(CONNECT)
        .ping_interval(nats.ping_interval)
        .client_capacity(QUEUE)
        .custom_inbox_prefix(&nats.inbox_prefix)
        .event_callback(move |event| {
            if let Event::ServerError(error) = &event
                && let Some(denied) = Denied::of(&error.to_string())
            {
                denials.note(denied);
            }
            // a flood makes one of these for each message that is dropped, and nobody asks for them
            if !matches!(event, Event::SlowConsumer(_)) {
                // the receiver is gone where nobody wants to know
                let _ = events.send(event);
            }
            std::future::ready(())
        })
        .reconnect_delay_callback(move |_| {
            // it goes from address to address at once, but a connection that is lost stays lost
            if connected.load(Ordering::SeqCst) { Duration::from_secs(u64::from(u32::MAX)) } else { Duration::ZERO }
        })
}

/// `reading` selects among the readings of the password or token.
fn with_login(
    mut options: ConnectOptions,
    nats: &Nats,
    secrets: &Secrets,
    reading: usize,
) -> Result<ConnectOptions, DialError> {
    if let Some(token) = secrets.token.get(reading) {
        options = options.token(token.clone());
    }
    if !nats.user.is_empty() {
        let password = secrets.password.get(reading).cloned().unwrap_or_default();
        options = options.user_and_password(nats.user.clone(), password);
    }
    if let Some(seed) = &secrets.nkey_seed {
        options = options.nkey(seed.clone());
    }
    if let (Some(credentials), Some(path)) = (&secrets.credentials, &nats.credentials_file) {
        let unreadable = |error| fault(format!("nats.credentials_file {}: {error}", path.display()));
        options = options.credentials(credentials).map_err(unreadable)?;
    }
    Ok(options)
}

/// `copies` receives files that must stay open until the client has connected.
fn with_tls(
    mut options: ConnectOptions,
    nats: &Nats,
    secrets: &Secrets,
    copies: &mut Vec<File>,
) -> Result<ConnectOptions, DialError> {
    if let Some(ca) = &secrets.ca {
        options = options.add_root_certificates(ca.path(copies)?).require_tls(true);
    }
    match (&secrets.cert, &secrets.key) {
        (Some(cert), Some(key)) => {
            options = options.add_client_certificate(cert.path(copies)?, key.path(copies)?).require_tls(true);
        }
        (None, None) => {}
        (Some(_), None) | (None, Some(_)) => {
            return Err(fault("nats.tls.cert_file and nats.tls.key_file belong together: set both or none".into()));
        }
    }
    Ok(if nats.tls.first { options.tls_first().require_tls(true) } else { options })
}

/// An error of the client in words, with what to look at.
fn explain(error: &async_nats::ConnectError, nats: &Nats) -> DialError {
    let urls = nats.urls.join(", ");
    let mut causes = String::new();
    for cause in std::iter::successors(std::error::Error::source(error), |&cause| cause.source()) {
        let text = cause.to_string();
        // the client wraps the same words more than once
        if !causes.contains(&text) {
            causes.push_str(": ");
            causes.push_str(&text);
        }
    }
    let reason = match error.kind() {
        ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => {
            format!("{urls} refuses the credentials of [nats]{causes}")
        }
        ConnectErrorKind::Dns => format!("{urls} does not resolve{causes}"),
        ConnectErrorKind::TimedOut => format!("{urls} does not answer within {CONNECT:?}"),
        ConnectErrorKind::Tls => format!("TLS with {urls} failed{causes}"),
        ConnectErrorKind::ServerParse => format!("nats.urls {urls} cannot be read{causes}"),
        ConnectErrorKind::Io | ConnectErrorKind::MaxReconnects => format!("cannot connect to {urls}{causes}"),
    };
    // one side does not believe the other's certificate: a handshake is expensive on a metered line
    let alert = causes.to_lowercase();
    let is_unbelieved = ["certificate", "unknownca"].iter().any(|word| alert.contains(word));
    DialError { refused: is_unbelieved || denied::is_refusal(error.kind()), reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_name_that_is_not_answered_for_holds_up_no_other_address() {
        let look_up = |address: ServerAddr| async move {
            match address.host() {
                "silent" => std::future::pending().await,
                "slow" => tokio::time::sleep(LOOK_UP / 2).await,
                _ => {}
            }
            address
        };
        let away = || DialError { refused: false, reason: "away".into() };
        let connect = |addresses: Vec<ServerAddr>| async move {
            match addresses[0].host() {
                "away" => Err(away()),
                host => Ok(host.to_owned()),
            }
        };
        let dial = async |urls: &[&str]| {
            let urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
            first(addresses(&urls).unwrap(), look_up, connect).await
        };
        let begin = tokio::time::Instant::now();
        assert_eq!(dial(&["silent", "here"]).await, Some(Ok("here".into())));
        assert_eq!(begin.elapsed(), Duration::ZERO);
        assert_eq!(dial(&["away", "slow"]).await, Some(Ok("slow".into())), "the only server that is there");
        assert_eq!(dial(&["silent", "away"]).await, Some(Err(away())));
        assert_eq!(dial(&["silent"]).await, None);
        assert_eq!(begin.elapsed(), LOOK_UP / 2 + 2 * LOOK_UP);
    }

    #[test]
    fn addresses_are_read_one_by_one() {
        assert_eq!(addresses(&["nats://a:4222".into(), "tls://b".into()]).map(|a| a.len()), Ok(2));
        assert!(addresses(&[]).is_err());
    }
}
