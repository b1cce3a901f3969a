//! Describes the problems of the inbox and of copied tables.

use super::description::Description;
use crate::telemetry::humanize::{count, count_with, shortlist};
use outboxd_admin::reports::statistics::InboxCounts;
use outboxd_copy::handler::status::{CopiedTableStatus, CopyStatus, SourceConflict};
use outboxd_inbox::store::replay::ReplayStatus;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

pub(super) fn disconnected(reason: &str) -> Description {
    let fix = "fix the cause; the daemon retries automatically";
    Description::with_fix("The inbox is not receiving messages", reason, fix)
}

/// The `reason` includes the remedy.
pub(super) fn refused(durable: &str, reason: &str) -> Description {
    Description::new("The inbox applies no events", format!("{durable}: {reason}"))
}

pub(super) fn full(durable: &str, reason: &str) -> Description {
    let fix = format!("fix the causes that `{}` shows, and retry or discard the dead letters", suggest!(InboxList));
    Description::with_fix("The inbox has stopped, because too many events wait", &format!("{durable}: {reason}"), &fix)
}

pub(super) fn waiting(events: u64, durable: Option<&str>, reason: &str) -> Description {
    let headline = match events {
        0 => "The inbox is blocked".into(),
        _ => format!("{} waiting", count_with(events, "inbound message is", "inbound messages are")),
    };
    let cause = durable.map_or(reason.to_owned(), |durable| format!("{durable}: {reason}"));
    Description::with_fix(&headline, &cause, &format!("see `{}`", suggest!(InboxList)))
}

pub(super) fn held(durable: &str, reason: &str) -> Description {
    let fix = format!("see `{}`", suggest!(InboxList));
    Description::with_fix("Dead letters hold their aggregates", &format!("{durable}: {reason}"), &fix)
}

pub(super) fn replay_stopped(durable: &str, replay: &ReplayStatus) -> Description {
    const REPEAT: &str = "repeat the repair as in docs/consuming/replay.md#an-interrupted-replay";
    let ReplayStatus { selection, replayed_seq, end_seq, interrupted, missing_messages, .. } = replay;
    let cancel = suggest!(InboxReplay, "--cancel", "--inbox", durable);
    if *missing_messages > 0 {
        let missing = count(*missing_messages, "selected message");
        let cause = format!("{durable}: the replay of {selection} has ended without {missing}: {interrupted}");
        let fix = format!(
            "if they were erased, end this report with `{cancel}`, because a backup would bring the erased data back; \
             otherwise see docs/consuming/replay.md#an-interrupted-replay"
        );
        return Description::with_fix("A replay is incomplete", &cause, &fix);
    }
    let why = if interrupted.is_empty() { "no enabled inbox has that durable" } else { interrupted };
    let cause = format!("{durable}: the replay of {selection} ended after sequence {replayed_seq} of {end_seq}: {why}");
    let fix = format!("{REPEAT}, or give it up with `{cancel}`");
    Description::with_fix("A replay is incomplete", &cause, &fix)
}

pub(super) fn dead_letters(InboxCounts { dead, emptied, .. }: InboxCounts) -> Description {
    let detail = match emptied {
        0 => "These messages could not be applied.".into(),
        _ => format!(
            "There are too many dead letters, so {emptied} of them keep only their subject, sequence and reason."
        ),
    };
    let list = suggest!(InboxList);
    let retry = suggest!(InboxRetry, "ID");
    let mut fix = format!("see the errors with `{list}`, then run `{retry}` or `{}`", suggest!(InboxDiscard, "ID"));
    if emptied > 0 {
        fix += &format!("; `{}` applies those without content", suggest!(InboxReplay, "--all"));
    }
    let detail = format!("{detail} `{list}` shows the reasons. Fix the cause, then run `{retry}`.");
    Description::new(count(dead, "inbound dead letter"), detail)
        .in_doctor(format!("{dead} waiting to be retried or discarded"), fix)
}

pub(super) fn missed(messages: u64) -> Description {
    let fix = format!(
        "raise the stream's limits (max_age, max_msgs, max_bytes), and have the producers replay the events; after a \
         power failure at the NATS server, run `{}` at each producer; a copy needs a resync instead",
        suggest!(Verify, "--repair").render(&Target::default())
    );
    Description::new(format!("the stream dropped {} before delivery to the inbox", count(messages, "message")), fix)
}

pub(super) fn copy_diverged(copy: &CopyStatus) -> Description {
    let describe = |CopiedTableStatus { table, divergence, diverged_sources, .. }: &CopiedTableStatus| {
        let sources =
            if diverged_sources.is_empty() { String::new() } else { format!(" ({})", diverged_sources.join(", ")) };
        divergence.as_ref().map(|why| format!("{table}{sources}: {why}"))
    };
    let items = Vec::from_iter(copy.tables.iter().filter_map(describe));
    let subject = count_with(items.len() as u64, "table may differ", "tables may differ");
    // The source has another configuration and database.
    let resync = format!("`{}` at the source", suggest!(CopyResync).render(&Target::default()));
    let tables = copy.tables.iter().filter(|table| table.needs_alter).flat_map(|table| ["--table", &table.table]);
    let advice = match copy.tables.iter().any(|table| table.needs_alter) {
        true => format!("Run `{}`, and then {resync}.", suggest!(CopyInit, "SOURCE", "COPY", "--alter").args(tables)),
        false => format!("Run {resync}."),
    };
    Description::listing(&format!("{subject} from the source"), &items, "; ", &advice)
}

pub(super) fn copy_sources_mixed(conflicts: &[SourceConflict]) -> Description {
    let items = shortlist(conflicts.iter().map(ToString::to_string));
    if conflicts.iter().all(|conflict| matches!(conflict, SourceConflict::LeftOut { .. })) {
        return Description::new("The copy leaves out the events of another source", items.join(". "))
            .in_doctor("the events of another source are left out", items.join(". "))
            .with_items(items, "These events have not changed the copy.");
    }
    Description::new("The copy mixes rows from different sources", items.join(". "))
        .in_doctor("rows from different sources are not kept apart", items.join(". "))
        .with_items(items, "outboxd does not remove these rows by itself.")
}
