//! Configuration reload.
//!
//! A reload reads and validates the configuration, computes the differences, builds what is new, applies it in one step
//! and reports the result. Any failure leaves the running configuration fully in effect, and an unchanged configuration
//! causes no reconnect.
//!
//! Reloads run one at a time. Signals that arrive during a reload are coalesced into one more, and shutdown does not
//! wait for a reload in progress.

use crate::config::{self, Config, LoadedConfig, Problems, ReloadPlan};
use crate::control::{ReloadOutcome, ReloadResult, Services};
use crate::daemon::database::Database;
use crate::daemon::settings::http_settings;
use crate::daemon::start::configure_ingest;
use crate::daemon::webhooks::{self, WebhookRemoval};
use crate::daemon::{Daemon, capture, inboxes};
use crate::http;
use crate::telemetry::humanize::count;
use crate::telemetry::logging::check_level;
use crate::telemetry::shared_status::{ConfigStatus, LastReload, SharedProcessStatus};
use outboxd_admin::reports::statistics::WebhookCounts;
use outboxd_capture::external::admin::query_check::{self, Refusal};
use outboxd_event::Millis;
use outboxd_inbox::handlers::Handlers;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_relay::webhook::store::renames;
use outboxd_store::sqlite::error::chain;

/// The reason given for rejecting a reload during shutdown.
pub(super) const STOPPING: &str = "the daemon is stopping; the configuration will be read at the next start";

/// The part of a reload that depends on what the daemon serves.
pub(super) trait Reconfigurable {
    type Prepared;

    /// Checks a new configuration and builds what it needs, without changing anything.
    async fn prepare(&self, config: &Config, handlers: &Handlers) -> Result<Self::Prepared, String>;

    /// Puts the configuration into effect.
    async fn apply(&self, config: &Config, prepared: Self::Prepared, plan: &ReloadPlan, services: &Services);

    /// Returns the backlogs of the webhooks, if they can be read in one place.
    async fn webhook_counts(&self, _now: Millis) -> Option<Vec<WebhookCounts>> {
        None
    }

    /// Names the captures that go on although `config` declares none, if they can be read in one place.
    async fn describe_undeclared_captures(&self, _config: &Config) -> Option<String> {
        None
    }
}

impl Reconfigurable for Database {
    type Prepared = Inboxes;

    async fn prepare(&self, config: &Config, handlers: &Handlers) -> Result<Inboxes, String> {
        let checked = inboxes::load(config, &self.source, handlers, &self.store).await;
        let (inboxes, problems) = checked.map_err(|error| chain(&error))?;
        let mut texts: Vec<String> = problems.iter().map(ToString::to_string).collect();
        texts.extend(refused_queries(self, config).await.iter().map(ToString::to_string));
        if texts.is_empty() { Ok(inboxes) } else { Err(texts.join("; ")) }
    }

    async fn apply(&self, config: &Config, inboxes: Inboxes, plan: &ReloadPlan, services: &Services) {
        // A secret file may have new contents under the same path, so the settings alone do not show every change.
        self.inboxes.reconfigure(config, &self.source, inboxes, &self.actors, plan.affects("nats."));
        self.reconfigure_actors(config).await;
        configure_ingest(&services.database.ingest, config, &self.source);
    }

    async fn webhook_counts(&self, now: Millis) -> Option<Vec<WebhookCounts>> {
        self.store.read(move |conn| WebhookCounts::read_all(conn, now)).await.ok()
    }

    async fn describe_undeclared_captures(&self, config: &Config) -> Option<String> {
        super::capture::declared::describe_undeclared(&self.store, &config.capture.inline_declarations()).await
    }
}

/// Returns the new and changed queries that cannot be captured. A file that cannot be read now is left to the reader.
async fn refused_queries(database: &Database, config: &Config) -> Vec<Refusal> {
    let Some(application) = config.capture.database.clone() else { return Vec::new() };
    if config.capture.query.is_empty() {
        return Vec::new();
    }
    let declarations = config.capture.declarations();
    let refusals = database
        .store
        .read(move |conn| Ok(query_check::check(&application, Some(conn), &declarations)?.refusals))
        .await;
    refusals.unwrap_or_default().into_iter().filter(|refusal| refusal.is_new).collect()
}

