//! Opens a NATS connection with the configured addresses, credentials and TLS settings.
//!
//! Files are read again for every connection, so rotated secrets and certificates take effect without a restart.
//!
//! The client's automatic reconnect is disabled, because it would send queued commands long after their result was
//! reported as unknown. The task of a lost client sleeps instead, and keeps its socket until its runtime is dropped. Every
//! connection therefore has a runtime of its own: [`dial`] starts one, and the reconnect loop brings one.
//!
//! Secrets never appear in errors or log messages.

mod activity;
mod client_thread;
mod monitor;
pub(super) mod probe;
mod secrets;
mod tls;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_nats::{Client, ConnectErrorKind, ConnectOptions, Event, ServerAddr};
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, mpsc};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::Nats;
use crate::limits;
use crate::nats::permissions::{self, PermissionError};
use crate::nats::timers::{CONNECT_TIMEOUT, DNS_TIMEOUT};
use crate::platform::PrivateCopy;
pub(super) use activity::Allowance;
pub(super) use monitor::{INTERRUPTED_DOWNLOAD, LinkMonitor};
pub(super) use secrets::Secrets;

/// A delay that never ends.
const NEVER: Duration = Duration::from_secs(u32::MAX as u64);

/// Capacity of the channel that broadcasts permission errors to pending requests.
const DENIAL_CAPACITY: usize = 64;

/// How many commands the client buffers before they are written to the socket.
const CLIENT_CAPACITY: usize = 4_096;

/// A failed connection attempt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct DialError {
    pub rejected: Option<Rejected>,
    pub reason: String,
}

/// What one side has rejected. Frequent retries would be useless and look like an attack.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejected {
    Credentials,
    Certificate,
}

/// Returns an error that is not an authentication failure.
fn dial_error(reason: String) -> DialError {
    DialError { rejected: None, reason }
}

/// Events of an established connection: disconnects, server errors and lame duck mode.
pub(super) struct ClientEvents {
    pub(super) receiver: mpsc::UnboundedReceiver<Event>,
    pub(super) permission_errors: PermissionErrors,
    pub(super) link: LinkMonitor,
    /// How long it took to connect, which is at least two round trips.
    pub(super) handshake: Duration,
    /// Cancelled when the connection is lost or closed.
    ended: CancellationToken,
}

/// The permission errors that the server has reported on one connection.
#[derive(Clone, Debug)]
pub(super) struct PermissionErrors {
    sender: broadcast::Sender<PermissionError>,
    /// Set if the reply inbox is denied, in which case no request can get a response.
    pub(super) inbox_denied: Arc<OnceLock<PermissionError>>,
    any: Arc<AtomicBool>,
}

impl PermissionErrors {
    fn new() -> Self {
        Self { sender: broadcast::Sender::new(DENIAL_CAPACITY), inbox_denied: Arc::default(), any: Arc::default() }
    }

    /// Returns whether any permission error has occurred.
    pub(super) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    fn record(&self, denied: PermissionError) {
        self.any.store(true, Ordering::Relaxed);
        if matches!(denied, PermissionError::Inbox(_)) {
            self.inbox_denied.get_or_init(|| denied.clone());
        }
        // There are no receivers unless a request is pending.
        let _ = self.sender.send(denied);
    }

    /// Resolves when the server denies a subsequent publish to `subject` or denies the reply inbox. Stays pending
    /// otherwise.
    pub(super) fn watch(&self, subject: &str) -> impl Future<Output = PermissionError> + use<> {
        let mut errors = self.sender.subscribe();
        let inbox_denied = self.inbox_denied.clone();
        let subject = subject.to_owned();
        async move {
            if let Some(denied) = inbox_denied.get() {
                return denied.clone();
            }
            loop {
                match errors.recv().await {
                    Ok(PermissionError::Publish(other)) if other != subject => {}
                    Ok(denied) => return denied,
                    Err(RecvError::Lagged(_)) => {}
                    Err(RecvError::Closed) => std::future::pending().await,
                }
            }
        }
    }
}

