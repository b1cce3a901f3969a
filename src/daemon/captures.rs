//! Captures survive a migration: tools that rebuild a table drop its triggers, and from then on its changes have no event.
//! Tools that drop our own tables are told of at once: the application cannot write to a captured table then.
//!
//! The version of the schema is looked at once a second. When it has been still for [`STILL`] the captures are compared with
//! their tables, and triggers that are gone are put back, never between two steps of a migration. What was changed without
//! them has no event: from when to when is told for [`TOLD`].

use std::time::{Duration, Instant};

use crate::database::Tools;
use crate::database::writer::Kind;
use outboxd_core::capture::{self, Hole, backfill};
use outboxd_core::event::Millis;
use outboxd_core::schema::restore;
use outboxd_core::sqlite::error::{StoreError, chain};
use outboxd_core::{schema, time};

/// Pause between two looks at the version of the schema.
const PACE: Duration = Duration::from_secs(1);

/// Steps of a migration follow each other sooner.
const STILL: Duration = Duration::from_secs(3);

/// How long status and metrics tell of changes without events, unless a backfill of their table ends before.
const TOLD: Duration = Duration::from_secs(3_600);

/// When a schema may be judged.
#[derive(Debug, Default)]
struct Stillness {
    version: Option<i64>,
    since: Option<Instant>,
    judged: bool,
}

impl Stillness {
    /// Notes the version; whether it has been the same for long enough and is not judged yet.
    fn is_due(&mut self, version: i64, now: Instant) -> bool {
        if self.version.replace(version) != Some(version) {
            (self.since, self.judged) = (Some(now), false);
        }
        !self.judged && self.since.is_some_and(|since| now.saturating_duration_since(since) >= STILL)
    }
}

/// What is known of the captures.
#[derive(Debug, Default)]
struct Known {
    /// Nothing was missing then.
    whole_at: Option<Millis>,
    /// Changes that make no events now.
    open: Vec<String>,
    /// Changes that made none.
    closed: Vec<Closed>,
}

/// The triggers of a table are back; the changes without them have no event.
#[derive(Debug)]
struct Closed {
    at: Instant,
    table: String,
    text: String,
}

/// Looks after the captures as long as the daemon runs. `restores`: puts triggers back that are gone (`capture.restore`).
pub(super) async fn guard(tools: Tools, restores: bool) {
    let Tools { store, clock, board, .. } = &tools;
    let (mut stillness, mut known) = (Stillness::default(), Known::default());
    loop {
        tokio::time::sleep(PACE).await;
        // a file that cannot be read is told by others
        let Ok(version) = store.look(schema::changes).await else { continue };
        if stillness.version != Some(version) {
            look_for_our_tables(&tools).await;
        }
        if stillness.is_due(version, Instant::now()) {
            match judge(&tools, restores, version, &mut known).await {
                Ok(judged) => stillness.judged = judged,
                Err(error) => {
                    tracing::warn!(error = %chain(&error), "cannot look after the captured tables; trying again")
                }
            }
        }
        if stillness.judged && known.open.is_empty() {
            known.whole_at = Some(clock.now());
        }
        if !known.closed.is_empty() {
            let filled = store.look(backfill::finished).await.unwrap_or_default();
            known.closed.retain(|hole| hole.at.elapsed() < TOLD && !filled.contains(&hole.table));
        }
        let told: Vec<&str> =
            known.open.iter().chain(known.closed.iter().map(|hole| &hole.text)).map(String::as_str).collect();
        board.write(|facts| facts.database.uncaptured = told.join("; "));
    }
}

async fn look_for_our_tables(tools: &Tools) {
    let Tools { store, board, .. } = tools;
    let Ok(missing) = store.look(restore::missing_tables).await else { return };
    let names = missing.join(", ");
    let dropped = if missing.is_empty() {
        String::new()
    } else {
        format!("{names} were dropped, by a migration perhaps; `outboxd db init` brings them back")
    };
    let before = board.write(|facts| std::mem::replace(&mut facts.database.dropped, dropped.clone()));
    if !dropped.is_empty() && dropped != before {
        tracing::error!(
            tables = names,
            "tables of outboxd were dropped: events are lost, and the application cannot write to captured tables; \
             `outboxd db init` brings back what can be, and names the line that keeps a migration tool off them"
        );
    } else if dropped.is_empty() && !before.is_empty() {
        tracing::info!("the tables of outboxd are back");
    }
}

/// False where the schema has moved on meanwhile: then it is judged later.
async fn judge(tools: &Tools, restores: bool, version: i64, known: &mut Known) -> Result<bool, StoreError> {
    let Tools { store, writer, clock, .. } = tools;
    let mut holes = store.look(capture::holes).await?;
    let mut closed: Vec<Hole> = Vec::new();
    if restores && holes.iter().any(|hole| hole.fixable) {
        let fixed = writer.write(Kind::Operate, move |tx| capture::fix(tx, "outboxd", version)).await?;
        let Some(fixed) = fixed else { return Ok(false) };
        holes.retain(|hole| !hole.fixable);
        closed = fixed;
    }
    let from = known.whole_at.map_or("an unknown time".to_owned(), time::rfc3339);
    let to = time::rfc3339(clock.now());
    for Hole { table, what, overtaken, .. } in closed {
        if overtaken {
            tracing::info!(table, what, "the triggers of a capture are the first again");
            continue;
        }
        tracing::warn!(
            table,
            from,
            to,
            "a captured table had lost its triggers, by a migration perhaps, and has them \
            back; its changes meanwhile have no event: `outboxd capture backfill` makes one of every row"
        );
        let text = format!(
            "changes of {table} from {from} to {to} have no event; `outboxd capture backfill {table}` makes one of \
             every row"
        );
        known.closed.push(Closed { at: Instant::now(), table, text });
    }
    // `capture list` and `doctor` tell of them; most triggers of an application do no harm
    holes.retain(|hole| !hole.overtaken);
    for Hole { table, what, .. } in &holes {
        tracing::error!(table, since = from, why = what, "the changes of a captured table make no events");
    }
    known.open =
        holes.into_iter().map(|hole| format!("changes of {} make no events: {}", hole.table, hole.what)).collect();
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_is_judged_once_it_is_still_and_never_between_two_steps() {
        let (mut stillness, start) = (Stillness::default(), Instant::now());
        let mut is_due = |version: i64, seconds: u64| {
            let due = stillness.is_due(version, start + Duration::from_secs(seconds));
            stillness.judged |= due;
            due
        };
        assert_eq!([is_due(1, 0), is_due(1, 2), is_due(1, 3), is_due(1, 100)], [false, false, true, false]);
        // steps that are two seconds apart
        assert_eq!([is_due(2, 101), is_due(3, 103), is_due(4, 105), is_due(4, 107)], [false; 4]);
        assert!(is_due(4, 108));
    }
}
