//! Describes the problems with the custom events of an external capture.

use super::description::Description;
use crate::telemetry::humanize::count_with;
use outboxd_core::capture::external::emit::report::{EmitTableStatus, RejectedRow};
use outboxd_core::suggest;
use outboxd_core::suggestion::Target;

pub(super) fn describe_rejected(table: &EmitTableStatus) -> Description {
    const FIX: &str = "correct or delete the invalid rows in the application's file";
    let describe =
        |RejectedRow { rowid, aggregate, reason }: &RejectedRow| format!("row {rowid} ({aggregate}): {reason}");
    let items = Vec::from_iter(table.first_rejected.iter().map(describe));
    let listed = items.join(". ");
    let headline =
        format!("{} invalid", count_with(table.rejected, "row of outboxd_emit is", "rows of outboxd_emit are"));
    let advice = format!("Later rows of the same aggregate wait until you {FIX}.");
    Description::new(&headline, format!("{listed}. {advice}"))
        .in_doctor(format!("{headline}: {listed}"), FIX)
        .with_items(items, advice)
}

/// Describes the versions that a lost outbox has assigned, and that this outbox may assign again.
pub(super) fn describe_versions() -> Description {
    const FOUND: &str = "outboxd's file was lost or restored, so new custom events may have versions that webhooks \
                         have already received";
    let fix = format!(
        "reset the stored versions in receivers that compare versions, and then run `{}`, which sends nothing and ends \
         this report",
        suggest!(CaptureBackfill, "outboxd_emit")
    );
    Description::new("Custom events may repeat versions", format!("{FOUND}; {fix}")).in_doctor(FOUND, fix)
}

/// Describes the pending events in the outbox of a captured file that no daemon serves.
pub(super) fn describe_stranded(application: &str) -> Description {
    // The options of this daemon do not apply to that outbox.
    let target = Target::default();
    let run = suggest!(Run, "--database", application, "--config", "FILE").render(&target);
    let uninstall = suggest!(DbUninstall, "--database", application, "--yes").render(&target);
    let schema = suggest!(DbSchema, "--emit-table").render(&target);
    let found = format!("{application} has an outbox of its own with pending events, and no daemon serves it");
    let fix = format!(
        "deliver the events with `{run}`, where FILE is a configuration with the destinations and no [capture]; to \
         need only one daemon afterwards, remove that outbox with `{uninstall}`, and create the table outboxd_emit \
         with the SQL that `{schema}` prints"
    );
    Description::new("The application's custom events are not sent", format!("{found}; {fix}")).in_doctor(found, fix)
}
