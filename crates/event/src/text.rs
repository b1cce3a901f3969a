//! Formats counts, sanitizes error text for storage, and matches patterns.

/// Formats a count with a regular plural, for example `1 event` or `2 events`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a count with the phrase that agrees with it, for example `1 row has` or `2 rows have`.
pub fn count_with(number: u64, singular: &str, plural: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural })
}

/// The maximum length of `last_error`.
pub const MAX_REASON_CHARS: usize = 500;

/// Truncates a reason to [`MAX_REASON_CHARS`] and replaces control characters with spaces.
pub fn sanitize_reason(text: &str) -> String {
    if text.len() <= MAX_REASON_CHARS && !text.contains(char::is_control) {
        return text.into();
    }
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_REASON_CHARS).collect()
}

/// Returns whether `text` matches a pattern, in which `*` matches any text.
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == text };
    if rest.is_empty() {
        return text.starts_with(prefix);
    }
    let (inner, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let middle = text.strip_prefix(prefix).and_then(|text| text.strip_suffix(suffix));
    let find_all = |text| inner.split('*').try_fold(text, |text: &str, part| Some(text.split_once(part)?.1));
    middle.and_then(find_all).is_some()
}
