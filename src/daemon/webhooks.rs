//! Builds the HTTP clients of the configured webhooks, at startup and on reload, and explains what a change of
//! the webhooks leaves behind.
//!
//! The clients belong to the process rather than to the open database, so they outlive `outboxd maintenance`.

mod logged;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use tokio::sync::watch;

use crate::config::{Config, ReloadPlan, Webhook};
use crate::control::webhook_test::WebhookTester;
use crate::daemon::{StartError, fail};
use crate::database::pool::Store;
use crate::exit::Exit;
use crate::http_client::{ClientOptions, HttpClient};
use crate::ports::{WebhookEndpoint, WebhookEndpoints};
use crate::telemetry::shared_status::SharedStatus;
use logged::LoggedEndpoint;
use outboxd_admin::reports::statistics::WebhookBacklog;
use outboxd_relay::webhook::settings::{UrlDigest, WebhookSettings};
use outboxd_relay::webhook::store::{is_summarizing, renames};
use outboxd_store::outbox::private_stream;
use outboxd_store::outbox::stream_history::published_stream;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::suggest;

/// The client of each webhook, by name.
type Clients = BTreeMap<String, Arc<LoggedEndpoint>>;

/// Clients that have been built and checked, but are not in use yet.
pub(super) struct PreparedClients(Clients, Vec<WebhookTester>);

impl PreparedClients {
    /// Returns the value for [`Config::url_digests`].
    pub(super) fn url_digests(&self) -> BTreeMap<String, UrlDigest> {
        url_digests(&self.0)
    }
}

fn url_digests(clients: &Clients) -> BTreeMap<String, UrlDigest> {
    clients.iter().filter_map(|(name, it)| Some((name.clone(), it.client.url_digest()?))).collect()
}

/// The clients in use, and the channel through which the relay receives them.
pub(super) struct WebhookClients {
    clients: Clients,
    endpoints: watch::Sender<WebhookEndpoints>,
    testers: watch::Sender<Vec<WebhookTester>>,
    status: SharedStatus,
}

impl WebhookClients {
    /// Builds the clients of the initial configuration. This reads their files, but does not use the network.
    pub(super) fn start(config: &Config, status: SharedStatus) -> Result<Self, StartError> {
        let mut this = Self {
            clients: Clients::new(),
            endpoints: watch::Sender::default(),
            testers: watch::Sender::default(),
            status,
        };
        let prepared = this.prepare(config, &ReloadPlan::default());
        this.install(prepared.map_err(|why| fail(Exit::Config, "cannot start", &why))?);
        Ok(this)
    }

    pub(super) fn endpoints(&self) -> watch::Receiver<WebhookEndpoints> {
        self.endpoints.subscribe()
    }

    /// Returns the webhooks for `outboxd webhook test`.
    pub(super) fn testers(&self) -> watch::Receiver<Vec<WebhookTester>> {
        self.testers.subscribe()
    }

    /// Returns the value for [`Config::url_digests`].
    pub(super) fn url_digests(&self) -> BTreeMap<String, UrlDigest> {
        url_digests(&self.clients)
    }

    /// Builds the clients of `config`. A webhook that `plan` does not affect keeps its client, and so its connections.
    ///
    /// # Errors
    /// Describes every webhook whose client cannot be built.
    pub(super) fn prepare(&self, config: &Config, plan: &ReloadPlan) -> Result<PreparedClients, String> {
        let mut clients = Clients::new();
        let mut testers = Vec::new();
        let mut problems = Vec::new();
        let webhooks = if config.relay.enabled { config.webhooks.as_slice() } else { &[] };
        for webhook in webhooks {
            match self.client_for(webhook, plan) {
                Ok(client) => {
                    testers.push(WebhookTester::new(webhook, client.outline(), client.clone()));
                    let log = self.status.process.requests().get(&webhook.name).unwrap_or_default();
                    let endpoint = LoggedEndpoint { client, settings: Arc::new(webhook.settings()), log };
                    clients.insert(webhook.name.clone(), Arc::new(endpoint));
                }
                Err(problem) => problems.push(problem),
            }
        }
        if problems.is_empty() { Ok(PreparedClients(clients, testers)) } else { Err(problems.join("; ")) }
    }

    fn client_for(&self, webhook: &Webhook, plan: &ReloadPlan) -> Result<Arc<HttpClient>, String> {
        let name = &webhook.name;
        let options = ClientOptions::from(webhook);
        // The options can differ without a change in the plan: the first client may read copies of root-only files.
        let running =
            self.clients.get(name).map(|endpoint| &endpoint.client).filter(|client| *client.options() == options);
        if let Some(client) = running
            && !plan.affects_webhook(name)
        {
            return Ok(client.clone());
        }
        let client = HttpClient::new(options).map_err(|error| format!("webhook {name}: {error}"))?;
        // The configuration has its own warning for a URL that it contains.
        if webhook.url_file.is_some() && client.is_plaintext_remote() {
            tracing::warn!(webhook = name, url = client.origin(), "events are sent unencrypted; use an https URL");
        }
        Ok(Arc::new(client))
    }

    /// Puts the clients into use. Call this before the relay receives the settings that refer to them.
    pub(super) fn install(&mut self, PreparedClients(clients, testers): PreparedClients) {
        let endpoints = clients.iter().map(|(name, client)| (name.clone(), client.clone() as Arc<dyn WebhookEndpoint>));
        self.endpoints.send_replace(endpoints.collect());
        self.testers.send_replace(testers);
        self.status
            .process
            .requests()
            .replace(clients.iter().map(|(name, it)| (name.clone(), it.log.clone())).collect());
        let urls = clients.iter().map(|(name, it)| (name.clone(), it.client.origin())).collect();
        self.status.database.update(|status| status.webhook_urls = urls);
        self.clients = clients;
    }
}

