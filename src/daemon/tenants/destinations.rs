//! The broker and the webhook endpoints, which all tenants share.
//!
//! Limits and outages concern a destination, so they are tracked here and outlast the opening of any file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use crate::config::Config;
use crate::daemon::broker::BrokerLink;
use crate::daemon::database::Destinations;
use crate::daemon::erased_messages::ErasureMemory;
use crate::daemon::gate::{SharedGateMemory, TenantLink};
use crate::ports::{
    Clock, ConnectionState, EndpointShare, EndpointTurn, SharedTuning, WebhookEndpoint, WebhookEndpoints,
};
use crate::telemetry::shared_status::SharedDatabaseStatus;
use dispatcher::{Dispatcher, Message};
use outboxd_event::Millis;
use outboxd_event::rate_limiter::SharedRateLimiter;
use outboxd_relay::webhook::sharing::TurnRequest;
use outboxd_relay::webhook::state_machine::EndpointMemory;
use outboxd_relay::webhook::types::{PostResult, WebhookRequest};
use outboxd_tenants::compared::ComparedMarker;
use outboxd_tenants::types::{Task, TenantName};

mod dispatcher;

/// What is kept of a tenant's dealings with the destinations while its file is closed. Clones share it.
#[derive(Clone, Default)]
pub(super) struct TenantMemory {
    pub(super) marker: ComparedMarker,
    pub(super) gate: SharedGateMemory,
    pub(super) erasures: ErasureMemory,
    webhooks: Arc<Mutex<Vec<RememberedWebhook>>>,
    has_asked: Arc<AtomicBool>,
}

struct RememberedWebhook {
    name: Arc<str>,
    /// The number of reloads before it was stored. A later reload ends its backoff.
    reloads: u64,
    memory: (Instant, EndpointMemory),
    /// Whether [`TenantMemory::take_refusal`] has yet to report that the webhook is failing.
    has_refused: bool,
}

impl TenantMemory {
    /// Returns whether a webhook has asked for a turn at its endpoint since the last call.
    pub(super) fn take_request(&self) -> bool {
        self.has_asked.swap(false, Ordering::Relaxed)
    }

    /// Returns whether a webhook was failing at the end of the last opening. It is false if that opening was too short
    /// for the webhook to start.
    pub(super) fn take_refusal(&self) -> bool {
        let mut webhooks = self.webhooks.lock();
        webhooks.iter_mut().fold(false, |any, webhook| std::mem::take(&mut webhook.has_refused) | any)
    }
}

/// Hands out each tenant's view of the destinations.
pub(super) struct SharedDestinations {
    broker: BrokerLink,
    rate_limiters: Arc<[Arc<Mutex<SharedRateLimiter>>]>,
    tuning: SharedTuning,
    clients: watch::Receiver<WebhookEndpoints>,
    dispatcher: mpsc::UnboundedSender<Message>,
    unavailable: watch::Receiver<BTreeSet<Task>>,
    tenants: Mutex<OpenTenants>,
}

#[derive(Default)]
struct OpenTenants {
    reloads: u64,
    /// The channels through which the relays of the open files receive their endpoints.
    channels: Vec<(TenantName, TenantMemory, watch::Sender<WebhookEndpoints>)>,
}

impl SharedDestinations {
    /// Starts tracking the destinations. The outages and last responses of the webhooks are recorded in `status`.
    pub(super) fn new(
        config: &Config,
        clients: watch::Receiver<WebhookEndpoints>,
        broker: &BrokerLink,
        status: SharedDatabaseStatus,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let (dispatcher, unavailable) = Dispatcher::spawn(broker.connection_state(), status, clock);
        let rate_limiters = (0..config.relay.publishers).map(|_| Arc::default()).collect();
        let this = Self {
            broker: broker.clone(),
            rate_limiters,
            tuning: SharedTuning::default(),
            clients,
            dispatcher,
            unavailable,
            tenants: Mutex::default(),
        };
        this.reconfigure(config);
        this
    }

    /// Applies a configuration. Call this after its clients are installed, and before any relay receives it.
    pub(super) fn reconfigure(&self, config: &Config) {
        let webhooks = config.webhooks.iter().map(|webhook| webhook.settings()).collect();
        let _ = self.dispatcher.send(Message::Configure(webhooks));
        let mut tenants = self.tenants.lock();
        tenants.reloads += 1;
        for (name, memory, channel) in &tenants.channels {
            channel.send_replace(self.endpoints(name, memory, tenants.reloads));
        }
    }

