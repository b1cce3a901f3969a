//! An endpoint as one version of its files describes it: the URL, the credentials and the connection pool.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{
    ACCEPT, AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, InvalidHeaderValue, PROXY_AUTHORIZATION, USER_AGENT,
};
use hyper::{Method, Request, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use percent_encoding::percent_decode_str;
use url::Url;

use super::connections::Connections;
use super::connector::{AGENT, Connector, Proxy};
use super::failure::{Failure, Peer};
use super::files::Files;
use super::redact::Redactor;
use super::response::{Response, ResponseReader};
use super::signature::Signer;
use super::{ClientError, ClientOptions, UrlSource, headers_file, tls};
use crate::config::endpoint_url::{self, PROXY_FROM_ENVIRONMENT};
use crate::config::text_file;
use crate::ports::EndpointOutline;
use outboxd_event::Millis;
use outboxd_relay::webhook::route::{self, PathSuffix};

/// The longest wait for a connection, including DNS and TLS.
const MAX_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Destination {
    pub(super) files: Files,
    /// Without user info, which is in `headers`.
    pub(super) url: Url,
    /// `url` as hyper needs it, or why it cannot be sent.
    uri: Result<Uri, String>,
    /// From `headers_file` and the URL.
    headers: HeaderMap,
    /// For a proxy that reads the requests. A tunnel has its own.
    proxy_credentials: Option<HeaderValue>,
    signer: Option<Signer>,
    connections: Connections,
    timeout: Duration,
    peer: Arc<Peer>,
    responses: ResponseReader,
}

impl Destination {
    pub(super) fn new(options: &ClientOptions, files: Files) -> Result<Self, ClientError> {
        let mut url = match (&options.url, &files.url) {
            (UrlSource::Inline(url), _) => endpoint_url::parse(url).map_err(|e| ClientError(format!("url: {e}")))?,
            (UrlSource::File(_), file) => file.as_ref().expect("the URL's file has been read").parse(parse_url_file)?,
        };
        let mut redactor = Redactor::default();
        let signer = files.secret.as_ref().map(|file| file.parse(|text| Signer::parse(text, &mut redactor)));
        let headers = files.headers.as_ref().map(|file| file.parse(|text| headers_file::parse(text, &mut redactor)));
        let signer = signer.transpose()?;
        let mut headers = headers.transpose()?.unwrap_or_default();
        redactor.add_url(&url);
        if let Some(credentials) = take_credentials(&mut url) {
            redactor.add_header_value(credentials.to_str().unwrap_or_default());
            headers.entry(AUTHORIZATION).or_insert(credentials);
        }

        let proxy_error = |reason| ClientError(format!("proxy: {reason}"));
        let proxy = select_proxy(options.proxy.as_deref(), &url, &mut redactor).map_err(proxy_error)?;
        let uses_tls = url.scheme() == "https" || proxy.as_ref().is_some_and(|(url, _)| url.scheme() == "https");
        let peer = Arc::new(Peer {
            origin: endpoint_url::origin(&url),
            proxy: proxy.as_ref().map(|(url, _)| endpoint_url::origin(url)),
            // Shorter than the timeout, to tell a request that was never sent from one that got no response.
            connect_timeout: (options.timeout * 3 / 4).min(MAX_CONNECT_TIMEOUT),
        });
        let tls = tls::client_config(&files, uses_tls)?;
        let proxy = proxy.map(|(_, proxy)| proxy);
        let proxy_credentials = match &proxy {
            Some(proxy) if url.scheme() == "http" => proxy.credentials.clone(),
            _ => None,
        };
        let connector = Connector::new(tls, proxy, peer.connect_timeout);
        let connections = Connections::new(connector, options.concurrency, options.idle_timeout);
        let responses = ResponseReader::new(Arc::clone(&peer), redactor, options.concurrency);
        let timeout = options.timeout;
        let uri = to_uri(&url);
        Ok(Self { files, url, uri, headers, proxy_credentials, signer, connections, timeout, peer, responses })
    }

    pub(super) fn outline(&self) -> EndpointOutline {
        let signature = self.signer.as_ref().map(|_| "webhook-signature");
        EndpointOutline {
            origin: self.peer.origin.clone(),
            has_path: self.url.path() != "/",
            has_query: self.url.query().is_some(),
            secret_headers: signature
                .into_iter()
                .chain(self.headers.keys().map(HeaderName::as_str))
                .map(Into::into)
                .collect(),
        }
    }

    /// `headers` is called a second time if the request meets a closed connection.
    pub(super) async fn send(
        &self,
        target: &route::Route,
        id: &str,
        headers: impl Fn() -> HeaderMap,
        body: &Bytes,
        now: Millis,
    ) -> Result<Response, Failure> {
        let url = with_path(&self.url, &target.path);
        let build = || {
            let uri = match &url {
                Cow::Borrowed(_) => self.uri.clone(),
                Cow::Owned(url) => to_uri(url),
            };
            let mut request = Request::new(Full::new(body.clone()));
            *request.method_mut() = to_method(target.method);
            *request.uri_mut() = uri?;
            *request.headers_mut() =
                self.complete_headers(headers(), id, body, now).map_err(|error| error.to_string())?;
            Ok(request)
        };
        let response = self.connections.execute(build().map_err(Failure::NotSent)?, || build().ok(), now);
        match tokio::time::timeout(self.timeout, response).await {
            Ok(Ok(response)) => self.responses.read(response, &url, now).await,
            Ok(Err(error)) => Err(self.peer.diagnose(&error)),
            Err(_) => Err(self.peer.timed_out(self.timeout)),
        }
    }

    /// Adds the signature, the client's own headers and the configured ones.
    fn complete_headers(
        &self,
        mut headers: HeaderMap,
        id: &str,
        body: &[u8],
        now: Millis,
    ) -> Result<HeaderMap, InvalidHeaderValue> {
        let seconds = now / 1_000;
        headers.insert(const { HeaderName::from_static("webhook-id") }, id.try_into()?);
        headers.insert(const { HeaderName::from_static("webhook-timestamp") }, seconds.into());
        if let Some(signer) = &self.signer {
            let signature = signer.sign(id, seconds, body).try_into()?;
            headers.insert(const { HeaderName::from_static("webhook-signature") }, signature);
        }
        if body.is_empty() {
            // hyper would omit the length, and some servers require it of every POST.
            headers.insert(hyper::header::CONTENT_LENGTH, 0.into());
        }
        headers.insert(ACCEPT, const { HeaderValue::from_static("*/*") });
        headers.insert(USER_AGENT, AGENT);
        if let Some(credentials) = &self.proxy_credentials {
            headers.insert(PROXY_AUTHORIZATION, credentials.clone());
        }
        for (name, value) in &self.headers {
            headers.insert(name, value.clone());
        }
        Ok(headers)
    }
}

fn to_method(method: route::Method) -> Method {
    match method {
        route::Method::Post => Method::POST,
        route::Method::Put => Method::PUT,
        route::Method::Patch => Method::PATCH,
        route::Method::Delete => Method::DELETE,
    }
}

/// Appends segments to the path of a URL, and changes nothing else.
fn with_path<'a>(base: &'a Url, suffix: &PathSuffix) -> Cow<'a, Url> {
    let mut url = Cow::Borrowed(base);
    if !suffix.as_str().is_empty() {
        url.to_mut().set_path(&[base.path().strip_suffix('/').unwrap_or(base.path()), suffix.as_str()].concat());
    }
    url
}

