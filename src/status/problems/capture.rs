//! Describes the problems of captured tables and of custom events.

use super::capture_health::{describe_drift, describe_gaps, list_drift, list_gaps};
use super::description::Description;
use crate::telemetry::humanize::{abridged, count, count_with, duration, shortlist};
use crate::telemetry::shared_status::{CaptureLog, LiveDatabaseStatus};
use outboxd_capture::declared::SkippedTable;
use outboxd_capture::external::admin::read_only;
use outboxd_capture::external::admin::report::{TableVerification, count_captures};
use outboxd_capture::external::emit::report::{EmitTableStatus, RejectedRow};
use outboxd_capture::inline::health::CaptureProblem;
use outboxd_store::schema::emit_table;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

const CORRECT_TABLE: &str = "correct the table, or its declaration in the configuration";

pub(super) fn changes_uncaptured(live: &LiveDatabaseStatus, missed: &[String]) -> Description {
    let uncaptured = describe_gaps(&live.captures.broken, &live.missed_changes);
    let tables = list_gaps(&live.captures.broken, &live.missed_changes);
    let advice = if missed.is_empty() {
        format!("`{}` shows the state of every capture.", suggest!(CaptureList))
    } else {
        let backfill = suggest!(CaptureBackfill, "--missed");
        format!("If rows of {} changed in that time, run `{backfill}` to publish them.", abridged(missed))
    };
    Description::with_report(changes_without_event(&tables), &uncaptured, &advice).with_items(tables, advice)
}

pub(super) fn changes_missed(tables: &[String]) -> Description {
    let cause = format!("changes to {} may have no event", abridged(tables));
    let fix = format!("run `{}`, which sends no deletions", suggest!(CaptureBackfill, "--missed"));
    Description::with_fix(changes_without_event(tables), &cause, &fix)
}

fn changes_without_event(tables: &[String]) -> &'static str {
    if tables.len() > 1 {
        "Changes to captured tables have no event"
    } else {
        "Changes to a captured table have no event"
    }
}

pub(super) fn outdated(drifted: &[CaptureProblem]) -> Description {
    let drift = describe_drift(drifted);
    let tables = list_drift(drifted);
    let headline = if tables.len() > 1 { "Captures are out of date" } else { "A capture is out of date" };
    let advice = if drifted.iter().any(|problem| !problem.fault.is_refreshable()) {
        format!("`{}` shows what each table needs.", suggest!(CaptureList))
    } else {
        format!("Run `{}`.", suggest!(CaptureRefresh))
    };
    Description::new(headline, &drift).in_doctor(&drift, &advice).with_items(tables, advice)
}

pub(super) fn stopped(why: &str) -> Description {
    let fix = "fix the cause; the daemon retries, and will send the changes once it succeeds";
    Description::with_fix("The application's changes are not being captured", why, fix)
}

pub(super) fn behind(unread: u64) -> Description {
    let headline = format!("The change log has {}", count(unread, "unread row"));
    let effect = "these rows take up space in the application's file until the daemon turns them into events";
    let fix = format!("keep the daemon running; `{}` shows its progress", suggest!(Status));
    Description::with_fix(&headline, effect, &fix)
}

pub(super) fn write_overdue(why: &str) -> Description {
    let fix = "fix the cause; the daemon keeps trying, and no change is lost";
    Description::with_report("The application's file cannot be written safely", why, fix)
}

pub(super) fn delayed(seconds: f64, log: &CaptureLog) -> Description {
    let why = if log.has_rollback_journal {
        "the application uses a rollback journal, and its tables are large or it hardly pauses between its commits"
    } else {
        "many rows have to be compared, as after a restart, a large change or many scattered updates"
    };
    let cause = format!("changes wait for up to {}, because {why}", duration(seconds));
    Description::with_fix("The read-only capture is slow", &cause, log.delay_remedy())
}

pub(super) fn triggers_unused() -> Description {
    let cause = "the capture is read-only, but the application's file still has triggers and a growing change log";
    Description::with_fix("Unused triggers fill the application's file", cause, &read_only::removal_advice())
}

pub(super) fn emit_ignored() -> Description {
    let cause = "outboxd_emit has rows, which a read-only capture neither delivers nor deletes";
    let fix = "to deliver the rows, remove capture.read_only or --read-only; otherwise delete the rows";
    Description::with_fix("Custom events are not delivered", cause, fix)
}