    /// Returns the destinations for one opening of a tenant's file.
    pub(super) fn for_tenant(&self, name: &TenantName, memory: &TenantMemory) -> Destinations {
        let mut tenants = self.tenants.lock();
        let (channel, endpoints) = watch::channel(self.endpoints(name, memory, tenants.reloads));
        tenants.channels.retain(|(.., channel)| !channel.is_closed());
        tenants.channels.push((name.clone(), memory.clone(), channel));
        let link = TenantLink {
            marker: memory.marker.clone(),
            memory: memory.gate.clone(),
            erasures: memory.erasures.clone(),
            rate_limiters: self.rate_limiters.clone(),
            tuning: self.tuning.clone(),
        };
        Destinations { broker: self.broker.for_tenant(link), endpoints }
    }

    pub(super) fn connection_state(&self) -> Option<watch::Receiver<ConnectionState>> {
        self.broker.connection_state()
    }

    /// Ends the delay that a webhook's endpoint has asked for with `Retry-After`.
    pub(super) fn resume(&self, webhook: &str) {
        let _ = self.dispatcher.send(Message::Resume(webhook.into()));
    }

    /// Slows down backlogs for as long as it takes to open a file and publish its few events.
    pub(super) fn hold_back_backlogs(&self) {
        self.broker.throttle_backlogs();
    }

    /// Returns the tasks for which no file should be opened at the moment, because their destination is down.
    pub(super) fn unavailable(&self) -> watch::Receiver<BTreeSet<Task>> {
        self.unavailable.clone()
    }

    fn endpoints(&self, tenant: &TenantName, memory: &TenantMemory, reloads: u64) -> WebhookEndpoints {
        let mut endpoints = BTreeMap::new();
        for (name, client) in self.clients.borrow().iter() {
            let endpoint = TenantEndpoint {
                webhook: name.as_str().into(),
                tenant: tenant.clone(),
                client: client.clone(),
                dispatcher: self.dispatcher.clone(),
                memory: memory.clone(),
                reloads,
            };
            endpoints.insert(name.clone(), Arc::new(endpoint) as Arc<dyn WebhookEndpoint>);
        }
        endpoints
    }
}

/// A webhook's endpoint as one tenant sees it.
struct TenantEndpoint {
    webhook: Arc<str>,
    tenant: TenantName,
    client: Arc<dyn WebhookEndpoint>,
    dispatcher: mpsc::UnboundedSender<Message>,
    memory: TenantMemory,
    reloads: u64,
}

impl WebhookEndpoint for TenantEndpoint {
    fn post(&self, request: Arc<WebhookRequest>, now: Millis) -> BoxFuture<'static, PostResult> {
        self.client.post(request, now)
    }

    fn share(&self) -> Option<&dyn EndpointShare> {
        Some(self)
    }
}

impl EndpointShare for TenantEndpoint {
    fn wait_for_turn(&self, request: &WebhookRequest, is_retry: bool) -> BoxFuture<'static, EndpointTurn> {
        self.memory.has_asked.store(true, Ordering::Relaxed);
        let (reply, granted) = oneshot::channel();
        let request = TurnRequest {
            tenant: self.tenant.clone(),
            method: request.route.method,
            bytes: request.body.len(),
            is_retry,
        };
        let webhook = self.webhook.clone();
        let dispatcher = self.dispatcher.clone();
        let _ = dispatcher.send(Message::Ask { webhook, request, reply, dispatcher: dispatcher.clone() });
        Box::pin(async move {
            match granted.await {
                Ok(permit) => Box::new(move |result: &PostResult| permit.finish(result)) as EndpointTurn,
                // The webhook was removed, and its actor is about to withdraw the request.
                Err(_) => std::future::pending().await,
            }
        })
    }

    fn remember(&self, origin: Instant, memory: EndpointMemory) {
        let mut webhooks = self.memory.webhooks.lock();
        webhooks.retain(|other| other.name != self.webhook);
        webhooks.reserve_exact(1);
        webhooks.push(RememberedWebhook {
            name: self.webhook.clone(),
            reloads: self.reloads,
            has_refused: memory.is_failing(),
            memory: (origin, memory),
        });
    }

    fn recall(&self) -> Option<(Instant, EndpointMemory)> {
        let remembered = self.memory.webhooks.lock().extract_if(.., |other| other.name == self.webhook).next()?;
        (remembered.reloads == self.reloads).then_some(remembered.memory)
    }
}
