//! Says which erased messages a restored stream may have again, and how to recognize them.
//!
//! The audit log lists the erasures. A search for all of them on every connection would grow with that history, so a
//! search that finds nothing records the stream's newest message as a [`Sentinel`]. A stream that still has the sentinel
//! does not come from an earlier backup, and needs a search only for the later erasures.

use std::collections::BTreeMap;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::audit_log::{ErasureRecord, UNFINISHED, VERB};
use super::deletions::RestoredDeletion;
use super::{Aggregates, FIND, deletions};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::stored_event::StoredEvent;
use outboxd_event::text::count;
use outboxd_event::{AggregateKey, AggregateName, Millis, time};
use outboxd_store::outbox::audit;
use outboxd_store::schema::meta::{self, Cache, Key};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

pub const ERASURE_CHECK: Key<Cache<ErasureCheck>> = meta::ERASURE_CHECK.typed();

/// Allows for the duration of an erasure, and for the difference between the server's clock and ours.
const CLOCK_MARGIN: Millis = 86_400_000;

/// A message of any source, which no backup from before its time has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sentinel {
    pub stream_created: String,
    pub stream_seq: u64,
    /// On the server's clock.
    pub stored_at: Millis,
}

/// The result of the earlier searches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ErasureCheck {
    pub sentinel: Option<Sentinel>,
    /// When the daemon last had to delete messages again.
    repeated_at: Option<Millis>,
}

impl ErasureCheck {
    /// Returns the time before which no erasure can have been undone, in a stream that has the sentinel.
    pub fn safe_before(&self) -> Option<Millis> {
        let before = self.sentinel.as_ref()?.stored_at - CLOCK_MARGIN;
        // A backup from before that deletion could have both the sentinel and the messages.
        self.repeated_at.is_none_or(|at| at < before).then_some(before)
    }
}

#[derive(Debug)]
struct Erasure {
    at: Millis,
    record: ErasureRecord,
}

impl Erasure {
    /// A new row may have taken the aggregate's id, and an application may have restarted its versions. Neither a
    /// version nor a time is therefore enough by itself.
    fn covers(&self, event: &StoredEvent, sender: &str, own_source: &str) -> bool {
        let has_old_version = event.aggregate_version <= self.record.version;
        let was_stored_before = event.stored_at <= self.at;
        match &self.record.scope {
            Some(scope) => {
                sender == scope.source && event.seq <= scope.last_seq && (has_old_version || was_stored_before)
            }
            None => sender == own_source && has_old_version && was_stored_before,
        }
    }
}

/// The finished erasures in the audit log.
#[derive(Debug, Default)]
pub struct Erasures(BTreeMap<AggregateKey, Vec<Erasure>>);

