//! The output of `outboxd inbox replay`.

use serde::Serialize;

use crate::cli::render::{Listing, cells};
use crate::cli::report::{Output, Report};
use crate::config;
use crate::telemetry::humanize::count;
use outboxd_event::{Millis, time};
use outboxd_inbox::commands::replay::preview::{
    Forecast, HandlerForecast, LostPeriod, ReplayPlan, SideEffect, SourceForecast,
};
use outboxd_inbox::rules::selection::Selection;
use outboxd_inbox::store::replay::{ReplayStatus, SkipCounts};
use outboxd_store::suggest;
use outboxd_store::suggestion::shell;

#[derive(Serialize)]
pub(super) struct ReplayReport {
    /// The durable.
    inbox: String,
    dry_run: bool,
    #[serde(flatten)]
    forecast: Forecast,
    /// The time that `--from` stands for, in RFC 3339.
    from: Option<String>,
    /// After a dry run, the command that replays the same selection.
    command: Option<String>,
    /// The replay that has begun. `None` after a dry run, or if no event is selected.
    replay: Option<ReplayStatus>,
    warnings: Vec<String>,
}

impl ReplayReport {
    pub(super) fn new(
        config: &config::Inbox,
        selection: &Selection,
        plan: ReplayPlan,
        dry_run: bool,
        command: Option<String>,
        replay: Option<ReplayStatus>,
    ) -> Self {
        let mut warnings = warnings(selection, &plan);
        if !config.enabled {
            warnings.push("this inbox is not enabled, so nothing is replayed until it is".into());
        }
        let from = selection.from.map(time::rfc3339);
        Self { inbox: config.durable.clone(), dry_run, forecast: plan.forecast, from, command, replay, warnings }
    }
}

fn warnings(selection: &Selection, plan: &ReplayPlan) -> Vec<String> {
    let handlers = &plan.forecast.handlers;
    let mut warnings = selection_warnings(selection, plan);
    if !plan.unhandled_types.is_empty() {
        let types = Vec::from_iter(plan.unhandled_types.iter().map(|event_type| format!("{event_type:?}")));
        warnings.push(format!("no handler matches selected types such as {}", types.join(", ")));
    }
    for HandlerForecast { event_type, problem, .. } in handlers {
        warnings.extend(problem.iter().map(|problem| format!("the events of {event_type:?} would wait: {problem}")));
    }
    warnings.extend(order_warnings(&plan.forecast));
    if selection.is_again {
        warnings.extend(repeat_warnings(plan));
    }
    warnings
}

fn selection_warnings(selection: &Selection, plan: &ReplayPlan) -> Vec<String> {
    let Forecast { sources, late_events, before_inbox_events, .. } = &plan.forecast;
    let mut warnings = Vec::new();
    let period = if selection.from.is_some() { " since --from" } else { "" };
    if plan.order.is_none() {
        warnings.push(format!("the stream has no event that matches, among those that the inbox has read{period}"));
    }
    for pattern in &plan.unmatched_patterns {
        warnings.push(format!("--type {pattern:?} matches no event that the inbox has read{period}"));
    }
    if !plan.tenant_sources.is_empty() {
        let options = Vec::from_iter(plan.tenant_sources.iter().map(|source| shell::option("--source", source)));
        warnings.push(format!("--source has the name of a tenant; select its events with {}", options.join(" or ")));
    }
    if selection.aggregate.is_some() && sources.len() > 1 {
        warnings.push("several sources have an aggregate of this type and id; select one of them with --source".into());
    }
    if *late_events > 0 && selection.is_again {
        warnings.push(describe_late_events(*late_events, plan));
    }
    if let Some(from) = plan.after_beginning {
        warnings.push(format!(
            "--from includes {} that may be from before the inbox began, so another program may have applied them; to \
             leave them out, use --from {}, or repair each --source separately",
            count(*before_inbox_events, "event"),
            time::rfc3339(from)
        ));
    }
    warnings
}

