//! Builds the status from a snapshot.

use super::{
    CaptureStatus, DatabaseProblems, DatabaseStatus, DurableStatus, InboxStatus, OutboxStatus, ParkedStatus, PauseEnd,
    RelayStatus, Status, WebhookStatus, skipped_hint,
};
use crate::status::files::{Basis, FileStatus};
use crate::status::snapshot::{Durable, Origin, Scope, Snapshot};
use crate::status::{activity, problems};
use crate::telemetry::shared_status::{DaemonState, ListenerStatus};
use outboxd_admin::reports::statistics::{Damage, DurableCounts};
use outboxd_event::time;
use outboxd_relay::publisher::batch_tuner::PublishMode;
use outboxd_store::sqlite::error::chain;

/// The parked aggregates that are listed.
const PARKED: usize = 100;

impl Status {
    pub(crate) fn new(snapshot: &Snapshot<'_>) -> Self {
        snapshot.with_target(|| build(snapshot))
    }
}

fn build(snapshot: &Snapshot<'_>) -> Status {
    let stats = snapshot.stats;
    let process = snapshot.process();
    let last_error = snapshot.stats_error.map(|error| chain(error)).or_else(|| snapshot.database().last_error.clone());
    let (tenant, tenants) = match snapshot.scope {
        Scope::Database => (None, None),
        Scope::Tenant(_, summary) => (summary.cloned(), None),
        Scope::AllTenants(tenants) => (None, Some(tenants.clone())),
    };
    Status {
        state: state(snapshot),
        doing: doing(snapshot),
        last_error: last_error.unwrap_or_default(),
        version: env!("CARGO_PKG_VERSION").into(),
        host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        pid: snapshot.pid(),
        started_at: process.map(|process| time::rfc3339(process.started_at)),
        uptime_seconds: snapshot.uptime_seconds(),
        source: stats.counts.source.clone(),
        paused_until: stats.counts.paused_until.map(PauseEnd::new),
        nats: snapshot.nats(),
        outbox: outbox(snapshot),
        relay: relay(snapshot),
        webhooks: WebhookStatus::list(snapshot),
        inbox: inbox(snapshot),
        rates: snapshot.rates,
        config: process.map(|process| process.config.clone()).unwrap_or_default(),
        http: http(snapshot),
        admin: process.map(|process| process.admin.clone()).unwrap_or_default(),
        database: database(snapshot),
        capture: CaptureStatus::new(&stats.captures, snapshot.database().capture_log.as_ref()),
        copy: stats.copy.clone(),
        tenants,
        tenant,
        stuck: snapshot.stuck.iter().map(ToString::to_string).collect(),
        troubles: problems::list(snapshot),
    }
}

fn state(snapshot: &Snapshot<'_>) -> DaemonState {
    match (snapshot.state(), snapshot.origin) {
        // A maintenance says more about the daemon than the lack of a reply does.
        (DaemonState::Stopped, Origin::Files(files)) => files.silence.state,
        (state, _) => state,
    }
}

fn doing(snapshot: &Snapshot<'_>) -> String {
    match (snapshot.origin, snapshot.stats_error) {
        (Origin::Daemon(live), None) => activity::summary(live),
        (Origin::Daemon(live), Some(error)) => {
            format!("{}; statistics are unavailable: {}", activity::summary(live), chain(error))
        }
        (Origin::Files(files), _) => describe_files(files),
        (Origin::Row(_), _) => String::new(),
    }
}

fn describe_files(FileStatus { silence, basis, .. }: &FileStatus) -> String {
    let why = &silence.why;
    match basis {
        Basis::Database => format!("{why}; statistics are read from the database"),
        Basis::Tenants => format!("{why}; statistics are read from the tenants' files"),
        Basis::Maintenance(maintenance) => format!("{why}; statistics are unavailable: {maintenance}"),
        Basis::SeparateWal | Basis::Failed(_) => format!("{why}; statistics are unavailable"),
    }
}