/// The result of a connection attempt.
pub(super) type DialResult = Result<(Client, ClientEvents), DialError>;

/// Connects to the first address that responds, without retrying. The client runs on a thread that ends with the
/// connection.
pub(super) async fn dial(nats: &Nats, name: &'static str) -> DialResult {
    dial_on_own_thread(nats, name, |options| options).await
}

/// Like [`dial`], but with small subscription buffers, for a subject that any client can flood. The connection does
/// not receive its own messages, so the server can tell it that nobody else listens.
pub(super) async fn dial_for_announcements(nats: &Nats, name: &'static str) -> DialResult {
    dial_on_own_thread(nats, name, |options| options.subscription_capacity(limits::UNREAD_ANNOUNCEMENTS).no_echo())
        .await
}

/// Like [`dial`], but the client runs on the current runtime, which the caller must drop when the connection has ended.
pub(super) async fn dial_on_this_runtime(nats: &Nats, secrets: &Secrets, name: &str) -> DialResult {
    dial_with_options(nats, secrets, name, |options| options).await
}

async fn dial_on_own_thread(
    nats: &Nats,
    name: &'static str,
    customize: fn(ConnectOptions) -> ConnectOptions,
) -> DialResult {
    let secrets = Secrets::read(nats)?;
    let nats = nats.clone();
    client_thread::run(async move || dial_with_options(&nats, &secrets, name, customize).await).await
}

async fn dial_with_options(
    nats: &Nats,
    secrets: &Secrets,
    name: &str,
    customize: fn(ConnectOptions) -> ConnectOptions,
) -> DialResult {
    let resolve = |address: ServerAddr| async move {
        drop(address.socket_addrs().await);
        address
    };
    let connect = |addresses: Vec<ServerAddr>| async move {
        // Loaded only after a failure, because a connection to a nats:// URL may not need any.
        let mut roots: Option<PrivateCopy> = None;
        loop {
            let (sink, errors) = mpsc::unbounded_channel();
            let permission_errors = PermissionErrors::new();
            let connected = Arc::new(AtomicBool::new(false));
            let ended = CancellationToken::new();
            let options = customize(base_options(nats, name, sink.clone(), permission_errors.clone()));
            let options = without_reconnects(options, connected.clone(), ended.clone());
            let mut copies = Vec::new();
            let mut options = with_tls(with_auth(options, nats, secrets)?, nats, secrets, &mut copies)?;
            if let Some(roots) = &roots {
                options = options.add_root_certificates(roots.path());
            }
            let started = Instant::now();
            let error = match options.connect(addresses.as_slice()).await {
                Ok(client) => {
                    // Nothing can run between the connect and this store, so the first reconnect attempt sees it.
                    connected.store(true, Ordering::SeqCst);
                    let handshake = started.elapsed();
                    let link = LinkMonitor::start(&client, nats.ping_interval, sink, ended.clone());
                    return Ok((client, ClientEvents { receiver: errors, permission_errors, link, handshake, ended }));
                }
                Err(error) => error,
            };
            let client_loads_roots = secrets.ca.is_none() && roots.is_none();
            if client_loads_roots && tls::may_lack_roots(&error, addresses.len()) {
                roots = tls::readable_roots();
                if roots.is_some() {
                    continue;
                }
            }
            return Err(describe_error(&error, nats));
        }
    };
    let dns_timeout = || Err(dial_error(format!("{} does not resolve within {DNS_TIMEOUT:?}", nats.urls.join(", "))));
    connect_first_resolved(parse_addresses(&nats.urls)?, resolve, connect).await.unwrap_or_else(dns_timeout)
}

