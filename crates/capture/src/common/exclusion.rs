//! Records that columns are no longer published, so that they get removed from the events that have not been sent.
//!
//! The removal can take many transactions, which the module `erase::columns` performs. An [`Exclusion`]
//! commits together with the capture's new options. It tracks the progress of the removal, and afterwards holds the
//! result.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::declared::Declarations;
use super::spec::{CaptureOptions, CaptureSpec, contains};
use outboxd_event::Seq;
use outboxd_store::outbox::{generation, versions};
use outboxd_store::schema::meta::{self, Family, Json};
use outboxd_store::sqlite::error::{Result, StoreError};

pub const EXCLUSIONS: Family<Json<Exclusion>> = meta::EXCLUSION.typed();

/// The removal of columns from the earlier events of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Exclusion {
    #[serde(rename = "type")]
    pub aggregate_type: String,
    /// The names that the columns have in events.
    pub columns: Vec<String>,
    /// The number of events from which the columns have been removed.
    pub removed_from: u64,
    /// The number of events in the outbox that keep the columns, because a destination may already have those events.
    pub still_in: u64,
    /// The range of `seq` that has yet to be examined. The range excludes its start and includes its end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remaining: Option<(Seq, Seq)>,
    /// The last event that can have the columns. Earlier releases did not record it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Seq>,
}

impl Exclusion {
    pub fn read(conn: &Connection, aggregate_type: &str) -> Result<Option<Self>> {
        EXCLUSIONS.of(aggregate_type).get(conn)
    }

    pub fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        EXCLUSIONS.of(&self.aggregate_type).set(tx, self)
    }

    /// Returns an exclusion that still has events to examine. An unreadable record does not hold up the others.
    pub fn unfinished(conn: &Connection) -> Result<Option<Self>> {
        for aggregate_type in EXCLUSIONS.list(conn)? {
            match Self::read(conn, &aggregate_type) {
                Ok(Some(exclusion)) if exclusion.remaining.is_some() => return Ok(Some(exclusion)),
                Ok(_) | Err(StoreError::Unreadable(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    pub(crate) fn read_all(conn: &Connection) -> Result<Vec<Self>> {
        EXCLUSIONS
            .list(conn)?
            .iter()
            .filter_map(|aggregate_type| Self::read(conn, aggregate_type).transpose())
            .collect()
    }
}

/// Finds the columns that `old` publishes and `new` hides, and returns every name that these columns have had in
/// events. A column that was dropped from the table does not count as hidden.
fn newly_hidden(old: &CaptureSpec, new: &CaptureSpec) -> Vec<String> {
    let mut names = Vec::new();
    for column in new.columns.iter().filter(|column| !new.publishes(column)) {
        // Another column may have taken a former name.
        let former = new.former_names.get(column).into_iter().flatten().filter(|name| !new.publishes(name));
        let is_newly_excluded = contains(&new.exclude, column) && !contains(&old.exclude, column);
        if old.publishes(column) {
            names.push(old.labels.get(column).unwrap_or(column).clone());
        }
        if old.publishes(column) || is_newly_excluded {
            names.extend(former.cloned());
        }
    }
    names
}

/// Returns all names under which earlier triggers may have logged the columns that `spec` does not publish.
pub(crate) fn hidden(spec: &CaptureSpec) -> Vec<String> {
    let candidates = if spec.allow_list.is_some() { &spec.columns } else { &spec.exclude };
    let columns = candidates.iter().chain(&spec.withheld).chain(&spec.retired);
    let names = columns.flat_map(|column| spec.former_names.get(column).into_iter().flatten().chain([column]));
    names.filter(|name| !spec.publishes(name)).cloned().collect()
}

/// Like [`newly_hidden`], for declared options that have not been applied yet. Invalid options hide nothing.
pub(crate) fn about_to_be_hidden(spec: &CaptureSpec, table: &str, declarations: &Declarations) -> Vec<String> {
    let is_new = |options: &CaptureOptions| spec.declared.as_deref().is_some_and(|applied| applied != options);
    let options = declarations.options_of_captured(table, spec).filter(is_new);
    let apply = |options: CaptureOptions| {
        let declared = CaptureSpec { declared: Some(Box::new(options.clone())), ..spec.clone() };
        declared.with_options(&options).ok()
    };
    let new = options.and_then(apply);
    new.map_or_else(Vec::new, |new| newly_hidden(spec, &new))
}

/// Begins an exclusion if the change of a capture's record from `old` to `new` hides columns.
pub(crate) fn begin(tx: &Transaction<'_>, old: &CaptureSpec, new: &CaptureSpec) -> Result<()> {
    let aggregate_type = if old.key.is_empty() { &new.aggregate_type } else { &old.aggregate_type };
    begin_for(tx, aggregate_type, newly_hidden(old, new))
}

/// Begins the exclusion of `columns`, together with the columns of an unfinished earlier exclusion.
pub(crate) fn begin_for(tx: &Transaction<'_>, aggregate_type: &str, mut columns: Vec<String>) -> Result<()> {
    if columns.is_empty() || !versions::exist(tx, aggregate_type)? {
        return Ok(());
    }
    if let Some(earlier) = Exclusion::read(tx, aggregate_type)?.filter(|earlier| earlier.remaining.is_some()) {
        columns.extend(earlier.columns);
        columns.sort();
        columns.dedup();
    }
    let until = generation::highest_seq(tx)?;
    let remaining = Some((0, until));
    Exclusion { aggregate_type: aggregate_type.into(), columns, remaining, until: Some(until), ..Exclusion::default() }
        .write(tx)
}
