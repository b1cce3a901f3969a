//! Removes secrets from the text of a response, since receivers often quote the request in their errors.

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashSet;
use percent_encoding::percent_decode_str;
use url::Url;

/// Text that shares this many consecutive characters with a secret is removed. This also finds a secret that the
/// receiver has shortened or partly escaped.
const RUN: usize = 8;

/// Shorter values are not treated as secrets, because they would match ordinary text.
const MIN_CHARS: usize = 4;

/// Values that are no secret, and that most responses contain.
const KEYWORDS: [&str; 4] = ["true", "false", "null", "json"];

/// The most letters of a word in a URL. A longer one is probably random.
const MAX_WORD_CHARS: usize = 14;

/// What is removed from the responses of one endpoint.
#[derive(Default)]
pub(super) struct Redactor {
    /// The runs of characters in the secrets, by their length.
    runs: BTreeMap<usize, HashSet<Vec<char>>>,
    /// Texts that are removed only where they occur whole, because they contain ordinary words.
    wholes: BTreeSet<String>,
}

/// Returns a text as it is, and as a URL or JSON would escape it. A short one has no spellings.
fn spellings(text: &str) -> Vec<String> {
    if text.chars().count() < MIN_CHARS {
        return Vec::new();
    }
    let escaped = |escape: fn(char) -> String| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || !c.is_ascii() || "-._~".contains(c);
        String::from_iter(text.chars().map(|c| if is_plain(c) { c.into() } else { escape(c) }))
    };
    let escapes: [fn(char) -> String; 6] = [
        |c| c.into(),
        |c| format!("%{:02X}", u32::from(c)),
        |c| format!("%{:02x}", u32::from(c)),
        |c| if c == '/' { r"\/".into() } else { c.into() },
        |c| if c == '/' { c.into() } else { format!(r"\u{:04X}", u32::from(c)) },
        |c| if c == '/' { c.into() } else { format!(r"\u{:04x}", u32::from(c)) },
    ];
    escapes.map(escaped).into()
}

/// Returns a part of a URL as it is written, and decoded.
fn readings(part: &str) -> [String; 3] {
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    [part.into(), decode(part), decode(&part.replace('+', " "))]
}

/// Returns whether a segment of a path is a name such as `documents` or `order-lines`.
fn is_name(segment: &str) -> bool {
    let is_word = |word: &str| word.len() <= MAX_WORD_CHARS && word.bytes().all(|byte| byte.is_ascii_lowercase());
    segment.split(['-', '_', '.']).all(is_word)
}

/// Returns whether a value of a query is a phrase, such as an SQL statement.
fn is_phrase(value: &str) -> bool {
    let [.., decoded] = readings(value);
    let is_word = |word: &str| word.bytes().all(|byte| byte.is_ascii_alphabetic() || b"_.".contains(&byte));
    decoded.split(' ').count() > 2 && decoded.split(' ').all(is_word)
}

impl Redactor {
    /// Adds a secret.
    pub(super) fn add(&mut self, secret: &str) {
        if KEYWORDS.contains(&secret) {
            return;
        }
        for spelling in spellings(secret) {
            let chars = Vec::from_iter(spelling.chars());
            let run = RUN.min(chars.len());
            self.runs.entry(run).or_default().extend(chars.windows(run).map(Vec::from));
        }
    }

    /// Adds a header value, and separately the credentials in one such as `Bearer TOKEN` or `key=TOKEN`.
    pub(super) fn add_header_value(&mut self, value: &str) {
        let credentials = ["Bearer ", "Token "].into_iter().find_map(|scheme| value.strip_prefix(scheme));
        self.add(credentials.unwrap_or(value));
        self.add(value.rsplit([' ', '=']).next().unwrap_or_default());
    }

    /// Adds the user info, path and query of a URL.
    pub(super) fn add_url(&mut self, url: &Url) {
        let query = url.query().unwrap_or_default();
        let mut secrets = vec![url.username(), url.password().unwrap_or_default()];
        let mut wholes = vec![url.path().to_owned(), query.to_owned()];
        for segment in url.path().split('/') {
            wholes.push(format!("/{segment}"));
            if !is_name(segment) {
                secrets.push(segment);
            }
        }
        for pair in query.split('&') {
            let value = pair.split_once('=').map_or(pair, |(_, value)| value);
            if is_phrase(value) {
                wholes.push(value.to_owned());
            } else {
                secrets.push(value);
            }
        }
        for secret in secrets.into_iter().flat_map(readings) {
            self.add(&secret);
        }
        for whole in wholes.iter().flat_map(|whole| readings(whole)) {
            self.wholes.extend(spellings(&whole));
        }
    }