impl Erasures {
    /// An unfinished erasure is left to the operator, because a consumer may still be owed its messages.
    pub fn read(conn: &Connection) -> Result<Self> {
        const SQL: &str = "SELECT id, at, actor, verb, target, coalesce(detail, '') FROM outboxd_audit
            WHERE verb IN (?1, ?2) ORDER BY id";
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for entry in conn.fetch_all(SQL, [VERB, UNFINISHED], audit::read_entry).step(FIND)? {
            let Ok(AggregateName(aggregate)) = entry.target.parse() else { continue };
            let erasures = all.entry(aggregate).or_default();
            if entry.verb == UNFINISHED {
                erasures.pop();
            } else if let (Some(at), Ok(record)) = (time::parse(&entry.at), serde_json::from_str(&entry.detail)) {
                erasures.push(Erasure { at, record });
            }
        }
        all.retain(|_, erasures| !erasures.is_empty());
        Ok(Self(all))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Drops the aggregates that were last erased before this time.
    pub fn skip_before(&mut self, before: Millis) {
        self.0.retain(|_, erasures| erasures.iter().any(|erasure| erasure.at >= before));
    }

    pub fn aggregates(&self) -> Aggregates {
        self.0.keys().cloned().collect()
    }

    /// Returns whether the event of a message from `sender` was erased.
    pub fn cover(&self, event: &StoredEvent, sender: &str, own_source: &str) -> bool {
        self.0.get(&event.key).into_iter().flatten().any(|erasure| erasure.covers(event, sender, own_source))
    }
}

/// Marks the database as one with erasures. An inspection of a tenant's file does not read the audit log.
pub(super) fn require_checks(tx: &Transaction<'_>) -> Result<()> {
    if needs_checks(tx)? { Ok(()) } else { ERASURE_CHECK.set(tx, &ErasureCheck::default()) }
}

/// Returns whether the stream must be checked for erased messages on each connection.
pub fn needs_checks(conn: &Connection) -> Result<bool> {
    ERASURE_CHECK.exists(conn)
}

/// Records a search that has found nothing. `newest` must have been read before the search.
pub fn record_absence(tx: &Transaction<'_>, newest: Option<Sentinel>) -> Result<()> {
    let check = ERASURE_CHECK.get(tx)?.unwrap_or_default();
    ERASURE_CHECK.set(tx, &ErasureCheck { sentinel: newest, ..check })
}

/// Ends the checks, unless the audit log has a finished erasure.
pub fn end_checks(tx: &Transaction<'_>) -> Result<()> {
    if Erasures::read(tx)?.is_empty() { ERASURE_CHECK.delete(tx) } else { Ok(()) }
}

/// Must be committed before the messages are deleted again.
pub fn begin_repetition(tx: &Transaction<'_>, now: Millis) -> Result<()> {
    ERASURE_CHECK.set(tx, &ErasureCheck { sentinel: None, repeated_at: Some(now) })
}

/// Keeps the deletion of a captured row from leaving the stream with `message`, the last of the row's erased messages.
pub fn keep_deletion(
    tx: &Transaction<'_>,
    aggregate: &AggregateKey,
    message: &InboundMessage,
) -> Result<RestoredDeletion> {
    deletions::replace_message(tx, aggregate, message)
}

pub fn record_repetition(tx: &Transaction<'_>, stream: &str, messages: u64) -> Result<()> {
    audit::write(tx, "outboxd", "erase repeated", stream, &count(messages, "message"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ERASED_AT: Millis = 1_000;

    fn erasures(entries: &[(&str, &str)]) -> Erasures {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        outboxd_store::schema::create(&tx, "shop").unwrap();
        for (verb, detail) in entries {
            audit::write(&tx, "ann", verb, "users/1", detail).unwrap();
        }
        tx.execute("UPDATE outboxd_audit SET at = ?1", [time::format_stored(ERASED_AT)]).unwrap();
        Erasures::read(&tx).unwrap()
    }

    fn event(seq: i64, aggregate_version: i64, stored_at: Millis) -> StoredEvent {
        let key = AggregateKey::new("users", "1");
        let subject = String::new();
        StoredEvent {
            event_type: "t.made".into(),
            is_erased: false,
            stream_seq: 1,
            stored_at,
            subject,
            event_id: "e".into(),
            key,
            aggregate_version,
            seq,
        }
    }

    const WITH_SCOPE: &str = r#"{"forced":false,"reason":"r","scope":{"last_seq":7,"source":"shop"},"version":2}"#;
    const OF_EARLIER_RELEASE: &str = r#"{"forced":false,"reason":"r","version":2}"#;

    #[test]
    fn only_events_from_before_the_erasure_are_covered() {
        let with_scope = erasures(&[(VERB, WITH_SCOPE)]);
        let earlier = erasures(&[(VERB, OF_EARLIER_RELEASE)]);
        for (case, event, expected) in [
            ("an erased event", event(7, 2, 999), [true, true]),
            ("a version that retention had deleted", event(7, 9, 999), [true, false]),
            ("a server whose clock is ahead", event(7, 2, 1_001), [true, false]),
            ("a reused id and a clock that is behind", event(8, 3, 999), [false, false]),
            ("versions that have started again", event(8, 1, 1_001), [false, false]),
            ("a reused seq", event(7, 3, 1_001), [false, false]),
        ] {
            assert_eq!([&with_scope, &earlier].map(|it| it.cover(&event, "shop", "shop")), expected, "{case}");
            assert!(!with_scope.cover(&event, "other", "other") && !earlier.cover(&event, "other", "shop"), "{case}");
        }
    }

    #[test]
    fn unfinished_erasure_is_not_repeated() {
        assert!(erasures(&[(VERB, WITH_SCOPE), (UNFINISHED, "")]).is_empty());
        assert!(!erasures(&[(VERB, WITH_SCOPE), (VERB, WITH_SCOPE), (UNFINISHED, "")]).is_empty());
    }

    #[test]
    fn sentinel_spares_the_search_only_for_erasures_and_repetitions_long_before_it() {
        let is_searched = |stored_at, repeated_at| {
            let sentinel = Some(Sentinel { stream_created: String::new(), stream_seq: 1, stored_at });
            let mut erasures = erasures(&[(VERB, WITH_SCOPE)]);
            if let Some(before) = (ErasureCheck { sentinel, repeated_at }).safe_before() {
                erasures.skip_before(before);
            }
            !erasures.is_empty()
        };
        assert!(is_searched(CLOCK_MARGIN, None));
        assert!(!is_searched(2 * CLOCK_MARGIN, None));
        assert!(is_searched(2 * CLOCK_MARGIN, Some(2 * CLOCK_MARGIN)));
        assert!(!is_searched(4 * CLOCK_MARGIN, Some(2 * CLOCK_MARGIN)));
    }
}
