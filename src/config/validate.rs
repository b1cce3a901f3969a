//! Validators for individual string values.
//!
//! An error is the reason that follows "KEY must be ...: " in a message. It never quotes a secret.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::config::endpoint_url;
use crate::limits::SOCKET_PATH;
use outboxd_event::jetstream::subject::{SubjectTemplate, check_filter};
use outboxd_inbox::handlers::patterns;
use outboxd_relay::webhook::expression;

/// Validates `source`. It is part of the message ID header, which loses control characters and surrounding white space.
pub(super) fn source(text: &str) -> Result<(), String> {
    if text.chars().any(char::is_control) || text.trim() != text {
        return Err("it contains a control character, or leading or trailing white space".into());
    }
    if text.len() > 256 {
        return Err(format!("it is {} bytes long", text.len()));
    }
    Ok(())
}

/// Validates a stream or consumer name by the rules of nats-server.
pub(super) fn name(text: &str) -> Result<(), String> {
    if text.is_empty() {
        return Err("it is empty".into());
    }
    if let Some(bad) = text.chars().find(|c| c.is_whitespace() || c.is_control() || ".*>/\\".contains(*c)) {
        return Err(format!("it contains {bad:?}"));
    }
    if text.len() > 255 {
        return Err(format!("it is {} bytes long, and the limit is 255", text.len()));
    }
    Ok(())
}

/// Validates a JetStream domain, which may be empty.
pub(super) fn domain(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { name(text) }
}

/// Validates `inbox.name`, the key under which the database stores an inbox's records.
///
/// The name defaults to the durable and must be able to hold a previous one, so it follows the rules for consumer
/// names.
pub(super) fn inbox_name(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { name(text) }
}
/// Validates a subject filter, which may contain wildcards.
pub(super) fn filter(text: &str) -> Result<(), String> {
    check_filter(text).map_err(|e| e.to_string())
}

/// Validates a subject prefix, which must not contain wildcards.
pub(super) fn prefix(text: &str) -> Result<(), String> {
    filter(text)?;
    if text.contains(['*', '>']) { Err("it contains a wildcard".into()) } else { Ok(()) }
}

/// Validates a subject template.
pub(super) fn template(text: &str) -> Result<(), String> {
    SubjectTemplate::parse(text).map(|_| ()).map_err(|e| e.to_string())
}

/// Validates an OTLP collector URL, `http://host[:port][/path]`. TLS is not supported, so the collector should be on
/// this machine or the local network.
pub(super) fn collector_url(text: &str) -> Result<(), String> {
    match text.strip_prefix("http://") {
        _ if text.is_empty() => Ok(()),
        Some(rest) if !rest.is_empty() && !rest.starts_with([':', '/']) && !rest.contains([' ', '@']) => Ok(()),
        Some(_) => Err("it has no valid host".into()),
        None => Err("it must start with http://; use a local collector to forward traces over TLS".into()),
    }
}

/// Validates a NATS server URL without credentials, `[nats://|tls://]host[:port]`.
pub(super) fn url(text: &str) -> Result<(), String> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("nats", text));
    if rest.contains('@') {
        return Err(
            "it contains credentials; use user and password_file, token_file, nkey_seed_file or credentials_file \
             instead"
                .into(),
        );
    }
    if !matches!(scheme, "nats" | "tls") {
        return Err(format!("unsupported scheme {scheme:?}; use nats or tls"));
    }
    if rest.contains(',') {
        return Err("it contains a comma; write each URL as a separate string".into());
    }
    let (host, port) = split_host_port(rest);
    let bracketed = rest.starts_with('[');
    if bracketed && host.parse::<std::net::Ipv6Addr>().is_err() {
        return Err(format!("{host:?} is not an IPv6 address"));
    }
    if host.is_empty() || host.chars().any(|c| c.is_whitespace() || c.is_control() || "/?#".contains(c)) {
        return Err("expected a host and an optional port".into());
    }
    if !bracketed && host.contains(':') {
        return Err("an IPv6 address must be enclosed in brackets".into());
    }
    match port {
        Some(port) if !port.parse::<u16>().is_ok_and(|p| p > 0) => Err(format!("{port:?} is not a valid port")),
        Some(_) | None => Ok(()),
    }
}

/// Returns whether a URL accepted by [`url`] points to another machine without requiring TLS.
pub(super) fn is_remote_without_tls(url: &str) -> bool {
    let (scheme, rest) = url.split_once("://").unwrap_or(("nats", url));
    let (host, _) = split_host_port(rest);
    let is_local = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    scheme == "nats" && !is_local
}

