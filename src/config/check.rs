//! Checks of single string values. Each says what is wrong with the value, after `must be ...`; a secret is not
//! repeated.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use crate::limits::SOCKET_PATH;
use outboxd_core::subject::{Template, check_filter};

/// `source`: it stands in a message id, where control characters and blanks at the ends get lost.
pub(super) fn source(text: &str) -> Result<(), String> {
    if text.chars().any(char::is_control) || text.trim() != text {
        return Err("it has a control character, or a blank at an end".into());
    }
    if text.len() > 256 {
        return Err(format!("it has {} bytes", text.len()));
    }
    Ok(())
}

/// Returns whether `text` is a URI reference (RFC 3986, section 4.1), which CloudEvents requires of a source.
pub(super) fn is_uri_reference(text: &str) -> bool {
    let consists_of = |part: &str, delimiters: &str| {
        let is_escape = |rest: &str| rest.get(..2).is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()));
        part.chars().all(|c| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=%".contains(c) || delimiters.contains(c))
            && part.split('%').skip(1).all(is_escape)
    };
    let (text, fragment) = text.split_once('#').unwrap_or((text, ""));
    // A colon in the first segment ends a scheme.
    let (scheme, rest) = text.split_once(':').filter(|(head, _)| !head.contains(['/', '?'])).unwrap_or(("none", text));
    let (authority, path) = match rest.strip_prefix("//") {
        Some(rest) => rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len())),
        None => ("", rest),
    };
    let (user, server) = authority.split_once('@').unwrap_or(("", authority));
    let (host, port) = split(server);
    scheme.starts_with(|c: char| c.is_ascii_alphabetic())
        && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        && consists_of(user, ":")
        && if server.starts_with('[') { host.parse::<std::net::Ipv6Addr>().is_ok() } else { consists_of(host, "") }
        && port.is_none_or(|port| port.bytes().all(|b| b.is_ascii_digit()))
        && consists_of(path, ":@/?")
        && consists_of(fragment, ":@/?")
}

/// A stream or consumer name (nats-server refuses these characters, and names above 255 bytes).
pub(super) fn name(text: &str) -> Result<(), String> {
    if text.is_empty() {
        return Err("it is empty".into());
    }
    if let Some(bad) = text.chars().find(|c| c.is_whitespace() || c.is_control() || ".*>/\\".contains(*c)) {
        return Err(format!("it has {bad:?}"));
    }
    if text.len() > 255 {
        return Err(format!("it has {} bytes, 255 is the limit", text.len()));
    }
    Ok(())
}

/// A JetStream domain or nothing.
pub(super) fn domain(text: &str) -> Result<(), String> {
    if text.is_empty() { Ok(()) } else { name(text) }
}

/// A subject with wildcards.
pub(super) fn filter(text: &str) -> Result<(), String> {
    check_filter(text).map_err(|e| e.to_string())
}

/// The begin of subjects.
pub(super) fn prefix(text: &str) -> Result<(), String> {
    filter(text)?;
    if text.contains(['*', '>']) { Err("it has a wildcard".into()) } else { Ok(()) }
}

/// A subject template.
pub(super) fn template(text: &str) -> Result<(), String> {
    Template::parse(text).map(|_| ()).map_err(|e| e.to_string())
}

/// `http://host[:port][/path]`: traces go to a collector on this machine or in this network, not over TLS.
pub(super) fn collector(text: &str) -> Result<(), String> {
    match text.strip_prefix("http://") {
        _ if text.is_empty() => Ok(()),
        Some(rest) if !rest.is_empty() && !rest.starts_with([':', '/']) && !rest.contains([' ', '@']) => Ok(()),
        Some(_) => Err("it names no host".into()),
        None => Err("it must begin with http://; a collector beside outboxd takes it further".into()),
    }
}

