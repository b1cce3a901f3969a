//! Recognizes the names that only sound like secrets.
//!
//! Each exception is narrow, because a mistake here publishes a secret.

use rusqlite::Connection;

use super::names::{VALUE_WORDS, may_be_secret, words};
use super::{SecretRules, related};
use crate::common::spec::CaptureSpec;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::table_info::{self, ColumnInfo};

/// Outside a table of settings, a row with one of these names is more likely an attribute of a product.
const ORDINARY_WORDS: &[&str] = &["cookie", "pass", "pin", "salt"];

/// The last two words of a name that describes a cookie or a token.
const DESCRIPTIONS: &[[&str; 2]] =
    &[["cookie", "banner"], ["cookie", "consent"], ["cookie", "notice"], ["token", "owner"]];

/// Secrets that are not numbers, unlike `pin`, `otp` and `cvv`.
const TEXT_SECRETS: &[&str] = &["cookie", "pass", "salt"];

/// Beside one of these words, `token` is a unit: `token_balance`.
const QUANTITIES: &[&str] = &["amount", "balance", "cost", "price", "quantity", "quota", "supply", "total"];

/// The affinity is not enough, because types such as `STRING` and `UUID` have numeric affinity too.
#[rustfmt::skip]
const NUMERIC_TYPES: &[&str] = &[
    "bigint", "bool", "boolean", "decimal", "double", "float", "int", "integer", "mediumint", "numeric", "real",
    "smallint", "tinyint",
];

/// Kinds of session with which nobody logs in.
#[rustfmt::skip]
const ACTIVITIES: &[&str] = &[
    "charging", "chat", "coaching", "parking", "practice", "reading", "study", "therapy", "training", "tutoring",
    "workout",
];

/// Returns the columns of a table that are no secrets, although their names [suggest one](may_be_secret).
pub(crate) fn columns(conn: &Connection, table: &str, spec: &CaptureSpec, rules: SecretRules) -> Result<Vec<String>> {
    const STEP: &str = "look for columns that may hold a secret";
    let mut harmless = Vec::new();
    for column in table_info::columns(conn, table).step(STEP)? {
        if !may_be_secret(table, &column.name) {
            continue;
        }
        let is_exception = rules == SecretRules::Current
            && (is_harmless(table, &column) || refers_to_activity(conn, table, &column).step(STEP)?);
        if is_exception || spec.is_external && is_integer_id(&column) {
            harmless.push(column.name);
        }
    }
    Ok(harmless)
}

/// Returns whether the name and the type of a column make an exception of it.
pub(super) fn is_harmless(table: &str, column: &ColumnInfo) -> bool {
    // Unless it is the key, `chat_sessions.session_id` may be the login session in which the chat took place.
    let is_key_of_activity = column.pk > 0 && words(&column.name) == ["session", "id"] && is_activity(&words(table));
    is_key_of_activity
        || is_harmless_name(table, &column.name)
        || is_plain_number(table, &column.name, &column.declared)
}

pub(super) fn is_harmless_name(table: &str, name: &str) -> bool {
    let words = words(name);
    let is_description = words.last_chunk::<2>().is_some_and(|last| DESCRIPTIONS.iter().any(|pair| last == pair));
    let is_of_activity = match words.split_last() {
        Some((last, owner)) if ["id", "data", "payload"].contains(&last.as_str()) => {
            let is_of_own_table = owner.is_empty() || owner == ["session"] && last != "id";
            if is_of_own_table { is_activity(&self::words(table)) } else { is_activity(owner) }
        }
        _ => false,
    };
    is_description || is_of_activity
}

/// Returns whether the name of a row is just an ordinary word, such as `Salt`.
pub(super) fn is_ordinary_word(name: &str) -> bool {
    matches!(&words(name)[..], [only] if ORDINARY_WORDS.contains(&only.as_str()))
}

/// Returns whether a name is like `chat_sessions`. Every word counts: `we_chat_sessions` may hold logins.
fn is_activity(name: &[String]) -> bool {
    let Some((last, others)) = name.split_last() else { return false };
    // Django writes the name of a model as one word, as in `chat_chatsession`.
    let Some(start_of_last) = last.trim_end_matches('s').strip_suffix("session") else { return false };
    let mut prefix = Vec::from_iter(others.iter().map(String::as_str).chain([start_of_last]));
    prefix.retain(|word| !word.is_empty());
    !prefix.is_empty() && prefix.iter().all(|word| ACTIVITIES.contains(word))
}

/// Returns whether a column such as `session_id` has a foreign key to a table such as `chat_sessions`.
fn refers_to_activity(conn: &Connection, table: &str, column: &ColumnInfo) -> rusqlite::Result<bool> {
    let parents = related::parent_columns(conn, table, &column.name)?;
    Ok(!parents.is_empty() && parents.iter().all(|(parent, key)| is_harmless(parent, key)))
}

/// Returns whether a column is numeric, and its name suggests no secret that could be a number.
fn is_plain_number(table: &str, name: &str, declared: &str) -> bool {
    let is_in = |list: &[&str], word: &String| list.contains(&word.as_str());
    let is_numeric = words(declared).iter().any(|word| is_in(NUMERIC_TYPES, word));
    let mut words = words(name);
    // `pass_code` and `cookie_id` can be numbers.
    let is_credential = words.iter().any(|word| is_in(VALUE_WORDS, word) || is_in(&["id", "phrase", "word"], word));
    if !is_numeric || is_credential {
        return false;
    }
    let has_quantity = words.iter().any(|word| is_in(QUANTITIES, word));
    words.retain(|word| !is_in(TEXT_SECRETS, word));
    words.retain(|word| !has_quantity || word != "token");
    !may_be_secret(table, &words.join("_"))
}

/// Returns whether a column is like `session_id INTEGER`.
fn is_integer_id(column: &ColumnInfo) -> bool {
    related::is_integer(column) && words(&column.name).last().is_some_and(|word| word == "id")
}
