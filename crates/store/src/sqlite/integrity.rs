//! SQLite's integrity check for a schema that this process understands only in part.
//!
//! `PRAGMA integrity_check` fails as a whole if one table needs a collation, function or tokenizer that only the
//! application has. Tables are then checked one by one, and the pages of the remaining ones are read through `dbstat`,
//! which compares no keys. Nothing is substituted for what is missing.

use std::collections::HashMap;

use rusqlite::{Connection, ErrorCode, ffi};

use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::{quote, tokens};
use crate::sqlite::statements::{CachedStatements, message_of};

const STEP: &str = "check the database";

/// The maximum number of problems reported.
const MAX_PROBLEMS: usize = 20;

/// How thorough a check is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckDepth {
    /// `quick_check`, which does not compare indexes with their tables.
    Quick,
    /// `integrity_check`.
    Full,
}

/// The result of a check.
#[derive(Debug, Default)]
pub struct IntegrityReport {
    /// Corruption of the file.
    pub corruption: Vec<String>,
    /// Virtual tables that fail their module's check. The pages that hold them may be intact.
    pub inconsistent: Vec<InconsistentTable>,
    /// What could not be checked, each with the reason.
    pub unchecked: Vec<String>,
}

/// A virtual table that fails its module's check, such as a full-text index that does not match its content.
#[derive(Debug)]
pub struct InconsistentTable {
    pub table: String,
    pub detail: String,
    /// Whether it indexes another table (`content=`). The application maintains such an index, so a difference may be
    /// intended.
    pub has_external_content: bool,
}

/// Checks one snapshot of the database.
pub fn check(conn: &Connection, depth: CheckDepth) -> Result<IntegrityReport> {
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step(STEP)?;
    let mut report = IntegrityReport::default();
    match report.fill(conn, depth) {
        Err(StoreError::Corrupt(fault)) => report.corruption.push(fault.to_string()),
        other => other?,
    }
    report.corruption.truncate(MAX_PROBLEMS);
    Ok(report)
}

/// Returns the names of the tables that are not virtual.
pub fn ordinary_tables(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 ORDER BY name";
    conn.fetch_all(SQL, [], |row| row.get(0)).step(STEP)
}

/// Separates a statement that cannot run on this schema (the inner error, SQLite's message) from a failure of the file
/// or an interrupt (the outer error).
pub fn attempt<T>(result: rusqlite::Result<T>) -> Result<Result<T, String>> {
    match result.step(STEP) {
        Err(StoreError::Sqlite(fault)) if fault.cause.sqlite_error_code() != Some(ErrorCode::OperationInterrupted) => {
            Ok(Err(message_of(&fault.cause)))
        }
        other => other.map(Ok),
    }
}

