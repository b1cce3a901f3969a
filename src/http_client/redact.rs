//! Removes secrets from the text of a response, since receivers often quote the request in their errors.

use std::collections::BTreeMap;

use foldhash::HashSet;
use percent_encoding::percent_decode_str;
use reqwest::Url;

/// Text that shares this many consecutive characters with a secret is removed. This also finds a secret that the
/// receiver has shortened or partly escaped.
const RUN: usize = 8;

/// Shorter values are not treated as secrets, because they would match ordinary text.
const MIN_CHARS: usize = 4;

/// The runs of characters in the secrets of one endpoint, by their length. Every response is searched for them.
#[derive(Default)]
pub(super) struct Redactor(BTreeMap<usize, HashSet<Vec<char>>>);

impl Redactor {
    /// Adds a secret, also as a URL or JSON would escape it.
    pub(super) fn add(&mut self, secret: &str) {
        let escaped = |escape: fn(char) -> String| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || !c.is_ascii() || "-._~".contains(c);
            String::from_iter(secret.chars().map(|c| if is_plain(c) { c.into() } else { escape(c) }))
        };
        let escapes: [fn(char) -> String; 6] = [
            |c| c.into(),
            |c| format!("%{:02X}", u32::from(c)),
            |c| format!("%{:02x}", u32::from(c)),
            |c| if c == '/' { r"\/".into() } else { c.into() },
            |c| if c == '/' { c.into() } else { format!(r"\u{:04X}", u32::from(c)) },
            |c| if c == '/' { c.into() } else { format!(r"\u{:04x}", u32::from(c)) },
        ];
        if secret.chars().count() >= MIN_CHARS {
            for escape in escapes {
                self.add_exact(&escaped(escape));
            }
        }
    }

    fn add_exact(&mut self, secret: &str) {
        let secret: Vec<char> = secret.chars().collect();
        let run = RUN.min(secret.len());
        self.0.entry(run).or_default().extend(secret.windows(run).map(Vec::from));
    }

    /// Adds a header value, and separately the credentials in one such as `Bearer TOKEN` or `key=TOKEN`.
    pub(super) fn add_header_value(&mut self, value: &str) {
        self.add(value);
        self.add(value.rsplit([' ', '=']).next().unwrap_or_default());
    }

    /// Adds the user info, path and query of a URL, both as written and decoded.
    pub(super) fn add_url(&mut self, url: &Url) {
        let query = url.query().unwrap_or_default();
        let values = query.split('&').filter_map(|pair| pair.rsplit('=').next());
        // A short segment of only letters is a word such as `hook`, which an error message may well use.
        let segments = url.path().split('/').filter(|segment| segment.contains(|c: char| c.is_ascii_digit()));
        let whole = [url.username(), url.password().unwrap_or_default(), url.path(), query];
        for part in whole.into_iter().chain(values).chain(segments) {
            self.add(part);
            self.add(&percent_decode_str(part).decode_utf8_lossy());
        }
    }

    /// Returns the first `max_chars` characters of the text, with `***` for each secret.
    pub(super) fn excerpt(&self, text: &str, max_chars: usize) -> String {
        // Looking past the end finds a secret that is cut off there.
        let text: Vec<char> = text.chars().take(max_chars + RUN).collect();
        let mut is_secret = vec![false; text.len()];
        for (&run, parts) in &self.0 {
            for (start, window) in text.windows(run).enumerate() {
                if parts.contains(window) {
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
            ("bad key sk_live_01...", "bad key***..."),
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
}
