//! Finds the problems in a [`Snapshot`].

use super::catalog::ProblemKind::{self, *};
use super::description::Description;
use super::outbox::NAMED_PARKED;
use super::{capture, database, disks, inbox, outbox, tenants, webhooks};
use crate::status::snapshot::{Durable, Origin, Scope, Snapshot, TenantFile};
use crate::status::tenant_summary::TenantsStatus;
use crate::telemetry::shared_status::{
    CaptureLog, ConsumerState, ConsumerStatus, DaemonState, LastReload, RelayRole, WebhookState,
};
use outboxd_admin::reports::statistics::WebhookCounts;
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
    /// A check of `doctor` finds the same problem by itself.
    pub(super) is_probed: bool,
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
        self.add_probed(kind, kind.policy().doctor.is_probed, describe);
    }

    fn add_probed(&mut self, kind: ProblemKind, is_probed: bool, describe: impl Fn() -> Description + 'a) {
        self.0.push(Problem { kind, is_probed, describe: Box::new(describe) });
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
pub(in crate::status) fn find<'a>(snapshot: &'a Snapshot<'a>) -> Vec<Problem<'a>> {
    let live = snapshot.database();
    let is_row = snapshot.is_row();
    let mut found = Found::default();
    find_in_database(snapshot, &mut found);
    if !is_row {
        find_in_daemon(snapshot, &mut found);
    }
    match snapshot.scope {
        Scope::Database => {}
        Scope::Tenant(tenant, _) => find_in_tenant(tenant, snapshot, &mut found),
        Scope::AllTenants(tenants) => find_in_all_tenants(tenants, snapshot, &mut found),
    }
    find_in_outbox(snapshot, &mut found);
    find_in_captures(snapshot, &mut found);
    if !is_row {
        let other_relay = live.duplicate_source_host.as_deref().filter(|_| live.problems.source_taken.is_none());
        found.add_if(SourceShared, other_relay, outbox::source_shared);
        find_in_inbox(snapshot, &mut found);
    }
    if live.parked_total() > 0 {
        let shown = if is_row { 1 } else { NAMED_PARKED };
        found.add(Parked, move || outbox::parked(live, shown));
    }
    if !is_row {
        find_leftovers(snapshot, &mut found);
    }
    find_in_webhooks(snapshot, &mut found);
    found.0
}

fn present(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

fn any<T>(items: &[T]) -> Option<&[T]> {
    Some(items).filter(|items| !items.is_empty())
}

impl Snapshot<'_> {
    fn can_write(&self) -> bool {
        self.locked_seconds() <= LOCKED_SECONDS && self.database().problems.unwritable.is_none()
    }

    /// Returns false if the only late events are those of tenants that are paused or not served.
    fn may_be_late(&self) -> bool {
        match self.scope {
            Scope::Database => true,
            Scope::Tenant(tenant, _) => {
                !matches!(tenant.condition, Condition::Failed(_) | Condition::Locked(_) | Condition::Duplicate { .. })
            }
            Scope::AllTenants(tenants) => tenants.counts.late > 0,
        }
    }
}

fn find_in_database<'a>(snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let live = snapshot.database();
    for task in snapshot.stuck {
        found.add(Stuck, || database::stuck(task, snapshot.pid()));
    }
    found.add_if(TablesDropped, any(&live.dropped_tables), database::tables_dropped);
    if let Some(damage) = &snapshot.stats.damage {
        found.add_if(ObjectsMissing, any(&damage.missing), database::objects_missing);
        found.add_if(StateUnreadable, any(&damage.unreadable), database::state_unreadable);
    }
    if snapshot.state() == DaemonState::Halted {
        found.add(Halted, || database::halted(live.last_error.as_deref(), snapshot.pid()));
    } else if let Some(why) = &live.problems.unwritable {
        // What the files show, `doctor` also meets when it opens the database.
        let is_probed = matches!(snapshot.origin, Origin::Files(_));
        found.add_probed(Unwritable, is_probed, || database::unwritable(why));
    }
    let seconds = snapshot.locked_seconds();
    if seconds > LOCKED_SECONDS {
        let kind = if seconds > LOCKED_LONG_SECONDS { LockedLong } else { Locked };
        found.add(kind, move || database::locked(live.problems.locked_by.as_deref(), seconds, &snapshot.stats.path));
    }
    if live.is_maintenance_unfinished {
        found.add(MaintenanceUnfinished, database::maintenance_unfinished);
    }
}