/// Returns the settings of the configured webhooks, with the digests of their URLs and their former names.
pub(super) fn settings(config: &Config) -> Vec<Arc<WebhookSettings>> {
    let with_digest = |webhook: &Webhook| {
        let url_digest = config.url_digests.get(&webhook.name).cloned();
        let former_names = config.former_names.get(&webhook.name).cloned().unwrap_or_default();
        Arc::new(WebhookSettings { url_digest, former_names, ..webhook.settings() })
    };
    config.webhooks.iter().map(with_digest).collect()
}

/// Returns the settings of the webhooks whose names `other` lacks.
pub(super) fn settings_missing_from(other: &Config, config: &Config) -> Vec<Arc<WebhookSettings>> {
    let mut missing = settings(config);
    missing.retain(|webhook| other.webhooks.iter().all(|kept| kept.name != webhook.name));
    missing
}

/// Returns the value of [`Config::former_names`] after a reload.
pub(super) fn former_names(old: &Config, new: &Config) -> BTreeMap<String, Vec<String>> {
    let mut former = old.former_names.clone();
    for rename in renames::pair(&settings_missing_from(new, old), &settings_missing_from(old, new)) {
        let mut names = former.remove(&rename.old).unwrap_or_default();
        names.push(rename.old);
        former.insert(rename.new, names);
    }
    former.retain(|name, _| new.webhooks.iter().any(|webhook| webhook.name == *name));
    former
}

/// A webhook that a reload has taken out of the configuration. It is displayed as a warning with what to do.
pub(super) struct WebhookRemoval<'a> {
    pub(super) name: &'a str,
    /// `None` if it is not known.
    pub(super) backlog: Option<WebhookBacklog>,
    /// Whether the same reload has added a webhook that continues no other.
    pub(super) has_new_webhook: bool,
    pub(super) has_stream: bool,
}

impl fmt::Display for WebhookRemoval<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name;
        let command = format!("`{}`", suggest!(WebhookRemove, name));
        write!(f, "webhook {name} is no longer configured")?;
        match self.backlog {
            Some(WebhookBacklog { pending: 0, failed: 0, .. }) => {
                return write!(f, "; retention keeps all new events for it until you run {command}");
            }
            Some(WebhookBacklog { pending, failed, .. }) => {
                write!(f, ", and its backlog of {pending} pending and {failed} failed events is not sent")?;
            }
            None => write!(f, ", and any backlog that it has is not sent")?,
        }
        if self.has_new_webhook {
            let missed = if self.has_stream { "events that the stream has published" } else { "the failed events" };
            write!(f, "; the added webhook is a new one, and does not get {missed}")?;
        }
        write!(f, "; configure it again as {name} to continue, or discard its events with {command}")
    }
}

/// Returns why the daemon must not start, if `--webhook` would take a database away from its stream.
///
/// Without a stream, an event counts as published once the webhooks have it, so the stream's consumers would never
/// receive it. The operator has to choose that explicitly, once. The private stream of `outboxd dev` does not count.
pub(super) async fn object_to_abandoning_stream(store: &Store) -> Result<Option<String>, StoreError> {
    let stream = store.read(|conn| {
        if is_summarizing(conn)? || private_stream::is_only_stream(conn)? { Ok(None) } else { published_stream(conn) }
    });
    let Some(stream) = stream.await? else { return Ok(None) };
    let why = format!(
        "{} has published to the stream {stream}, which would receive no more events, because --webhook runs without \
         NATS; to keep the stream, add a [[webhook]] table to the configuration and omit --webhook; to stop \
         publishing to the stream, set nats.enabled = false (OUTBOXD_NATS_ENABLED=false)",
        store.path().display()
    );
    Ok(Some(why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config;

    #[test]
    fn only_a_changed_webhook_gets_a_new_client() {
        let webhook =
            |name: &str| Webhook { name: name.into(), url: "http://127.0.0.1:1".into(), ..Webhook::default() };
        let running = Config { webhooks: vec![webhook("kept"), webhook("changed")], ..Config::default() };
        let mut next = running.clone();
        next.webhooks[1].concurrency += 1;
        let Ok(in_use) = WebhookClients::start(&running, SharedStatus::default()) else { panic!("rejected") };
        let PreparedClients(prepared, _) = in_use.prepare(&next, &config::diff(&running, &next)).unwrap();
        let is_kept = |name: &str| Arc::ptr_eq(&in_use.clients[name].client, &prepared[name].client);
        assert!(is_kept("kept") && !is_kept("changed"));
    }

    #[test]
    fn tenant_that_has_missed_several_reloads_still_finds_the_rename() {
        let configure = |name: &str, url: &str| Config {
            webhooks: vec![Webhook { name: name.into(), ..Webhook::default() }],
            url_digests: [(name.into(), UrlDigest(url.into()))].into(),
            ..Config::default()
        };
        let first = configure("first", "a");
        let mut running = first.clone();
        for (name, url, renames) in [("second", "a", 1), ("second", "b", 1), ("third", "b", 1), ("other", "c", 0)] {
            let next = configure(name, url);
            running = Config { former_names: former_names(&running, &next), ..next };
            assert_eq!(renames::pair(&settings(&first), &settings(&running)).len(), renames, "{name}");
        }
    }
}
