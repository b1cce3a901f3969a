//! Finds a secret member in a JSON object or array, by the member's name and its value.
//!
//! | The name | The string is a secret |
//! |---|---|
//! | suggests a secret, as `password` and `apiKey` do | unless it is a placeholder or the text of a user interface |
//! | has other meanings too, as `pin` and `token` have | if it also has eight bytes, two digits and no space |
//! | describes a secret, as `token_url` does | if it also has a long run of letters and digits |

use std::cell::RefCell;

use foldhash::HashMap;
use serde_json::{Map, Value};

use super::embedded::is_placeholder;
use super::harmless;
use super::names::{may_be_secret, words};

/// A longer text is not examined as the name of a member.
const MAX_NAME_BYTES: usize = 100;

/// The most names for which a thread remembers the result.
const MAX_CACHED_NAMES: usize = 1_024;

/// The last words of a name that describes a secret.
#[rustfmt::skip]
const DESCRIBING: &[&str] = &[
    "description", "endpoint", "error", "field", "file", "format", "help", "hint", "label", "message", "method", "mode",
    "name", "path", "placeholder", "prompt", "source", "status", "strength", "title", "uri", "url", "version",
];

/// Beside one of these words, a token is a position in a list: `nextPageToken`.
const PAGING: &[&str] = &["continuation", "input", "next", "output", "page", "pagination", "previous", "sync"];

/// Names that have other meanings too, besides the [ordinary words](harmless::is_ordinary_word).
const AMBIGUOUS: &[&str] = &["authorization", "credential", "credentials", "token"];

/// "Password" in the translations of a user interface. Words in other scripts are recognized by their letters.
#[rustfmt::skip]
const TRANSLATIONS: &[&str] = &[
    "adgangskode", "clave", "contrasenya", "geslo", "heslo", "kennwort", "lozinka", "parola", "parole", "parool", "passe",
    "passord", "password", "passwort", "salasana", "sandi", "senha", "wachtwoord",
];

/// What the name of a member says about its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NameKind {
    Harmless,
    Secret,
    Ambiguous,
    Describing,
}

impl NameKind {
    fn of(name: &str) -> Self {
        let mut words = words(name);
        if AMBIGUOUS.contains(&words.concat().as_str()) || harmless::is_ordinary_word(name) {
            return Self::Ambiguous;
        }
        if let [.., paging, token] = &words[..]
            && token == "token"
            && PAGING.contains(&paging.as_str())
        {
            return Self::Harmless;
        }
        // A name with a space is a sentence, as the keys of many translations are.
        if name.contains(' ') || !may_be_secret("", name) || harmless::is_harmless_name("", name) {
            return Self::Harmless;
        }
        let is_describing = words.pop().is_some_and(|last| DESCRIBING.contains(&last.as_str()));
        if is_describing { Self::Describing } else { Self::Secret }
    }

    /// Like [`Self::of`]. The rows of a table repeat the same few names, and judging a name takes microseconds.
    fn cached(name: &[u8]) -> Self {
        thread_local!(static KINDS: RefCell<HashMap<Box<[u8]>, NameKind>> = RefCell::default());
        if name.len() > MAX_NAME_BYTES {
            return Self::Harmless;
        }
        KINDS.with_borrow_mut(|kinds| {
            if let Some(kind) = kinds.get(name) {
                return *kind;
            }
            if kinds.len() >= MAX_CACHED_NAMES {
                kinds.clear();
            }
            let kind = Self::of(&String::from_utf8_lossy(name));
            kinds.insert(name.into(), kind);
            kind
        })
    }
}

/// Returns whether a text is a JSON object or array that has a secret member at any depth.
pub(super) fn has_secret_member(text: &[u8]) -> bool {
    if !matches!(text.first(), Some(b'{' | b'[')) {
        return false;
    }
    // Most documents have no such name, and are not parsed.
    let is_candidate =
        |name: &[u8]| name.eq_ignore_ascii_case(b"value") || NameKind::cached(name) != NameKind::Harmless;
    if !member_names(text).any(is_candidate) {
        return false;
    }
    serde_json::from_slice(text).is_ok_and(|document| has_secret(&document))
}

/// Yields each quoted text before a colon, also in JSON that is nested in a string.
fn member_names(json: &[u8]) -> impl Iterator<Item = &[u8]> {
    memchr::memchr_iter(b':', json).filter_map(|colon| {
        let name = json[..colon].trim_ascii_end().strip_suffix(b"\"")?;
        let start = memchr::memrchr(b'"', name)? + 1;
        name[start..].split(|byte| *byte == b'\\').next()
    })
}

