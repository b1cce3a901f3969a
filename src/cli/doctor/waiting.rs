//! Checks for inbound events that wait in the database. It needs no running daemon.

use crate::cli::context::{self, Context};
use crate::cli::control;
use crate::cli::render::duration;
use crate::config::Config;
use crate::status::document::skipped_hint;
use crate::status::problems::LATE_SECONDS;
use crate::telemetry::humanize::count;
use outboxd_admin::maintenance::check::Finding;
use outboxd_admin::reports::diagnostics::DatabaseDiagnostics;
use outboxd_inbox::commands::browse::{self, WaitingFilter, WaitingGroup, WaitingGroups};
use outboxd_inbox::store::waiting::state::WaitCause;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::chain;
use outboxd_store::suggest;

const NAME: &str = "waiting inbound events";

/// How many groups get a finding of their own.
const GROUPS_SHOWN: usize = 5;

pub(super) fn check(context: &Context, diagnostics: &DatabaseDiagnostics) -> Vec<Finding> {
    let counts = &diagnostics.counts;
    let hint = skipped_hint(&counts.inbox, counts.waiting.events);
    let mut findings = Vec::from_iter(hint.map(|hint| Finding::ok("skipped inbound events", hint)));
    if counts.waiting.events > 0 {
        let read = |conn: &_| {
            browse::groups(conn, &control::inboxes(context, conn)?, &WaitingFilter::default(), context::now())
        };
        match direct::read(context.database(), read) {
            Ok(waiting) => findings.extend(judge(&waiting, late_seconds(context.config()))),
            Err(error) => findings.push(Finding::fail(NAME, chain(&error), suggest!(DbCheck).to_string())),
        }
    }
    findings
}

/// Returns the age at which a queued event is late. It leaves time for the slowest request, and for one before it.
fn late_seconds(config: &Config) -> f64 {
    let handlers = config.inboxes().flat_map(|inbox| &inbox.handler);
    handlers.map(|handler| 2.0 * handler.timeout.as_secs_f64()).fold(LATE_SECONDS, f64::max)
}

/// Returns what to do about a group, or `None` if waiting is normal or another group is the cause.
fn remedy(group: &WaitingGroup, late_seconds: f64) -> Option<String> {
    let first = group.first;
    match group.cause {
        WaitCause::Handler => Some(format!(
            "see `{show}` and correct the handler or the schema; retries are automatic. To discard the event, run \
             `{discard}`",
            show = suggest!(InboxShow, first),
            discard = suggest!(InboxDiscard, first)
        )),
        WaitCause::DeadLetter => {
            Some(format!("retry or discard the dead letters that `{list}` shows", list = suggest!(InboxList)))
        }
        WaitCause::Delivery | WaitCause::Due if group.age_seconds.is_some_and(|age| age > late_seconds) => {
            Some(format!(
                "see `{status}`: the inbox must be enabled and running, and the application must accept requests",
                status = suggest!(Status)
            ))
        }
        WaitCause::EarlierEvent | WaitCause::Delivery | WaitCause::Due => None,
    }
}

fn judge(WaitingGroups { events, groups }: &WaitingGroups, late_seconds: f64) -> Vec<Finding> {
    let stuck = groups.iter().filter_map(|group| Some((group, remedy(group, late_seconds)?)));
    let describe = |(group, fix): (&WaitingGroup, String)| {
        let WaitingGroup { events, event_type, handler, reason, age_seconds, .. } = group;
        let handler = handler.as_ref().map_or_else(|| "no handler".into(), |handler| format!("handler {handler}"));
        let age = age_seconds.map_or_else(String::new, |age| format!(", the oldest for {}", duration(age)));
        Finding::warn(NAME, format!("{events} of type {event_type}, {handler}{age}: {reason}"), fix)
    };
    let mut findings: Vec<Finding> = stuck.take(GROUPS_SHOWN).map(describe).collect();
    let total = count(*events, "event");
    if findings.is_empty() {
        findings.push(Finding::ok(NAME, format!("{total}, none of them stuck")));
    } else if groups.len() > findings.len() {
        let detail = format!("{total} in all, including later events of the same aggregates");
        findings.push(Finding::warn(
            NAME,
            detail,
            format!("see every reason with `{list}`", list = suggest!(InboxList)),
        ));
    }
    findings
}
