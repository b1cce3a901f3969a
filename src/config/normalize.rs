//! Normalizes the common spellings of a value before it is validated.

/// Removes surrounding white space.
pub(super) fn trim(text: &str) -> String {
    text.trim().to_owned()
}

/// Treats blank SQL as none. Other text is kept, because a line break may end a comment.
pub(super) fn sql(text: &str) -> String {
    if text.trim().is_empty() { String::new() } else { text.to_owned() }
}

/// For values in which case has no meaning: choices, host names and NATS URLs.
pub(super) fn lowercase(text: &str) -> String {
    text.trim().to_ascii_lowercase()
}

/// Lowercases the scheme and the host. The user information and the path are case-sensitive.
pub(super) fn http_url(text: &str) -> String {
    let text = text.trim();
    let Some((scheme, rest)) = text.split_once("://") else { return text.to_owned() };
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let (user, host) = authority.split_at(authority.rfind('@').unwrap_or(0));
    format!("{}://{user}{}{path}", scheme.to_ascii_lowercase(), host.to_ascii_lowercase())
}

/// Normalizes the URL of a proxy, or the word `env`.
pub(super) fn proxy(text: &str) -> String {
    if text.contains("://") { http_url(text) } else { lowercase(text) }
}

/// Lowercases a listen address, except for the path of a Unix socket.
pub(super) fn listen_address(text: &str) -> String {
    match text.trim().split_once(':') {
        Some((scheme, path)) if scheme.eq_ignore_ascii_case("unix") => format!("unix:{path}"),
        Some(_) | None => lowercase(text),
    }
}

/// Lowercases each level of a log filter and maps `warning` to `warn`. Module paths are case-sensitive.
pub(super) fn log_filter(text: &str) -> String {
    let level = |text: &str| match lowercase(text).as_str() {
        "warning" => "warn".to_owned(),
        other => other.to_owned(),
    };
    let directive = |text: &str| match text.split_once('=') {
        Some((target, rest)) => format!("{}={}", target.trim(), level(rest)),
        None => level(text),
    };
    text.split(',').map(directive).collect::<Vec<_>>().join(",")
}

/// Parses `true`, `yes`, `on`, `1` and their opposites, in any case.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match lowercase(text).as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}

/// Splits a comma-separated list and drops empty entries.
pub(super) fn split_list(text: &str) -> Vec<&str> {
    text.split(',').map(str::trim).filter(|entry| !entry.is_empty()).collect()
}

/// Removes one pair of matching quotes, as left by `docker run --env-file` or `set` in `cmd.exe`.
pub(super) fn unquote(text: &str) -> &str {
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(text)
}
