//! Reads a table in chunks, and finds the rows that differ from the baseline.

use super::baseline::{Cause, Comparison, KnownRow, Phase};
use super::rows::{RowReader, StoredRow};
use super::{Result, STEP, Session};
use crate::common::plan::TriggerPlan;
use outboxd_event::{AggregateName, Seq};
use outboxd_store::sqlite::error::{Step, StoreError, chain};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::as_text;

/// The most erased rows that one comparison reports. It withholds all of them, but a backfill skips only those reported.
const REPORTED_ROWS: usize = 100_000;

/// What one comparison accepts without an event.
struct Rules {
    cause: Cause,
    is_first: bool,
    /// The columns that the hashes cover, if columns have only been added since.
    former_columns: Option<Vec<String>>,
    /// The hashes cover a column that is no longer published, so they say nothing about the rows.
    ignores_hashes: bool,
}

impl Rules {
    fn new(comparison: &Comparison, is_first: bool, hashed: Option<&[String]>) -> Self {
        let mut rules = Self { cause: comparison.cause, is_first, former_columns: None, ignores_hashes: false };
        if comparison.cause == Cause::Verification && hashed != Some(&comparison.columns) {
            let is_published = |former: &&[String]| former.iter().all(|name| comparison.columns.contains(name));
            rules.former_columns = hashed.filter(is_published).map(<[String]>::to_vec);
            rules.ignores_hashes = rules.former_columns.is_none();
        }
        rules
    }

    /// Only after a gap is it likely that somebody else has changed a row that the inbox wrote last.
    fn sends_inbound_rows(&self) -> bool {
        self.cause == Cause::Gap
    }

    fn accepts(&self, row: &StoredRow, known: Option<KnownRow>) -> bool {
        let Some(known) = known else { return self.is_first };
        let matches = |hash| self.ignores_hashes || hash == row.hash || Some(hash) == row.former_hash;
        known.hash.is_some_and(matches) || known.inbound != 0 && !self.sends_inbound_rows()
    }
}

impl Session<'_> {
    /// Continues to read the table of a comparison until the deadline, and returns whether it has reached the end.
    pub(super) fn compare_rows(&mut self, index: i64, plan: &TriggerPlan) -> Result<bool> {
        let saved = self.baseline.header.capture(index);
        let Some(mut comparison) = saved.comparison.take() else { return Ok(true) };
        let rules = Rules::new(&comparison, !saved.is_complete, saved.columns.as_deref());
        let pass = saved.pass;
        let has_inbox = !plan.inbound && self.conn.exists("SELECT 1 FROM outboxd_inbox_position", []).step(STEP)?;
        let table = TableComparison { session: self, index, pass, plan, rules, has_inbox };
        table.read(&mut comparison)?;
        let is_read = comparison.phase == Phase::Writing;
        let saved = self.baseline.header.capture(index);
        if is_read {
            saved.is_complete |= comparison.failure.is_none();
            saved.columns = comparison.failure.is_none().then(|| comparison.columns.clone());
        }
        saved.comparison = Some(comparison);
        Ok(is_read)
    }
}

struct TableComparison<'a> {
    session: &'a Session<'a>,
    index: i64,
    pass: i64,
    plan: &'a TriggerPlan,
    rules: Rules,
    /// The inbox may have changed the table without events.
    has_inbox: bool,
}

impl TableComparison<'_> {
    fn read(&self, comparison: &mut Comparison) -> Result<()> {
        let reader = RowReader::new(self.session.conn, self.plan);
        loop {
            match reader.next_chunk(&mut comparison.cursor, self.rules.former_columns.as_deref()) {
                Ok(rows) if rows.is_empty() => break self.find_deletions(comparison.began_at)?,
                Ok(rows) => rows.iter().try_for_each(|row| self.compare(row, &mut comparison.erased_rows))?,
                Err(error @ StoreError::Sqlite(_)) => break comparison.failure = Some(chain(&error)),
                Err(error) => return Err(error.into()),
            }
            if self.session.is_out_of_time() {
                return Ok(());
            }
        }
        comparison.phase = Phase::Writing;
        comparison.cursor.clear();
        Ok(())
    }

    fn compare(&self, row: &StoredRow, erased_rows: &mut Vec<String>) -> Result<()> {
        const ACCEPT: &str = "INSERT INTO known (capture, id, key, hash, pass, inbound) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
            ON CONFLICT DO UPDATE SET key = ?3, hash = ?4, pass = ?5";
        const SEE: &str = "UPDATE known SET pass = ?3 WHERE capture = ?1 AND id = ?2";
        const OWE: &str = "INSERT OR IGNORE INTO owed VALUES (?1, ?2, 1, ?3)";
        let file = &self.session.baseline.file;
        let known = self.session.baseline.known_row(self.index, &row.id)?;
        // Two keys can have the same id, such as 1 and '1'. The first row counts.
        if known.is_some_and(|known| known.pass == self.pass) {
            return Ok(());
        }
        let is_inbound = known.is_none() && self.may_be_inbound(row)?;
        if is_inbound || self.rules.accepts(row, known) {
            file.execute_cached(ACCEPT, (self.index, &row.id, &row.key, row.hash, self.pass, is_inbound))?;
            return Ok(());
        }
        file.execute_cached(SEE, (self.index, &row.id, self.pass))?;
        let name = AggregateName::new(&self.plan.aggregate_type, &as_text(row.id.as_value())).to_string();
        if !self.session.may_be_erased(&name, known.filter(|known| known.exists).map(|known| known.seq))? {
            let key = serde_json::to_string(&row.key_values).expect("values have a JSON form");
            file.execute_cached(OWE, (self.index, &row.id, key))?;
        } else if erased_rows.len() < REPORTED_ROWS {
            erased_rows.push(name);
        }
        Ok(())
    }

    /// Returns whether the inbox may have written a row before the baseline recorded its changes. Such a row has had no
    /// event.
    fn may_be_inbound(&self, row: &StoredRow) -> Result<bool> {
        const HAS_EVENT: &str = "SELECT 1 FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2";
        let may_be_older = self.rules.is_first || self.rules.cause == Cause::Restore;
        if !self.has_inbox || !may_be_older {
            return Ok(false);
        }
        Ok(!self.session.conn.exists(HAS_EVENT, (&self.plan.aggregate_type, &row.id)).step(STEP)?)
    }

    /// Finds the rows that were not seen, and have had no event since `began_at`.
    fn find_deletions(&self, began_at: Seq) -> Result<()> {
        const MISSING: &str = "FROM known WHERE capture = ?1 AND pass <> ?2 AND seq <= ?3 AND key IS NOT NULL";
        let file = &self.session.baseline.file;
        let values = [self.index, self.pass, began_at];
        if !self.rules.sends_inbound_rows() {
            file.execute(&format!("DELETE {MISSING} AND inbound"), values)?;
        }
        file.execute(&format!("INSERT OR IGNORE INTO owed SELECT capture, id, 0, key {MISSING}"), values)?;
        Ok(())
    }
}