/// Tries the addresses in the order in which their names resolve. Returns `None` if none resolves in time.
///
/// The client itself would wait for the resolver indefinitely without trying other addresses. A failed resolution
/// counts as resolved, so that the client reports the error.
async fn connect_first_resolved<T, L, C>(
    addresses: Vec<ServerAddr>,
    resolve: impl Fn(ServerAddr) -> L,
    connect: impl Fn(Vec<ServerAddr>) -> C,
) -> Option<Result<T, DialError>>
where
    L: Future<Output = ServerAddr>,
    C: Future<Output = Result<T, DialError>>,
{
    let count = addresses.len();
    let lookups: FuturesUnordered<_> = addresses.into_iter().map(resolve).collect();
    let mut resolved = lookups.ready_chunks(count);
    let mut last = None;
    while let Ok(Some(addresses)) = timeout(DNS_TIMEOUT, resolved.next()).await {
        last = Some(connect(addresses).await);
        if matches!(last, Some(Ok(_))) {
            break;
        }
    }
    last
}

fn parse_addresses(urls: &[String]) -> Result<Vec<ServerAddr>, DialError> {
    let addresses: Result<Vec<ServerAddr>, _> = urls.iter().map(|url| url.parse()).collect();
    let addresses = addresses.map_err(|error| dial_error(format!("nats.urls: {error}")))?;
    if addresses.is_empty() { Err(dial_error("nats.urls is empty".into())) } else { Ok(addresses) }
}

fn base_options(
    nats: &Nats,
    name: &str,
    events: mpsc::UnboundedSender<Event>,
    denials: PermissionErrors,
) -> ConnectOptions {
    ConnectOptions::new()
        .name(name)
        .connection_timeout(CONNECT_TIMEOUT)
        // `LinkMonitor` pings instead.
        .ping_interval(NEVER)
        .client_capacity(CLIENT_CAPACITY)
        // Only a reconnect would use them.
        .ignore_discovered_servers()
        .custom_inbox_prefix(&nats.inbox_prefix)
        .event_callback(move |event| {
            if let Event::ServerError(error) = &event
                && let Some(denied) = PermissionError::parse(&error.to_string())
            {
                denials.record(denied);
            }
            // A flood produces one of these for every dropped message, and nothing uses them.
            if !matches!(event, Event::SlowConsumer(_)) {
                // The receiver may have been dropped.
                let _ = events.send(event);
            }
            std::future::ready(())
        })
}

/// Makes a client try the next address immediately while it connects, and never once `connected` is set. Cancels `ended`
/// when the client has lost its connection, or has dropped its options because it was closed.
fn without_reconnects(options: ConnectOptions, connected: Arc<AtomicBool>, ended: CancellationToken) -> ConnectOptions {
    let ends_when_dropped = ended.drop_guard();
    options.reconnect_delay_callback(move |_| {
        if !connected.load(Ordering::SeqCst) {
            return Duration::ZERO;
        }
        ends_when_dropped.token().cancel();
        NEVER
    })
}

/// Adds the credentials.
fn with_auth(mut options: ConnectOptions, nats: &Nats, secrets: &Secrets) -> Result<ConnectOptions, DialError> {
    if let Some(token) = &secrets.token {
        options = options.token(token.clone());
    }
    if !nats.user.is_empty() {
        options = options.user_and_password(nats.user.clone(), secrets.password.clone().unwrap_or_default());
    }
    if let Some(seed) = &secrets.nkey_seed {
        options = options.nkey(seed.clone());
    }
    if let (Some(credentials), Some(path)) = (&secrets.credentials, &nats.credentials_file) {
        let unreadable = |error| dial_error(format!("nats.credentials_file {}: {error}", path.display()));
        options = options.credentials(credentials).map_err(unreadable)?;
    }
    Ok(options)
}