/// A server URL without credentials: `[nats://|tls://]host[:port]`.
pub(super) fn url(text: &str) -> Result<(), String> {
    let (scheme, rest) = text.split_once("://").unwrap_or(("nats", text));
    if rest.contains('@') {
        return Err("it carries credentials, which are refused in a URL: use user with password_file, token_file, \
                    nkey_seed_file or credentials_file"
            .into());
    }
    if !matches!(scheme, "nats" | "tls") {
        return Err(format!("{scheme:?} is no scheme we speak: nats or tls"));
    }
    if rest.contains(',') {
        return Err("it is a comma list: write several strings".into());
    }
    let (host, port) = split(rest);
    let bracketed = rest.starts_with('[');
    if bracketed && host.parse::<std::net::Ipv6Addr>().is_err() {
        return Err(format!("{host:?} is no IPv6 address"));
    }
    if host.is_empty() || host.chars().any(|c| c.is_whitespace() || c.is_control() || "/?#".contains(c)) {
        return Err("it has no host, or more than host and port".into());
    }
    if !bracketed && host.contains(':') {
        return Err("an IPv6 address stands in brackets".into());
    }
    match port {
        Some(port) if !port.parse::<u16>().is_ok_and(|p| p > 0) => Err(format!("{port:?} is no port")),
        Some(_) | None => Ok(()),
    }
}

/// Whether a URL that [`url`] takes leads to another machine without asking for TLS.
pub(super) fn is_plain_and_far(url: &str) -> bool {
    let (scheme, rest) = url.split_once("://").unwrap_or(("nats", url));
    let (host, _) = split(rest);
    let is_near = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    scheme == "nats" && !is_near
}

/// Host and port of what stands behind the scheme of a URL.
fn split(rest: &str) -> (&str, Option<&str>) {
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    match rest.strip_prefix('[').and_then(|inner| inner.split_once(']')) {
        Some((host, "")) => (host, None),
        Some((host, tail)) => (host, Some(tail.strip_prefix(':').unwrap_or("?"))),
        None => rest.rsplit_once(':').map_or((rest, None), |(host, port)| (host, Some(port))),
    }
}

/// The address of `http.listen`: `None` for off, and for a unix socket. No host means loopback.
pub(super) fn address(text: &str) -> Result<Option<SocketAddr>, String> {
    if let Some(path) = text.strip_prefix("unix:") {
        if !path.starts_with('/') || path.len() > SOCKET_PATH {
            return Err(format!("the path of a unix socket begins with / and has at most {SOCKET_PATH} bytes"));
        }
        return Ok(None);
    }
    if text.is_empty() {
        return Ok(None);
    }
    let (host, port) = text.rsplit_once(':').ok_or("it has no port")?;
    let port: u16 = port.parse().map_err(|_| format!("{port:?} is no port"))?;
    let host: IpAddr = match host {
        "" | "localhost" => Ipv4Addr::LOCALHOST.into(),
        _ => {
            let bare = host.strip_prefix('[').and_then(|h| h.strip_suffix(']')).unwrap_or(host);
            bare.parse().map_err(|_| format!("{host:?} is no IP address"))?
        }
    };
    Ok(Some(SocketAddr::new(host, port)))
}

/// A name of `http.hosts`, as it stands in `Host`.
pub(super) fn host_name(text: &str) -> Result<(), String> {
    let legal = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    match text {
        "" => Err("it is empty".into()),
        _ if text.chars().all(legal) => Ok(()),
        _ => Err(format!("{text:?} is more than a name: no scheme, port, path or *")),
    }
}

/// A level, or directives `target=level` and levels, separated by commas. Blanks around each part mean nothing, here and for
/// the log.
pub(super) fn level(text: &str) -> Result<(), String> {
    for directive in text.split(',') {
        let (target, level) = match directive.split_once('=') {
            Some((target, level)) => (Some(target.trim()), level.trim()),
            None => (None, directive.trim()),
        };
        if !matches!(level, "trace" | "debug" | "info" | "warn" | "error" | "off") {
            return Err(format!("{level:?} is no level"));
        }
        let legal = |c: char| c.is_ascii_alphanumeric() || "_:-".contains(c);
        if let Some(target) = target.filter(|target| target.is_empty() || !target.chars().all(legal)) {
            return Err(format!("{target:?} is no module path"));
        }
    }
    Ok(())
}

