//! Extracts W3C Trace Context from request headers. Invalid context is dropped and never fails a request.

use axum::http::HeaderMap;

/// The maximum number of list members in `tracestate`.
const MAX_MEMBERS: usize = 32;

/// Returns `traceparent` if the request has exactly one and it is valid.
pub(super) fn parent(headers: &HeaderMap) -> Option<&str> {
    let mut values = headers.get_all("traceparent").iter();
    let value = values.next()?.to_str().ok()?.trim_ascii();
    (values.next().is_none() && is_valid_parent(value)).then_some(value)
}

/// Returns the valid members of all `tracestate` headers in order. Of members with the same key, the first is kept.
pub(super) fn state(headers: &HeaderMap) -> Vec<&str> {
    let fields = headers.get_all("tracestate").into_iter();
    let members = fields.flat_map(|field| field.as_bytes().split(|byte| *byte == b','));
    let mut kept: Vec<(&str, &str)> = Vec::new();
    for member in members.filter_map(|member| std::str::from_utf8(member.trim_ascii()).ok()) {
        if let Some((key, value)) = member.split_once('=')
            && kept.len() < MAX_MEMBERS
            && is_valid_key(key)
            && is_valid_value(value)
            && kept.iter().all(|(known, _)| *known != key)
        {
            kept.push((key, member));
        }
    }
    kept.into_iter().map(|(_, member)| member).collect()
}

fn is_valid_parent(text: &str) -> bool {
    let is_hex =
        |field: &str, length| field.len() == length && field.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let is_id = |field: &str, length| is_hex(field, length) && field.bytes().any(|b| b != b'0');
    let fields: Vec<&str> = text.splitn(5, '-').collect();
    let [version, trace_id, parent_id, flags, ref rest @ ..] = fields[..] else { return false };
    // Only versions after 00 may have further fields.
    let is_rest_valid = rest.iter().all(|rest| version != "00" && rest.bytes().all(|b| b.is_ascii_graphic()));
    is_hex(version, 2)
        && version != "ff"
        && is_id(trace_id, 32)
        && is_id(parent_id, 16)
        && is_hex(flags, 2)
        && is_rest_valid
}

fn is_valid_key(key: &str) -> bool {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    key.len() <= 256
        && key.bytes().next().is_some_and(is_alphanumeric)
        && key.bytes().all(|byte| is_alphanumeric(byte) || b"_-*/@".contains(&byte))
}

fn is_valid_value(value: &str) -> bool {
    (1..=256).contains(&value.len()) && value.bytes().all(|byte| matches!(byte, b' '..=b'~') && byte != b'=')
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    fn headers(name: &'static str, values: &[&str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(name, value.as_bytes().try_into().unwrap());
        }
        headers
    }

    #[test]
    fn only_a_single_valid_traceparent_is_kept() {
        let later_version = format!("cc{}", &PARENT[2..]);
        for valid in [PARENT, &later_version, &format!("{later_version}-future-fields")] {
            assert_eq!(parent(&headers("traceparent", &[valid])), Some(valid));
        }
        for invalid in [
            PARENT.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)),
            PARENT.replace("00f067aa0ba902b7", &"0".repeat(16)),
            format!("ff{}", &PARENT[2..]),
            format!("{PARENT}-more"),
            format!("{PARENT}-"),
            format!("{later_version}.more"),
            format!("{later_version}-a\tb"),
            PARENT.to_uppercase(),
            PARENT[..52].to_owned(),
        ] {
            assert_eq!(parent(&headers("traceparent", &[&invalid])), None, "{invalid}");
        }
        assert_eq!(parent(&headers("traceparent", &[PARENT, PARENT])), None);
    }

    #[test]
    fn tracestate_headers_are_joined_and_invalid_members_dropped() {
        let joined = |values: &[&str]| state(&headers("tracestate", values)).join(",");
        assert_eq!(joined(&["a=1 ,\tb@c= x y", "", ",d=3"]), "a=1,b@c= x y,d=3");
        assert_eq!(joined(&["a=1,B=2,c,d=,e=f=g,h=\u{e9},a=2,i=9"]), "a=1,i=9");
        let many: Vec<String> = (0..40).map(|n| format!("k{n}=v")).collect();
        assert_eq!(joined(&[&many.join(",")]), many[..32].join(","));
    }
}
