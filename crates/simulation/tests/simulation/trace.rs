//! Formats the publisher's inputs and effects compactly for the trace.

use outboxd_event::Seq;
use outboxd_event::jetstream::types::{LookupRequest, PublishCompletion, PublishRequest};
use outboxd_relay::publisher::state_machine::{PublisherEffect, PublisherInput};
use outboxd_store::outbox::lease::RowUpdate;
use outboxd_store::outbox::lease::{Fenced, LeaseGrant, RecordRequest, format_ranges};
use outboxd_store::outbox::rows::{PendingRow, RowLookup};
use outboxd_store::sqlite::error::Result;

fn format_seqs<'a>(found: impl IntoIterator<Item = &'a PendingRow>) -> String {
    format_ranges(&found.into_iter().map(|found| found.event.seq).collect::<Vec<Seq>>())
}

fn format_grants(grants: Option<&[LeaseGrant]>) -> String {
    let Some(grants) = grants else { return "none: publishing is paused".into() };
    let format_grant = |grant: &LeaseGrant| format!("lease {} of {}", grant.token, format_ranges(&grant.seqs));
    grants.iter().map(format_grant).collect::<Vec<_>>().join(", ")
}

fn format_result<T>(result: &Result<Fenced<T>>, format_value: impl FnOnce(&T) -> String) -> String {
    match result {
        Ok(Fenced::Applied(value)) => format_value(value),
        Ok(Fenced::Lost) => "lost".into(),
        Err(error) => error.to_string(),
    }
}

pub(crate) fn format_input(input: &PublisherInput) -> String {
    match input {
        PublisherInput::RowsRead(result) => format_result(result, |set| {
            let numbered = set.requested.iter().map(|row| match row {
                RowLookup::Pending(found) => found.event.seq.to_string(),
                RowLookup::Gone => "gone".into(),
                RowLookup::Deferred => "later".into(),
            });
            let again = set.reloaded.iter().map(|entry| {
                format!("{} has {} blocked from {:?}", entry.key, format_ranges(&entry.seqs), entry.blocked_from)
            });
            let ahead = set.ahead.as_ref().map(|ahead| format_seqs(&ahead.rows));
            format!(
                "read: by seq {:?}, reread {:?}, ahead {ahead:?}",
                numbered.collect::<Vec<_>>(),
                again.collect::<Vec<_>>()
            )
        }),
        PublisherInput::RowsReadAndLeased(result) => {
            let text = format_result(result, |set| {
                format!(
                    "rows {}, {}",
                    format_seqs(&set.ahead.rows),
                    format_grants(set.grant.as_ref().map(std::slice::from_ref))
                )
            });
            format!("taken: {text}")
        }
        PublisherInput::Leased(result) => {
            format!("leased: {}", format_result(result, |set| format_grants(set.as_deref())))
        }
        PublisherInput::ResultsRecorded(result) => {
            format!("recorded: {}", format_result(result, |rows| format!("{rows} rows")))
        }
        PublisherInput::PublishCompleted(reports) => {
            let format_one = |report: &PublishCompletion| format!("request {} {:?}", report.request_id, report.result);
            reports.iter().map(format_one).collect::<Vec<_>>().join(", ")
        }
        PublisherInput::LookupCompleted(_, Ok(found)) => format!("lookup result {:?}", found.results),
        PublisherInput::Reconfigure(settings) => {
            format!("reconfigure {} hold {}", settings.template, settings.block_on_failure)
        }
        other => format!("{other:?}"),
    }
}

fn format_updates(request: &RecordRequest) -> String {
    let updates = request.updates.iter().map(|update| match &update.update {
        RowUpdate::Published { stream_seq, .. } => format!("{} published at {stream_seq}", update.seq),
        RowUpdate::RetryAt { available_at, .. } => format!("{} retry at {available_at}", update.seq),
        RowUpdate::Failed { reason } => format!("{} failed: {reason}", update.seq),
    });
    let unknown = request.in_doubt.iter().map(|event| format!("{} in doubt above {}", event.seq, event.lower_bound));
    let finished = request.finished.iter().map(|token| format!("lease {token} finished"));
    updates.chain(unknown).chain(finished).collect::<Vec<_>>().join(", ")
}

pub(crate) fn format_effect(effect: &PublisherEffect) -> String {
    match effect {
        PublisherEffect::Read(job) => {
            format!("read: by seq {:?}, reread {:?}, after {:?}", job.seqs, job.stale, job.after)
        }
        PublisherEffect::ReadAndLease(job) => format!("read and lease after {}", job.after),
        PublisherEffect::ReadUnderOpenLease(job) => {
            format!("read rows of open lease {} after {}", job.token, job.after)
        }
        PublisherEffect::Lease(job) => {
            let format_one = |request: &outboxd_store::outbox::lease::LeaseRequest| {
                format!("{} above {}", format_ranges(&request.seqs), request.lower_bound)
            };
            format!("lease {}", job.requests.iter().map(format_one).collect::<Vec<_>>().join(", "))
        }
        PublisherEffect::RecordResults(job) => format!("record: {}", format_updates(&job.request)),
        PublisherEffect::Publish { requests, .. } => {
            let format_one = |request: &PublishRequest| {
                let ids: Vec<&str> = request.messages.iter().map(|message| message.head.msg_id()).collect();
                format!("request {} {ids:?}", request.request_id)
            };
            format!("publish {}", requests.iter().map(format_one).collect::<Vec<_>>().join(", "))
        }
        PublisherEffect::LookUp { lookups, .. } => {
            let format_one = |lookup: &LookupRequest| {
                format!("{} above {} on {:?}", lookup.msg_id, lookup.lower_bound, lookup.subjects)
            };
            format!("look up {}", lookups.iter().map(format_one).collect::<Vec<_>>().join(", "))
        }
        other => format!("{other:?}"),
    }
}
