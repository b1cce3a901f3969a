//! The daemon's connection to NATS, which is absent if `nats.enabled` is false.
//!
//! The rest of the daemon uses [`BrokerLink`] without asking whether there is a broker.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::config::{Config, KeyChange, ReloadPlan};
use crate::daemon::gate::{GatedBroker, TenantLink};
use crate::daemon::settings::broker_settings;
use crate::daemon::{StartError, fail};
use crate::database::DatabaseContext;
use crate::exit::Exit;
use crate::nats::{JetStream, PauseProbe};
use crate::ports::{Broker, Clock, ConnectionState, StreamEraser};
use crate::telemetry::shared_status::SharedProcessStatus;

/// The configuration tables whose keys affect the relay's NATS connection.
const CONNECTION_TABLES: [&str; 3] = ["nats.", "stream.", "relay."];

/// The relay's NATS connection. Without a broker, every method does nothing. Cheap to clone.
#[derive(Clone)]
pub(super) struct BrokerLink {
    broker: Option<Arc<JetStream>>,
    tenant: TenantLink,
}

impl BrokerLink {
    /// Starts connecting in the background, and keeps the state of the connection in `status` up to date.
    pub(super) fn start(
        config: &Config,
        status: &SharedProcessStatus,
        clock: &Arc<dyn Clock>,
        pause: PauseProbe,
    ) -> Result<Self, StartError> {
        if !config.nats.enabled {
            status.update(|status| status.nats.enabled = false);
            return Ok(Self { broker: None, tenant: TenantLink::default() });
        }
        let broker = JetStream::start(broker_settings(config), clock.clone(), pause)
            .map_err(|error| fail(Exit::Internal, "cannot start the connection to NATS", &error))?;
        tokio::spawn(track_connection(broker.connection_state(), status.clone(), clock.clone(), config.relay.enabled));
        Ok(Self { broker: Some(Arc::new(broker)), tenant: TenantLink::default() })
    }

    /// Returns the link for one tenant's file.
    pub(super) fn for_tenant(&self, tenant: TenantLink) -> Self {
        Self { broker: self.broker.clone(), tenant }
    }

    pub(super) fn connection_state(&self) -> Option<watch::Receiver<ConnectionState>> {
        self.broker.as_ref().map(|broker| broker.connection_state())
    }

    pub(super) fn eraser(&self) -> Option<Arc<dyn StreamEraser>> {
        Some(self.broker.clone()?)
    }

    /// Returns the broker as the relay of a newly opened database must see it, and the task of its gate.
    pub(super) async fn gated(
        &self,
        context: &DatabaseContext,
        config: &Config,
        source: &str,
        may_publish: watch::Receiver<bool>,
    ) -> Option<(GatedBroker, BoxFuture<'static, ()>)> {
        Some(GatedBroker::new(self.broker.clone()?, context, config, source, self.tenant.clone(), may_publish).await)
    }

    /// Returns the connection on which the relay announces its source.
    pub(super) fn for_announcements(&self) -> Option<Arc<JetStream>> {
        self.broker.clone()
    }

    /// Replaces the connection if `plan` requires it. After an error, the previous connection remains in use.
    pub(super) async fn reconfigure(&self, config: &Config, plan: &ReloadPlan) -> Result<(), String> {
        let Some(broker) = &self.broker else { return Ok(()) };
        if !plan.needs_reconnect(&CONNECTION_TABLES) {
            return Ok(());
        }
        broker.reconfigure(broker_settings(config)).await.map_err(|error| error.to_string())
    }

    /// Describes each key that a reload has changed, but whose value the existing stream does not have.
    pub(super) fn describe_differences(&self, changes: &[KeyChange]) -> Vec<String> {
        let Some(broker) = &self.broker else { return Vec::new() };
        let differences = changes.iter().filter_map(|change| broker.difference(&change.key));
        differences.map(|difference| format!("the existing stream was not changed; its {difference}")).collect()
    }

    /// See [`JetStream::throttle_backlogs`].
    pub(super) fn throttle_backlogs(&self) {
        if let Some(broker) = &self.broker {
            broker.throttle_backlogs();
        }
    }

    /// See [`JetStream::drain`].
    pub(super) fn drain(&self) {
        if let Some(broker) = &self.broker {
            broker.drain();
        }
    }

    pub(super) fn close(&self) {
        if let Some(broker) = &self.broker {
            broker.close();
        }
    }
}

/// Copies every change of the NATS connection state to the process status.
async fn track_connection(
    mut connection: watch::Receiver<ConnectionState>,
    shared_status: SharedProcessStatus,
    clock: Arc<dyn Clock>,
    has_relay: bool,
) {
    connection.mark_changed();
    while connection.changed().await.is_ok() {
        let state = connection.borrow_and_update().clone();
        shared_status.update(|status| {
            // Shutdown closes the connection deliberately, which is not an outage.
            if !status.is_draining {
                status.record_connection_state(&state, clock.now());
            }
            // A stream that cannot be published to is no problem for an inbox.
            if !has_relay && state.is_connected() {
                status.nats.reason.clear();
            }
        });
    }
}