/// `http://host[:port][/path]` of a program on this machine: events are posted there as they are.
pub(super) fn application(text: &str) -> Result<(), String> {
    let rest = text.strip_prefix("http://").ok_or("it must begin with http://")?;
    if let Some(bad) = rest.chars().find(|c| !c.is_ascii_graphic() || "#@\"<>\\^`{|}".contains(*c)) {
        return Err(format!("it has {bad:?}"));
    }
    let host = host_and_port(text);
    match address(&host) {
        Ok(Some(address)) if !host.starts_with(':') && address.ip().is_loopback() && address.port() > 0 => Ok(()),
        _ => Err(format!("{host:?} is not this machine: localhost, 127.0.0.1 or [::1], and a port")),
    }
}

/// Of a URL that [`application`] takes.
pub(super) fn host_and_port(url: &str) -> String {
    let host = url.trim_start_matches("http://").split(['/', '?']).next().unwrap_or_default();
    let has_port = host.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
    if has_port || host.is_empty() { host.to_owned() } else { format!("{host}:80") }
}

/// `event_type` of a handler: exact, a prefix with `*` at its end, or `*`.
pub(super) fn event_pattern(text: &str) -> Result<(), String> {
    match text.find('*') {
        _ if text.is_empty() => Err("it is empty".into()),
        Some(at) if at + 1 != text.len() => Err("'*' stands at the end only".into()),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_for_tls_or_for_this_machine() {
        for far in ["nats://hub:4222", "10.0.0.7", "nats://[2001:db8::1]:4222/"] {
            assert!(is_plain_and_far(far), "{far}");
        }
        for fine in
            ["tls://hub:4222", "nats://127.0.0.1:4222", "localhost", "nats://[::1]:4222", "nats://[::1]", "127.0.0.1/"]
        {
            assert!(!is_plain_and_far(fine), "{fine}");
        }
    }

    #[test]
    fn urls_are_host_and_port() {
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
    fn credentials_in_a_url_are_refused_and_not_repeated() {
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
    fn events_are_posted_to_this_machine_only() {
        for good in [
            "http://127.0.0.1:3000/outbox",
            "http://localhost:3000",
            "http://[::1]:3000/a?b=c",
            "http://127.1.2.3/",
            "http://localhost",
            "http://[::1]",
        ] {
            assert_eq!(application(good), Ok(()), "{good}");
        }
        for bad in [
            "",
            "127.0.0.1:3000",
            "https://127.0.0.1:3000",
            "http://",
            "http://:3000/",
            "http://shop:3000/",
            "http://10.0.0.7:3000/",
            "http://0.0.0.0:3000/",
            "http://[2001:db8::1]:3000/",
            "http://169.254.169.254/",
            "http://127.0.0.1.example/",
            "http://127.0.0.1:0/",
            "http://127.0.0.1:x/",
            "http://a@127.0.0.1:3000/",
            "http://127.0.0.1:3000/a b",
            "http://127.0.0.1:3000/#a",
        ] {
            assert!(application(bad).is_err(), "{bad}");
        }
        let hosts = ["http://[::1]:3000/a?b=c", "http://[::1]/", "http://localhost"].map(host_and_port);
        assert_eq!(hosts, ["[::1]:3000", "[::1]:80", "localhost:80"]);
    }

    #[test]
    fn levels_and_directives() {
        for good in ["info", "off", "info,outboxd=debug", "warn, outboxd::relay = trace"] {
            assert_eq!(level(good), Ok(()), "{good}");
        }
        for bad in ["", "inof", "info,", "outboxd=loud", "=info", " = info", "a b=info", "a/b=info"] {
            assert!(level(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn names_sources_and_patterns() {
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
