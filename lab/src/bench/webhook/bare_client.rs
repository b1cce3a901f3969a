//! The baseline for webhooks: a pooled HTTP client that does nothing but post.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use hyper::header::{self, HeaderMap};
use reqwest::{Client, Url};

use crate::baseline::block_on;
use crate::receiver::Request;
use crate::{LabError, cannot, ensure, wait};

pub(super) struct BareClient {
    client: Client,
    url: Url,
    headers: HeaderMap,
}

impl BareClient {
    /// Creates a client that sends the headers of `sample`, so that the receiver has the same work as with outboxd.
    pub(super) fn new(url: &str, sample: &Request) -> Result<Self, LabError> {
        // reqwest needs a TLS configuration even for http://, and its default needs the system's root certificates.
        #[allow(deprecated, reason = "the provider is not used for a connection")]
        let tls = rustls::ClientConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
            .with_safe_default_protocol_versions()
            .map_err(cannot("configure TLS"))?
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let client = Client::builder().tls_backend_preconfigured(tls).no_proxy().build();
        let mut headers = sample.headers.clone();
        headers.remove(header::CONTENT_LENGTH);
        let url = url.parse().map_err(cannot("parse the receiver's URL"))?;
        Ok(Self { client: client.map_err(cannot("create an HTTP client"))?, url, headers })
    }

    /// Posts all bodies with up to `concurrency` requests in flight.
    pub(super) fn post_all(self, bodies: Vec<Bytes>, concurrency: usize) -> Result<(), LabError> {
        block_on(stream::iter(bodies).map(Ok).try_for_each_concurrent(concurrency, |body| self.post(body)))
    }

    /// Posts `body` `count` times, once per `interval`, and returns the sorted round-trip times.
    pub(super) fn round_trips(self, body: &Bytes, count: usize, interval: Duration) -> Result<Vec<Duration>, LabError> {
        block_on(async {
            let mut times = Vec::with_capacity(count);
            let mut ticks = tokio::time::interval(interval);
            for _ in 0..count {
                ticks.tick().await;
                let start = Instant::now();
                self.post(body.clone()).await?;
                times.push(start.elapsed());
            }
            times.sort_unstable();
            Ok(times)
        })
    }

    async fn post(&self, body: Bytes) -> Result<(), LabError> {
        wait::check_interrupted()?;
        let response = self.client.post(self.url.clone()).headers(self.headers.clone()).body(body).send().await;
        let status = response.map_err(cannot("post with the bare client"))?.status();
        ensure(status.is_success(), || format!("the receiver responded with {status}"))
    }
}
