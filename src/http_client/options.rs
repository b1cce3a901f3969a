//! The settings of an HTTP client.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::config::Webhook;

/// Where the URL comes from.
#[derive(Clone, PartialEq, Eq)]
pub enum UrlSource {
    Inline(String),
    /// A file with the URL on its only line.
    File(PathBuf),
}

/// The settings of an [`HttpClient`](super::HttpClient). Most fields are named after their configuration keys.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientOptions {
    pub url: UrlSource,
    /// Without it, requests are not signed.
    pub secret_file: Option<PathBuf>,
    pub headers_file: Option<PathBuf>,
    /// Replaces the system's root certificates.
    pub ca_file: Option<PathBuf>,
    pub cert_file: Option<PathBuf>,
    pub key_file: Option<PathBuf>,
    /// The URL of a proxy, or `env` for the one that the environment names.
    pub proxy: Option<String>,
    /// The time limit for connecting, sending the request and receiving the status line.
    pub timeout: Duration,
    /// How many requests the caller has in flight at most, and so how many idle connections are kept.
    pub concurrency: usize,
    /// For how long an idle connection is kept.
    pub idle_timeout: Duration,
}

impl ClientOptions {
    /// Returns the options of a webhook that has nothing but a URL.
    pub fn new(url: impl Into<String>) -> Self {
        Self::from(&Webhook { url: url.into(), ..Webhook::default() })
    }
}

impl From<&Webhook> for ClientOptions {
    fn from(webhook: &Webhook) -> Self {
        Self {
            url: webhook.url_file.clone().map_or_else(|| UrlSource::Inline(webhook.url.clone()), UrlSource::File),
            secret_file: webhook.secret_file.clone(),
            headers_file: webhook.headers_file.clone(),
            ca_file: webhook.ca_file.clone(),
            cert_file: webhook.cert_file.clone(),
            key_file: webhook.key_file.clone(),
            proxy: Some(webhook.proxy.clone()).filter(|proxy| !proxy.is_empty()),
            timeout: webhook.timeout,
            concurrency: webhook.concurrency,
            // Node.js, Uvicorn and Apache close a connection after 5 s, and a request sent at that moment is repeated.
            idle_timeout: Duration::from_secs(4),
        }
    }
}

/// Omits the URLs, which may be secrets.
impl fmt::Debug for ClientOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("ClientOptions");
        fields.field("timeout", &self.timeout).field("concurrency", &self.concurrency).finish_non_exhaustive()
    }
}
