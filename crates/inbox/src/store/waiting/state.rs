//! Maps a [`Wait`] to the columns of its row, and those columns to what an operator sees.
//!
//! | wait | `retry_at` | `reason` | `letter` |
//! |---|---|---|---|
//! | `Behind` | NULL, and 0 once its turn has come | a fixed text | NULL |
//! | `Delivery` | -1 | empty | NULL |
//! | `Retry` | its time | its reason | NULL |
//! | `Blocked` | the largest integer, a time that never comes | its reason | NULL |
//! | `Held` | NULL | its reason | the id of the dead letter |

use rusqlite::Row;
use schemars::JsonSchema;
use serde::Serialize;

use crate::types::Wait;
use outboxd_event::Millis;

pub(super) const AWAITING_DELIVERY: Millis = -1;
pub(crate) const BLOCKED: Millis = Millis::MAX;

const BEHIND: &str = Wait::BEHIND;

/// The stored form of a [`Wait`].
pub(super) struct WaitColumns<'a> {
    pub retry_at: Option<Millis>,
    pub reason: &'a str,
    pub letter: Option<i64>,
}

impl<'a> WaitColumns<'a> {
    pub(super) fn of(wait: &'a Wait) -> Self {
        let reason = wait.reason().unwrap_or_default();
        match wait {
            Wait::Behind => Self { retry_at: None, reason, letter: None },
            Wait::Delivery => Self { retry_at: Some(AWAITING_DELIVERY), reason, letter: None },
            Wait::Retry { at, .. } => Self { retry_at: Some(*at), reason, letter: None },
            Wait::Blocked { .. } => Self { retry_at: Some(BLOCKED), reason, letter: None },
            Wait::Held { letter, .. } => Self { retry_at: None, reason, letter: Some(*letter) },
        }
    }
}

/// What an event waits for. The causes that an operator can remove come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum WaitCause {
    /// Its handler failed, or lacks a table or column.
    Handler,
    /// A dead letter blocks its aggregate.
    DeadLetter,
    /// An earlier event of its aggregate is waiting.
    EarlierEvent,
    /// It is queued for HTTP delivery.
    Delivery,
    /// Nothing is in its way any more.
    Due,
}

impl WaitCause {
    /// In the order of the `cause` column of [`events`].
    const ALL: [Self; 5] = [Self::Handler, Self::DeadLetter, Self::EarlierEvent, Self::Delivery, Self::Due];

    pub(crate) fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        row.get::<_, u8>("cause").map(|index| Self::ALL[usize::from(index)])
    }
}

/// Returns a subquery of the waiting events, with the derived columns `event_type`, `since`, `cause` and `why`.
///
/// An event without a reason is due, and so is one that has reached the head of its aggregate (`retry_at = 0`) without
/// a failure. A handler that is blocked counts no failure either, but has another `retry_at`.
///
/// A row of an earlier release has no note. Its type comes from its headers, and its age is unknown.
pub(crate) fn events() -> String {
    format!(
        r#"(SELECT *, CASE cause WHEN 0 THEN reason WHEN 1 THEN 'a dead letter blocks its aggregate'
                WHEN 2 THEN '{BEHIND}' WHEN 3 THEN 'queued for HTTP delivery' ELSE 'due for a retry' END AS why
            FROM (SELECT *, json_extract(headers_json, '$.":waiting".since') AS since,
                coalesce(json_extract(headers_json, '$.":waiting".type'), json_extract(headers_json, '$."ce-type"'), '')
                    AS event_type,
                CASE WHEN retry_at < 0 THEN 3
                    WHEN retry_at = 0 AND failures = 0 THEN 4
                    WHEN retry_at >= 0 THEN iif(reason = '', 4, 0)
                    WHEN (SELECT head.letter FROM outboxd_inbox_waiting AS head
                        WHERE head.inbox = own.inbox AND head.lane = own.lane ORDER BY head.id LIMIT 1) IS NOT NULL
                    THEN 1 ELSE 2 END AS cause
                FROM outboxd_inbox_waiting AS own WHERE letter IS NULL))"#
    )
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;
    use outboxd_store::test_support::create_outbox;

    #[test]
    fn cause_does_not_depend_on_the_wording_of_the_reason() {
        const INSERT: &str = "INSERT INTO outboxd_inbox_waiting
            (inbox, retry_at, failures, reason, stream, stream_seq, subject, payload, bytes)
            VALUES ('', ?1, ?2, ?3, 'EVENTS', 1, 's', x'', 0)";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        create_outbox(&path, "hub").unwrap();
        let conn = Connection::open(&path).unwrap();
        let select = format!("SELECT cause FROM {} ORDER BY id DESC", events());
        let cause = |retry_at: Option<Millis>, failures: u32, reason: &str| {
            conn.execute(INSERT, (retry_at, failures, reason)).unwrap();
            conn.query_row(&select, [], WaitCause::read).unwrap()
        };
        for reason in [BEHIND, "no such table: log"] {
            assert_eq!(cause(None, 0, reason), WaitCause::EarlierEvent);
            assert_eq!(cause(Some(0), 0, reason), WaitCause::Due);
            assert_eq!(cause(Some(0), 1, reason), WaitCause::Handler);
            assert_eq!(cause(Some(5_000), 0, reason), WaitCause::Handler);
            assert_eq!(cause(Some(5_000), 1, reason), WaitCause::Handler);
            assert_eq!(cause(Some(BLOCKED), 0, reason), WaitCause::Handler);
        }
        assert_eq!(cause(Some(-1), 1, ""), WaitCause::Delivery);
        assert_eq!(cause(Some(0), 1, ""), WaitCause::Due);
    }
}
