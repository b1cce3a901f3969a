//! Detects another relay that publishes under the same source name, as happens when a machine or database is cloned.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use crate::nats::JetStream;
use crate::nats::publish::duplicate_source::{self, Announcement};
use crate::telemetry::shared_status::{RelayRole, SharedDatabaseStatus};

/// Spawns a task that records the other relay's host in the shared status until `stop` is cancelled.
pub(super) fn spawn(
    broker: Arc<JetStream>,
    source: String,
    shared_status: SharedDatabaseStatus,
    stop: CancellationToken,
) {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let identity = Announcement { instance: uuid::Uuid::now_v7().to_string(), host };
    tokio::spawn(async move {
        let is_active = || shared_status.snapshot().relay_role == RelayRole::Active;
        let report = |other_host: Option<String>| {
            let previous =
                shared_status.update(|status| std::mem::replace(&mut status.duplicate_source_host, other_host.clone()));
            if let (None, Some(other_host)) = (previous, other_host) {
                tracing::warn!(
                    source,
                    host = other_host,
                    "another relay publishes under the same source, probably from a copy of this machine or \
                     database; set a different `source` in the configuration of the copy"
                );
            }
        };
        duplicate_source::monitor(&broker, &source, identity, is_active, report, stop).await;
    });
}
