//! Finds the problems in the [`Facts`] of a daemon or of a tenant.

use super::catalog::Check;
use super::catalog::ProblemKind::{self, *};
use super::description::Description;
use super::facts::{Facts, TenantFacts, WebhookFacts};
use super::{capture, database, disks, inbox, outbox, tenants, webhooks};
use crate::status::document::{DurableStatus, Status, TenantProblem, TenantsStatus, WebhookStatus};
use crate::telemetry::shared_status::{
    CaptureLog, ConsumerState, ConsumerStatus, DaemonState, LastReload, RelayRole, WebhookState,
};
use outboxd_capture::external::admin::report::TableVerification;
use outboxd_tenants::types::Condition;

/// An event is late if it has been due for longer than this while nothing prevents publishing.
pub(crate) const LATE_SECONDS: f64 = 60.0;

/// A write lock is reported after the first of these times. After the second it is no ordinary transaction.
const LOCKED_SECONDS: f64 = 1.0;
const LOCKED_LONG_SECONDS: f64 = 30.0;

/// Warn if the disk will be full within this time, which is long enough to cover a weekend.
const DISK_WARNING_SECONDS: f64 = 3.0 * 86_400.0;

/// The size at which a tenant's WAL is a problem. The total size is the same for one large WAL and many small ones.
const LARGE_WAL_BYTES: u64 = 256 << 20;

/// The number of unread rows at which a change log is reported.
const LONG_LOG_ROWS: u64 = 100_000;

/// The delay at which a read-only capture is reported. A round over ten million rows takes less.
const LONG_DELAY_SECONDS: f64 = 300.0;

/// How long the first attempt to connect may take before it counts as an outage.
pub(crate) const STARTUP_SECONDS: f64 = 10.0;

/// Something that is wrong.
pub(in crate::status) struct Problem<'a> {
    kind: ProblemKind,
    /// How `doctor` reports the problem.
    pub(super) check: Check,
    describe: Box<dyn Fn() -> Description + 'a>,
}

impl Problem<'_> {
    pub(in crate::status) fn kind(&self) -> ProblemKind {
        self.kind
    }

    /// Returns what each view says. Suggested commands are those for the current target.
    pub(in crate::status) fn describe(&self) -> Description {
        (self.describe)()
    }
}

/// The problems found so far.
#[derive(Default)]
struct Found<'a>(Vec<Problem<'a>>);

impl<'a> Found<'a> {
    fn add(&mut self, kind: ProblemKind, describe: impl Fn() -> Description + 'a) {
        self.add_with_check(kind, kind.policy().doctor, describe);
    }

    fn add_with_check(&mut self, kind: ProblemKind, check: Check, describe: impl Fn() -> Description + 'a) {
        self.0.push(Problem { kind, check, describe: Box::new(describe) });
    }

    fn add_if<T: Copy + 'a>(&mut self, kind: ProblemKind, fact: Option<T>, describe: impl Fn(T) -> Description + 'a) {
        if let Some(fact) = fact {
            self.add(kind, move || describe(fact));
        }
    }
}