fn has_secret(value: &Value) -> bool {
    match value {
        Value::Object(members) => {
            is_secret_pair(members) || members.iter().any(|(name, value)| is_secret(name, value) || has_secret(value))
        }
        Value::Array(items) => items.iter().any(has_secret),
        Value::String(text) => has_secret_member(text.as_bytes()),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Judges an object such as `{"name": "X-Api-Key", "value": "..."}`.
fn is_secret_pair(members: &Map<String, Value>) -> bool {
    let member = |wanted: &str| members.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
    let Some((_, value)) = member("value") else { return false };
    let mut names = ["name", "key"].into_iter().filter_map(member).filter_map(|(_, name)| name.as_str());
    names.any(|name| is_secret(name, value))
}

fn is_secret(name: &str, value: &Value) -> bool {
    match value {
        Value::String(text) => is_secret_text(name, text),
        // An audit log lists the old and the new value. A list of sentences holds validation errors.
        Value::Array(items) => {
            items.iter().filter_map(Value::as_str).any(|text| !text.contains(' ') && is_secret_text(name, text))
        }
        _ => false,
    }
}

fn is_secret_text(name: &str, text: &str) -> bool {
    let credentials = ["Basic ", "Bearer ", "Token "].iter().find_map(|scheme| text.strip_prefix(scheme));
    let credentials = credentials.filter(|rest| is_opaque(rest));
    let fits_name = match NameKind::cached(name.as_bytes()) {
        NameKind::Harmless => false,
        NameKind::Secret => credentials.is_some() || !text.is_empty() && !is_label(name, text),
        NameKind::Ambiguous => credentials.is_some() || is_opaque(text),
        NameKind::Describing => {
            text.split(|c: char| !c.is_ascii_alphanumeric()).any(|run| run.len() >= 16 && is_opaque(run))
        }
    };
    fits_name && !is_placeholder(text.as_bytes())
}

fn is_opaque(text: &str) -> bool {
    let digits = text.bytes().filter(u8::is_ascii_digit).count();
    let is_encoded =
        digits >= 2 || text.ends_with('=') || digits == 1 && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    text.len() >= 8 && !text.contains(' ') && is_encoded
}

/// Returns whether a text is what a user interface shows for the member `name`, such as `Forgot your password?`.
fn is_label(name: &str, text: &str) -> bool {
    let parts = Vec::from_iter(text.split_whitespace().map(|part| part.trim_matches(|c| ":.,!?()".contains(c))));
    // A generated password mixes letters with digits.
    let is_mixed = |part: &&str| part.contains(char::is_alphabetic) && part.contains(|c: char| c.is_ascii_digit());
    if parts.iter().any(is_mixed) {
        return false;
    }
    let name_words = words(name);
    let is_label_word = |part: &&str| {
        let word = part.to_lowercase();
        let is_foreign = word.contains(|c: char| c.is_alphabetic() && !c.is_ascii());
        is_foreign || name_words.contains(&word) || TRANSLATIONS.contains(&word.as_str())
    };
    let is_sentence = parts.len() > 1 && text.starts_with(char::is_uppercase);
    // A person chooses a password, but no token or key is a capitalized word.
    let is_generated = name_words.last().is_some_and(|last| last == "token" || last == "key");
    let is_word = text.strip_prefix(char::is_uppercase).is_some_and(|rest| rest.chars().all(char::is_lowercase));
    is_sentence || is_generated && is_word || parts.iter().any(is_label_word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_members_are_found_at_any_depth() {
        for json in [
            r#"{"password":"a"}"#,
            r#"{"user": "Ann", "password" : "Swordfish"}"#,
            r#"{"password": "correct horse battery staple"}"#,
            r#"[{"smtp": {"auth": {"user": "ann", "pass": "Xk29fq71"}}}]"#,
            r#"{"stripe": {"apiKey": "made-up"}}"#,
            r#"{"token": "made-up-4471"}"#,
            r#"{"headers": {"Authorization": "Bearer made-up-4471"}}"#,
            r#"{"headers": [{"name": "X-Api-Key", "value": "made-up"}]}"#,
            r#"{"api_token": ["old-value", "new-value"]}"#,
            r#"{"body": "{\"client_secret\": \"made-up\"}"}"#,
            r#"{"password_reset_url": "https://example.com/reset/7f3a91c2d4e85b60aa"}"#,
        ] {
            assert!(has_secret_member(json.as_bytes()), "{json}");
        }
    }

    #[test]
    fn schemas_translations_and_placeholders_are_harmless() {
        for json in [
            r#"{"has_password": true, "password_changed_at": "2027-01-08", "max_tokens": 100}"#,
            r#"{"password": "", "token": null, "secret": false}"#,
            r#"{"properties": {"password": {"type": "string", "format": "password"}}, "required": ["password"]}"#,
            r#"{"password": "string", "new_password": "required|min:8"}"#,
            r#"[{"password": "Password"}, {"password": "Passwort"}, {"password": "mot de passe"}]"#,
            r#"[{"password": "Contraseña"}, {"password": "パスワード"}, {"api_key": "API key"}]"#,
            r#"{"forgot_password": "Forgot it?", "password_too_short": "Use at least 8 characters."}"#,
            r#"{"Enter your password": "Voer-het-in"}"#,
            r#"{"password": ["is too short"]}"#,
            r#"{"jsonwebtoken": "^9.0.2", "cookie-parser": "1.4.7", "credentials": "same-origin"}"#,
            r#"{"nextPageToken": "CAUQAA42", "input_token": "NextToken", "bearerToken": "Jeton"}"#,
            r#"{"token": "markup.heading.1"}"#,
            r#"{"password": "[FILTERED]", "api_key": "********", "secret": "={{ $env.SECRET }}"}"#,
            r#"{"salt": "0.3 g", "pin": "A4", "cookie": "chocolate", "token": "ETH"}"#,
            r#"{"token_url": "https://example.com/oauth2/v2.0/token", "secret_name": "billing"}"#,
            r#"{"fields": [{"name": "password", "value": ""}, {"name": "colour", "value": "red-4471"}]}"#,
            r#"[a link](https://example.com) about "password": "hunter2""#,
        ] {
            assert!(!has_secret_member(json.as_bytes()), "{json}");
        }
    }
}
