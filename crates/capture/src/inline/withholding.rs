//! Decides what `capture add` withholds, by the rules for secrets that a declared capture has.

use rusqlite::Connection;

use super::record;
use crate::common::plan::{Image, TriggerPlan};
use crate::common::secrets::{self, SecretRules, rows, sample};
use crate::common::spec::{CaptureOptions, CaptureSpec, contains};
use crate::common::{derived, identity, table};
use outboxd_store::sqlite::error::Result;

/// Returns the record that `options` make of `base`, which has the defaults if the capture `is_new`. A column that an
/// existing record publishes in the same way is not judged again, so repeating a command changes nothing.
pub(super) fn apply_options(
    conn: &Connection,
    options: &CaptureOptions,
    base: &CaptureSpec,
    is_new: bool,
) -> Result<CaptureSpec> {
    let name = &options.table;
    let existing = (!is_new).then_some(base);
    let mut spec = base.clone();
    spec.is_screened |= is_new;
    spec.generated = derived::inputs(conn, name)?;
    spec.remember_choices(options);
    let mut spec = spec.with_options(options)?;
    if spec.allow_list.is_none() {
        let was_published =
            |column: &str| existing.is_some_and(|old| old.allow_list.is_none() && old.publishes(column));
        let is_named = |column: &str| options.include.as_ref().is_some_and(|names| contains(names, column));
        let mut suspects = secrets::by_schema(conn, name, &spec, SecretRules::Current)?;
        if is_new {
            suspects.extend(hidden_by_original(conn, name, &spec)?);
            suspects.extend(derived::duplicates(conn, name, &spec.exclude)?);
        }
        for column in suspects {
            if spec.publishes(&column) && !was_published(&column) && !is_named(&column) {
                spec.withhold(&column);
            }
        }
    }
    spec.secrets.clear();
    sample::judge_new_record(conn, name, &mut spec, existing, SecretRules::Current);
    Ok(spec)
}

/// Returns the columns that another capture leaves out, if this table is a look-alike of that capture's table.
fn hidden_by_original(conn: &Connection, name: &str, spec: &CaptureSpec) -> Result<Vec<String>> {
    let key = table::default_key(conn, name)?;
    let records = record::recorded(conn)?;
    let is_similar =
        |other: &CaptureSpec| !spec.has_exclusions() && identity::are_similar(&other.columns, &spec.columns);
    let originals =
        records.iter().filter(|(table, other)| identity::has_derived_name(table, name) || is_similar(other));
    let hidden = originals.flat_map(|(_, other)| identity::hidden_by(other, &spec.columns));
    Ok(hidden.filter(|column| !contains(&key, column)).collect())
}

/// Returns the record and the plan for `wanted`. A key that would be withheld is refused, because the key is in every
/// event, unless the operator has named the key or `base` already has it.
pub(super) fn resolve(
    conn: &Connection,
    options: &CaptureOptions,
    base: &CaptureSpec,
    wanted: &CaptureSpec,
) -> Result<(CaptureSpec, TriggerPlan)> {
    let (mut spec, plan) = table::resolve(conn, &options.table, wanted, TriggerPlan::triggers)?;
    if options.key.is_none()
        && spec.key != base.key
        && let Some(key) = plan.secret_key(&spec.withheld)
    {
        return table::refused(format!(
            "the key {key} of {} may be a secret; choose another key with --key, or add --include {key} to publish it",
            plan.table
        ));
    }
    spec.withheld.retain(|column| !contains(&spec.key, column));
    let plan = TriggerPlan { record: spec.to_json(), ..plan };
    Ok((spec, plan))
}

/// Names the columns that `spec` withholds and `base` did not.
pub(super) fn describe(base: &CaptureSpec, spec: &CaptureSpec) -> Option<String> {
    let is_new = |column: &&str| !contains(&base.withheld, column);
    let columns = Vec::from_iter(spec.withheld.iter().map(String::as_str).filter(is_new));
    let is_shown = !columns.is_empty() && spec.image != Image::Key;
    is_shown.then(|| {
        format!("withheld as possible secrets: {}; name a column in --include to publish it", columns.join(", "))
    })
}

/// Returns whether `new` publishes values of existing rows that `old` has left out. Only a backfill sends these values.
pub(super) fn reveals_values(conn: &Connection, table: &str, old: &CaptureSpec, new: &CaptureSpec) -> Result<bool> {
    if new.image == Image::Key {
        return Ok(false);
    }
    let released =
        Vec::from_iter(old.columns.iter().filter(|column| !old.publishes(column) && new.publishes(column)).cloned());
    Ok(rows::reveals_values(old, new) || table::differs_from_defaults(conn, table, &released)?)
}