fn describe_late_events(events: u64, plan: &ReplayPlan) -> String {
    let events = count(events, "applied event");
    let warning =
        format!("--from leaves out {events} that arrived later, because their own time is earlier; keep their effects");
    if plan.late_sources.is_empty() {
        return warning;
    }
    let describe = |(source, from): (&String, &Millis)| {
        format!("{} --from {}", shell::option("--source", source), time::rfc3339(*from))
    };
    let options = Vec::from_iter(plan.late_sources.iter().map(describe)).join(", ");
    format!(
        "{warning}, or repair each --source separately, and remove only that source's effects before its replay. Only the \
         late senders then begin earlier: {options}"
    )
}

fn order_warnings(forecast: &Forecast) -> Vec<String> {
    let mut warnings = Vec::new();
    if forecast.overtaken_aggregates > 0 {
        warnings.push(format!(
            "in {}, a selected event is followed by an applied event that is not replayed; applying only some of an \
             aggregate's events can bring back an old state. To keep the order, select every type that changes the \
             same rows, with --again",
            count(forecast.overtaken_aggregates, "aggregate")
        ));
    }
    if forecast.held_aggregates > 0 {
        warnings.push(format!(
            "dead letters that are not selected hold {}, whose later events go on waiting; select them too, or \
             retry them after the replay",
            count(forecast.held_aggregates, "selected aggregate")
        ));
    }
    if forecast.unordered_aggregates > 0 {
        warnings.push(format!(
            "the stream has the events of {} out of the order of their versions, and the replay keeps that order",
            count(forecast.unordered_aggregates, "aggregate")
        ));
    }
    warnings
}

fn repeat_warnings(plan: &ReplayPlan) -> Vec<String> {
    let Forecast { handlers, old_emitting_events, missing_events, unprocessed_events, skipped, .. } = &plan.forecast;
    let mut warnings = Vec::from_iter(handlers.iter().filter_map(describe_repeat));
    if *old_emitting_events > 0 {
        warnings.push(format!(
            "emitting handlers would get {} older than retention.published. The outbox has forgotten what they \
             emitted then, and receivers forget too, so even derived ids can take effect twice. Make sure that the \
             handlers keep their own record, as in docs/consuming/replay.md#handlers-that-emit-events",
            count(*old_emitting_events, "event")
        ));
    }
    if *unprocessed_events > 0 {
        warnings.push(format!(
            "the application has yet to process {}, and would get the selected ones twice; let it finish first",
            count(*unprocessed_events, "stored event")
        ));
    }
    if *missing_events > 0 {
        warnings.push(format!(
            "the stream lacks {} that this inbox has applied, so a replay cannot bring back their effects. Unless they \
             were erased, have their senders refill the stream first",
            count(*missing_events, "event")
        ));
    } else if let Some(period) = plan.lost_period {
        warnings.push(describe_lost_period(period));
    }
    warnings.extend(describe_stream_head(plan));
    if skipped.classic > 0 {
        warnings.push("the events that another program has recorded are left out, so keep their effects".into());
    }
    warnings
}

fn describe_lost_period(LostPeriod { complete_from, refilled_from }: LostPeriod) -> String {
    let mut warning = format!(
        "the stream was replaced or has lost messages since this inbox began, and a replay brings back only the events \
         that it has now; use --from {} and remove only the effects of the events since then",
        time::rfc3339(complete_from)
    );
    if let Some(from) = refilled_from.map(time::rfc3339) {
        warning += &format!(". If every sender has refilled it back to {from}, you can use that time instead");
    }
    warning
}

fn describe_stream_head(plan: &ReplayPlan) -> Option<String> {
    let problem = match (plan.may_lack_history, plan.is_expiring) {
        (true, _) => {
            "the stream has removed messages that may be later than --from, and a replay cannot bring back their \
             effects; unless they were erased,"
        }
        (false, true) => {
            "the stream's limits are about to remove selected events, whose effects a replay could not bring back; \
             raise the limits first, or"
        }
        (false, false) => return None,
    };
    let from = time::rfc3339(plan.safe_from);
    Some(format!("{problem} use --from {from} and remove only the effects of the events since then"))
}

fn describe_repeat(handler: &HandlerForecast) -> Option<String> {
    let effect = match handler.side_effect? {
        SideEffect::Emits => "may emit its events again, with the same default ids, by which receivers skip them",
        SideEffect::Stores => "stores the events again, and the application will process them again",
        SideEffect::Posts => "posts the events again, with the same webhook-id, by which the application may skip them",
    };
    Some(format!("the handler of {:?} {effect}", handler.event_type))
}

