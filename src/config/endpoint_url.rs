//! Checks the URLs of webhooks, HTTP handlers and proxies.
//!
//! A URL's path, query and user info may be secrets, so errors never quote it. Show a URL only through [`origin`]
//! or [`mask`].

use std::net::{IpAddr, Ipv4Addr};

use url::Url;

/// The value of `proxy` that selects the proxy named by `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY`.
pub(crate) const PROXY_FROM_ENVIRONMENT: &str = "env";

/// The maximum length of a URL, which is also what common servers accept.
const MAX_BYTES: usize = 8 * 1_024;

/// Parses the URL of an endpoint.
///
/// # Errors
/// The text is not an HTTP or HTTPS URL, or its host is a link-local address.
pub(crate) fn parse(text: &str) -> Result<Url, String> {
    let has_scheme = |scheme: &str| text.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme));
    if !has_scheme("https://") && !has_scheme("http://") {
        return Err("the URL must start with https:// or http://".into());
    }
    // The parser would silently drop line breaks and tabs.
    if text.contains(|c: char| c.is_whitespace() || c.is_control()) {
        return Err("the URL contains white space or a control character; write a space as %20".into());
    }
    let url = Url::parse(text).map_err(|error| format!("the URL is not valid ({error})"))?;
    if url.as_str().len() > MAX_BYTES {
        return Err(format!("the URL is longer than {MAX_BYTES} bytes"));
    }
    url.as_str().parse::<hyper::Uri>().map_err(|error| format!("the URL is not valid ({error})"))?;
    match literal_address(&url) {
        Some(address) if is_link_local(address) => Err(link_local_error(address)),
        _ if url.port() == Some(0) => Err("the URL's port must not be 0".into()),
        _ => Ok(url),
    }
}

/// Returns the scheme, the host and any port other than the default.
pub(crate) fn origin(url: &Url) -> String {
    url.origin().ascii_serialization()
}

/// Replaces the user info and everything after the port with `***`. Text that is not a URL is masked entirely.
pub(super) fn mask(text: &str) -> String {
    let Some(url) = Url::parse(text.trim()).ok().filter(Url::has_host) else {
        return if text == PROXY_FROM_ENVIRONMENT { text } else { "***" }.to_owned();
    };
    let user = if url.username().is_empty() && url.password().is_none() { "" } else { "***@" };
    let port = url.port().map_or(String::new(), |port| format!(":{port}"));
    let is_bare = matches!(url.path(), "" | "/") && url.query().is_none() && url.fragment().is_none();
    let rest = if is_bare { "" } else { "/***" };
    format!("{}://{user}{}{port}{rest}", url.scheme(), url.host_str().unwrap_or_default())
}

/// Returns `host:port` of a URL, or `None` if it is not valid.
pub(super) fn host_and_port(text: &str) -> Option<String> {
    let url = parse(text).ok()?;
    Some(format!("{}:{}", url.host_str()?, url.port_or_known_default()?))
}

/// Returns whether requests to this URL leave the machine unencrypted.
pub(crate) fn is_plaintext_remote(url: &Url) -> bool {
    let is_loopback = literal_address(url).is_some_and(|address| address.to_canonical().is_loopback());
    url.scheme() == "http" && !is_loopback && url.host_str() != Some("localhost")
}

fn literal_address(url: &Url) -> Option<IpAddr> {
    // `Url` has already converted the decimal, octal and hexadecimal forms of an address.
    url.host_str()?.trim_matches(['[', ']']).parse().ok()
}

/// Returns whether an address is link-local, in IPv4, in IPv6, or as IPv4 embedded in IPv6.
pub(crate) fn is_link_local(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => {
            address.is_unicast_link_local() || address.to_ipv4().as_ref().is_some_and(Ipv4Addr::is_link_local)
        }
    }
}

/// Explains why a link-local address is refused.
pub(crate) fn link_local_error(address: IpAddr) -> String {
    format!(
        "{address} is a link-local address, which is refused because cloud metadata services use that range; give the \
         endpoint another address"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_hosts_are_refused_in_every_spelling() {
        for host in ["169.254.7.1", "0xA9FE0701", "2851997441", "169.254.1793", "[fe80::1]", "[::ffff:169.254.7.1]"] {
            assert!(parse(&format!("http://{host}/")).unwrap_err().contains("link-local"), "{host}");
        }
        for host in ["127.0.0.1", "10.0.0.7", "169.253.0.1", "[::1]", "[fd00::1]", "example.com"] {
            assert!(parse(&format!("http://{host}/")).is_ok(), "{host}");
        }
    }

    #[test]
    fn errors_and_origins_omit_the_secret_parts() {
        let long = format!("https://a/{}", "hunter2".repeat(2_000));
        for text in ["a/hunter2", "ftp://a/hunter2", "https://a/hunter2\nb", "https://u:hunter2", "http://a:0", &long] {
            assert!(!parse(text).unwrap_err().contains("hunter2"), "{text}");
        }
        assert_eq!(origin(&parse("HTTPS://u:p@Example.com:8443/a?b#c").unwrap()), "https://example.com:8443");
    }

    #[test]
    fn mask_keeps_the_scheme_the_host_and_the_port() {
        let cases = [
            ("https://example.com/", "https://example.com"),
            ("https://example.com:8443/a", "https://example.com:8443/***"),
            ("https://example.com?key=a", "https://example.com/***"),
            ("http://bob:a@[::1]:3128", "http://***@[::1]:3128"),
            ("bob:a@example.com", "***"),
            ("env", "env"),
        ];
        for (text, masked) in cases {
            assert_eq!(mask(text), masked);
        }
    }

    #[test]
    fn port_defaults_to_that_of_the_scheme() {
        let hosts =
            ["http://[::1]:3000/a?b=c", "http://[::1]/", "https://bob:a@shop"].map(|url| host_and_port(url).unwrap());
        assert_eq!(hosts, ["[::1]:3000", "[::1]:80", "shop:443"]);
    }

    #[test]
    fn only_http_to_another_host_is_plaintext_remote() {
        let urls = ["http://10.0.0.7", "https://10.0.0.7", "http://localhost:1", "http://127.0.0.2", "http://[::1]"];
        assert_eq!(urls.map(|url| is_plaintext_remote(&parse(url).unwrap())), [true, false, false, false, false]);
    }
}
