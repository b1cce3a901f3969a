//! Erases outbox events and their deliveries, and says where their messages may be.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::{Connection, Row, Transaction};

use super::deletions::{self, Deletion, is_reduced};
use super::places::{self, Eraser};
use super::{Aggregates, ERASE, FIND, Inventory, Undelivered};
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_event::{AggregateKey, ERASED_PAYLOAD, Seq, limits};
use outboxd_relay::webhook::deliveries::{self, Queue};
use outboxd_relay::webhook::event_state;
use outboxd_relay::webhook::store::{self, StoredWebhook};
use outboxd_store::outbox::replay::is_erased;
use outboxd_store::outbox::rows::{self, StoredText};
use outboxd_store::outbox::submit::SubjectRule;
use outboxd_store::outbox::{destinations, operations, origin, status, stream_history, subjects};
use outboxd_store::schema::{meta, webhooks};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::{optional_text, text};

/// The most aggregates that each get a subject filter. Beyond that, one search of all messages is faster.
const MAX_FILTERED: usize = 1_000;

/// The columns that [`OutboxRow::read`] expects.
const COLUMNS: &str = concat!("seq, event_type, status, ", is_erased!(), ", ", is_reduced!());

struct OutboxRow {
    seq: Seq,
    event_type: String,
    status: String,
    is_emptied: bool,
    is_reduced: bool,
}

impl OutboxRow {
    fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        let event_type = text(row, 1)?.into_owned();
        Ok(Self { seq: row.get(0)?, event_type, status: row.get(2)?, is_emptied: row.get(3)?, is_reduced: row.get(4)? })
    }

    /// Returns the destinations that are not done with the event.
    fn undelivered(&self, conn: &Connection, webhooks: &[StoredWebhook]) -> Result<Vec<Undelivered>> {
        let mut found = Vec::new();
        if !self.is_emptied {
            for webhook in webhooks {
                if event_state::at(conn, webhook, self.seq, &self.event_type)?.is_unfinished() {
                    found.push(Undelivered::AtWebhook(webhook.name.clone()));
                }
            }
        }
        // Without a stream, the status only repeats what the webhooks say.
        if self.status != "published" && (found.is_empty() || !store::is_summarizing(conn)?) {
            found.push(if self.status == "failed" { Undelivered::Failed } else { Undelivered::Pending });
        }
        Ok(found)
    }
}

/// Reads some columns of an aggregate's events.
fn read_events<T>(
    conn: &Connection,
    columns: &str,
    aggregate: &AggregateKey,
    read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
) -> Result<Vec<T>> {
    let sql = format!("SELECT {columns} FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2");
    let [kind, id] = StoredText::aggregate(conn, &aggregate.kind, &aggregate.id).step(FIND)?;
    conn.fetch_all(&sql, (kind, id), read).step(FIND)
}

pub(super) fn find_events(conn: &Connection, aggregates: &Aggregates, inventory: &mut Inventory) -> Result<Vec<Seq>> {
    let webhooks = store::list(conn)?;
    let mut found = Vec::new();
    for aggregate in aggregates {
        let mut events = Vec::new();
        for event in read_events(conn, COLUMNS, aggregate, OutboxRow::read)? {
            events.push((event.undelivered(conn, &webhooks)?, event));
        }
        // A deletion that every webhook has, and no stream, is of no use to anybody.
        let has_undelivered = events.iter().any(|(undelivered, _)| !undelivered.is_empty());
        let is_needed = |deletion: &Deletion| deletion.is_reduced || deletion.is_in_stream || has_undelivered;
        let deletion = Deletion::find(conn, aggregate)?.filter(is_needed);
        if let Some(deletion) = deletion {
            inventory.deleted_rows.insert(aggregate.clone());
            if !deletion.is_reduced {
                inventory.deletions.push(deletion.seq);
            }
        }
        inventory.has_undelivered_events |= has_undelivered;
        let stays = |event: &OutboxRow| event.is_reduced || deletion.is_some_and(|deletion| deletion.seq == event.seq);
        for (undelivered, event) in events.into_iter().filter(|(_, event)| !stays(event)) {
            inventory.events.push(event.seq);
            if !event.is_emptied || !undelivered.is_empty() {
                found.push(event.seq);
            }
            if deletion.is_none() {
                for what in undelivered {
                    inventory.add_undelivered(aggregate, what);
                }
            }
        }
    }
    // Deleting an undelivered event releases those behind it, so they go first.
    found.sort_unstable_by(|a, b| b.cmp(a));
    Ok(found)
}

