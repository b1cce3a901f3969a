//! Tracks a database that is new at its location, and may therefore be a copy of one that is still in use.
//!
//! A copy, a moved file and a restored one look the same. The copy has a *twin*, which publishes under the same source.
//! Only a new file stops for a twin, so that neither a copy nor a forged message can stop an established database.
//!
//! The first row that applies decides:
//!
//! | At a start | The file is |
//! |---|---|
//! | It was new here, and now has another source or was [confirmed](confirm) | established |
//! | It was new here | still new |
//! | The lock file has its source | established |
//! | It has had a relay with this source | new |
//! | Its tables were created in this very file | established |
//! | Its source is configured, and it has no relay or has had another source here | established |
//! | Any other | new |

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use crate::outbox::{audit, destinations, generated_source, generation};
use crate::schema::meta::{self, Cache, Key};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::lock_file;
use crate::sqlite::statements::CachedStatements;
use outboxd_event::jetstream::stored_event::StoredEvent;
use outboxd_event::{Millis, Seq, time};

pub const NEW_FILE: Key<Cache<NewFile>> = meta::NEW_FILE.typed();

/// The record of a database that is new at its location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewFile {
    pub source: String,
    /// The time of the first start at this location. Of two new files, the later one stops.
    pub since: Millis,
    /// The highest `seq` at that time.
    pub last_seq: Seq,
    /// Tells a restart from the start of a copy, which has this record too.
    file: FileIdentity,
    pub phase: Phase,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// No twin is known.
    Alone,
    /// A relay on this host announces the source. The wait ends when the announcements do.
    Waiting { host: String },
    /// An inbox has met an event of a twin. Only an operator ends this.
    Stopped,
    /// The file counts as the original. The daemon has yet to note that in the lock file.
    Confirmed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FileIdentity {
    inode: u64,
    /// `None` if the file system does not record it.
    created_at: Option<Millis>,
}

/// How a daemon uses a database.
#[derive(Clone, Debug)]
pub struct Usage {
    pub path: PathBuf,
    pub source: String,
    pub is_source_configured: bool,
    pub has_relay: bool,
    /// Whether the daemon publishes to a stream, or skips its own events in one.
    pub can_meet_twin: bool,
}

/// What a daemon has to do about its database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileStatus {
    Established,
    New(NewFile),
    /// The file is new, and has no record of that yet. Call [`begin`].
    Arrived,
    /// The file is established, and has an outdated record. Call [`end`].
    Ended {
        /// The record, if it has ended because the owner has given this file another source.
        renamed: Option<NewFile>,
    },
}

/// What the decision depends on.
struct Facts {
    record: Option<NewFile>,
    file: FileIdentity,
    lock_source: Option<String>,
    has_relayed_source: bool,
    tables_created_at: Option<Millis>,
}

/// Returns whether a database is new or established. It writes nothing.
pub fn status(conn: &Connection, usage: &Usage) -> Result<FileStatus> {
    // An unreadable list must not stop publishing, and the file's age still shows a copy.
    let destinations = destinations::read(conn).unwrap_or_default();
    let facts = Facts {
        record: NEW_FILE.get(conn)?,
        file: identify(usage),
        lock_source: lock_file::last_source(&usage.path),
        has_relayed_source: destinations.iter().any(|destination| destination.source == usage.source),
        tables_created_at: meta::CREATED_AT.get(conn)?.and_then(|at| time::parse(&at)),
    };
    Ok(decide(facts, usage))
}

fn decide(facts: Facts, usage: &Usage) -> FileStatus {
    let is_from_here =
        |record: &NewFile| record.file == facts.file || facts.lock_source.as_ref() == Some(&record.source);
    match facts.record.clone() {
        Some(record) if is_from_here(&record) => match record.phase {
            _ if record.source != usage.source => FileStatus::Ended { renamed: Some(record) },
            Phase::Confirmed => FileStatus::Ended { renamed: None },
            _ if !usage.can_meet_twin => FileStatus::Established,
            _ => FileStatus::New(record),
        },
        _ if usage.can_meet_twin && may_be_copy(&facts, usage) => FileStatus::Arrived,
        Some(_) => FileStatus::Ended { renamed: None },
        None => FileStatus::Established,
    }
}

fn may_be_copy(facts: &Facts, usage: &Usage) -> bool {
    if facts.lock_source.as_ref() == Some(&usage.source) {
        return false;
    }
    if facts.has_relayed_source {
        return true;
    }
    let creation_times = facts.file.created_at.zip(facts.tables_created_at);
    let is_created_here = creation_times.is_some_and(|(file, tables)| file <= tables);
    // A daemon that only consumes may be given the source of an external capture, so that it skips those events.
    let is_deliberate = usage.is_source_configured && (!usage.has_relay || facts.lock_source.is_some());
    !is_created_here && !is_deliberate
}

fn identify(usage: &Usage) -> FileIdentity {
    let Ok(metadata) = std::fs::metadata(&usage.path) else { return FileIdentity::default() };
    FileIdentity { inode: metadata.ino(), created_at: generated_source::file_created_at(&usage.path) }
}

