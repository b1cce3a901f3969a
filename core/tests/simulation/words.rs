//! Formats the publisher's inputs and effects compactly for the trace.

use outboxd_core::event::Seq;
use outboxd_core::outbox::lease::{Fenced, Grant, SettleRequest, ranges};
use outboxd_core::outbox::rows::{Found, Numbered};
use outboxd_core::relay::decide::Verdict;
use outboxd_core::relay::machine::{Effect, Input};
use outboxd_core::relay::stream::{Report, Shipment, Sought};
use outboxd_core::sqlite::error::Result;

fn seqs<'a>(found: impl IntoIterator<Item = &'a Found>) -> String {
    ranges(&found.into_iter().map(|found| found.event.seq).collect::<Vec<Seq>>())
}

fn grants(grants: Option<&[Grant]>) -> String {
    let Some(grants) = grants else { return "none: publishing is paused".into() };
    let format_grant = |grant: &Grant| format!("lease {} of {}", grant.token, ranges(&grant.seqs));
    grants.iter().map(format_grant).collect::<Vec<_>>().join(", ")
}

fn answer<T>(result: &Result<Fenced<T>>, format_value: impl FnOnce(&T) -> String) -> String {
    match result {
        Ok(Fenced::Applied(value)) => format_value(value),
        Ok(Fenced::Lost) => "lost".into(),
        Err(error) => error.to_string(),
    }
}

pub(crate) fn heard(input: &Input) -> String {
    match input {
        Input::Read(result) => answer(result, |set| {
            let numbered = set.rows.iter().map(|row| match row {
                Numbered::Pending(found) => found.event.seq.to_string(),
                Numbered::Gone => "gone".into(),
                Numbered::Later => "later".into(),
            });
            let again = set
                .again
                .iter()
                .map(|entry| format!("{} has {} blocked {}", entry.key, ranges(&entry.seqs), entry.held));
            let ahead = set.ahead.as_ref().map(|ahead| seqs(&ahead.rows));
            format!(
                "read: by seq {:?}, reread {:?}, ahead {ahead:?}",
                numbered.collect::<Vec<_>>(),
                again.collect::<Vec<_>>()
            )
        }),
        Input::Taken(result) => {
            let text = answer(result, |set| {
                format!("rows {}, {}", seqs(&set.ahead.rows), grants(set.grant.as_ref().map(std::slice::from_ref)))
            });
            format!("taken: {text}")
        }
        Input::Leased(result) => format!("leased: {}", answer(result, |set| grants(set.as_deref()))),
        Input::Settled(result) => format!("recorded: {}", answer(result, |rows| format!("{rows} rows"))),
        Input::Reports(reports) => {
            let format_one = |report: &Report| format!("request {} {:?}", report.ticket, report.outcome);
            reports.iter().map(format_one).collect::<Vec<_>>().join(", ")
        }
        Input::Found(_, Ok(found)) => format!("lookup result {:?}", found.places),
        Input::Adopt(settings) => format!("reconfigure {} hold {}", settings.template, settings.hold),
        other => format!("{other:?}"),
    }
}

fn settlement(request: &SettleRequest) -> String {
    let updates = request.settlements.iter().map(|update| match &update.verdict {
        Verdict::Published { stream_seq, .. } => format!("{} published at {stream_seq}", update.seq),
        Verdict::RetryAt { available_at, .. } => format!("{} retry at {available_at}", update.seq),
        Verdict::Failed { reason } => format!("{} failed: {reason}", update.seq),
    });
    let unknown = request.unknown.iter().map(|event| format!("{} in doubt above {}", event.seq, event.floor));
    let finished = request.finished.iter().map(|token| format!("lease {token} finished"));
    updates.chain(unknown).chain(finished).collect::<Vec<_>>().join(", ")
}

pub(crate) fn done(effect: &Effect) -> String {
    match effect {
        Effect::Read(job) => {
            format!("read: by seq {:?}, reread {:?}, after {:?}", job.numbers, job.stale, job.after)
        }
        Effect::Take(job) => format!("read and lease after {}", job.after),
        Effect::Join(job) => format!("read rows of open lease {} after {}", job.token, job.after),
        Effect::Lease(job) => {
            let format_one = |request: &outboxd_core::outbox::lease::LeaseRequest| {
                format!("{} above {}", ranges(&request.seqs), request.floor)
            };
            format!("lease {}", job.requests.iter().map(format_one).collect::<Vec<_>>().join(", "))
        }
        Effect::Settle(job) => format!("record: {}", settlement(&job.request)),
        Effect::Ship { shipments: requests, .. } => {
            let format_one = |request: &Shipment| {
                let ids: Vec<&str> = request.messages.iter().map(|message| message.head.msg_id()).collect();
                format!("request {} {ids:?}", request.ticket)
            };
            format!("publish {}", requests.iter().map(format_one).collect::<Vec<_>>().join(", "))
        }
        Effect::LookUp { sought: lookups, .. } => {
            let format_one =
                |lookup: &Sought| format!("{} above {} on {:?}", lookup.msg_id, lookup.floor, lookup.subjects);
            format!("look up {}", lookups.iter().map(format_one).collect::<Vec<_>>().join(", "))
        }
        other => format!("{other:?}"),
    }
}
