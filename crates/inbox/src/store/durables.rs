//! Decides which inbox a durable consumer belongs to, after any number of renames.
//!
//! The durables of an inbox are those that have run under its name and, for the inbox with unprefixed keys, all that
//! have written such keys. Another inbox with a new name has no earlier durable, and applies every event.

use rusqlite::{Connection, Row};

use crate::store::position;
use crate::types::{InboxPosition, InboxSettings, unprefixed_index};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::sql_seq;

const STEP: &str = "read the durable consumers of the inbox";

/// The condition for a position of the inbox with the name `?1`. `?2` says whether its keys are unprefixed, and `?3` is
/// the prefix of [`meta::INBOX_NAME`].
macro_rules! is_of_inbox {
    () => {
        "(durable = ?1 OR ?2 AND NOT own_ids
            OR EXISTS (SELECT 1 FROM outboxd_meta WHERE key = ?3 || durable AND value = ?1))"
    };
}

/// Returns the durable whose dedupe records a new durable is about to take over, although `inbox.name` does not say so.
pub fn unnamed_predecessor(conn: &Connection, settings: &InboxSettings) -> Result<Option<String>> {
    const SQL: &str = "SELECT durable FROM outboxd_inbox_position WHERE NOT own_ids ORDER BY seen_at DESC";
    let is_named = settings.name != settings.durable;
    if is_named || !settings.has_unprefixed_keys || position::read(conn, &settings.durable)?.is_some() {
        return Ok(None);
    }
    conn.fetch_optional(SQL, [], |row| row.get(0)).step(STEP)
}

/// Returns the current and the earlier durables of an inbox. The first inbox also has the empty name, under which early
/// schemas stored their dead letters.
pub(crate) fn all_of(conn: &Connection, settings: &InboxSettings) -> Result<Vec<String>> {
    const SQL: &str = concat!("SELECT durable FROM outboxd_inbox_position WHERE ", is_of_inbox!());
    let values = (&settings.name, settings.has_unprefixed_keys, meta::INBOX_NAME.prefix());
    let mut durables: Vec<String> = conn.fetch_all(SQL, values, |row| row.get(0)).step(STEP)?;
    durables.extend(settings.has_unprefixed_keys.then(String::new));
    Ok(durables)
}

/// Returns the durables of an inbox that have read further in the stream than `at`, each with its position.
pub(super) fn ahead_of(conn: &Connection, settings: &InboxSettings, at: &InboxPosition) -> Result<Vec<(String, u64)>> {
    const SQL: &str = concat!(
        "SELECT durable, settled_seq FROM outboxd_inbox_position WHERE ",
        is_of_inbox!(),
        " AND settled_seq > ?4 AND stream_created = ?5"
    );
    let after = sql_seq(at.acked_seq);
    let values = (&settings.name, settings.has_unprefixed_keys, meta::INBOX_NAME.prefix(), after, &at.stream_created);
    let read = |row: &Row<'_>| Ok((row.get(0)?, row.get::<_, i64>(1)?.unsigned_abs()));
    conn.fetch_all(SQL, values, read).step(STEP)
}

/// Returns the index of the inbox that is responsible for what `durable` has stored. A sole inbox is also responsible
/// for the durables of inboxes that were removed.
pub(crate) fn owner_of(conn: &Connection, inboxes: &[&InboxSettings], durable: &str) -> Result<Option<usize>> {
    if inboxes.len() == 1 {
        return Ok(Some(0));
    }
    let current = inboxes.iter().position(|settings| settings.durable == durable);
    let original = inboxes.iter().position(|settings| settings.name == durable);
    if let Some(index) = current.or(original) {
        return Ok(Some(index));
    }
    for (index, settings) in inboxes.iter().enumerate() {
        if all_of(conn, settings)?.iter().any(|earlier| earlier == durable) {
            return Ok(Some(index));
        }
    }
    Ok(None)
}

/// Returns the stored name of the inbox if its durable is still the original one. A record that names an inbox but no
/// durable belongs to the original durable.
pub(super) fn inbox_of_unnamed_records(settings: &InboxSettings) -> Option<&str> {
    (settings.name == settings.durable).then(|| settings.stored_name())
}

/// Returns the index of the inbox whose dedupe keys are unprefixed (see [`unprefixed_index`]).
///
/// `inboxes` must be in configuration order. A new durable inherits the key format of the earlier ones with its name.
pub(crate) fn unprefixed_inbox(conn: &Connection, inboxes: &[InboxSettings]) -> Result<Option<usize>> {
    const SQL: &str = concat!(
        "SELECT own_ids FROM outboxd_inbox_position WHERE durable = ?4 OR ",
        is_of_inbox!(),
        " ORDER BY durable = ?4 DESC, durable = ?1 DESC, seen_at DESC LIMIT 1"
    );
    let is_prefixed = |settings: &InboxSettings| {
        let values = (&settings.name, false, meta::INBOX_NAME.prefix(), &settings.durable);
        conn.fetch_optional(SQL, values, |row| row.get::<_, bool>(0)).step(STEP)
    };
    Ok(unprefixed_index(&inboxes.iter().map(is_prefixed).collect::<Result<Vec<_>>>()?))
}