/// Names the sources if there are several.
fn describe_sources(sources: &[SourceForecast], events: u64) -> Option<String> {
    let describe = |SourceForecast { source, tenant, events }: &SourceForecast| match tenant {
        Some(tenant) => format!("{events} from {source:?} (tenant {tenant:?})"),
        None => format!("{events} from {source:?}"),
    };
    let mut parts = Vec::from_iter(sources.iter().map(describe));
    let others = events - sources.iter().map(|source| source.events).sum::<u64>();
    if others > 0 {
        parts.push(format!("{others} from others"));
    }
    (parts.len() > 1).then(|| format!("sources: {}", parts.join(", ")))
}

fn describe_skipped(SkipCounts { applied, no_handler, discarded, classic, expired }: SkipCounts) -> Option<String> {
    let reasons = [
        (applied, "already applied (see --again)"),
        (no_handler, "without a handler or skipped as our own"),
        (discarded, "discarded"),
        (classic, "recorded by another program"),
        (expired, "with expired records"),
    ];
    let present = reasons.iter().filter(|(events, _)| *events > 0);
    let parts = Vec::from_iter(present.map(|(events, reason)| format!("{events} {reason}")));
    (!parts.is_empty()).then(|| format!("left out: {}", parts.join(", ")))
}

impl Report for ReplayReport {
    fn text(&self, out: &mut Output) {
        let Forecast { events, handlers, sources, dead_letters, waiting_events, skipped, .. } = &self.forecast;
        let rows = handlers.iter().map(|handler| {
            let also = match handler.side_effect {
                None => "",
                Some(SideEffect::Emits) => "emits events",
                Some(SideEffect::Stores) => "stores the events",
                Some(SideEffect::Posts) => "posts the events",
            };
            cells![handler.events, format!("{} ({})", handler.apply, handler.event_type), also]
        });
        if !handlers.is_empty() {
            out.table(&Listing::of(["events", "handler", "side effect"], rows));
        }
        out.lines(describe_sources(sources, *events));
        out.lines(self.from.iter().map(|from| {
            format!(
                "from: {from}, by each event's own time, or the time at which the stream stored it if that is earlier"
            )
        }));
        out.lines(describe_skipped(*skipped));
        let mut amount = count(*events, "event");
        let stored = [(*dead_letters, "dead letter"), (*waiting_events, "waiting event")];
        let stored = Vec::from_iter(stored.into_iter().filter(|(n, _)| *n > 0).map(|(n, noun)| count(n, noun)));
        if !stored.is_empty() {
            amount += &format!(", including {}", stored.join(" and "));
        }
        out.line(match (&self.replay, self.dry_run) {
            (Some(_), _) => format!("the daemon will replay {amount}; `{}` shows the progress", suggest!(Status)),
            (None, true) => format!("would replay {amount}; dry run, nothing was changed"),
            (None, false) => "nothing to replay".into(),
        });
        out.lines(self.command.iter().map(|command| format!("to replay this selection, run: {command}")));
        out.notes(self.warnings.iter().map(|warning| format!("warning: {warning}")));
    }
}

#[derive(Serialize)]
pub(super) struct CancelReport {
    pub inbox: String,
    pub dry_run: bool,
    /// Whether there was a replay to end.
    pub cancelled: bool,
    pub replay: Option<ReplayStatus>,
}

impl Report for CancelReport {
    fn text(&self, out: &mut Output) {
        let inbox = &self.inbox;
        let Some(ReplayStatus { selection, replayed_seq, end_seq, events, .. }) = &self.replay else {
            return out.line(format!("{inbox}: there is no replay"));
        };
        let action = if self.dry_run { "would cancel" } else { "cancelled" };
        let events = count(*events, "event");
        out.line(format!(
            "{inbox}: {action} the replay of {selection} after {events}, at sequence {replayed_seq} of {end_seq}"
        ));
        out.note("the other events need another replay; if you have removed old effects, repeat the whole repair");
    }
}