impl<D: Reconfigurable> Daemon<D> {
    /// Reloads the configuration and reports the result to the service manager, the log and the shared status.
    pub(super) async fn reload(&mut self) -> ReloadResult {
        self.heartbeat.beat();
        self.notifier.reloading();
        let mut plan = ReloadPlan::default();
        let known_warnings = self.loaded.warnings.clone();
        let (result, message, mut warnings) = match self.try_reload(&mut plan).await {
            Ok(warnings) if plan.is_empty() => (ReloadOutcome::Unchanged, "nothing changed".into(), warnings),
            Ok(warnings) => {
                (ReloadOutcome::Ok, format!("{} changed", count(plan.changed.len() as u64, "key")), warnings)
            }
            Err(why) => (ReloadOutcome::Rejected, why, Vec::new()),
        };
        if result == ReloadOutcome::Ok {
            warnings.extend(self.broker.describe_differences(&plan.changed));
            if plan.affects("capture.") {
                warnings.extend(self.database.describe_undeclared_captures(&self.loaded.config).await);
            }
        }
        let mut reloaded = ReloadResult {
            result,
            generation: self.generation,
            digest: self.loaded.digest.clone(),
            message,
            changed: plan.changed,
        };
        self.services.process_status.update(|status| status.config.file_digest = Some(self.loaded.file_digest.clone()));
        report_reload(&self.services.process_status, self.services.clock.now(), &reloaded);
        // These are left out of the status, which would keep them after they have been dealt with.
        for warning in warnings {
            tracing::warn!("{warning}");
            reloaded.message += &format!("\nwarning: {warning}");
        }
        for warning in &self.loaded.warnings {
            if !known_warnings.iter().any(|known| known.message == warning.message) {
                reloaded.message += &format!("\nwarning: {warning}");
            }
        }
        // Send the full status line: the next periodic update may be a second away, and another reload may come first.
        self.notifier.ready(&self.services.health().doing);
        reloaded
    }

    /// Says what each webhook leaves behind that `config` lacks, unless it is only renamed.
    async fn describe_removed_webhooks(&self, config: &Config) -> Vec<String> {
        let mut removed = webhooks::settings_missing_from(config, &self.loaded.config);
        if removed.is_empty() {
            return Vec::new();
        }
        let counts = self.database.webhook_counts(self.services.clock.now()).await.unwrap_or_default();
        let backlog_of = |name: &str| counts.iter().find(|counts| counts.name == name).map(|counts| counts.backlog);
        let mut added = webhooks::settings_missing_from(&self.loaded.config, config);
        added.retain(|webhook| backlog_of(&webhook.name).is_none());
        let renames = renames::pair(&removed, &added);
        removed.retain(|webhook| renames.iter().all(|rename| rename.old != webhook.name));
        let has_new_webhook = added.len() > renames.len();
        let has_stream = config.nats.enabled;
        let describe =
            |name| WebhookRemoval { name, backlog: backlog_of(name), has_new_webhook, has_stream }.to_string();
        removed.iter().map(|webhook| describe(&webhook.name)).collect()
    }