/// Returns all problems. Those that stop everything come before partial ones.
///
/// It runs for every tenant in every status, and therefore builds no text.
pub(in crate::status) fn find<'a>(facts: &'a Facts<'a>) -> Vec<Problem<'a>> {
    let mut found = Found::default();
    find_in_database(facts, &mut found);
    if let Some(status) = facts.status {
        find_in_daemon(status, &mut found);
    }
    if let Some(tenant) = &facts.tenant {
        find_in_tenant(tenant, &mut found);
    }
    find_in_outbox(facts, &mut found);
    find_in_captures(facts, &mut found);
    if let Some(status) = facts.status {
        let other_relay = present(&status.relay.twin).filter(|_| facts.problems.source_taken.is_empty());
        found.add_if(SourceShared, other_relay, outbox::source_shared);
        find_in_inbox(status, &mut found);
    }
    if facts.parked.aggregates > 0 {
        found.add(Parked, || outbox::parked(&facts.parked));
    }
    if let Some(Status { inbox, config, copy, pid, .. }) = facts.status {
        if inbox.counts.dead > 0 {
            found.add(DeadLetters, || inbox::dead_letters(inbox.counts));
        }
        // A resync makes up for what a copy has missed.
        if inbox.counts.missed > 0 && copy.as_ref().is_none_or(|copy| copy.has_diverged()) {
            found.add(InboxMissed, || inbox::missed(inbox.counts.missed));
        }
        if config.last_reload == LastReload::Rejected {
            found.add(ReloadRejected, || database::reload_rejected(config, *pid));
        }
    }
    if let Some(copy) = facts.status.and_then(|status| status.copy.as_deref()) {
        if copy.has_diverged() {
            found.add(CopyDiverged, || inbox::copy_diverged(copy));
        }
        found.add_if(CopySourcesMixed, any(&copy.conflicts), inbox::copy_sources_mixed);
    }
    for webhook in &facts.webhooks {
        find_in_webhook(webhook, facts, &mut found);
    }
    if let Some(status) = facts.status.filter(|_| facts.can_write() && facts.may_be_late()) {
        for WebhookStatus { name, state, backlog, retries, .. } in &status.webhooks {
            let seconds = backlog.oldest_pending_age_seconds;
            if *state == WebhookState::Active && seconds > LATE_SECONDS {
                found.add(WebhookLate, move || webhooks::late(name, seconds, retries.as_ref()));
            }
        }
    }
    found.0
}

fn present(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn any<T>(items: &[T]) -> Option<&[T]> {
    Some(items).filter(|items| !items.is_empty())
}

impl Facts<'_> {
    fn can_write(&self) -> bool {
        self.locked_seconds <= LOCKED_SECONDS && self.problems.unwritable.is_empty()
    }

    /// Returns false if the only late events are those of tenants that are paused or not served.
    fn may_be_late(&self) -> bool {
        self.status.is_none_or(|Status { tenants, tenant, .. }| {
            tenants.as_ref().is_none_or(|tenants| tenants.counts.late > 0)
                && !tenant.as_ref().and_then(|tenant| tenant.problem).is_some_and(TenantProblem::is_failure)
        })
    }
}

fn find_in_database<'a>(facts: &'a Facts<'a>, found: &mut Found<'a>) {
    let Facts { problems, locked_seconds: seconds, .. } = *facts;
    for task in facts.stuck {
        found.add(Stuck, || database::stuck(task, facts.status.and_then(|status| status.pid)));
    }
    found.add_if(TablesDropped, present(&problems.dropped), database::tables_dropped);
    found.add_if(ObjectsMissing, any(facts.missing_objects), database::objects_missing);
    found.add_if(StateUnreadable, any(facts.unreadable_records), database::state_unreadable);
    match facts.status {
        Some(status) if status.state == DaemonState::Halted => found.add(Halted, || database::halted(status)),
        _ => found.add_if(Unwritable, present(&problems.unwritable), database::unwritable),
    }
    if seconds > LOCKED_SECONDS {
        let kind = if seconds > LOCKED_LONG_SECONDS { LockedLong } else { Locked };
        let path = facts.status.map_or("", |status| status.database.path.as_str());
        found.add(kind, move || database::locked(&problems.locked_by, seconds, path));
    }
    if facts.is_maintenance_unfinished {
        found.add(MaintenanceUnfinished, database::maintenance_unfinished);
    }
}