/// Runs the pragma on one table or on all, and returns the problems.
fn run(conn: &Connection, depth: CheckDepth, table: Option<&str>) -> rusqlite::Result<Vec<String>> {
    let pragma = if depth == CheckDepth::Quick { "quick_check" } else { "integrity_check" };
    let argument = table.map_or_else(|| MAX_PROBLEMS.to_string(), quote);
    let mut statement = conn.prepare(&format!("PRAGMA main.{pragma}({argument})"))?;
    let lines: Vec<String> = statement.query_map([], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
    Ok(if lines == ["ok"] { Vec::new() } else { lines })
}

/// Returns the tables whose definition or indexes call `log`, `log10` or `log2`. SQLite 3.40 rounds those differently
/// from the current version, so an index that it wrote looks damaged.
fn tables_with_logarithms(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT tbl_name, sql FROM sqlite_schema WHERE rootpage > 0 AND sql LIKE '%log%'";
    let calls_logarithm = |sql: &str| {
        // The first parenthesis follows the name of the table.
        let body: Vec<_> = tokens(sql).into_iter().skip_while(|token| token.text != "(").collect();
        body.windows(3).any(|three| {
            ["log", "log10", "log2"].iter().any(|name| three[1].is_name(name))
                && three[2].text == "("
                && !three[0].is_name("references")
        })
    };
    let objects: Vec<(String, String)> = conn.fetch_all(SQL, [], |row| row.try_into()).step(STEP)?;
    Ok(objects.into_iter().filter(|(_, sql)| calls_logarithm(sql)).map(|(table, _)| table).collect())
}

impl IntegrityReport {
    fn fill(&mut self, conn: &Connection, depth: CheckDepth) -> Result<()> {
        let whole = attempt(run(conn, depth, None))?;
        let is_clean = whole.as_ref().is_ok_and(Vec::is_empty);
        let virtual_table_lines = self.check_virtual_tables(conn, (!is_clean).then_some(depth))?;
        let inexact = tables_with_logarithms(conn)?;
        match whole {
            // Only the check of the whole file finds pages that nothing uses. Its lines about pages start with
            // asterisks.
            Ok(lines) if is_clean || inexact.is_empty() || lines[0].starts_with("***") => {
                self.corruption.extend(lines.into_iter().filter(|line| !virtual_table_lines.contains(line)));
            }
            _ => self.check_each_table(conn, depth, &inexact)?,
        }
        Ok(())
    }

    /// Records the virtual tables that cannot be opened, which SQLite's check skips. With `depth` it checks the others,
    /// and returns the lines that they add to the check of the whole file.
    fn check_virtual_tables(&mut self, conn: &Connection, depth: Option<CheckDepth>) -> Result<Vec<String>> {
        const SQL: &str = "SELECT name, sql FROM sqlite_schema WHERE type = 'table' AND rootpage = 0 ORDER BY name";
        let tables: Vec<(String, String)> = conn.fetch_all(SQL, [], |row| row.try_into()).step(STEP)?;
        let mut all_lines = Vec::new();
        for (table, sql) in tables {
            let checked = conn
                .fetch_all("SELECT name FROM pragma_table_info(?1)", [&table], |_| Ok(()))
                .and_then(|_| depth.map_or(Ok(Vec::new()), |depth| run(conn, depth, Some(&table))));
            let checked = match checked {
                Err(error) if error.sqlite_extended_error_code() == Some(ffi::SQLITE_CORRUPT_VTAB) => {
                    Ok(vec![error.to_string()])
                }
                other => attempt(other)?,
            };
            all_lines.extend(checked.iter().flatten().cloned());
            match checked.map(|lines| lines.join("; ")) {
                Ok(detail) if detail.is_empty() => {}
                // SQLite reports "unable to validate" for a contentless FTS4 table.
                Ok(detail) if !detail.starts_with("unable to validate") => {
                    let has_external_content =
                        tokens(&sql).windows(2).any(|pair| pair[0].is_name("content") && pair[1].text == "=");
                    self.inconsistent.push(InconsistentTable { table, detail, has_external_content });
                }
                Ok(why) | Err(why) => self.unchecked.push(format!("the virtual table {table} ({why})")),
            }
        }
        Ok(all_lines)
    }

    fn check_each_table(&mut self, conn: &Connection, depth: CheckDepth, inexact: &[String]) -> Result<()> {
        let mut remaining = Vec::new();
        // The check of sqlite_schema includes the freelist.
        for table in std::iter::once("sqlite_schema".to_owned()).chain(ordinary_tables(conn)?) {
            match attempt(run(conn, depth, Some(&table)))? {
                Ok(lines) if !lines.is_empty() && inexact.contains(&table) => {
                    self.corruption.extend(run(conn, CheckDepth::Quick, Some(&table)).step(STEP)?);
                    let why = "they differ from the computed values, which may be due to the rounding of logarithms in \
                        another SQLite version";
                    self.unchecked.push(format!("the index entries of {table} ({why})"));
                }
                Ok(lines) => self.corruption.extend(lines),
                Err(why) => {
                    self.unchecked.push(format!("the values and index order of {table} ({why})"));
                    remaining.push(table);
                }
            }
        }
        let cells = self.check_pages(conn)?;
        remaining.iter().try_for_each(|table| self.compare_counts(conn, table, &cells))
    }

    /// Verifies that every page of every b-tree can be decoded and has one owner. Returns the cells of each b-tree by
    /// name.
    fn check_pages(&mut self, conn: &Connection) -> Result<HashMap<String, Cells>> {
        let pages: u32 = conn.query_row("PRAGMA page_count", [], |row| row.get(0)).step(STEP)?;
        let mut is_used = vec![false; pages as usize + 1];
        let mut cells = HashMap::<String, Cells>::new();
        let mut statement = conn.prepare("SELECT name, pageno, pagetype, ncell FROM dbstat").step(STEP)?;
        let mut rows = statement.query([]).step(STEP)?;
        while self.corruption.len() < MAX_PROBLEMS
            && let Some(row) = rows.next().step(STEP)?
        {
            let (name, page, kind, count): (String, i64, String, i64) = row.try_into().step(STEP)?;
            let slot = usize::try_from(page).ok().filter(|page| *page > 0).and_then(|page| is_used.get_mut(page));
            let problem = match slot.map(|slot| std::mem::replace(slot, true)) {
                None => Some("is outside the file"),
                Some(true) => Some("is used twice"),
                Some(false) => (kind == "corrupted").then_some("is malformed"),
            };
            self.corruption.extend(problem.map(|problem| format!("page {page} of {name} {problem}")));
            let cells = cells.entry(name).or_default();
            cells.all += count;
            cells.in_leaves += if kind == "leaf" { count } else { 0 };
        }
        Ok(cells)
    }

    /// Verifies that each index of the table that is not partial has one entry for each row.
    fn compare_counts(&mut self, conn: &Connection, table: &str, cells: &HashMap<String, Cells>) -> Result<()> {
        const INDEXES: &str = "SELECT name FROM pragma_index_list(?1) WHERE NOT partial";
        if !self.corruption.is_empty() {
            return Ok(());
        }
        let Some(table_cells) = cells.get(table) else { return Ok(()) };
        let indexes: Vec<String> = conn.fetch_all(INDEXES, [table], |row| row.get(0)).step(STEP)?;
        // The primary key of a WITHOUT ROWID table has no b-tree of its own.
        let has_rowid = indexes.iter().all(|index| cells.contains_key(index));
        let rows = if has_rowid { table_cells.in_leaves } else { table_cells.all };
        for index in indexes {
            if let Some(entries) = cells.get(&index).map(|cells| cells.all).filter(|entries| *entries != rows) {
                self.corruption.push(format!("index {index} has {entries} entries for {rows} rows"));
            }
        }
        Ok(())
    }
}

/// The cells of a b-tree. In a rowid table only those in leaves are rows; in an index all are entries.
#[derive(Clone, Copy, Debug, Default)]
struct Cells {
    all: i64,
    in_leaves: i64,
}