fn to_uri(url: &Url) -> Result<Uri, String> {
    url.as_str().parse().map_err(|error| format!("the URL cannot be sent ({error}); shorten or percent-encode it"))
}

fn parse_url_file(text: &str) -> Result<Url, String> {
    let mut lines = text_file::trimmed_lines(text).filter(|(_, line)| !line.starts_with('#'));
    match (lines.next(), lines.next()) {
        (Some((_, url)), None) => endpoint_url::parse(url),
        (None, _) => Err("the file is empty; write the URL into it".into()),
        (_, Some((number, _))) => Err(format!("line {number} is unexpected; the file must hold only the URL")),
    }
}

/// Removes the user info from a URL, and returns it as the value of an `Authorization` header.
fn take_credentials(url: &mut Url) -> Option<HeaderValue> {
    if url.username().is_empty() && url.password().is_none() {
        return None;
    }
    let pair: Vec<u8> = percent_decode_str(&[url.username(), url.password().unwrap_or_default()].join(":")).collect();
    url.set_username("").and_then(|()| url.set_password(None)).ok()?;
    let mut value = HeaderValue::try_from(format!("Basic {}", BASE64.encode(pair))).ok()?;
    value.set_sensitive(true);
    Some(value)
}

/// Returns the proxy for requests to `target`, if there is one, with its URL.
fn select_proxy(setting: Option<&str>, target: &Url, redactor: &mut Redactor) -> Result<Option<(Url, Proxy)>, String> {
    let (url, credentials) = match setting {
        None => return Ok(None),
        Some(PROXY_FROM_ENVIRONMENT) => {
            let found = target.as_str().parse().ok().and_then(|target| Matcher::from_env().intercept(&target));
            let Some(found) = found else { return Ok(None) };
            let url = endpoint_url::parse(&found.uri().to_string());
            (url.map_err(|reason| format!("in the environment, {reason}"))?, found.basic_auth().cloned())
        }
        Some(text) => {
            let mut url = endpoint_url::parse(text)?;
            redactor.add_url(&url);
            let credentials = take_credentials(&mut url);
            (url, credentials)
        }
    };
    if let Some(credentials) = &credentials {
        redactor.add_header_value(credentials.to_str().unwrap_or_default());
    }
    let proxy = Proxy { uri: to_uri(&url)?, credentials };
    Ok(Some((url, proxy)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn segments_change_only_the_end_of_the_path() {
        for (base, segments, expected) in [
            ("https://a.example", json!(["docs", 7]), "https://a.example/docs/7"),
            ("https://a.example/v1/?key=k", json!(["docs"]), "https://a.example/v1/docs?key=k"),
            ("https://a.example/v1/", json!([]), "https://a.example/v1/"),
            ("https://a.example/a%2Fb", json!(["%2e%2E", "a../x"]), "https://a.example/a%2Fb/%252e%252E/a..%2Fx"),
            ("https://a.example", json!(["/b.example/x", "\\c\\"]), "https://a.example/%2Fb.example%2Fx/%5Cc%5C"),
            (
                "https://a.example?k=1",
                json!(["@b.example:1?k=2#"]),
                "https://a.example/%40b.example%3A1%3Fk%3D2%23?k=1",
            ),
        ] {
            let suffix = PathSuffix::from_json(segments.to_string().as_bytes()).unwrap();
            assert_eq!(with_path(&base.parse().unwrap(), &suffix).as_str(), expected);
        }
    }
}
