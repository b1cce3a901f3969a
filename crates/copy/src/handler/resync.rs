//! The copy's side of a [resync](crate::resync), up to the arrival of its last row.
//!
//! The first marker begins a new *generation*, and every later event stamps its row with it. Once all rows have arrived,
//! a row of an earlier generation is one that the source does not have, and the [sweep](super::sweep) removes it.

use rusqlite::Transaction;
use serde::de::DeserializeOwned;

use super::arrival::Arrival;
use super::divergence::Divergence;
use super::relay::Path;
use super::session::Effect;
use super::state::{CopiedTable, Phase, Resync, Shape, WRITE};
use super::{binding, routing, sweep};
use outboxd_capture::markers::{End, STARTED, Start};
use outboxd_event::Millis;
use outboxd_event::headers::RESYNC;
use outboxd_event::inbound::identity::{EventBody, InboundEvent};
use outboxd_inbox::handlers::enforcement::Enforcement;
use outboxd_inbox::handlers::{Handler, HandlerContext, HandlerError};
use outboxd_inbox::types::{Disposition, TableTarget};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// Applies the markers for the handler of their rows. A marker does not wait for its table, because rows could then be
/// applied before it.
#[derive(Debug)]
pub(crate) struct MarkerHandler(pub(crate) TableTarget);

impl Handler for MarkerHandler {
    /// A tenant's first marker can move the rows of an earlier tenant.
    fn enforcement(&self) -> Enforcement {
        Enforcement { foreign_keys: false, triggers: self.0.fires_triggers }
    }

    fn apply(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        context: &HandlerContext<'_>,
    ) -> std::result::Result<Disposition, HandlerError> {
        let arrival = Arrival::new(tx, event, context, &self.0, event.aggregate_id.as_deref())?;
        let id =
            arrival.header(RESYNC).ok_or_else(|| HandlerError::Failed(format!("the marker has no {RESYNC} header")))?;
        let open = |name: &str| -> std::result::Result<_, HandlerError> {
            binding::check(&arrival, name, Path::of(event, context, name))?;
            let table = routing::find_table(&arrival, name)?;
            let name = table.as_ref().map(|table| &*table.name).or(self.0.table.as_deref()).unwrap_or(name);
            arrival.open(name)
        };
        let is_current = if event.event_type == STARTED {
            let marker: Start = data(event)?;
            start(&arrival, &*open(&marker.table)?, id, marker)?
        } else {
            let marker: End = data(event)?;
            end(&arrival, &*open(&marker.table)?, id, marker)?
        };
        arrival.session.invalidate();
        Ok(if is_current { Disposition::Applied } else { Disposition::Stale })
    }
}

fn data<T: DeserializeOwned>(event: &InboundEvent<'_>) -> std::result::Result<T, HandlerError> {
    let data = if let EventBody::Json { data: Some(data), .. } = &event.body { data } else { "null" };
    serde_json::from_str(data)
        .map_err(|error| HandlerError::Failed(format!("the marker of a resync is invalid: {error}")))
}

/// Begins a resync, and returns false if it is replayed or superseded.
fn start(arrival: &Arrival<'_>, copy: &CopiedTable, id: &str, marker: Start) -> Result<bool> {
    const BEGIN: &str =
        "UPDATE outboxd_copy_tables SET generation = generation + 1, arrived = 0, is_recent = ?2 WHERE id = ?1";
    let Arrival { tx, context, .. } = *arrival;
    let version = arrival.event.aggregate_version.unwrap_or(0);
    let at = arrival.at.unwrap_or(0);
    let is_superseded = copy.resync.as_ref().is_some_and(|latest| version <= latest.version && at <= latest.at);
    if is_superseded || arrival.is_replay() {
        return Ok(false);
    }
    let Start { key, columns, .. } = marker;
    if copy.shape.as_ref().is_none_or(|shape| shape.at <= at) {
        copy.set_shape(tx, &Shape::new(key.clone(), columns, at), &[])?;
    }
    let precedes_gap = matches!(copy.divergence, Some(Divergence::StreamGap { until: Some(until) }) if at < until);
    tx.execute_cached(BEGIN, (copy.id, precedes_gap)).step(WRITE)?;
    let stream_seq = context.message.stream_seq;
    let resync =
        Resync { id: id.into(), version, at, stream_seq, seq: arrival.seq(), key, end: None, phase: Phase::Receiving };
    copy.set_resync(tx, &resync, context.now)?;
    Ok(true)
}

/// Records how many rows to expect, and returns false if the marker is not that of the current resync.
fn end(arrival: &Arrival<'_>, copy: &CopiedTable, id: &str, marker: End) -> Result<bool> {
    let Some(resync) = receiving(copy, id) else {
        report_missing_start(arrival, copy, id)?;
        return Ok(false);
    };
    copy.set_resync(arrival.tx, &Resync { end: Some(marker), ..resync.clone() }, arrival.context.now)?;
    arrival.session.push(Effect::Arrived { copy: copy.id, generation: copy.generation, rows: 0 });
    Ok(true)
}

fn receiving<'a>(copy: &'a CopiedTable, id: &str) -> Option<&'a Resync> {
    copy.resync.as_ref().filter(|resync| resync.id == id && resync.phase == Phase::Receiving)
}

/// Reports an event of the resync `id` if that is a later one than the copy knows.
fn report_missing_start(arrival: &Arrival<'_>, copy: &CopiedTable, id: &str) -> Result<()> {
    let is_known = copy.resync.as_ref().is_some_and(|latest| latest.id == id || arrival.at <= Some(latest.at));
    if is_known || arrival.is_replay() { Ok(()) } else { arrival.diverge(copy, Divergence::ResyncWithoutStart) }
}

/// Counts an applied event of the resync `id`.
pub(super) fn note_row(arrival: &Arrival<'_>, copy: &CopiedTable, id: &str) -> Result<()> {
    if receiving(copy, id).is_none() {
        return report_missing_start(arrival, copy, id);
    }
    arrival.session.push(Effect::Arrived { copy: copy.id, generation: copy.generation, rows: 1 });
    Ok(())
}

/// Notes a stale event of the resync `id`, whose row has had no event since that began.
pub(super) fn note_overtaken_row(arrival: &Arrival<'_>, copy: &CopiedTable, id: &str) -> Result<()> {
    if receiving(copy, id).is_some() {
        copy.abandon_resync(arrival.tx)?;
        arrival.session.invalidate();
        arrival.session.diverge(arrival.tx, copy, Divergence::ResyncOvertaken)?;
    }
    Ok(())
}

/// Adds to the rows that have arrived in one generation of a table. When all have, `inbox` begins to sweep.
pub(super) fn count_arrivals(
    tx: &Transaction<'_>,
    inbox: &str,
    (id, generation): (i64, i64),
    rows: i64,
    now: Millis,
) -> Result<()> {
    const ADD: &str = "UPDATE outboxd_copy_tables SET arrived = arrived + ?3, active_at = ?4
        WHERE id = ?1 AND generation = ?2 AND active_at IS NOT NULL";
    tx.execute_cached(ADD, (id, generation, rows, now)).step(WRITE)?;
    let Some(copy) = CopiedTable::get(tx, id)? else { return Ok(()) };
    let is_complete = |resync: &Resync| {
        resync.phase == Phase::Receiving && resync.end.as_ref().is_some_and(|end| end.rows <= copy.arrived)
    };
    if let Some(resync) = copy.resync.clone().filter(is_complete) {
        copy.set_resync(tx, &Resync { phase: Phase::Sweeping, ..resync }, now)?;
        sweep::schedule(tx, inbox, &copy)?;
    }
    Ok(())
}