fn find_in_daemon<'a>(snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let live = snapshot.database();
    let nats = snapshot.nats();
    let is_needed = nats.enabled && live.relay_role != RelayRole::Off && snapshot.state() != DaemonState::Halted;
    if is_needed && !nats.can_publish() && !nats.connecting {
        found.add(NatsUnavailable, move || outbox::nats_unavailable(&nats));
    }
    for disk in snapshot.disks().into_iter().filter(|disk| disk.sizes().is_disk_low()) {
        found.add_if(DiskLow, disk.sizes().disk_free_bytes, move |free| disks::low(disk, free));
    }
    found.add_if(SourceTaken, live.problems.source_taken.as_deref(), outbox::source_taken);
    found.add_if(PathMissing, live.problems.path_missing.as_deref(), database::path_missing);
    found.add_if(WalOrphaned, any(&snapshot.stats.orphaned_wals), database::wal_orphaned);
}

fn find_in_all_tenants<'a>(tenants: &'a TenantsStatus, snapshot: &Snapshot<'a>, found: &mut Found<'a>) {
    let counts = tenants.counts;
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
    if counts.paused > 0 && snapshot.paused_until().is_none() {
        found.add(TenantsPaused, || tenants::some_paused(tenants));
    }
    found.add_if(TenantsPolled, present(&tenants.watch_problem), tenants::some_polled);
}

fn find_in_tenant<'a>(tenant: TenantFile<'a>, snapshot: &Snapshot<'a>, found: &mut Found<'a>) {
    let TenantFile { name, capture_options: options, .. } = tenant;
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
    let wal_bytes = snapshot.stats.sizes.wal_bytes;
    if wal_bytes > LARGE_WAL_BYTES {
        found.add(TenantWalLarge, move || tenants::wal_large(name, wal_bytes));
    }
    found.add_if(TenantUncaptured, any(tenant.missing_captures), |tables| tenants::uncaptured(name, tables, options));
}

fn find_in_outbox<'a>(snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let counts = &snapshot.stats.counts;
    let problems = &snapshot.database().problems;
    // The tenants share a connection, whose state does not show that one of them has to wait.
    let is_connection_usable = snapshot.is_row() || snapshot.nats().can_publish();
    if is_connection_usable && counts.outbox.pending > 0 {
        found.add_if(NatsUnavailable, problems.relay_blocked.as_deref(), outbox::relay_blocked);
    }
    if snapshot.is_row() {
        find_delay_of_row(snapshot, found);
    } else {
        find_delay(snapshot, found);
    }
    // Without a stream, the outbox's failed events are those of the webhooks.
    let is_summary = !snapshot.has_stream() && counts.webhooks.iter().any(|webhook| webhook.backlog.failed > 0);
    if counts.outbox.failed > 0 && !is_summary {
        found.add(EventsFailed, || outbox::events_failed(counts.outbox));
    }
    let retries = counts.retries.as_deref().filter(|retries| retries.lasting && snapshot.paused_until().is_none());
    found.add_if(EventsRetrying, retries, outbox::events_retrying);
    if snapshot.state() == DaemonState::Maintenance {
        found.add(Maintenance, database::maintenance);
    }
    found.add_if(Paused, snapshot.paused_until(), outbox::paused);
    if !snapshot.is_row() {
        for disk in snapshot.disks() {
            let full_in = snapshot.full_in(disk).filter(|left| *left < DISK_WARNING_SECONDS);
            found.add_if(DiskFilling, full_in, move |seconds| disks::filling(disk, seconds));
        }
    }
    found.add_if(StreamLostEvents, problems.stream_loss.as_ref(), outbox::stream_lost_events);
    found.add_if(StreamUnchecked, problems.stream_unchecked.as_deref(), outbox::stream_unchecked);
    found.add_if(ErasedMessagesReturned, problems.erased_messages_returned.as_ref(), outbox::erased_messages_returned);
    found.add_if(WalKept, problems.wal_kept.as_deref(), database::wal_kept);
}