fn find_in_daemon<'a>(status: &'a Status, found: &mut Found<'a>) {
    let Status { nats, relay, database, .. } = status;
    let is_needed = nats.enabled && relay.role != RelayRole::Off && status.state != DaemonState::Halted;
    if is_needed && !nats.can_publish() && !nats.connecting {
        found.add(NatsUnavailable, || outbox::nats_unavailable(nats));
    }
    for disk in database.disks().into_iter().filter(|disk| disk.sizes().is_disk_low()) {
        let Some(free) = disk.sizes().disk_free_bytes else { continue };
        found.add(DiskLow, move || disks::low(disk, free));
    }
    found.add_if(SourceTaken, present(&database.problems.source_taken), outbox::source_taken);
    found.add_if(PathMissing, present(&database.problems.path_missing), database::path_missing);
    found.add_if(WalOrphaned, any(&database.orphaned_wals), database::wal_orphaned);
    let Some(tenants @ TenantsStatus { counts, .. }) = &status.tenants else { return };
    if counts.failed > 0 {
        let kind = if counts.failed > counts.locked { TenantsFailed } else { TenantsLocked };
        found.add(kind, || tenants::some_not_served(tenants));
    }
    if counts.degraded > 0 {
        found.add(TenantsDegraded, || tenants::some_degraded(tenants));
    }
    if counts.incomplete > 0 {
        found.add(TenantsIncomplete, || tenants::some_incomplete(tenants));
    }
    if counts.paused > 0 && !status.is_paused() {
        found.add(TenantsPaused, || tenants::some_paused(tenants));
    }
    found.add_if(TenantsPolled, present(&tenants.watch_problem), tenants::some_polled);
}

fn find_in_tenant<'a>(tenant: &'a TenantFacts<'a>, found: &mut Found<'a>) {
    let TenantFacts { name, wal_bytes, capture_options: options, .. } = *tenant;
    match tenant.condition {
        Condition::Failed(why) => found.add(TenantUnusable, || tenants::unusable(name, why)),
        Condition::Locked(why) => found.add(TenantLocked, || tenants::locked(name, why)),
        Condition::Duplicate { of } => found.add(TenantDuplicate, || tenants::duplicate(name, of)),
        Condition::Uninitialized if tenant.should_be_initialized => {
            found.add(TenantUninitialized, || tenants::uninitialized(name));
        }
        Condition::Uninitialized | Condition::Unknown | Condition::Idle | Condition::Waiting | Condition::Active => {}
    }
    found.add_if(TenantSchema, any(tenant.warnings), |warnings| tenants::schema(name, warnings));
    if wal_bytes > LARGE_WAL_BYTES {
        found.add(TenantWalLarge, move || tenants::wal_large(name, wal_bytes));
    }
    found.add_if(TenantUncaptured, any(tenant.missing_captures), |tables| tenants::uncaptured(name, tables, options));
}

fn find_in_outbox<'a>(facts: &'a Facts<'a>, found: &mut Found<'a>) {
    let problems = facts.problems;
    // The tenants share a connection, whose state does not show that one of them has to wait.
    let is_connection_usable = facts.status.is_none_or(|status| status.nats.can_publish());
    if is_connection_usable && facts.outbox.pending > 0 {
        found.add_if(NatsUnavailable, present(&problems.relay_blocked), outbox::relay_blocked);
    }
    find_delay(facts, found);
    // Without a stream, the outbox's failed events are those of the webhooks.
    let is_summary = !facts.has_stream && facts.webhooks.iter().any(|webhook| webhook.backlog.failed > 0);
    if facts.outbox.failed > 0 && !is_summary {
        found.add(EventsFailed, || outbox::events_failed(facts.outbox));
    }
    let retries = facts.retries.filter(|retries| retries.lasting && facts.paused_until.is_none());
    found.add_if(EventsRetrying, retries, outbox::events_retrying);
    if facts.status.is_some_and(|status| status.state == DaemonState::Maintenance) {
        found.add(Maintenance, database::maintenance);
    }
    found.add_if(Paused, facts.paused_until, outbox::paused);
    if let Some(Status { database, .. }) = facts.status {
        for disk in database.disks() {
            let full_in = database.full_in(disk).filter(|left| *left < DISK_WARNING_SECONDS);
            found.add_if(DiskFilling, full_in, move |seconds| disks::filling(disk, seconds));
        }
    }
    let lost = present(&problems.stream_lost);
    found.add_if(StreamLostEvents, lost, |why| outbox::stream_lost_events(why, problems.stream_loss_kind()));
    found.add_if(StreamUnchecked, present(&problems.stream_unchecked), outbox::stream_unchecked);
    found.add_if(ErasedMessagesReturned, problems.erased_messages_returned.as_ref(), outbox::erased_messages_returned);
    found.add_if(WalKept, present(&problems.wal_kept), database::wal_kept);
}

