//! Inputs and effects in few words, for a trace that a person reads.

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
    let one = |grant: &Grant| format!("lease {} of {}", grant.token, ranges(&grant.seqs));
    grants.iter().map(one).collect::<Vec<_>>().join(", ")
}

fn answer<T>(result: &Result<Fenced<T>>, words: impl FnOnce(&T) -> String) -> String {
    match result {
        Ok(Fenced::Applied(value)) => words(value),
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
            let again = set.again.iter().map(|one| format!("{} has {} held {}", one.key, ranges(&one.seqs), one.held));
            let ahead = set.ahead.as_ref().map(|ahead| seqs(&ahead.rows));
            format!(
                "read: by number {:?}, again {:?}, ahead {ahead:?}",
                numbered.collect::<Vec<_>>(),
                again.collect::<Vec<_>>()
            )
        }),
        Input::Taken(result) => {
            let words = answer(result, |set| {
                format!("rows {}, {}", seqs(&set.ahead.rows), grants(set.grant.as_ref().map(std::slice::from_ref)))
            });
            format!("taken: {words}")
        }
        Input::Leased(result) => format!("leased: {}", answer(result, |set| grants(set.as_deref()))),
        Input::Settled(result) => format!("settled: {}", answer(result, |rows| format!("{rows} rows"))),
        Input::Reports(reports) => {
            let one = |report: &Report| format!("ticket {} {:?}", report.ticket, report.outcome);
            reports.iter().map(one).collect::<Vec<_>>().join(", ")
        }
        Input::Found(_, Ok(found)) => format!("found {:?}", found.places),
        Input::Adopt(rules) => format!("adopt {} hold {}", rules.template, rules.hold),
        other => format!("{other:?}"),
    }
}

fn settlement(request: &SettleRequest) -> String {
    let verdicts = request.settlements.iter().map(|one| match &one.verdict {
        Verdict::Published { stream_seq, .. } => format!("{} published at {stream_seq}", one.seq),
        Verdict::RetryAt { available_at, .. } => format!("{} again at {available_at}", one.seq),
        Verdict::Failed { reason } => format!("{} failed: {reason}", one.seq),
    });
    let unknown = request.unknown.iter().map(|one| format!("{} in doubt above {}", one.seq, one.floor));
    let finished = request.finished.iter().map(|token| format!("lease {token} ends"));
    verdicts.chain(unknown).chain(finished).collect::<Vec<_>>().join(", ")
}

pub(crate) fn done(effect: &Effect) -> String {
    match effect {
        Effect::Read(job) => {
            format!("read: by number {:?}, again {:?}, after {:?}", job.numbers, job.stale, job.after)
        }
        Effect::Take(job) => format!("read and lease after {}", job.after),
        Effect::Join(job) => format!("read what joins lease {} after {}", job.token, job.after),
        Effect::Lease(job) => {
            let one = |request: &outboxd_core::outbox::lease::LeaseRequest| {
                format!("{} above {}", ranges(&request.seqs), request.floor)
            };
            format!("lease {}", job.requests.iter().map(one).collect::<Vec<_>>().join(", "))
        }
        Effect::Settle(job) => format!("settle: {}", settlement(&job.request)),
        Effect::Ship { shipments, .. } => {
            let one = |shipment: &Shipment| {
                let ids: Vec<&str> = shipment.messages.iter().map(|message| message.head.msg_id()).collect();
                format!("ticket {} {ids:?}", shipment.ticket)
            };
            format!("ship {}", shipments.iter().map(one).collect::<Vec<_>>().join(", "))
        }
        Effect::LookUp { sought, .. } => {
            let one = |sought: &Sought| format!("{} above {} on {:?}", sought.msg_id, sought.floor, sought.subjects);
            format!("look for {}", sought.iter().map(one).collect::<Vec<_>>().join(", "))
        }
        other => format!("{other:?}"),
    }
}