/// Splits the part of a URL after the scheme into host and port.
fn split_host_port(rest: &str) -> (&str, Option<&str>) {
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    match rest.strip_prefix('[').and_then(|inner| inner.split_once(']')) {
        Some((host, "")) => (host, None),
        Some((host, tail)) => (host, Some(tail.strip_prefix(':').unwrap_or("?"))),
        None => rest.rsplit_once(':').map_or((rest, None), |(host, port)| (host, Some(port))),
    }
}

/// Parses `http.listen`. Returns `None` if HTTP is disabled or uses a Unix socket. An empty host means loopback.
pub(super) fn address(text: &str) -> Result<Option<SocketAddr>, String> {
    if let Some(path) = text.strip_prefix(super::UNIX_PREFIX) {
        if !path.starts_with('/') || path.len() > SOCKET_PATH {
            return Err(format!("a Unix socket path must be absolute and at most {SOCKET_PATH} bytes long"));
        }
        return Ok(None);
    }
    if text.is_empty() {
        return Ok(None);
    }
    let (host, port) = text.rsplit_once(':').ok_or("it has no port")?;
    let port: u16 = port.parse().map_err(|_| format!("{port:?} is not a valid port"))?;
    let host: IpAddr = match host {
        "" | "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => {
            let bare = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
            bare.parse().map_err(|_| format!("{host:?} is not an IP address"))?
        }
    };
    Ok(Some(SocketAddr::new(host, port)))
}

/// Validates an entry of `http.hosts`, which is compared with the `Host` header.
pub(super) fn host_name(text: &str) -> Result<(), String> {
    let legal = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    match text {
        "" => Err("it is empty".into()),
        _ if text.chars().all(legal) => Ok(()),
        _ => Err(format!("{text:?} is not a plain host name; remove any scheme, port, path or wildcard")),
    }
}

/// Validates a comma-separated list of levels and `target=level` directives. Like the logger, it ignores white space
/// around each part.
pub(super) fn level(text: &str) -> Result<(), String> {
    for directive in text.split(',') {
        let (target, level) = match directive.split_once('=') {
            Some((target, level)) => (Some(target.trim()), level.trim()),
            None => (None, directive.trim()),
        };
        if !matches!(level, "trace" | "debug" | "info" | "warn" | "error" | "off") {
            return Err(format!("{level:?} is not a log level"));
        }
        let legal = |c: char| c.is_ascii_alphanumeric() || "_:-".contains(c);
        if let Some(target) = target.filter(|target| target.is_empty() || !target.chars().all(legal)) {
            return Err(format!("{target:?} is not a module path"));
        }
    }
    Ok(())
}

/// Validates the name of a webhook, which is used as a command-line argument, in URLs and as a metric label.
pub(super) fn webhook_name(text: &str) -> Result<(), String> {
    match text.chars().find(|c| !c.is_ascii_alphanumeric() && !"-_.".contains(*c)) {
        Some(bad) => Err(format!("it contains {bad:?}")),
        None if text.is_empty() => Err("it is empty".into()),
        None if text.starts_with(['-', '_', '.']) => Err(format!("it starts with '{}'", &text[..1])),
        None if text.len() > 64 => Err(format!("it has {} characters", text.len())),
        None => Ok(()),
    }
}

/// Validates an entry of a webhook's `event_types`.
pub(super) fn event_type_pattern(text: &str) -> Result<(), String> {
    if text.is_empty() {
        return Err("an entry is empty".into());
    }
    patterns::check(text).map_err(|mistake| mistake.to_string())
}

/// Validates a webhook's `filter` or `body`, which may be empty.
pub(super) fn expression(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { expression::check(text) }
}

/// Validates a webhook's `batch_body`, which may be empty.
pub(super) fn batch_body(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { expression::check_batch_body(text) }
}

/// Validates a webhook's `path`, which may be empty.
pub(super) fn path(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { expression::check_path(text) }
}

/// Validates the URL of a webhook or an HTTP handler. Whether it may be empty depends on other keys.
pub(super) fn endpoint(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { endpoint_url::parse(text).map(drop) }
}

/// Validates a proxy, which is a URL, [`endpoint_url::PROXY_FROM_ENVIRONMENT`] or empty.
pub(super) fn proxy(text: &str) -> Result<(), String> {
    if text == endpoint_url::PROXY_FROM_ENVIRONMENT { Ok(()) } else { endpoint(text) }
}