fn find_delay<'a>(facts: &'a Facts<'a>, found: &mut Found<'a>) {
    let counts = facts.outbox;
    let Some(Status { state, relay, nats, .. }) = facts.status else {
        // The daemon's state is the same for all tenants, so their list leaves the cause to `status`.
        let webhooks = facts.webhooks.iter().filter(|webhook| webhook.is_configured && webhook.paused_until.is_none());
        let stream = if facts.has_stream { counts.oldest_pending_age_seconds } else { 0.0 };
        let seconds = webhooks.map(|webhook| webhook.backlog.oldest_pending_age_seconds).fold(stream, f64::max);
        if seconds > LATE_SECONDS && facts.paused_until.is_none() {
            found.add(Overdue, move || outbox::overdue(counts.pending, seconds));
        }
        return;
    };
    let seconds = counts.oldest_pending_age_seconds;
    if seconds <= LATE_SECONDS || *state != DaemonState::Running || !facts.may_be_late() {
        return;
    }
    let is_unhindered = nats.can_publish() && facts.can_write() && facts.parked.aggregates == 0;
    match relay.role {
        RelayRole::Off => found.add(RelayDisabled, move || outbox::relay_disabled(seconds)),
        RelayRole::Active if is_unhindered => found.add(Late, move || outbox::late(counts, relay)),
        _ => found.add(Overdue, move || outbox::overdue(counts.pending, seconds)),
    }
}

fn find_in_captures<'a>(facts: &'a Facts<'a>, found: &mut Found<'a>) {
    let Facts { problems, missed, .. } = *facts;
    let is_broken = !problems.uncaptured.is_empty();
    let describes_missed = is_broken && !problems.omits_missed_changes;
    if is_broken {
        let described = if describes_missed { missed } else { &[] };
        // `doctor` finds a broken capture by itself, but not the changes that the capture has missed.
        let check = Check { is_probed: described.is_empty(), ..ChangesUncaptured.policy().doctor };
        found.add_with_check(ChangesUncaptured, check, || capture::changes_uncaptured(problems, described));
    }
    if !describes_missed {
        found.add_if(ChangesMissed, any(missed), capture::changes_missed);
    }
    found.add_if(ErasedRowsReturned, any(facts.erased_rows), capture::erased_rows_returned);
    let log = facts.status.and_then(|status| status.capture.log.as_ref());
    if let Some(log) = log {
        find_in_capture_log(log, found);
    }
    if facts.skipped.iter().any(|table| table.is_problem) {
        found.add(TablesSkipped, || capture::tables_skipped(facts.skipped));
    }
    if let Some(external) = facts.status.and_then(|status| status.capture.external.as_deref()) {
        if external.verified.iter().any(TableVerification::has_problem) {
            found.add(TablesUnverified, || capture::tables_unverified(&external.verified));
        }
        found.add_if(ReceiversAhead, any(&external.receivers_ahead), capture::receivers_ahead);
        found.add_if(ErasedRowsReturned, any(&external.erased_rows_returned), capture::erased_rows_returned);
        let rejecting = external.emit_table.as_ref().filter(|table| table.rejected > 0);
        found.add_if(EmitRejected, rejecting, capture::emit_rejected);
        if log.is_some_and(|log| log.is_stranded) {
            found.add(EventsStranded, || capture::events_stranded(&external.database));
        }
    }
    if facts.is_resync_due {
        found.add(ResyncDue, capture::resync_due);
    }
    if !problems.capture_drift.is_empty() {
        found.add(CaptureOutdated, || capture::outdated(problems));
    }
}

fn find_in_capture_log<'a>(log: &'a CaptureLog, found: &mut Found<'a>) {
    found.add_if(CaptureStopped, present(&log.problem), capture::stopped);
    if log.unread >= LONG_LOG_ROWS {
        found.add(CaptureBehind, || capture::behind(log.unread));
    }
    found.add_if(CaptureWriteOverdue, present(&log.overdue_write), capture::write_overdue);
    if let Some(seconds @ LONG_DELAY_SECONDS..) = log.delay_seconds() {
        found.add(CaptureDelayed, move || capture::delayed(seconds, log));
    }
    if log.has_unused_triggers {
        found.add(TriggersUnused, capture::triggers_unused);
    }
    if log.has_ignored_events {
        found.add(EmitIgnored, capture::emit_ignored);
    }
}