pub(super) fn erase_event(eraser: &Eraser<'_>, seq: Seq) -> Result<bool> {
    const EMPTY: &str =
        "UPDATE outbox_events SET payload_json = ?2, headers_json = NULL, last_error = NULL WHERE seq = ?1";
    let Eraser { tx, force, webhooks, .. } = eraser;
    let sql = format!("SELECT {COLUMNS} FROM outbox_events WHERE seq = ?1");
    let Some(event) = tx.fetch_optional(&sql, [seq], OutboxRow::read).step(ERASE)? else { return Ok(true) };
    let is_undelivered = !event.undelivered(tx, webhooks)?.is_empty();
    if is_undelivered {
        let may_be_dropped = *force || deletions::is_superseded(tx, seq)?;
        let is_being_published = event.status == "pending" && eraser.is_in_flight(seq);
        if !may_be_dropped || is_being_published {
            return Ok(false);
        }
    }
    if delete_deliveries(eraser, seq)? || is_undelivered {
        webhooks::bump_revision(tx, None)?;
        if !eraser.is_outbox_referenced {
            return operations::delete_event(tx, seq).map(|()| true);
        }
        // A row that has to stay must not be published. Webhooks skip an emptied one by themselves.
        status::finish_erased(tx, seq)?;
        tx.execute_cached("DELETE FROM outboxd_suspects WHERE seq = ?1", [seq]).step(ERASE)?;
    }
    tx.execute_cached(EMPTY, (seq, ERASED_PAYLOAD)).step(ERASE)?;
    Ok(true)
}

pub(super) fn find_deliveries(
    conn: &Connection,
    aggregates: &Aggregates,
    inventory: &mut Inventory,
) -> Result<Vec<Seq>> {
    const SQL: &str = concat!(
        "SELECT seq, aggregate_type, aggregate_id FROM outboxd_webhook_deliveries d
        WHERE NOT EXISTS (SELECT 1 FROM outbox_events WHERE seq = d.seq AND ",
        is_reduced!(),
        ")"
    );
    if !webhooks::exist(conn)? {
        return Ok(Vec::new());
    }
    let mut found = places::select(conn, SQL, aggregates)?;
    found.retain(|seq| !inventory.deletions.contains(seq));
    Ok(found)
}

/// [`erase_event`] takes the deliveries of an event with it. This is for those whose event the application has deleted.
pub(super) fn erase_deliveries(eraser: &Eraser<'_>, seq: Seq) -> Result<bool> {
    let tx = eraser.tx;
    if tx.exists("SELECT 1 FROM outbox_events WHERE seq = ?1", [seq]).step(ERASE)? {
        let has_row = |webhook| event_state::of_row(tx, webhook, seq).map(|state| state.is_some());
        return Ok(!eraser.webhooks.iter().map(has_row).collect::<Result<Vec<_>>>()?.contains(&true));
    }
    if delete_deliveries(eraser, seq)? {
        webhooks::bump_revision(tx, None)?;
    }
    Ok(true)
}

/// Returns whether the event had a delivery row.
fn delete_deliveries(Eraser { tx, webhooks, .. }: &Eraser<'_>, seq: Seq) -> Result<bool> {
    const SQL: &str =
        "DELETE FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq = ?2 RETURNING aggregate_type, aggregate_id";
    let mut had_row = false;
    for StoredWebhook { name, .. } in webhooks {
        if let Some(key) = tx.fetch_optional(SQL, (name, seq), |row| rows::key(row, 0)).step(ERASE)? {
            deliveries::promote(tx, Queue { webhook: name, key: &key })?;
            had_row = true;
        }
    }
    Ok(had_row)
}

/// Deletes a row if it was emptied.
pub(super) fn prune(tx: &Transaction<'_>, seq: Seq) -> Result<()> {
    const SQL: &str = concat!("SELECT 1 FROM outbox_events WHERE seq = ?1 AND status = 'published' AND ", is_erased!());
    if !tx.exists(SQL, [seq]).step(ERASE)? {
        return Ok(());
    }
    match webhooks::delete_event_row(tx, seq) {
        // A trigger of the application protects it.
        Err(StoreError::Constraint(_)) => Ok(()),
        result => result,
    }
}

/// What the database knows about the messages of some aggregates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Publications {
    /// The streams that the database has published to, each with the sequences and IDs that rows have recorded.
    pub streams: BTreeMap<String, Vec<(u64, String)>>,
    /// The sources that it may have published as. A file that was copied also has those of its original.
    pub sources: BTreeSet<String>,
    /// The subject templates that it has used.
    templates: Vec<SubjectTemplate>,
    /// The events that another program has published, at an unknown place.
    pub by_others: u64,
    /// False if no event can have left the database.
    pub is_possible: bool,
    /// False if a stream was at most configured.
    pub has_used_stream: bool,
}

