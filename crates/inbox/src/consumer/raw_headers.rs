//! A lenient parser for the header block of a stored message.
//!
//! A publisher can store any bytes as headers, and the NATS client closes its connection when it cannot parse them.
//! `STREAM.MSG.GET` returns the block inside a JSON response, where it is harmless. This module parses that block and
//! reports what is wrong with it, so that the message can become a dead letter.

use outboxd_event::jetstream::inbound::InboundHeaders;

/// Parses a header block like the NATS client. Also returns the first problem that the client would reject, if any.
pub fn parse(block: &[u8]) -> (InboundHeaders, Option<String>) {
    if block.is_empty() {
        return (InboundHeaders::default(), None);
    }
    let text = String::from_utf8_lossy(block);
    let mut problem = std::str::from_utf8(block).is_err().then(|| "it is not UTF-8".to_owned());
    let mut report = |what: String| {
        problem.get_or_insert(what);
    };
    let mut lines = text.lines();
    match lines.next().and_then(|line| line.strip_prefix("NATS/1.0")).map(str::trim) {
        Some("") => {}
        Some(status) => {
            let code = status.split(' ').next().and_then(|code| code.parse::<u16>().ok());
            if !code.is_some_and(|code| (100..1_000).contains(&code)) {
                report(format!("its first line has an invalid status ({:?})", truncate(status)));
            }
        }
        None => report("its first line is not NATS/1.0".to_owned()),
    }
    let mut fields: Vec<(&str, String)> = Vec::new();
    for line in lines.filter(|line| !line.is_empty()) {
        match (line.starts_with(char::is_whitespace), fields.last_mut(), line.split_once(':')) {
            // A line that starts with whitespace continues a folded value.
            (true, Some((_, value)), _) => value.push_str(line),
            (_, _, Some((name, value))) if name.chars().all(|c| c.is_ascii_graphic()) => {
                fields.push((name, value.trim_start().to_owned()));
            }
            (_, _, Some((name, _))) => report(format!("{:?} is not a valid header name", truncate(name))),
            (_, _, None) => report(format!("the line {:?} has no colon", truncate(line))),
        }
    }
    for (_, value) in &mut fields {
        *value = value.trim_end().replace('\r', " ");
    }
    let headers: InboundHeaders = fields.iter().map(|(name, value)| (*name, value.as_str())).collect();
    (headers, problem)
}

fn truncate(text: &str) -> String {
    text.chars().take(60).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(block: &[u8]) -> (Vec<(String, String)>, Option<String>) {
        let (headers, problem) = parse(block);
        (headers.iter().map(|(n, v)| (n.to_owned(), v.to_owned())).collect(), problem)
    }

    #[test]
    fn valid_block_is_parsed_and_problems_are_reported() {
        let (headers, problem) = read(b"NATS/1.0\r\nce-id: a b \r\nx:y\r\n\r\n");
        assert_eq!(headers, [("ce-id".into(), "a b".into()), ("x".into(), "y".into())]);
        assert_eq!(problem, None);
        for (block, expected) in [
            (&b"NATS/1.0\r\nno colon here\r\n\r\n"[..], "has no colon"),
            (b"NATS/1.0\r\nx: \xff\r\n\r\n", "not UTF-8"),
            (b"NATS/1.0\r\nn\xc3\xa4me: x\r\n\r\n", "is not a valid header name"),
            (b"HTTP/1.1\r\n\r\n", "first line is not NATS/1.0"),
            (b"NATS/1.0 nine\r\n\r\n", "invalid status"),
        ] {
            let problem = read(block).1.unwrap_or_default();
            assert!(problem.contains(expected), "{block:?}: {problem}");
        }
        assert_eq!(read(b"").1, None);
        assert_eq!(read(b"NATS/1.0\r\nx: a\rb\r\n\r\n"), (vec![("x".into(), "a b".into())], None));
        assert_eq!(read(b"NATS/1.0 503 No\r\nx: a\r\n b\r\n"), (vec![("x".into(), "a b".into())], None));
    }
}