fn http(snapshot: &Snapshot<'_>) -> ListenerStatus {
    match snapshot.origin {
        Origin::Daemon(live) => live.process.http.clone(),
        Origin::Files(files) => ListenerStatus { listen: files.http_listen.clone(), problem: String::new() },
        Origin::Row(_) => ListenerStatus::default(),
    }
}

fn outbox(snapshot: &Snapshot<'_>) -> OutboxStatus {
    let stats = snapshot.stats;
    let live = snapshot.database();
    let parked = live.parked.iter().flatten().take(PARKED).map(|parked| ParkedStatus {
        aggregate: parked.aggregate.clone(),
        since: Some(time::rfc3339(parked.since)),
        reason: parked.reason.clone(),
    });
    OutboxStatus {
        counts: stats.counts.outbox,
        published: stats.published,
        retries: stats.counts.retries.as_deref().cloned(),
        parked_aggregates: live.parked_total(),
        parked: parked.collect(),
    }
}

fn relay(snapshot: &Snapshot<'_>) -> RelayStatus {
    let live = snapshot.database();
    let path = [live.publish_mode.map(PublishMode::as_str), live.rate_limit.as_deref()];
    RelayStatus {
        role: live.relay_role,
        leased: snapshot.stats.counts.leased,
        path: Vec::from_iter(path.into_iter().flatten()).join(", "),
        rate_limit: live.rate_limit.clone(),
        is_looking_up: live.lookups > 0,
        twin: live.duplicate_source_host.clone().unwrap_or_default(),
    }
}

fn inbox(snapshot: &Snapshot<'_>) -> InboxStatus {
    let counts = &snapshot.stats.counts;
    let live = snapshot.database();
    let durable = |Durable { name, counts, consumer }: Durable<'_>| DurableStatus {
        counts: counts.cloned().unwrap_or_else(|| DurableCounts { durable: name.into(), ..DurableCounts::default() }),
        consumer: consumer.cloned().unwrap_or_default(),
    };
    InboxStatus {
        connected: live.inbox_connected(),
        reason: live.inbox_reason(),
        counts: counts.inbox,
        waiting: counts.waiting.clone(),
        hint: skipped_hint(&counts.inbox, counts.waiting.events).unwrap_or_default(),
        durables: snapshot.durables().into_iter().map(durable).collect(),
    }
}

fn database(snapshot: &Snapshot<'_>) -> DatabaseStatus {
    let stats = snapshot.stats;
    let live = snapshot.database();
    let Damage { missing, unreadable } = stats.damage.as_deref().cloned().unwrap_or_default();
    DatabaseStatus {
        path: stats.path.to_string(),
        sizes: stats.sizes,
        locked_seconds: snapshot.locked_seconds(),
        problems: DatabaseProblems::new(live),
        missing: missing.join(", "),
        unreadable_records: unreadable.iter().map(ToString::to_string).collect(),
        orphaned_wals: stats.orphaned_wals.to_vec(),
        disk_full_in_seconds: live.disk_full_in(snapshot.now),
        application: stats.application.clone(),
        application_disk_full_in_seconds: live.application_disk_full_in(snapshot.now),
    }
}

#[cfg(test)]
mod test_support {
    use super::*;
    use crate::config::Config;
    use crate::status::files::{FileReader, Silence};
    use crate::telemetry::shared_status::LiveStatus;
    use outboxd_admin::reports::statistics::DatabaseStats;

    impl Status {
        pub(crate) fn running(live: &LiveStatus, stats: &DatabaseStats, now: outboxd_event::Millis) -> Self {
            Self::new(&Snapshot::new(Origin::Daemon(live), stats, now))
        }

        pub(crate) fn stopped(stats: &DatabaseStats, http_listen: &str) -> Self {
            let mut config = Config::default();
            config.http.listen = http_listen.into();
            let reader = FileReader { config: &config, has_broker: true, silence: Silence::default(), now: 0 };
            Self::new(&Snapshot { stats, ..reader.without_statistics(Basis::Database).snapshot() })
        }
    }
}
