//! Prepares the webhooks of a backup for a restore.
//!
//! A backup holds the positions and deliveries of the same snapshot as its events, so each webhook continues where it
//! was then. An endpoint cannot be asked what it has received since. The replaced database is the only record of the
//! versions that receivers may have seen, so a restore takes the counters from there.

use std::path::Path;
use std::sync::Arc;

use rusqlite::types::ToSqlOutput;
use rusqlite::{Connection, Transaction};

use outboxd_capture as capture;
use outboxd_capture::external::restore::restored::{self, Restored};
use outboxd_event::text::{count, count_with};
use outboxd_event::{Millis, limits};
use outboxd_relay::webhook::removal::{self, UnfinishedCounts};
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::store::{self, StoredWebhook, renames};
use outboxd_setup::direct;
use outboxd_store::outbox::{generation, reconcile, versions};
use outboxd_store::sqlite::error::{Result, Step, chain};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;

/// Ends the note for a restore without the later counters. The note is withdrawn if the lock file shows what was sent.
pub(super) const MAY_REUSE_VERSIONS: &str =
    "new events may reuse versions that webhooks have received since the backup was made";

/// What the daemon of a database has last registered.
struct Registration {
    webhooks: Vec<StoredWebhook>,
    configured: Vec<Arc<WebhookSettings>>,
    has_stream: bool,
}

impl Registration {
    fn read(conn: &Connection) -> Result<Self> {
        let webhooks = store::list(conn)?;
        let mut configured = Vec::new();
        for webhook in webhooks.iter().filter(|webhook| webhook.is_configured) {
            // A webhook with unreadable event types is left to the daemon, which has them in its configuration.
            configured.extend(renames::recorded_settings(conn, webhook)?.map(Arc::new));
        }
        Ok(Self { webhooks, configured, has_stream: !store::is_summarizing(conn)? })
    }
}

/// Prepares the copy of a backup in `file` to replace a database, and returns messages for the operator. `replaced` may
/// be corrupt. Nothing is done if neither database has a webhook.
pub(super) fn prepare(file: &Path, replaced: Option<&Connection>) -> Result<Vec<String>> {
    let current = replaced.and_then(|conn| Registration::read(conn).ok());
    let current = current.filter(|current| !current.webhooks.is_empty());
    if let Some(current) = &current {
        direct::write(file, |tx| keep_webhooks(tx, current))?;
    }
    let mut notes = direct::read(file, describe_backlogs)?;
    if notes.is_empty() {
        return Ok(notes);
    }
    let advanced = match replaced {
        Some(replaced) if current.is_some() => {
            direct::write(file, |tx| keep_counters(tx, replaced)).map_err(|error| chain(&error))
        }
        _ => Err("it is missing, unreadable or has no webhooks".into()),
    };
    match advanced {
        Ok(0) => {}
        Ok(aggregates) => notes.push(format!(
            "the previous file has later events of {}, which webhooks may have received; outboxd assigns higher \
             versions from now on",
            count(aggregates, "aggregate")
        )),
        Err(why) => {
            notes.push(format!("no version counters were taken from the previous file ({why}); {MAY_REUSE_VERSIONS}"))
        }
    }
    Ok(notes)
}

/// Registers the webhooks of the replaced database, as its daemon would, and keeps their current pauses.
fn keep_webhooks(tx: &Transaction<'_>, Registration { webhooks, configured, has_stream }: &Registration) -> Result<()> {
    store::register(tx, configured, *has_stream)?;
    for rename in renames::unfinished(tx)? {
        renames::finish(tx, &rename)?;
    }
    for restored in store::list(tx)? {
        if let Some(current) = webhooks.iter().find(|webhook| webhook.name == restored.name) {
            store::set_pause(tx, &current.name, current.paused_until, current.pause_reason.as_deref())?;
        }
    }
    Ok(())
}