/// The daemon's state is the same for all tenants, so their list leaves the cause to `status`.
fn find_delay_of_row<'a>(snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let counts = &snapshot.stats.counts;
    let webhooks = counts.webhooks.iter().filter(|webhook| webhook.is_configured && webhook.paused_until.is_none());
    let stream = if snapshot.has_stream() { counts.outbox.oldest_pending_age_seconds } else { 0.0 };
    let seconds = webhooks.map(|webhook| webhook.backlog.oldest_pending_age_seconds).fold(stream, f64::max);
    if seconds > LATE_SECONDS && snapshot.paused_until().is_none() {
        found.add(Overdue, move || outbox::overdue(counts.outbox.pending, seconds));
    }
}

fn find_delay<'a>(snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let live = snapshot.database();
    let counts = snapshot.stats.counts.outbox;
    let seconds = counts.oldest_pending_age_seconds;
    if seconds <= LATE_SECONDS || snapshot.state() != DaemonState::Running || !snapshot.may_be_late() {
        return;
    }
    let is_unhindered = snapshot.nats().can_publish() && snapshot.can_write() && live.parked_total() == 0;
    match live.relay_role {
        RelayRole::Off => found.add(RelayDisabled, move || outbox::relay_disabled(seconds)),
        RelayRole::Active if is_unhindered => found.add(Late, move || outbox::late(counts, live)),
        _ => found.add(Overdue, move || outbox::overdue(counts.pending, seconds)),
    }
}

fn find_in_captures<'a>(snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let live = snapshot.database();
    let captures = &snapshot.stats.captures;
    let missed = captures.missed();
    let has_missed_recently = !live.missed_changes.is_empty();
    if live.has_uncaptured_changes() {
        let described = if has_missed_recently { missed } else { &[] };
        // `doctor` finds a broken capture by itself, but not the changes that the capture has missed.
        found.add_probed(ChangesUncaptured, described.is_empty(), || capture::changes_uncaptured(live, described));
    }
    if !has_missed_recently {
        found.add_if(ChangesMissed, any(missed), capture::changes_missed);
    }
    found.add_if(ErasedRowsReturned, any(captures.erased_rows()), capture::erased_rows_returned);
    let log = live.capture_log.as_ref();
    if let Some(log) = log {
        find_in_capture_log(log, found);
    }
    if captures.skipped.iter().any(|table| table.is_problem) {
        found.add(TablesSkipped, || capture::tables_skipped(&captures.skipped));
    }
    if let Some(external) = captures.external.as_deref().filter(|_| !snapshot.is_row()) {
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
    if captures.is_resync_due {
        found.add(ResyncDue, capture::resync_due);
    }
    found.add_if(CaptureOutdated, any(&live.captures.drifted), capture::outdated);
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

fn find_in_inbox<'a>(snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let live = snapshot.database();
    let durables = snapshot.durables();
    for consumer in durables.iter().filter_map(|durable| durable.consumer) {
        if consumer.state == ConsumerState::Refused {
            found.add(InboxRefused, || inbox::refused(&consumer.durable, &consumer.reason));
        }
    }
    let is_starting = snapshot.uptime_seconds() < STARTUP_SECONDS;
    let is_interrupted = |consumer: &ConsumerStatus| match consumer.state {
        ConsumerState::Pulling | ConsumerState::Standby | ConsumerState::Refused => false,
        ConsumerState::Failing => true,
        ConsumerState::Starting | ConsumerState::Waiting => !is_starting,
        ConsumerState::Unknown => !consumer.reason.is_empty() && !is_starting && live.relay_role != RelayRole::Standby,
    };
    // An outage of NATS is not reported a second time.
    if live.inboxes.iter().any(is_interrupted) && (snapshot.nats().connected || live.relay_role == RelayRole::Off) {
        found.add(InboxDisconnected, || inbox::disconnected(&live.inbox_reason()));
    }
    for durable in durables {
        find_in_durable(durable, snapshot, found);
    }
    // Without a running consumer, the database still shows whether events wait for their handler.
    if live.inboxes.iter().all(|consumer| consumer.trouble.is_empty()) {
        let waiting = &snapshot.stats.counts.waiting;
        found.add_if(InboxWaiting, present(&waiting.reason), |reason| inbox::waiting(waiting.events, None, reason));
    }
}