/// Validates a handler's `event_type`: an exact type, a prefix followed by `*`, or `*`.
pub(super) fn event_pattern(text: &str) -> Result<(), String> {
    match text.find('*') {
        _ if text.is_empty() => Err("it is empty".into()),
        Some(at) if at + 1 != text.len() => Err("'*' is only allowed at the end".into()),
        Some(_) | None => Ok(()),
    }
}

/// Checks the name of a table or column.
pub(super) fn sql_name(text: &str) -> Result<(), String> {
    if text.is_empty() { Err("it is empty".into()) } else { Ok(()) }
}

pub(super) fn aggregate_type(text: &str) -> Result<(), String> {
    if text.len() > 200 || text.contains(char::is_control) {
        return Err("it is too long, or has a control character".into());
    }
    sql_name(text)
}

pub(super) fn qualified_column(text: &str) -> Result<(), String> {
    if text.contains('.') { Ok(()) } else { Err("write the table's name and a dot before the column".into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remote_urls_without_tls_are_detected() {
        for remote in ["nats://hub:4222", "10.0.0.7", "nats://[2001:db8::1]:4222/"] {
            assert!(is_remote_without_tls(remote), "{remote}");
        }
        for safe in
            ["tls://hub:4222", "nats://127.0.0.1:4222", "localhost", "nats://[::1]:4222", "nats://[::1]", "127.0.0.1/"]
        {
            assert!(!is_remote_without_tls(safe), "{safe}");
        }
    }

    #[test]
    fn server_url_is_a_host_and_an_optional_port() {
        for good in [
            "nats://127.0.0.1:4222",
            "tls://nats.example",
            "localhost:4222",
            "nats://[::1]:4222",
            "nats://[::1]",
            "nats://h:4222/",
        ] {
            assert_eq!(url(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "nats://",
            "http://x",
            "nats://a,b",
            "nats://a:0",
            "nats://a:99999",
            "nats://a:x",
            "nats://a b:1",
            "nats://a/b",
            "nats://::1:4222",
            "nats://[::x]:1",
            "nats://[::1]x",
        ] {
            assert!(url(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn credentials_in_a_url_are_rejected_and_not_quoted() {
        for bad in ["nats://bob:hunter2@h:4222", "hunter2@h", "tls://hunter2@h", "ftp://bob:hunter2@h"] {
            let error = url(bad).unwrap_err();
            assert!(error.contains("credentials") && !error.contains("hunter2"), "{bad}: {error}");
        }
    }

    #[test]
    fn listen_without_a_host_is_loopback() {
        let shown = |text: &str| address(text).unwrap().map(|a| a.to_string());
        assert_eq!(shown(""), None);
        assert_eq!(shown(":0").as_deref(), Some("127.0.0.1:0"));
        assert_eq!(shown("localhost:80").as_deref(), Some("127.0.0.1:80"));
        assert_eq!(shown("[::1]:80").as_deref(), Some("[::1]:80"));
        assert_eq!(shown("0.0.0.0:80").as_deref(), Some("0.0.0.0:80"));
        assert_eq!(shown("unix:/run/outboxd/http.sock"), None);
        let long = format!("unix:/{}", "s".repeat(SOCKET_PATH));
        for bad in ["8787", "127.0.0.1", "host:80", "127.0.0.1:http", "127.0.0.1:65536", "unix:", "unix:sock", &long] {
            assert!(address(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn log_filter_accepts_levels_and_directives() {
        for good in ["info", "off", "info,outboxd=debug", "warn, outboxd::relay = trace"] {
            assert_eq!(level(good), Ok(()), "{good}");
        }
        for bad in ["", "inof", "info,", "outboxd=loud", "=info", " = info", "a b=info", "a/b=info"] {
            assert!(level(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn names_sources_and_patterns_are_validated() {
        assert_eq!((name("EVENTS"), domain(""), source("edge/7:x")), (Ok(()), Ok(()), Ok(())));
        for bad in ["", "a b", "a.b", "a*", "a>", "a/b", "a\\b", "a\u{7}"] {
            assert!(name(bad).is_err(), "{bad:?}");
        }
        for bad in [" a", "a ", "a\nb"] {
            assert!(source(bad).is_err(), "{bad:?}");
        }
        for good in ["*", "asset.*", "asset.updated", "a*"] {
            assert_eq!(event_pattern(good), Ok(()), "{good}");
        }
        for bad in ["", "*.updated", "a*b", "**"] {
            assert!(event_pattern(bad).is_err(), "{bad}");
        }
    }
}
