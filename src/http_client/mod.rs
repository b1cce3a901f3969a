//! The HTTP client that posts events, for webhooks and for the inbox's HTTP handlers.
//!
//! An [`HttpClient`] serves one URL and the paths below it. It keeps a pool of connections, signs requests according to Standard Webhooks 1.0,
//! and follows no redirects. Its secrets and certificates come from files, which can be replaced while it runs.
//!
//! No text that this module returns contains a secret, or the path, query or user info of a URL.

mod connections;
mod connector;
mod destination;
mod event_headers;
mod failure;
mod files;
mod headers_file;
mod options;
mod redact;
mod resolver;
mod response;
mod signature;
mod tls;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hyper::header::HeaderMap;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::config::endpoint_url;
use crate::ports::{EndpointOutline, WebhookEndpoint};
use destination::Destination;
use files::Files;
use outboxd_event::Millis;
use outboxd_relay::webhook::route::Route;
use outboxd_relay::webhook::settings::UrlDigest;
use outboxd_relay::webhook::types::{PostResult, WebhookRequest};

pub(crate) use failure::Failure;
pub use options::{ClientOptions, UrlSource};
pub use response::Response;

/// For how long the contents of the files are used before they are read again.
const REREAD_AFTER: Duration = Duration::from_millis(50);

/// A setting or file that cannot be used. The message names the key, the file and the remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ClientError(String);

/// A client for one endpoint. Clones share their connections.
#[derive(Clone)]
pub struct HttpClient(Arc<Shared>);

struct Shared {
    options: ClientOptions,
    loaded: Mutex<Option<Loaded>>,
    /// Held while the files are read, so that a hung file system blocks only one thread.
    reading: Arc<tokio::sync::Mutex<()>>,
}

/// The result of the last time that the files were read.
struct Loaded {
    at: Instant,
    destination: Result<Arc<Destination>, ClientError>,
}

impl HttpClient {
    /// Reads and checks the files, without connecting.
    ///
    /// # Errors
    /// A URL or file is unusable.
    pub fn new(options: ClientOptions) -> Result<Self, ClientError> {
        let client = Self::lazy(options);
        client.0.load().map(|_| client)
    }

    /// Creates a client that reads its files for the first request. Requests fail until they are usable.
    pub(crate) fn lazy(options: ClientOptions) -> Self {
        Self(Arc::new(Shared { options, loaded: Mutex::default(), reading: Arc::default() }))
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.0.options
    }

    /// Returns the scheme, host and port of the URL, or an empty string while a file is unusable.
    pub fn origin(&self) -> String {
        self.0.current().map(|destination| endpoint_url::origin(&destination.url)).unwrap_or_default()
    }

    /// Returns the SHA-256 hash of the URL without its user info, or `None` while a file is unusable.
    pub(crate) fn url_digest(&self) -> Option<UrlDigest> {
        self.0.current().map(|destination| UrlDigest(format!("{:x}", Sha256::digest(destination.url.as_str()))))
    }

    /// Returns what may be shown of the URL and the credentials, which is nothing while a file is unusable.
    pub(crate) fn outline(&self) -> EndpointOutline {
        self.0.current().map(|destination| destination.outline()).unwrap_or_default()
    }

    /// Returns whether requests leave this machine unencrypted.
    pub(crate) fn is_plaintext_remote(&self) -> bool {
        self.0.current().is_some_and(|destination| endpoint_url::is_plaintext_remote(&destination.url))
    }

    /// Signs and posts a request at the system time `now`. `id` is its `webhook-id`.
    ///
    /// # Errors
    /// There is no response.
    pub async fn send(&self, id: &str, headers: HeaderMap, body: Bytes, now: Millis) -> Result<Response, Failure> {
        self.send_to(&Route::default(), id, || headers.clone(), &body, now).await
    }

    async fn send_to(
        &self,
        route: &Route,
        id: &str,
        headers: impl Fn() -> HeaderMap,
        body: &Bytes,
        now: Millis,
    ) -> Result<Response, Failure> {
        self.destination().await.map_err(Failure::NotSent)?.send(route, id, headers, body, now).await
    }

    async fn destination(&self) -> Result<Arc<Destination>, String> {
        if let Some(fresh) = self.0.fresh() {
            return fresh.map_err(|error| error.0);
        }
        let reread = async {
            let guard = Arc::clone(&self.0.reading).lock_owned().await;
            if let Some(fresh) = self.0.fresh() {
                return Ok(fresh);
            }
            let shared = Arc::clone(&self.0);
            let load = move || {
                let _guard = guard;
                shared.load()
            };
            tokio::task::spawn_blocking(load).await
        };
        match tokio::time::timeout(self.0.options.timeout, reread).await {
            Ok(Ok(loaded)) => loaded.map_err(|error| error.0),
            Ok(Err(error)) => Err(format!("cannot read the endpoint's files: {error}")),
            Err(_) => Err("reading the endpoint's files timed out; check the file system that holds them".into()),
        }
    }
}

impl Shared {
    fn current(&self) -> Option<Arc<Destination>> {
        self.loaded.lock().as_ref()?.destination.clone().ok()
    }

    /// Returns the last result, unless the files are due to be read again.
    fn fresh(&self) -> Option<Result<Arc<Destination>, ClientError>> {
        let is_fresh = |loaded: &&Loaded| {
            loaded.at.elapsed() < REREAD_AFTER || loaded.destination.as_ref().is_ok_and(|it| it.files.is_empty())
        };
        self.loaded.lock().as_ref().filter(is_fresh).map(|loaded| loaded.destination.clone())
    }

    /// Reads the files. The connections are kept unless one of them has changed.
    fn load(&self) -> Result<Arc<Destination>, ClientError> {
        let destination = Files::read(&self.options).and_then(|files| match self.current() {
            Some(current) if current.files == files => Ok(current),
            _ => Destination::new(&self.options, files).map(Arc::new),
        });
        *self.loaded.lock() = Some(Loaded { at: Instant::now(), destination: destination.clone() });
        destination
    }
}

impl fmt::Debug for HttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HttpClient").field(&self.origin()).finish()
    }
}

impl WebhookEndpoint for HttpClient {
    fn post(&self, request: Arc<WebhookRequest>, now: Millis) -> BoxFuture<'static, PostResult> {
        let client = self.clone();
        Box::pin(async move {
            let headers = || event_headers::to_map(&request.headers);
            match client.send_to(&request.route, &request.id, headers, &request.body, now).await {
                Ok(Response { status, retry_after, detail }) => PostResult::Response { status, retry_after, detail },
                Err(Failure::NotSent(reason)) => PostResult::NotSent(reason),
                Err(Failure::TimedOut(reason) | Failure::Closed(reason)) => PostResult::NoResponse(reason),
            }
        })
    }
}