pub(super) fn tables_skipped(tables: &[SkippedTable]) -> Description {
    let problems = tables.iter().filter(|table| table.is_problem);
    let queries = problems.clone().filter(|skipped| skipped.is_query).count() as u64;
    let reasons = Vec::from_iter(problems.map(|skipped| format!("{}: {}", skipped.table, skipped.reason)));
    let captures = count_captures(reasons.len() as u64 - queries, queries);
    let verb = if reasons.len() == 1 { "is" } else { "are" };
    let headline = format!("{captures} {verb} not captured as declared");
    Description::with_report(&headline, &shortlist(reasons.iter()).join(". "), CORRECT_TABLE)
        .in_list(format!("{headline}: {}", reasons[0]))
}

pub(super) fn tables_unverified(tables: &[TableVerification]) -> Description {
    let problems = tables.iter().filter_map(|table| Some(format!("{}: {}", table.table, table.problem()?)));
    let problems = Vec::from_iter(problems);
    let queries = tables.iter().filter(|table| table.is_query && table.has_problem()).count() as u64;
    let captures = count_captures(problems.len() as u64 - queries, queries);
    let headline = format!("The events of {captures} may be incomplete");
    Description::with_report(&headline, &shortlist(problems.iter()).join(". "), CORRECT_TABLE)
}

pub(super) fn emit_rejected(table: &EmitTableStatus) -> Description {
    let describe =
        |RejectedRow { rowid, aggregate, reason }: &RejectedRow| format!("row {rowid} ({aggregate}): {reason}");
    let items = Vec::from_iter(table.first_rejected.iter().map(describe));
    let rows = count_with(table.rejected, "row of outboxd_emit is", "rows of outboxd_emit are");
    let advice = "Later rows of the same aggregate wait until you correct or delete the invalid rows in the \
                  application's file.";
    Description::listing(&format!("{rows} invalid"), &items, ". ", advice)
}

pub(super) fn events_stranded(application: &str) -> Description {
    // The options of this daemon do not apply to the application's outbox.
    let target = Target::default();
    let run = suggest!(Run, "--database", application, "--config", "FILE").render(&target);
    let uninstall = suggest!(DbUninstall, "--database", application, "--yes").render(&target);
    let schema = suggest!(DbSchema, "--emit-table").render(&target);
    let cause = format!("{application} has an outbox of its own with pending events, and no daemon serves it");
    let fix = format!(
        "deliver the events with `{run}`, where FILE is a configuration with the destinations and no [capture]; to \
         need only one daemon afterwards, remove that outbox with `{uninstall}`, and create the table outboxd_emit \
         with the SQL that `{schema}` prints"
    );
    Description::with_fix("The application's custom events are not sent", &cause, &fix)
}

pub(super) fn receivers_ahead(tables: &[String]) -> Description {
    const RESET: &str = "reset the stored versions in receivers that compare versions";
    if tables == [emit_table::NAME] {
        let cause = "outboxd's file was lost or restored, so new custom events may have versions that webhooks have \
                     already received";
        let backfill = suggest!(CaptureBackfill, "outboxd_emit");
        let fix = format!("{RESET}, and then run `{backfill}`, which sends nothing and ends this report");
        return Description::with_fix("Custom events may repeat versions", cause, &fix);
    }
    let tables = abridged(tables);
    let cause = format!("webhooks may have received changes to {tables} that are newer than the restored backup");
    let fix = format!(
        "{RESET}, run `{}`, and then delete from each receiver the captured rows that the backfill did not send",
        suggest!(CaptureBackfill, "--all")
    );
    Description::with_fix("Receivers may differ from the restored tables", &cause, &fix)
}

pub(super) fn erased_rows_returned(rows: &[String]) -> Description {
    let cause = format!("{} appeared in the application's file again, as after a restore", abridged(rows));
    let fix = format!(
        "delete those rows in the application (for a document, delete the erased rows that it contains), unless their \
         ids have been reused for other data; then run `{}` for each row, and add --related if you used it for the \
         first erasure; afterwards, update each row that you have kept, so that it is sent",
        suggest!(Erase, "--aggregate", "TYPE/ID", "--reason", "TEXT")
    );
    Description::with_fix("Erased rows have come back", &cause, &fix)
}

pub(super) fn resync_due() -> Description {
    let cause = "a restore has undone changes that copies and other readers of the stream still have";
    Description::with_fix("Copies may differ from this database", cause, &format!("run `{}`", suggest!(CopyResync)))
}