/// Advances `seq` and the version counters past those of the replaced database. Returns the number of aggregates that
/// were behind.
fn keep_counters(tx: &Transaction<'_>, replaced: &Connection) -> Result<u64> {
    // Applications that assign versions themselves have no counter, so the events are read too. Each aggregate is
    // returned by one of the two queries, which follow the indexes and need no sorting.
    const EVENTS: &str = "SELECT aggregate_type, aggregate_id, max(aggregate_version) FROM outbox_events e
        WHERE aggregate_version < ?1 GROUP BY aggregate_type, aggregate_id
        HAVING max(aggregate_version) > coalesce((SELECT version FROM outboxd_versions v
            WHERE v.aggregate_type = e.aggregate_type AND v.aggregate_id = e.aggregate_id), 0)";
    const COUNTERS: &str = "SELECT aggregate_type, aggregate_id, version FROM outboxd_versions v
        WHERE version >= coalesce((SELECT max(aggregate_version) FROM outbox_events e WHERE aggregate_version < ?1
            AND e.aggregate_type = v.aggregate_type AND e.aggregate_id = v.aggregate_id), 0)";
    const HAS_EVENT: &str =
        "SELECT 1 FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version = ?3";
    const STEP: &str = "copy the version counters";
    let mut advanced = 0;
    let captures = Restored::read(tx, replaced)?;
    for sql in [EVENTS, COUNTERS] {
        let mut statement = replaced.prepare(sql).step(STEP)?;
        let mut rows = statement.query([limits::MAX_FOLLOWED_VERSION]).step(STEP)?;
        while let Some(row) = rows.next().step(STEP)? {
            // Copied as stored, because an ID need not be valid UTF-8.
            let column = |index| row.get_ref(index).map(ToSqlOutput::Borrowed).step(STEP);
            let aggregate_type = column(0)?;
            let id = column(1)?;
            let version = column(2)?;
            let has_event = tx.exists(HAS_EVENT, (&aggregate_type, &id, &version)).step(STEP)?;
            if has_event || !versions::raise(tx, aggregate_type, id, version)? {
                continue;
            }
            advanced += 1;
            let bytes = |index| row.get_ref_unwrap(index).as_bytes().unwrap_or_default();
            if let Some(captures) = &captures {
                captures.doubt(tx, bytes(0), bytes(1))?;
            }
        }
    }
    if captures.as_ref().map(Restored::is_continued).transpose()? == Some(true) {
        restored::settle_all(tx)?;
    }
    reconcile::advance_seq(tx, generation::highest_seq(replaced)?)?;
    reconcile::advance_assets(tx)?;
    Ok(advanced)
}

/// Describes what each webhook of a restored database will do.
fn describe_backlogs(conn: &Connection) -> Result<Vec<String>> {
    let is_external = capture::application_path(conn)?.is_some();
    let describe = |webhook: &StoredWebhook| {
        let name = &webhook.name;
        if !webhook.is_configured {
            return Ok(format!(
                "webhook {name}: in the backup but no longer configured; retention keeps its events until you run \
                 `{remove}`",
                remove = suggest!(WebhookRemove, name)
            ));
        }
        let UnfinishedCounts { pending, failed } = removal::count_unfinished(conn, name)?;
        let mut text = match pending {
            0 if is_external => {
                format!("webhook {name}: no event of the backup will be sent again")
            }
            0 => format!("webhook {name}: nothing will be sent again"),
            owed => format!(
                "webhook {name}: up to {} undelivered in the backup will be sent, even if delivered or discarded \
                 after the backup was made; a repeated event has the same webhook-id",
                count_with(owed, "event that is", "events that are")
            ),
        };
        if failed > 0 {
            let events = count_with(failed, "event has", "events have");
            text += &format!("; {events} failed in the backup and must be retried or discarded");
        }
        if webhook.paused_until == Some(Millis::MAX) {
            text += &format!("; it is paused until `{resume}`", resume = suggest!(Resume, "--webhook", name));
        }
        Ok(text)
    };
    store::list(conn)?.iter().map(describe).collect()
}
