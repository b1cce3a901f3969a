//! Extracts the file name from a SQLite driver's connection string.
//!
//! Driver options are ignored. Errors never quote the string, because it can contain a password.

use crate::config::normalize::unquote;
use outboxd_event::headers::percent_decode;

const IN_MEMORY: &str = "it names an in-memory database, which outboxd cannot share with the application";

/// Returns the paths that `text` can mean: more than one if drivers disagree, and `text` itself if it is a plain path.
///
/// # Errors
/// The string does not name a local file.
pub(super) fn paths(text: &str) -> Result<Vec<String>, String> {
    let text = strip_prefix_ignore_case(text, "jdbc:").unwrap_or(text);
    let mut paths = match text.split_once(':') {
        Some((scheme, rest)) if is_sqlite_scheme(scheme) => sqlite_url(rest)?,
        Some((scheme, rest)) if scheme.eq_ignore_ascii_case("file") => vec![file_uri(rest)?],
        Some((scheme, rest)) if is_scheme(scheme) && rest.starts_with("//") => {
            return Err(format!("it is a {scheme}:// URL, and outboxd needs a local SQLite file"));
        }
        Some(_) | None => vec![file_name(data_source(text)?.unwrap_or(text))?],
    };
    paths.dedup();
    if paths.iter().any(|path| path.is_empty() || path.eq_ignore_ascii_case(":memory:")) {
        return Err(IN_MEMORY.into());
    }
    Ok(paths)
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-_".contains(c))
}

/// `sqlite`, `sqlite3`, or SQLAlchemy's `sqlite+driver`.
fn is_sqlite_scheme(text: &str) -> bool {
    let dialect = text.split_once('+').map_or(text, |(dialect, _)| dialect);
    is_scheme(text) && ["sqlite", "sqlite3"].iter().any(|name| dialect.eq_ignore_ascii_case(name))
}

/// Reads what follows `sqlite:`.
fn sqlite_url(rest: &str) -> Result<Vec<String>, String> {
    let rest = without_options(rest)?;
    if let Some(uri) = strip_prefix_ignore_case(rest.trim_start_matches('/'), "file:") {
        return Ok(vec![file_uri(uri)?]);
    }
    let paths = match rest.strip_prefix("//") {
        Some(path) if path.starts_with("//") => vec![&path[1..]],
        // `sqlite:///app.db` is relative in SQLAlchemy and Django, and absolute in sqlx and Rails.
        Some(path) if path.starts_with('/') => vec![&path[1..], path],
        Some(path) => vec![path],
        None => vec![rest],
    };
    // Some drivers percent-decode the path and others do not.
    let decodings = |path: &str| [percent_decode(path).map_or_else(|| path.to_owned(), Into::into), path.to_owned()];
    Ok(paths.into_iter().flat_map(decodings).collect())
}

/// Reads what follows `file:`, by the rules of <https://sqlite.org/uri.html>.
fn file_uri(rest: &str) -> Result<String, String> {
    let rest = without_options(rest.split_once('#').map_or(rest, |(before, _)| before))?;
    let path = match rest.strip_prefix("//") {
        None => rest,
        Some(rest) => Some(strip_prefix_ignore_case(rest, "localhost").unwrap_or(rest))
            .filter(|path| path.starts_with('/'))
            .ok_or("what follows file:// is a host name; write file:relative/path or file:///absolute/path")?,
    };
    percent_decode(path).map(Into::into).ok_or_else(|| "its percent-encoding is not UTF-8".into())
}

/// Reads a file name that may be a `file:` URI or, as in Go's drivers, be followed by `?name=value`.
fn file_name(text: &str) -> Result<String, String> {
    if let Some(uri) = strip_prefix_ignore_case(text, "file:") {
        return file_uri(uri);
    }
    let has_options = text.split_once('?').is_some_and(|(_, query)| query.contains('='));
    Ok(if has_options { without_options(text)? } else { text }.to_owned())
}

fn without_options(text: &str) -> Result<&str, String> {
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    if query.split('&').any(|option| matches!(option, "mode=memory" | "vfs=memdb")) {
        return Err(IN_MEMORY.into());
    }
    Ok(path)
}

/// Reads an ADO.NET string such as `Data Source=app.db;Cache=Shared`. Returns `None` for any other text.
fn data_source(text: &str) -> Result<Option<&str>, String> {
    let is_keyword = |key: &str| key.chars().all(|c| c.is_ascii_alphabetic() || c == ' ');
    if !text.split_once('=').is_some_and(|(key, _)| is_keyword(key)) {
        return Ok(None);
    }
    let mut source = None;
    for (key, value) in text.split(';').filter_map(|pair| pair.split_once('=')) {
        let value = unquote(value.trim());
        match key.replace(' ', "").to_ascii_lowercase().as_str() {
            "datasource" | "filename" | "fulluri" => source = Some(value),
            "mode" if value.eq_ignore_ascii_case("memory") => return Err(IN_MEMORY.into()),
            _ => {}
        }
    }
    match source {
        // An unmatched quote means that the name contains a semicolon. |DataDirectory| is known only to .NET.
        Some(path) if path.starts_with(['"', '\'', '|']) => Err("its Data Source is not a plain path".into()),
        None if text.contains(';') => Err("it is a connection string without a Data Source".into()),
        source => Ok(source),
    }
}

fn strip_prefix_ignore_case<'a>(text: &'a str, prefix: &str) -> Option<&'a str> {
    text.split_at_checked(prefix.len()).filter(|(head, _)| head.eq_ignore_ascii_case(prefix)).map(|(_, rest)| rest)
}