/// Adds the TLS settings. `copies` receives files that must stay open until the client has connected.
fn with_tls(
    mut options: ConnectOptions,
    nats: &Nats,
    secrets: &Secrets,
    copies: &mut Vec<PrivateCopy>,
) -> Result<ConnectOptions, DialError> {
    // The client takes only paths, and cannot parse every encoding of the original files.
    let mut path_of_copy = |pem: &str| {
        let copy = PrivateCopy::new(pem.as_bytes());
        let copy = copy.map_err(|error| dial_error(format!("cannot copy the files of [nats.tls]: {error}")))?;
        let path = copy.path();
        copies.push(copy);
        Ok::<_, DialError>(path)
    };
    if let Some(ca) = &secrets.ca {
        options = options.add_root_certificates(path_of_copy(ca)?).require_tls(true);
    }
    match (&secrets.cert, &secrets.key) {
        (Some(cert), Some(key)) => {
            options = options.add_client_certificate(path_of_copy(cert)?, path_of_copy(key)?).require_tls(true);
        }
        (None, None) => {}
        (Some(_), None) | (None, Some(_)) => {
            return Err(dial_error("nats.tls.cert_file and nats.tls.key_file must be set together".into()));
        }
    }
    if nats.tls.first {
        return Ok(options.tls_first().require_tls(true));
    }
    // Without any setting, each URL's scheme decides. The client would otherwise apply one `tls://` to all addresses.
    let has_settings = secrets.ca.is_some() || secrets.cert.is_some();
    Ok(if has_settings { options } else { options.tls_optional() })
}

/// Converts a client error to a message that names the addresses and the cause.
fn describe_error(error: &async_nats::ConnectError, nats: &Nats) -> DialError {
    let urls = nats.urls.join(", ");
    let mut causes = String::new();
    for cause in std::iter::successors(std::error::Error::source(error), |&cause| cause.source()) {
        let text = cause.to_string();
        // The client repeats the same text at several levels of the error chain.
        if !causes.contains(&text) {
            causes.push_str(": ");
            causes.push_str(&text);
        }
    }
    let reason = match error.kind() {
        _ if let Some(explanation) = tls::explain(error) => format!("TLS with {urls} failed: {explanation}"),
        ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => {
            format!("{urls} refuses the credentials in [nats]{causes}")
        }
        ConnectErrorKind::Dns => format!("{urls} does not resolve{causes}"),
        ConnectErrorKind::TimedOut => format!("{urls} does not respond within {CONNECT_TIMEOUT:?}"),
        ConnectErrorKind::ServerParse | ConnectErrorKind::Configuration => {
            format!("nats.urls {urls} is invalid{causes}")
        }
        ConnectErrorKind::Io | ConnectErrorKind::Tls | ConnectErrorKind::MaxReconnects => {
            format!("cannot connect to {urls}{causes}")
        }
    };
    // Back off after certificate errors too, because TLS handshakes are expensive on a metered link.
    let alert = causes.to_lowercase();
    let is_certificate_error = ["certificate", "unknownca"].iter().any(|word| alert.contains(word));
    let credentials = permissions::is_auth_failure(error.kind()).then_some(Rejected::Credentials);
    DialError { rejected: credentials.or(is_certificate_error.then_some(Rejected::Certificate)), reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_dns_does_not_delay_other_addresses() {
        let resolve = |address: ServerAddr| async move {
            match address.host() {
                "silent" => std::future::pending().await,
                "slow" => tokio::time::sleep(DNS_TIMEOUT / 2).await,
                _ => {}
            }
            address
        };
        let unreachable = || DialError { rejected: None, reason: "away".into() };
        let connect = |addresses: Vec<ServerAddr>| async move {
            match addresses[0].host() {
                "away" => Err(unreachable()),
                host => Ok(host.to_owned()),
            }
        };
        let dial = async |urls: &[&str]| {
            let urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
            connect_first_resolved(parse_addresses(&urls).unwrap(), resolve, connect).await
        };
        let started = tokio::time::Instant::now();
        assert_eq!(dial(&["silent", "here"]).await, Some(Ok("here".into())));
        assert_eq!(started.elapsed(), Duration::ZERO);
        assert_eq!(dial(&["away", "slow"]).await, Some(Ok("slow".into())), "the only reachable server");
        assert_eq!(dial(&["silent", "away"]).await, Some(Err(unreachable())));
        assert_eq!(dial(&["silent"]).await, None);
        assert_eq!(started.elapsed(), DNS_TIMEOUT / 2 + 2 * DNS_TIMEOUT);
    }

    #[test]
    fn parses_addresses_and_rejects_an_empty_list() {
        assert_eq!(parse_addresses(&["nats://a:4222".into(), "tls://b".into()]).map(|a| a.len()), Ok(2));
        assert!(parse_addresses(&[]).is_err());
    }
}
