//! The keys of the dedupe records in `processed_events`.

/// Returns the key of an event's dedupe record: `{inbox}/{source}:{event_id}`.
///
/// An empty inbox or source is omitted together with its separator. The first inbox has an empty name here. `%` and `:`
/// in the source are escaped, so that source `a:b` with id `c` differs from source `a` with id `b:c`.
pub(crate) fn dedupe_key(inbox: &str, source: &str, event_id: &str) -> String {
    if needs_escaping(source) {
        return unescaped_dedupe_key(inbox, &source.replace('%', "%25").replace(':', "%3A"), event_id);
    }
    unescaped_dedupe_key(inbox, source, event_id)
}

/// Returns whether [`dedupe_key`] differs from [`unescaped_dedupe_key`] for this source.
pub(crate) fn needs_escaping(source: &str) -> bool {
    source.contains([':', '%'])
}

/// Like [`dedupe_key`], without escaping the source. Earlier releases wrote keys in this form.
pub(crate) fn unescaped_dedupe_key(inbox: &str, source: &str, event_id: &str) -> String {
    let slash = if inbox.is_empty() { "" } else { "/" };
    let colon = if source.is_empty() { "" } else { ":" };
    [inbox, slash, source, colon, event_id].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dedupe_key_is_prefixed_with_inbox_and_source() {
        assert_eq!(dedupe_key("", "plant", "e1"), "plant:e1");
        assert_eq!(dedupe_key("", "", "e1"), "e1");
        assert_eq!(dedupe_key("audit", "plant", "e1"), "audit/plant:e1");
        assert_eq!(dedupe_key("audit", "", "e1"), "audit/e1");
        assert_eq!(dedupe_key("", "a:b", "c"), "a%3Ab:c");
        assert_eq!(dedupe_key("", "a%3Ab", "c"), "a%253Ab:c");
        assert_eq!(dedupe_key("", "a", "b:c"), "a:b:c");
    }
}