fn find_in_durable<'a>(
    Durable { name, counts, consumer }: Durable<'a>,
    snapshot: &Snapshot<'a>,
    found: &mut Found<'a>,
) {
    if let Some(consumer) = consumer {
        let events = consumer.waiting_events(&snapshot.stats.counts.waiting);
        let is_only_held = events == 0 && consumer.waiting > 0 && counts.is_some_and(|counts| counts.inbox.dead > 0);
        let describe = move |reason| match is_only_held {
            true => inbox::held(name, reason),
            false => inbox::waiting(events, Some(name), reason),
        };
        if consumer.full {
            found.add(InboxFull, || inbox::full(name, &consumer.trouble));
        } else {
            found.add_if(InboxWaiting, present(&consumer.trouble), describe);
        }
        found.add_if(StreamUnchecked, present(&consumer.stream_unchecked), outbox::stream_unchecked);
    }
    // A daemon that has a consumer for the durable continues the replay, and so does the next one to start.
    let is_unused = snapshot.process().is_some() && consumer.is_none();
    let replay = counts.and_then(|counts| counts.replay.as_ref());
    let stopped = replay.filter(|replay| is_unused || !replay.interrupted.is_empty());
    found.add_if(InboxReplayStopped, stopped, |replay| inbox::replay_stopped(name, replay));
}

/// Finds what stays until an operator acts, although the daemon continues its work.
fn find_leftovers<'a>(snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let counts = snapshot.stats.counts.inbox;
    let copy = snapshot.stats.copy.as_deref();
    if counts.dead > 0 {
        found.add(DeadLetters, move || inbox::dead_letters(counts));
    }
    // A resync makes up for what a copy has missed.
    if counts.missed > 0 && copy.is_none_or(|copy| copy.has_diverged()) {
        found.add(InboxMissed, move || inbox::missed(counts.missed));
    }
    let config = snapshot.process().map(|process| &process.config);
    let rejected = config.filter(|config| config.last_reload == LastReload::Rejected);
    found.add_if(ReloadRejected, rejected, |config| database::reload_rejected(config, snapshot.pid()));
    found.add_if(CopyDiverged, copy.filter(|copy| copy.has_diverged()), inbox::copy_diverged);
    found.add_if(CopySourcesMixed, copy.and_then(|copy| any(&copy.conflicts)), inbox::copy_sources_mixed);
}

fn find_in_webhooks<'a>(snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let recorded = &snapshot.stats.counts.webhooks;
    for webhook in recorded {
        find_in_webhook(webhook, snapshot, found);
    }
    if snapshot.is_row() {
        return;
    }
    // An outage is known even if the statistics are not.
    for webhook in snapshot.unrecorded_webhooks() {
        if snapshot.webhook_state(&webhook) == WebhookState::Outage {
            found.add(WebhookUnavailable, move || webhooks::unavailable(&webhook, snapshot));
        }
    }
    if !snapshot.can_write() || !snapshot.may_be_late() {
        return;
    }
    for webhook in recorded {
        let seconds = webhook.backlog.oldest_pending_age_seconds;
        if snapshot.webhook_state(webhook) == WebhookState::Active && seconds > LATE_SECONDS {
            found.add(WebhookLate, move || webhooks::late(&webhook.name, seconds, webhook.retries.as_deref()));
        }
    }
}

fn find_in_webhook<'a>(webhook: &'a WebhookCounts, snapshot: &'a Snapshot<'a>, found: &mut Found<'a>) {
    let name = webhook.name.as_str();
    let backlog = webhook.backlog;
    if !webhook.is_configured {
        return found.add(WebhookRemoved, move || webhooks::removed(name, backlog));
    }
    // All tenants share the endpoint, so its state is not that of a row.
    let has_outage = !snapshot.is_row() && snapshot.webhook_state(webhook) == WebhookState::Outage;
    let is_rejecting = !snapshot.is_row() && snapshot.is_rejecting(webhook);
    let retries = webhook.retries.as_deref().filter(|retries| retries.lasting && snapshot.paused_until().is_none());
    match (webhook.paused_until, webhook.pause_reason.as_deref().and_then(present)) {
        _ if has_outage => found.add(WebhookUnavailable, || webhooks::unavailable(webhook, snapshot)),
        (Some(_), Some(response)) => found.add(WebhookGone, || webhooks::gone(name, response)),
        (Some(until), None) => found.add(WebhookPaused, move || webhooks::paused(name, until)),
        _ if is_rejecting => found.add_if(WebhookRejecting, retries, |retries| webhooks::rejecting(name, retries)),
        _ => found.add_if(WebhookRetrying, retries, |retries| webhooks::retrying(name, retries)),
    }
    if backlog.failed > 0 {
        found.add(WebhookEventsFailed, move || webhooks::events_failed(name, backlog));
    }
}
