//! `outboxd db migrate`.

use std::path::Path;

use serde::{Serialize, Serializer};

use super::advice::{self, ApplicationAdvice};
use crate::cli::args::JsonFlag;
use crate::cli::context::Context;
use crate::cli::progress::Progress;
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, render};
use crate::telemetry::humanize::{count, count_with};
use outboxd_admin::maintenance::classic::{Anomaly, ConversionPlan};
use outboxd_admin::maintenance::migrate::{self, MigrateOptions, MigrationReport};
use outboxd_store::schema::{self, SchemaLayout, ddl};
use outboxd_store::sqlite::connection;

pub(super) struct Migrated {
    migration: MigrationReport,
    dry_run: bool,
    wal_notice: Option<String>,
    /// A takeover replaces `db init` for this database, so it has the same advice.
    advice: Option<ApplicationAdvice>,
    /// The duration would keep the texts of different tenants from being merged.
    shows_lock_duration: bool,
}

pub(super) fn migrate(
    context: &Context,
    options: &MigrateOptions,
    dry_run: bool,
    json: JsonFlag,
) -> Result<Migrated, CliError> {
    let path = context.database();
    let wal_notice = if dry_run { None } else { wal_notice(path)? };
    let wal_notice = advice::announce(context, json, wal_notice)?;
    let progress = Progress::spinner(context, if dry_run { "plan" } else { "migrate" });
    let migration = if dry_run {
        migrate::dry_run(path, options)?
    } else {
        migrate::migrate_with_progress(path, options, &|step| progress.set_message(step))?
    };
    let advice = migration.plan.is_some().then(|| ApplicationAdvice::read(path)).transpose()?;
    Ok(Migrated { migration, dry_run, wal_notice, advice, shows_lock_duration: !context.is_one_of_many() })
}

/// Returns the notice of a conversion to WAL mode, unless the migration will refuse the file's tables.
fn wal_notice(path: &Path) -> Result<Option<String>, CliError> {
    let Some(notice) = connection::wal_conversion_notice(path)? else { return Ok(None) };
    let conn = advice::open(path)?;
    let layout = schema::inspect(&conn)?;
    let will_be_refused = matches!(layout, SchemaLayout::Empty | SchemaLayout::Foreign { .. });
    Ok((!will_be_refused).then_some(notice))
}

impl Report for Migrated {
    fn text(&self, out: &mut Output) {
        let migration = &self.migration;
        let path = self.migration.path.display();
        out.lines(&self.wal_notice);
        match (&migration.plan, &migration.from) {
            (Some(plan), _) if self.dry_run => out.lines(plan_lines(&path.to_string(), plan)),
            (None, SchemaLayout::Ours { version }) if self.dry_run && *version < ddl::VERSION => {
                out.line(format!("{path}: schema version {version} would be upgraded to {}", ddl::VERSION));
            }
            _ if !migration.repairs.is_empty() => {
                out.lines(migration.repairs.iter().map(|repair| format!("{path}: {repair}")));
            }
            _ if migration.changes.is_empty() => {
                out.line(format!("{path}: up to date at schema version {}, nothing to do", ddl::VERSION));
            }
            _ => {
                out.lines(migration.changes.iter().map(|change| format!("{path}: {change}")));
                if self.shows_lock_duration
                    && let Some(locked) = migration.lock_duration
                {
                    out.line(format!("the write lock was held for {}", render::duration(locked.as_secs_f64())));
                }
            }
        }
        out.lines(migration.plan.iter().flat_map(|plan| &plan.warnings).map(|warning| format!("warning: {warning}")));
        out.lines(&migration.notes);
        if let Some(advice) = &self.advice {
            advice.text(out);
        }
    }
}

fn plan_lines(path: &str, plan: &ConversionPlan) -> Vec<String> {
    let ConversionPlan { rows, pending, published, failed, .. } = plan;
    let counts = format!("{pending} pending, {published} published, {failed} failed");
    let mut lines = vec![
        format!(
            "{path}: a classic outbox with {} ({counts}) in {}",
            count(*rows, "row"),
            render::bytes(plan.file_bytes)
        ),
        "nothing was changed; run without --dry-run to convert the outbox in one transaction".into(),
    ];
    if let Some(estimate) = plan.estimate {
        lines.push(format!(
            "writers would be blocked for about {} (estimated from a sample in memory; longer on a slow disk)",
            render::duration(estimate.as_secs_f64())
        ));
    }
    let row_has = ["row has", "rows have"];
    let pending_row_has = ["pending row has", "pending rows have"];
    for (rows, [singular, plural], what) in [
        (
            plan.held_aggregates,
            ["aggregate has", "aggregates have"],
            "a failed row before pending rows; with --failed hold, the failed row would block them",
        ),
        (
            plan.reordered_aggregates,
            ["aggregate was", "aggregates were"],
            "not inserted in version order; seq will follow the versions",
        ),
        (plan.times_rewritten, row_has, "a timestamp in another format; it will be normalized"),
        (plan.times_unreadable, row_has, "a timestamp that cannot be parsed"),
        (
            plan.invalid_available_at,
            pending_row_has,
            "an available_at that cannot be parsed, and will be marked failed",
        ),
        (
            plan.unpublishable,
            ["pending row", "pending rows"],
            "can never be published, and will be marked failed with the reason",
        ),
        (plan.not_json, row_has, "a payload that is not JSON; it will be kept unchanged"),
    ] {
        if rows > 0 {
            lines.push(format!("{} {what}", count_with(rows, singular, plural)));
        }
    }
    const SHOWN: usize = 10;
    let shown = plan.anomalies.iter().take(SHOWN);
    lines.extend(shown.map(|Anomaly { event_id, what }| format!("  row {event_id}: {what}")));
    if plan.anomalies.len() > SHOWN {
        lines.push("  use --json to list up to 100 of them".into());
    }
    let dependents = &plan.dependents;
    lines.extend(
        dependents.indexes.iter().filter(|(n, _)| n != "idx_outbox_delivery").map(|(n, _)| format!("kept: index {n}")),
    );
    lines.extend(dependents.triggers.iter().map(|(n, _)| format!("kept: trigger {n}")));
    lines.extend(dependents.outer_triggers.iter().map(|(n, t)| format!("kept and tested: trigger {n} on {t}")));
    lines.extend(dependents.views.iter().map(|n| format!("kept and tested: view {n}")));
    lines.extend(
        dependents.references.iter().map(|r| format!("kept and tested: reference from {} ({})", r.table, r.column)),
    );
    lines.extend(plan.extra_columns.iter().map(|c| format!("kept: column {c}")));
    lines
}

impl Serialize for Migrated {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let migration = &self.migration;
        let json = MigrationJson {
            path: migration.path.display().to_string(),
            dry_run: self.dry_run,
            done: &migration.changes,
            notes: migration.repairs.iter().chain(&migration.notes).collect(),
            locked_seconds: migration.lock_duration.map(|duration| duration.as_secs_f64()),
            plan: migration.plan.as_ref(),
        };
        json.serialize(serializer)
    }
}

#[derive(Serialize)]
struct MigrationJson<'a> {
    path: String,
    dry_run: bool,
    done: &'a [String],
    notes: Vec<&'a String>,
    locked_seconds: Option<f64>,
    plan: Option<&'a ConversionPlan>,
}