impl Publications {
    pub fn read(conn: &Connection, aggregates: &Aggregates) -> Result<Self> {
        const COLUMNS: &str = concat!("stream, stream_seq, event_id, status = 'published' AND NOT ", is_erased!());
        let mut found = Self { is_possible: origin::may_have_published(conn)?, ..Self::default() };
        let read = |row: &Row<'_>| {
            Ok((optional_text(row, 0)?, rows::integer(row, 1)?, text(row, 2)?.into_owned(), row.get(3)?))
        };
        for aggregate in aggregates {
            for event in read_events(conn, COLUMNS, aggregate, read)? {
                match event {
                    (Some(stream), Some(seq), id, _) => {
                        found.streams.entry(stream).or_default().push((seq.unsigned_abs(), id))
                    }
                    (None, _, _, true) => found.by_others += 1,
                    _ => {}
                }
            }
        }
        // The second query reads the whole outbox if no row has a stream.
        if let Some(latest) = meta::STREAM.get(conn)?
            && let Some(oldest) = stream_history::published_stream(conn)?
        {
            found.streams.entry(latest).or_default();
            found.streams.entry(oldest).or_default();
        }
        found.has_used_stream = !found.streams.is_empty();
        found.sources.insert(origin::source(conn)?);
        for destination in destinations::read(conn)? {
            found.streams.entry(destination.stream).or_default();
            found.sources.insert(destination.source);
        }
        found.templates = subjects::read(conn)?.iter().filter_map(|text| SubjectTemplate::parse(text).ok()).collect();
        Ok(found)
    }

    /// Returns subject filters that match the messages, also those whose rows are gone. They can match others too.
    ///
    /// `rule` is the configured one, which the database may not have recorded yet. Without aggregates, they match all.
    pub fn filters(&self, aggregates: &Aggregates, rule: &SubjectRule) -> BTreeSet<String> {
        let names = if aggregates.is_empty() || aggregates.len() > MAX_FILTERED {
            vec![("", "")]
        } else {
            aggregates.iter().map(|it| ("", &*it.id)).collect()
        };
        self.filters_for(&names, rule)
    }

    /// Like [`Self::filters`], for all aggregates of some types.
    pub fn filters_for_types(&self, types: &BTreeSet<&str>, rule: &SubjectRule) -> BTreeSet<String> {
        self.filters_for(&Vec::from_iter(types.iter().map(|kind| (*kind, ""))), rule)
    }

    /// Takes the type and the ID of aggregates. Either is empty to match any.
    fn filters_for(&self, names: &[(&str, &str)], rule: &SubjectRule) -> BTreeSet<String> {
        // The oldest templates may have been forgotten.
        if self.templates.len() >= limits::SUBJECT_TEMPLATES {
            return BTreeSet::from([">".to_owned()]);
        }
        let mut filters = BTreeSet::new();
        for template in self.templates.iter().chain([&rule.template]) {
            for source in self.sources.iter().chain([&rule.source]) {
                filters.extend(names.iter().map(|(kind, id)| template.filter_for(source, kind, id)));
            }
        }
        // No message has such a subject, and the server would close the connection over a long one.
        filters.retain(|filter| filter.len() <= limits::SUBJECT_BYTES);
        filters
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_for_types_narrows_each_template_only_at_its_aggregate_type() {
        let parse = |text| SubjectTemplate::parse(text).unwrap();
        let rule =
            SubjectRule { template: parse("new.{aggregate_type}.{aggregate_id}.{event}"), source: "shop".into() };
        let types = BTreeSet::from(["orders", "a.b"]);
        let mut known = Publications::default();
        known.templates.extend(["old.{event_type}.{aggregate_type}", "flat.{aggregate_id}"].map(parse));
        let filters = Vec::from_iter(known.filters_for_types(&types, &rule));
        assert_eq!(filters, ["flat.*", "new.a%2Eb.*.>", "new.orders.*.>", "old.>"]);
        known.templates.resize(limits::SUBJECT_TEMPLATES, parse("other"));
        assert_eq!(Vec::from_iter(known.filters_for_types(&types, &rule)), [">"]);
    }
}
