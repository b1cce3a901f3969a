//! Decides which inbox a durable consumer belongs to, after any number of renames.
//!
//! The durables of an inbox are those that have run under its name and, for the inbox with unprefixed keys, all that
//! have written such keys. The inbox's position is stored under one of them. A rename [moves](super::rename) it, but the
//! renames of earlier releases have each left a position behind.

use rusqlite::Connection;

use crate::types::{InboxSettings, unprefixed_index};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "read the durable consumers of the inbox";

/// The condition for a position of the inbox with the name `?1`. `?2` says whether its keys are unprefixed, and `?3` is
/// the prefix of [`meta::INBOX_NAME`].
macro_rules! is_of_inbox {
    () => {
        "(durable = ?1 OR ?2 AND NOT own_ids
            OR EXISTS (SELECT 1 FROM outboxd_meta WHERE key = ?3 || durable AND value = ?1))"
    };
}

/// Returns the durable under which the inbox's position is stored, or `None` if the inbox is new.
///
/// That is the configured durable if it has a position, and otherwise the one that has seen the newest message. The
/// position of the configured durable is outdated if a durable with the same `inbox.name` has read further.
pub(crate) fn holder(conn: &Connection, settings: &InboxSettings) -> Result<Option<String>> {
    const HAS_POSITION: &str = "SELECT 1 FROM outboxd_inbox_position WHERE durable = ?1";
    const NEWEST: &str = concat!(
        "SELECT durable FROM outboxd_inbox_position WHERE ",
        is_of_inbox!(),
        " ORDER BY seen_at DESC, settled_seq DESC"
    );
    const FURTHER: &str = concat!(
        "SELECT durable FROM outboxd_inbox_position AS other WHERE ",
        is_of_inbox!(),
        " AND EXISTS (SELECT 1 FROM outboxd_inbox_position AS own WHERE own.durable = ?4
            AND own.stream_created = other.stream_created AND own.settled_seq < other.settled_seq
            AND own.seen_at <= other.seen_at)
        ORDER BY settled_seq DESC"
    );
    let InboxSettings { name, durable, has_unprefixed_keys, .. } = settings;
    let prefix = meta::INBOX_NAME.prefix();
    if !conn.exists(HAS_POSITION, [durable]).step(STEP)? {
        return conn.fetch_optional(NEWEST, (name, has_unprefixed_keys, prefix), |row| row.get(0)).step(STEP);
    }
    let further = conn.fetch_optional(FURTHER, (name, false, prefix, durable), |row| row.get(0)).step(STEP)?;
    Ok(Some(further.unwrap_or_else(|| durable.clone())))
}

/// Returns the current and the earlier durables of an inbox. The first inbox also has the empty name, under which early
/// schemas stored their dead letters.
pub(crate) fn all_of(conn: &Connection, settings: &InboxSettings) -> Result<Vec<String>> {
    const SQL: &str = concat!(
        "SELECT durable FROM outboxd_inbox_position WHERE ",
        is_of_inbox!(),
        " UNION SELECT substr(key, length(?3) + 1) FROM outboxd_meta
            WHERE key > ?3 AND key < ?3 || char(0x10FFFF)
                AND value IN (?1, (SELECT value FROM outboxd_meta WHERE key = ?3 || ?4))
        UNION SELECT ?4"
    );
    let values = (&settings.name, settings.has_unprefixed_keys, meta::INBOX_NAME.prefix(), &settings.durable);
    let mut durables: Vec<String> = conn.fetch_all(SQL, values, |row| row.get(0)).step(STEP)?;
    durables.extend(settings.has_unprefixed_keys.then(String::new));
    Ok(durables)
}

/// Returns the names of the inboxes that have a position and are not among `inboxes`, most recently used first.
pub(crate) fn unclaimed(conn: &Connection, inboxes: &[InboxSettings]) -> Result<Vec<String>> {
    const SQL: &str = "SELECT durable, coalesce((SELECT value FROM outboxd_meta WHERE key = ?1 || durable), durable)
        FROM outboxd_inbox_position ORDER BY seen_at DESC";
    let mut claimed = Vec::new();
    for settings in inboxes {
        claimed.extend(all_of(conn, settings)?);
    }
    let positions: Vec<(String, String)> =
        conn.fetch_all(SQL, [meta::INBOX_NAME.prefix()], |row| row.try_into()).step(STEP)?;
    let mut names = Vec::new();
    for (durable, name) in positions {
        if !claimed.contains(&durable) && !names.contains(&name) {
            names.push(name);
        }
    }
    Ok(names)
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

/// Returns the index of the inbox whose dedupe keys are unprefixed (see [`unprefixed_index`]).
///
/// `inboxes` must be in configuration order. A new durable inherits the key format of the earlier ones with its name.
/// A new inbox never gets the keys of one that is no longer configured.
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
    let formats = inboxes.iter().map(is_prefixed).collect::<Result<Vec<_>>>()?;
    let are_keys_taken = conn.exists("SELECT 1 FROM outboxd_inbox_position WHERE NOT own_ids", []).step(STEP)?;
    Ok(unprefixed_index(&formats).filter(|index| formats[*index].is_some() || !are_keys_taken))
}