    /// Returns the first `max_chars` characters of the text, with `***` for each secret.
    pub(super) fn excerpt(&self, text: &str, max_chars: usize) -> String {
        // Looking past the end finds a secret that is cut off there.
        let margin = self.wholes.iter().map(String::len).fold(RUN, usize::max);
        let start = String::from_iter(text.chars().take(max_chars + margin));
        let text = Vec::from_iter(start.chars());
        let mut is_secret = vec![false; text.len()];
        let fitting = self.wholes.iter().filter(|whole| whole.len() <= start.len());
        for (offset, whole) in fitting.flat_map(|whole| start.match_indices(whole)) {
            let first = start[..offset].chars().count();
            is_secret[first..first + whole.chars().count()].fill(true);
        }
        for (&run, parts) in &self.runs {
            for (start, window) in text.windows(run).enumerate() {
                let begins_word =
                    || text.get(start..=start + run).is_some_and(|word| word.iter().all(char::is_ascii_lowercase));
                if parts.contains(window) && (run == RUN || !begins_word()) {
                    is_secret[start..start + run].fill(true);
                }
            }
        }
        let mut excerpt = String::new();
        for (index, character) in text.iter().enumerate().take(max_chars) {
            if !is_secret[index] {
                excerpt.push(*character);
            } else if index == 0 || !is_secret[index - 1] {
                excerpt.push_str("***");
            }
        }
        excerpt
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_removed_also_when_shortened_or_escaped() {
        let mut redactor = Redactor::default();
        redactor.add_header_value("Bearer sk_live_0123456789");
        redactor.add_header_value("Bearer wJal/rXUt+nFE/K7MD=");
        redactor.add_url(&"https://me:p%40ss@example.com/hook/T0x9/abcdefghijk?key=s3cr3t".parse().unwrap());
        for (text, expected) in [
            ("no such hook", "no such hook"),
            ("bad key sk_live_01...", "bad key ***..."),
            ("Cannot POST /hook/T0x9/abcdefghijk?key=s3cr3t", "Cannot POST ***?***"),
            (r"\/T0x9\/abcdefghijk", "***"),
            ("got:wJal%2FrXUt%2BnFE%2FK7MD%3D!", "got:***!"),
            (r"got:wJal\/rXUt+nFE\/K7MD=!", "got:***!"),
            (r"got:wJal/rXUt\u002BnFE/K7MD\u003D!", "got:***!"),
            ("p@ss and s3cr3t", "*** and ***"),
        ] {
            assert_eq!(redactor.excerpt(text, 200), expected);
        }
        assert_eq!(redactor.excerpt("ä=sk_live_0123456789", 5), "ä=***");
    }

    #[test]
    fn ordinary_words_survive_short_values() {
        let mut redactor = Redactor::default();
        redactor.add_header_value("Bearer tok_9f8e7d6c5b4a");
        redactor.add_header_value("prod");
        redactor.add_url(&"http://a.example/?format=json&wait=true".parse().unwrap());
        let kept = r#"{"ok":true,"detail":"Bearer token expired; invalid json for products"}"#;
        assert_eq!(redactor.excerpt(kept, 200), kept);
        assert_eq!(redactor.excerpt("prod: Bearer tok_9f8e7d6c5b4a", 200), "***: Bearer ***");
    }

    #[test]
    fn words_of_a_url_are_removed_only_where_it_is_quoted() {
        let url = "http://a.example/indexes/products/documents/aBcDeFgHiJkL?query=INSERT+INTO+t+FORMAT+JSONEachRow\
                   &input_format_null_as_default=0&key=onlyletters";
        let mut redactor = Redactor::default();
        redactor.add_url(&url.parse().unwrap());
        for kept in [
            r#"{"indexUid":"products","type":"documentAdditionOrUpdate"}"#,
            "while parsing JSONEachRow format; enable input_format_null_as_default",
        ] {
            assert_eq!(redactor.excerpt(kept, 200), kept);
        }
        for (text, expected) in [
            ("no route /indexes/products", "no route ***"),
            ("bad token aBcDeFgH..., key onlyletters", "bad token ***..., key ***"),
            ("in INSERT INTO t FORMAT JSONEachRow", "in ***"),
        ] {
            assert_eq!(redactor.excerpt(text, 200), expected);
        }
    }
}
