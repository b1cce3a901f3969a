//! The output of `outboxd inbox replay`.

use serde::Serialize;

use crate::cli::render::{Listing, cells};
use crate::cli::report::{Output, Report};
use crate::config;
use crate::telemetry::humanize::count;
use outboxd_core::event::time;
use outboxd_core::inbox::commands::replay::preview::{Forecast, HandlerForecast, ReplayPlan, SideEffect};
use outboxd_core::inbox::rules::selection::Selection;
use outboxd_core::inbox::store::replay::{ReplayStatus, SkipCounts};
use outboxd_core::suggest;

#[derive(Serialize)]
pub(super) struct ReplayReport {
    /// The durable.
    inbox: String,
    dry_run: bool,
    #[serde(flatten)]
    forecast: Forecast,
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
        replay: Option<ReplayStatus>,
    ) -> Self {
        let mut warnings = warnings(selection, &plan);
        if !config.enabled {
            warnings.push("this inbox is not enabled, so nothing is replayed until it is".into());
        }
        Self { inbox: config.durable.clone(), dry_run, forecast: plan.forecast, replay, warnings }
    }
}

fn warnings(selection: &Selection, plan: &ReplayPlan) -> Vec<String> {
    let Forecast { events, handlers, .. } = &plan.forecast;
    let mut warnings = Vec::new();
    if plan.order.is_none() {
        warnings.push("the stream has no event that matches, among those that the inbox has read".into());
    }
    if !plan.unhandled_types.is_empty() {
        let types = Vec::from_iter(plan.unhandled_types.iter().map(|event_type| format!("{event_type:?}")));
        warnings.push(format!("no handler matches selected types such as {}", types.join(", ")));
    }
    for HandlerForecast { event_type, problem, .. } in handlers {
        warnings.extend(problem.iter().map(|problem| format!("the events of {event_type:?} would wait: {problem}")));
    }
    if *events > 0 {
        warnings.extend(order_warnings(selection, &plan.forecast));
    }
    if selection.is_again {
        warnings.extend(repeat_warnings(selection, plan));
    }
    warnings
}

fn order_warnings(selection: &Selection, forecast: &Forecast) -> Vec<String> {
    const PARTIAL: &str = "applying only some of an aggregate's events can bring back an old state";
    let mut warnings = Vec::new();
    if forecast.overtaken_aggregates > 0 {
        warnings.push(format!(
            "in {}, a selected event is followed by an applied event that is not replayed; {PARTIAL}. To keep the \
             order, select every type that changes the same rows, with --again",
            count(forecast.overtaken_aggregates, "aggregate")
        ));
    } else if selection.is_partial() {
        warnings.push(format!("{PARTIAL}; so far, this selection leaves out no later event that was applied"));
    }
    if forecast.unordered_aggregates > 0 {
        warnings.push(format!(
            "the stream has the events of {} out of the order of their versions, and the replay keeps that order",
            count(forecast.unordered_aggregates, "aggregate")
        ));
    }
    warnings
}

fn repeat_warnings(selection: &Selection, plan: &ReplayPlan) -> Vec<String> {
    let Forecast { events, handlers, missing_events, unprocessed_events, skipped, .. } = &plan.forecast;
    let mut warnings = Vec::new();
    if *events > 0 {
        warnings.push(
            "--again repeats the effects of applied events, and brings back data that was erased only here".into(),
        );
    }
    warnings.extend(handlers.iter().filter_map(describe_repeat));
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
    } else if plan.has_seen_loss && selection.from.is_some() {
        warnings.push("the stream has lost messages; a replay brings back only those that were refilled".into());
    }
    warnings.extend(describe_stream_head(plan));
    if skipped.classic > 0 {
        warnings.push("the events that another program has recorded are left out, so keep their effects".into());
    }
    warnings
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
        SideEffect::Emits => "may emit its events again, and receivers take one with a new id for a new event",
        SideEffect::Stores => "stores the events again, and the application will process them again",
        SideEffect::Posts => "posts the events again, with the same webhook-id, by which the application may skip them",
    };
    Some(format!("the handler of {:?} {effect}", handler.event_type))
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
        let Forecast { events, handlers, dead_letters, skipped, .. } = &self.forecast;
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
        out.lines(describe_skipped(*skipped));
        let mut amount = count(*events, "event");
        if *dead_letters > 0 {
            amount += &format!(", including {}", count(*dead_letters, "dead letter"));
        }
        out.line(match (&self.replay, self.dry_run) {
            (Some(_), _) => format!("the daemon will replay {amount}; `{}` shows the progress", suggest!(Status)),
            (None, true) => format!("would replay {amount}; dry run, nothing was changed"),
            (None, false) => "nothing to replay".into(),
        });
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
        out.note("if you have removed old effects, the tables stay incomplete until you repeat the whole repair");
    }
}
