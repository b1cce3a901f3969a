//! Parses `headers_file`, which has a `Name: value` on each line, and comments that start with `#`.

use hyper::header::{HeaderMap, HeaderName, HeaderValue};

use super::redact::Redactor;
use crate::config::text_file;

/// The maximum number of headers. Many servers reject a request that has more than 100 in all.
const MAX_HEADERS: usize = 64;

/// Headers that frame, route or sign the request.
const RESERVED: [&str; 14] = [
    "connection",
    "content-encoding",
    "content-length",
    "expect",
    "host",
    "keep-alive",
    "proxy-authorization",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
    "webhook-id",
    "webhook-signature",
    "webhook-timestamp",
];

/// The prefixes of the headers that describe the event.
const RESERVED_PREFIXES: [&str; 2] = ["ce-", "outboxd-"];

/// Parses the file. An error has the line number but not the line, since a malformed one may be a bare token.
pub(super) fn parse(text: &str, redactor: &mut Redactor) -> Result<HeaderMap, String> {
    // A file is empty while it is being rewritten, and a request without its credentials could cost an attempt.
    if text.trim().is_empty() {
        return Err("the file is empty; add a line like `Authorization: Bearer TOKEN`, or remove headers_file".into());
    }
    let mut headers = HeaderMap::new();
    for (number, line) in text_file::trimmed_lines(text).filter(|(_, line)| !line.starts_with('#')) {
        let (name, value) = parse_line(line).map_err(|reason| format!("line {number} {reason}"))?;
        if name != "content-type" {
            redactor.add_header_value(value.to_str().unwrap_or_default());
        }
        if headers.insert(name, value).is_some() {
            return Err(format!("line {number} repeats a header; remove one, or join the values with a comma"));
        }
        if headers.len() > MAX_HEADERS {
            return Err(format!("there are more than {MAX_HEADERS} headers; remove some"));
        }
    }
    Ok(headers)
}

fn parse_line(line: &str) -> Result<(HeaderName, HeaderValue), String> {
    const FORM: &str = "is not a header; write it without quotes, like `Authorization: Bearer TOKEN`";
    let (name, value) = line.split_once(':').ok_or(FORM)?;
    let name = HeaderName::try_from(name.trim()).map_err(|_| FORM)?;
    if RESERVED.contains(&name.as_str()) || RESERVED_PREFIXES.iter().any(|prefix| name.as_str().starts_with(prefix)) {
        return Err(format!("sets {name}, which outboxd controls; remove the line"));
    }
    let value = value.trim();
    if value.is_empty() {
        return Err("has no value; add one or remove the line".into());
    }
    let mut value = match HeaderValue::try_from(value) {
        Ok(parsed) if value.is_ascii() => parsed,
        _ => {
            return Err(
                "has a character that is not printable ASCII, such as a typographic quote; retype the value".into()
            );
        }
    };
    value.set_sensitive(true);
    Ok((name, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_white_space_are_ignored() {
        let headers = parse("# prod\r\n Authorization :\tBearer a:b#c \r\n\r\nX-Key:1", &mut Redactor::default());
        let pairs: Vec<_> = headers.iter().flatten().map(|(name, value)| (name.as_str(), value.as_bytes())).collect();
        assert_eq!(pairs, [("authorization", &b"Bearer a:b#c"[..]), ("x-key", b"1")]);
    }

    #[test]
    fn errors_have_the_line_number_and_never_the_value() {
        for (line, expected) in [
            ("hunter2", "is not a header"),
            ("Bearer hunter2: x", "is not a header"),
            ("\"X-Key: hunter2\"", "is not a header"),
            ("X-Key:", "has no value"),
            ("X-Key: “hunter2”", "has a character"),
            ("X-Key: hunter2\u{1b}[0m", "has a character"),
            ("x-first: hunter2", "repeats a header"),
            ("Content-Length: hunter2", "sets content-length"),
            ("Webhook-Signature: hunter2", "sets webhook-signature"),
            ("CE-Id: hunter2", "sets ce-id"),
        ] {
            let error = parse(&format!("X-First: 1\n\n{line}"), &mut Redactor::default()).unwrap_err();
            assert!(error.starts_with(&format!("line 3 {expected}")) && !error.contains("hunter2"), "{error}");
        }
        assert!(parse("\r\n", &mut Redactor::default()).unwrap_err().starts_with("the file is empty"));
        let many: String = (0..=MAX_HEADERS).map(|index| format!("X-{index}: 1\n")).collect();
        assert!(parse(&many, &mut Redactor::default()).unwrap_err().contains("more than 64"));
    }
}
