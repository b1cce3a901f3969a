//! `outboxd verify` for all tenants, with one connection and one report.

use parking_lot::Mutex;
use std::time::Instant;

use super::streams::Streams;
use super::{MAX_LISTED_ROWS, Mismatch, Verification, VerifyReport};
use crate::cli::context::{self, Context};
use crate::cli::tenants::{FileUse, TenantSet};
use crate::cli::{CliError, Exit, report, time_arg};
use outboxd_setup::direct;
use outboxd_store::outbox::replay;

/// Exits with 3 if an event is missing, moved or different, or if some files cannot be verified.
pub(in crate::cli) fn verify(
    tenants: &TenantSet,
    since: Option<String>,
    repair: bool,
    as_json: bool,
) -> Result<Exit, CliError> {
    let started = Instant::now();
    let now = context::now();
    let since = since.map(|text| time_arg::parse_time(&text, now)).transpose()?;
    let streams = Mutex::new(Streams::new(tenants.context().config())?);
    let job = |context: &Context| {
        let conn = direct::open(context.database())?;
        let (total, unproven) = replay::count_published(&conn)?;
        // Files that have only used webhooks must not need a server.
        if total == 0 {
            return Ok(VerifyReport { unproven, ..VerifyReport::default() });
        }
        if !context.uses_nats() {
            return Err(super::nats_disabled(total));
        }
        Verification::new(context, &conn, &streams)?.run(&conn, (total, unproven), since, repair, now)
    };
    let mut all = VerifyReport { is_repair: repair, ..VerifyReport::default() };
    let mut mismatched = 0;
    let file_use = if repair { FileUse::Write } else { FileUse::Read };
    let mut summary = tenants.visit("verify", file_use, job, |name, report| {
        mismatched += usize::from(!report.rows.is_empty());
        all.add(&name, report);
    });
    summary.incomplete = mismatched;
    if let Some(error) = streams.lock().failure() {
        return Err(error);
    }
    let all = VerifyReport { errors: Some(summary.errors()), ..all.timed(started.elapsed()) };
    if as_json {
        return summary.finish_after(report::print(&all, true), "verified");
    }
    report::print(&all, false)?;
    summary.finish("verified")
}

impl VerifyReport {
    /// Adds the report of a tenant.
    fn add(&mut self, tenant: &str, other: Self) {
        let Self { checked, held, missing, moved, differs, expired, unproven, repaired, rows, .. } = other;
        self.checked += checked;
        self.held += held;
        self.missing += missing;
        self.moved += moved;
        self.differs += differs;
        self.expired += expired;
        self.unproven += unproven;
        self.repaired += repaired;
        self.repairable += other.repairable;
        self.missing_elsewhere += other.missing_elsewhere;
        if !rows.is_empty() {
            self.rows.extend(rows.into_iter().map(|row| Mismatch { tenant: Some(tenant.into()), ..row }));
            self.rows.sort_by(|a, b| a.tenant.cmp(&b.tenant));
            self.rows.truncate(MAX_LISTED_ROWS);
        }
    }
}