/// Records that the file is new.
pub fn begin(tx: &Transaction<'_>, usage: &Usage, now: Millis) -> Result<NewFile> {
    // The copy of a new file is the later one, whatever its clock says.
    let earliest = NEW_FILE.get(tx)?.map_or(now, |original| original.since.saturating_add(1));
    let record = NewFile {
        source: usage.source.clone(),
        since: now.max(earliest),
        last_seq: generation::highest_seq(tx)?,
        file: identify(usage),
        phase: Phase::Alone,
    };
    meta::delete_prefix(tx, meta::INBOX_FIRST_UNKNOWN.prefix())?;
    NEW_FILE.set(tx, &record)?;
    Ok(record)
}

/// Records that the file is established.
pub fn end(tx: &Transaction<'_>, usage: &Usage) -> Result<()> {
    // A relay records the source at its takeover, which must first see that the lock file has no history.
    if !usage.has_relay {
        // If the lock file is unusable, the next start decides again.
        let _ = generated_source::remember(&usage.path, &usage.source);
    }
    meta::delete_prefix(tx, meta::INBOX_FIRST_UNKNOWN.prefix())?;
    NEW_FILE.delete(tx)
}

/// Changes the phase, unless it is no longer `from`.
pub fn change_phase(tx: &Transaction<'_>, from: &Phase, to: Phase) -> Result<()> {
    match NEW_FILE.get(tx)? {
        Some(record) if record.phase == *from => NEW_FILE.set(tx, &NewFile { phase: to, ..record }),
        Some(_) | None => Ok(()),
    }
}

/// Records an operator's decision that a new file is the original. Returns whether a twin had stopped the file.
pub fn confirm(tx: &Transaction<'_>, actor: &str) -> Result<bool> {
    let Some(record) = NEW_FILE.get(tx)? else { return Ok(false) };
    let was_stopped = matches!(record.phase, Phase::Waiting { .. } | Phase::Stopped);
    if was_stopped {
        let detail = format!("this database is the original of source {}", record.source);
        audit::write(tx, actor, "resume", "relay", &detail)?;
    }
    NEW_FILE.set(tx, &NewFile { phase: Phase::Confirmed, ..record })?;
    Ok(was_stopped)
}

/// Returns whether an event of our source is one of this outbox. Without a row, an event counts as deleted by retention
/// if its `seq` is at most `last_seq`.
pub fn accounts_for(conn: &Connection, event: &StoredEvent, last_seq: Seq) -> Result<bool> {
    const SQL: &str = "SELECT EXISTS (SELECT 1 FROM outbox_events WHERE event_id = ?1)
        OR ?2 <= ?3 AND NOT EXISTS (SELECT 1 FROM outbox_events WHERE seq = ?2)";
    conn.fetch_one(SQL, (&event.event_id, event.seq, last_seq), |row| row.get(0)).step("look up an own event")
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: FileIdentity = FileIdentity { inode: 7, created_at: Some(200) };

    fn usage() -> Usage {
        Usage {
            path: PathBuf::new(),
            source: "shop".into(),
            is_source_configured: true,
            has_relay: true,
            can_meet_twin: true,
        }
    }

    /// A copy of a database that has published.
    fn copy() -> Facts {
        Facts { record: None, file: FILE, lock_source: None, has_relayed_source: true, tables_created_at: Some(100) }
    }

    fn record(phase: Phase) -> NewFile {
        NewFile { source: "shop".into(), since: 300, last_seq: 1, file: FILE, phase }
    }

    #[test]
    fn file_is_new_unless_the_lock_file_has_its_source() {
        let with_lock = |source: &str| decide(Facts { lock_source: Some(source.into()), ..copy() }, &usage());
        assert_eq!(decide(copy(), &usage()), FileStatus::Arrived);
        assert_eq!(with_lock("staging"), FileStatus::Arrived);
        assert_eq!(with_lock("shop"), FileStatus::Established);
        assert_eq!(decide(copy(), &Usage { can_meet_twin: false, ..usage() }), FileStatus::Established);
    }

    #[test]
    fn file_that_has_not_used_the_source_is_new_only_if_it_was_copied() {
        let unused = || Facts { has_relayed_source: false, ..copy() };
        assert_eq!(decide(unused(), &usage()), FileStatus::Arrived);
        assert_eq!(decide(Facts { tables_created_at: Some(200), ..unused() }, &usage()), FileStatus::Established);
        assert_eq!(
            decide(Facts { lock_source: Some("earlier".into()), ..unused() }, &usage()),
            FileStatus::Established
        );
        let consumer = Usage { has_relay: false, ..usage() };
        assert_eq!(decide(unused(), &consumer), FileStatus::Established);
        assert_eq!(decide(unused(), &Usage { is_source_configured: false, ..consumer }), FileStatus::Arrived);
    }

    #[test]
    fn record_survives_a_restart_but_not_a_copy() {
        let with = |phase| Facts { record: Some(record(phase)), ..copy() };
        assert_eq!(decide(with(Phase::Stopped), &usage()), FileStatus::New(record(Phase::Stopped)));
        assert_eq!(decide(with(Phase::Confirmed), &usage()), FileStatus::Ended { renamed: None });
        let other_file = FileIdentity { inode: 8, ..FILE };
        assert_eq!(decide(Facts { file: other_file, ..with(Phase::Confirmed) }, &usage()), FileStatus::Arrived);
        let renamed = Usage { source: "staging".into(), ..usage() };
        assert_eq!(decide(with(Phase::Stopped), &renamed), FileStatus::Ended { renamed: Some(record(Phase::Stopped)) });
    }
}
