//! Decides what becomes of the events that only the replaced database has, and describes that to the operator.

use std::path::Path;

use rusqlite::Connection;

use super::merge::{self, Merged};
use super::{append, salvage};
use outboxd_capture as capture;
use outboxd_capture::external::restore::succession::BackupRelation;
use outboxd_event::text::{count, count_with};
use outboxd_setup::direct;
use outboxd_store::outbox::generation;
use outboxd_store::schema::{ddl, meta};
use outboxd_store::sqlite::error::{Result, StoreError};

const ROWS_ARE_MERGED: &str = "rows that have changed since the backup are sent with their current state, so \
    receivers miss any earlier state that was still undelivered; a new row may arrive as `updated` instead of \
    `created`";
const CUSTOM_EVENTS_REPEAT: &str = "custom events that are still in outboxd_emit are read again, so webhooks may \
    receive them twice, with the same id";
const APPLICATION_FIRST: &str = "if the application's file must be restored too, as on a new server, restore it before \
    you start the daemon; otherwise every row that the file lacks is sent as deleted";

#[derive(Debug)]
pub(super) enum LaterEvents {
    /// The outbox is in the application's file, so the restore undoes the changes of this many undelivered events.
    Undone(u64),
    Merged(Merged),
    /// This many undelivered events were added from another outbox.
    Appended(u64),
    /// The replaced database is missing or unreadable.
    Unknown,
}

impl LaterEvents {
    /// Carries the events over to the copy of a backup in `file`, if it is the outbox of an external capture.
    pub(super) fn carry_over(file: &Path, replaced: Option<&Connection>) -> Result<Self> {
        let backup = direct::open(file)?;
        if capture::application_path(&backup)?.is_none() {
            // The backup may be from before the first capture.
            if let Some(Ok(Some(_))) = replaced.map(capture::application_path) {
                return Ok(Self::Appended(0));
            }
            let end = generation::highest_seq(&backup)?;
            let undelivered = replaced.and_then(|replaced| salvage::count_unfinished(replaced, end).ok());
            return Ok(Self::Undone(undelivered.unwrap_or(0)));
        }
        let Some(replaced) = replaced else { return Ok(Self::Unknown) };
        // The schema is newer than ours during a downgrade.
        let Ok(Some(ddl::VERSION)) = meta::SCHEMA_VERSION.get(replaced) else { return Ok(Self::Unknown) };
        let Ok(Some(relation)) = BackupRelation::read(&backup, replaced) else { return Ok(Self::Unknown) };
        if relation == BackupRelation::SameOutbox
            && let Some(merged) = unless_unusable(merge::run(file, replaced))?
        {
            return Ok(Self::Merged(merged));
        }
        let appended = unless_unusable(direct::write(file, |tx| append::run(tx, replaced, relation)))?;
        Ok(appended.map_or(Self::Unknown, Self::Appended))
    }

    pub(super) fn describe(&self) -> Vec<String> {
        let summary = match self {
            Self::Undone(0) => return Vec::new(),
            Self::Undone(events) => {
                let events = count(*events, "undelivered event");
                return vec![format!(
                    "the previous file has {events} from after the backup, which will not be sent, because the restore \
                     undoes those transactions"
                )];
            }
            Self::Merged(merged) => return describe_merge(merged),
            Self::Appended(events) => format!(
                "carried over {} from the previous file, whose history does not continue from the backup",
                count(*events, "undelivered event")
            ),
            Self::Unknown => "no events were carried over, because the previous file is missing or unreadable".into(),
        };
        vec![summary, ROWS_ARE_MERGED.into(), CUSTOM_EVENTS_REPEAT.into(), APPLICATION_FIRST.into()]
    }
}

/// Returns `None` for an error that the replaced database may have caused, which must not prevent its replacement.
pub(super) fn unless_unusable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error @ StoreError::Full(_)) => Err(error),
        result => Ok(result.ok()),
    }
}

fn describe_merge(merged: &Merged) -> Vec<String> {
    let events = count(merged.events, "later event");
    let mut notes = vec![format!("carried over {events} from the previous file; undelivered: {}", merged.unfinished)];
    if merged.revived > 0 {
        notes.push(format!(
            "{} undelivered in the backup and gone from the previous file will be sent, even if delivered or \
             discarded after the backup was made",
            count_with(merged.revived, "event that is", "events that are")
        ));
    }
    if !merged.has_all_events {
        notes.push(
            "some events of the previous file are unreadable; their rows are sent with their current state, as \
             `updated` or `deleted`, so an undelivered `created` event may be missing"
                .into(),
        );
        notes.push(CUSTOM_EVENTS_REPEAT.into());
    }
    if !merged.has_webhook_progress {
        notes.push("the progress of the webhooks is unreadable, so they continue from the backup; a repeated event has the same id".into());
    }
    if !merged.has_hashes {
        notes.push("the row hashes are unreadable, so rows that have changed since the backup are sent again".into());
    }
    if !merged.has_counters {
        notes.push(
            "the version counters are unreadable, so new events may reuse versions that webhooks have received".into(),
        );
    }
    notes
}