fn find_in_inbox<'a>(status: &'a Status, found: &mut Found<'a>) {
    let Status { inbox, nats, relay, .. } = status;
    let is_starting = status.uptime_seconds < STARTUP_SECONDS;
    let is_interrupted = inbox.durables.iter().any(|durable| match durable.consumer.state {
        ConsumerState::Pulling | ConsumerState::Standby | ConsumerState::Refused => false,
        ConsumerState::Failing => true,
        ConsumerState::Starting | ConsumerState::Waiting => !is_starting,
        ConsumerState::Unknown => {
            !durable.consumer.reason.is_empty() && !is_starting && relay.role != RelayRole::Standby
        }
    });
    for DurableStatus { counts, consumer } in &inbox.durables {
        if consumer.state == ConsumerState::Refused {
            found.add(InboxRefused, || inbox::refused(&counts.durable, &consumer.reason));
        }
    }
    // An outage of NATS is not reported a second time.
    if is_interrupted && (nats.connected || relay.role == RelayRole::Off) {
        found.add(InboxDisconnected, || inbox::disconnected(&inbox.reason));
    }
    for durable in &inbox.durables {
        let events = inbox.waiting_events_of(&durable.consumer);
        let is_only_held = events == 0 && durable.consumer.waiting > 0 && durable.counts.inbox.dead > 0;
        let describe = move |reason| match is_only_held {
            true => inbox::held(&durable.counts.durable, reason),
            false => inbox::waiting(events, Some(&durable.counts.durable), reason),
        };
        if durable.consumer.full {
            found.add(InboxFull, || inbox::full(&durable.counts.durable, &durable.consumer.trouble));
        } else {
            found.add_if(InboxWaiting, present(&durable.consumer.trouble), describe);
        }
        found.add_if(StreamUnchecked, present(&durable.consumer.stream_unchecked), outbox::stream_unchecked);
        // A daemon that has a consumer for the durable continues the replay, and so does the next one to start.
        let is_unused = status.pid.is_some() && durable.consumer == ConsumerStatus::default();
        let stopped = durable.counts.replay.as_ref().filter(|replay| is_unused || !replay.interrupted.is_empty());
        found.add_if(InboxReplayStopped, stopped, |replay| inbox::replay_stopped(&durable.counts.durable, replay));
    }
    // Without a running consumer, the database still shows whether events wait for their handler.
    if inbox.durables.iter().all(|durable| durable.consumer.trouble.is_empty()) {
        let describe = |reason| inbox::waiting(inbox.waiting.events, None, reason);
        found.add_if(InboxWaiting, present(&inbox.waiting.reason), describe);
    }
}

fn find_in_webhook<'a>(webhook: &'a WebhookFacts<'a>, facts: &Facts<'_>, found: &mut Found<'a>) {
    let WebhookFacts { name, backlog, .. } = *webhook;
    if !webhook.is_configured {
        return found.add(WebhookRemoved, move || webhooks::removed(name, backlog));
    }
    let outage = webhook.status.filter(|status| status.state == WebhookState::Outage);
    let retries = webhook.retries.filter(|retries| retries.lasting && facts.paused_until.is_none());
    let is_rejecting = webhook.status.is_some_and(|status| status.rejecting);
    match (outage, webhook.paused_until, present(webhook.pause_reason)) {
        (Some(status), ..) => found.add(WebhookUnavailable, || webhooks::unavailable(status)),
        (None, Some(_), Some(response)) => found.add(WebhookGone, || webhooks::gone(name, response)),
        (None, Some(until), None) => found.add(WebhookPaused, move || webhooks::paused(name, until)),
        _ if is_rejecting => found.add_if(WebhookRejecting, retries, |retries| webhooks::rejecting(name, retries)),
        _ => found.add_if(WebhookRetrying, retries, |retries| webhooks::retrying(name, retries)),
    }
    if backlog.failed > 0 {
        found.add(WebhookEventsFailed, move || webhooks::events_failed(name, backlog));
    }
}