    /// Attempts the reload, and returns its warnings. `plan` receives the differences even if they are rejected.
    async fn try_reload(&mut self, plan: &mut ReloadPlan) -> Result<Vec<String>, String> {
        self.user.check_readable("the configuration", &self.loaded.path)?;
        config::check_discovered_file(&self.options.load).map_err(|problems| problems.to_string())?;
        let mut new = config::load(&self.options.load).map_err(|problems| problems.to_string())?;
        if !new.inbox_errors.is_empty() {
            return Err(Problems(new.inbox_errors).to_string());
        }
        let has_file = self.options.load.text.is_none() && !self.loaded.is_without_file();
        if has_file && new.path != self.loaded.path {
            let was = self.loaded.display_path();
            let now = new.display_path();
            return Err(format!(
                "the running configuration was loaded from {was}, but a reload would read {now}; restore {was}, or \
                 restart to switch files"
            ));
        }
        self.user.check_files_readable(&new.config)?;
        *plan = config::plan(&self.loaded, &new);
        if let Some(why) = plan.rejection_reason() {
            return Err(why);
        }
        let config = &new.config;
        capture::external::check_flags(&self.options.load, config)?;
        let prepared = self.database.prepare(config, &self.options.handlers).await?;
        check_level(&config.log.level).map_err(|error| error.to_string())?;
        if plan.is_empty() {
            // The file may differ in a key that a variable overrides.
            self.loaded.file_digest = new.file_digest;
            return Ok(Vec::new());
        }
        if plan.affects("http.listen") {
            http::check_listen(&config.http.listen, &self.services).await?;
        }
        let clients = self.webhooks.prepare(config, plan)?;
        new.config.url_digests = clients.url_digests();
        new.config.former_names = webhooks::former_names(&self.loaded.config, &new.config);
        let config = &new.config;
        let warnings = self.describe_removed_webhooks(config).await;
        // This is the last step that can fail. Nothing has changed up to here.
        tokio::select! {
            biased;
            result = self.broker.reconfigure(config, plan) => result?,
            () = self.signals.stop_requested() => return Err(STOPPING.into()),
        }
        self.webhooks.install(clients);
        self.apply_config(new, prepared, plan).await;
        Ok(warnings)
    }

    /// Puts the validated configuration into effect.
    async fn apply_config(&mut self, new: LoadedConfig, prepared: D::Prepared, plan: &ReloadPlan) {
        for warning in &new.warnings {
            tracing::warn!("{warning}");
        }
        self.generation += 1;
        let config = &new.config;
        if let Some(logging) = &self.logging
            && let Err(error) = logging.set_level(&config.log.level)
        {
            tracing::error!(%error, "cannot change the log level");
        }
        self.database.apply(config, prepared, plan, &self.services).await;
        // The send fails only if the HTTP server has exited.
        let _ = self.http_settings.send(http_settings(config));
        self.loaded = new;
    }
}

/// Rejects a reload because the daemon is stopping, and reports the rejection.
pub(super) fn reject_while_stopping(shared_status: &SharedProcessStatus, now: Millis) -> ReloadResult {
    let reloaded = rejected(shared_status, STOPPING);
    report_reload(shared_status, now, &reloaded);
    reloaded
}

/// Builds the result of a rejected reload.
pub(super) fn rejected(shared_status: &SharedProcessStatus, why: &str) -> ReloadResult {
    let ConfigStatus { generation, digest, .. } = shared_status.snapshot().config;
    ReloadResult { result: ReloadOutcome::Rejected, generation, digest, message: why.into(), changed: Vec::new() }
}

/// Logs the result and stores it in the shared status, where `status`, the metrics and the service manager read it.
fn report_reload(shared_status: &SharedProcessStatus, now: Millis, reloaded: &ReloadResult) {
    let ReloadResult { result, generation, digest, message, changed } = reloaded;
    let rejected = *result == ReloadOutcome::Rejected;
    if rejected {
        tracing::error!(generation, why = %message, "reload rejected; the running configuration remains in effect");
    } else {
        let keys: Vec<String> = changed.iter().map(ToString::to_string).collect();
        tracing::info!(generation, changed = ?keys, "reload {result}");
    }
    shared_status.update(|status| {
        status.config.generation = *generation;
        status.config.digest = digest.clone();
        status.config.last_reload = if rejected { LastReload::Rejected } else { LastReload::Ok };
        status.config.last_reload_message = message.clone();
        status.config.last_reload_at = Some(outboxd_event::time::rfc3339(now));
        if !rejected {
            status.config_applied_at = Some(now);
        }
    });
}
