//! Decides when the leader's webhooks start and stop. A webhook starts once the database has recorded it.

use std::sync::Arc;
use std::time::Instant;

use super::{LeaderEffect, LeaderElection, Role, WebhookCommand};
use crate::leader::jobs::LeaderJob;
use crate::leader::store::RegisteredWebhooks;
use crate::webhook::settings::WebhookSettings;
use crate::webhook::state_machine::{Assignment, Notice};
use outboxd_event::limits;

impl LeaderElection {
    /// Starts the webhooks that are not running, or registers again if a reload has overtaken the registration.
    pub(super) fn on_webhooks_registered(&mut self, registered: RegisteredWebhooks) {
        if registered.has_new_tables {
            self.push(LeaderEffect::Webhooks(WebhookCommand::ReportNewTables));
        }
        if registered.settings != self.settings.webhooks {
            return self.register_webhooks();
        }
        if registered.starting.is_empty() {
            // A registration forgets that a running webhook has followed a pause.
            self.notify_webhooks(|| Notice::Operator);
        } else {
            self.register_webhooks();
        }
        for settings in registered.settings.into_iter().filter(|new| !registered.starting.contains(&new.name)) {
            self.start_webhook(settings, false);
        }
    }

    fn register_webhooks(&mut self) {
        if let Role::Leader(leader) = &self.role {
            self.write(LeaderJob::RegisterWebhooks(leader.epoch, self.settings.clone()));
        }
    }

    /// Starts a webhook unless it is running. One that `has_crashed` starts after a delay.
    fn start_webhook(&mut self, settings: Arc<WebhookSettings>, has_crashed: bool) {
        let Role::Leader(leader) = &mut self.role else { return };
        if leader.webhooks.contains(&settings.name) {
            return;
        }
        leader.webhooks.push(settings.name.clone());
        let epoch = leader.epoch;
        let may_overlap = leader.may_overlap || has_crashed;
        let assignment = Assignment { settings, epoch, generation: leader.outbox_generation, may_overlap };
        self.push(LeaderEffect::Webhooks(WebhookCommand::Start(assignment)));
    }

    /// Applies the current settings to the running webhooks, and registers them if they differ from the `previous` ones.
    pub(super) fn reconfigure_webhooks(&mut self, previous: &[Arc<WebhookSettings>]) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.webhooks.retain(|name| {
            let settings = self.settings.webhooks.iter().find(|settings| settings.name == *name);
            self.effects.push(LeaderEffect::Webhooks(match settings {
                Some(settings) => WebhookCommand::Reconfigure(settings.clone()),
                None => WebhookCommand::Retire(name.clone()),
            }));
            settings.is_some()
        });
        if previous != self.settings.webhooks {
            self.register_webhooks();
        }
    }

    pub(super) fn on_webhook_crashed(&mut self, webhook: String, reason: String, now: Instant) {
        let Role::Leader(leader) = &mut self.role else { return };
        leader.webhooks.retain(|name| *name != webhook);
        let settings = self.settings.webhooks.iter().find(|settings| settings.name == webhook).cloned();
        let crashes = self.count_crash(now);
        let message =
            format!("the relay's tasks crashed {crashes} times within a minute, most recently with: {reason}");
        self.push(LeaderEffect::Webhooks(WebhookCommand::ReportCrash { webhook, reason, crashes }));
        if crashes > limits::RESTARTS {
            self.push(LeaderEffect::GiveUp(message));
        } else if let Some(settings) = settings {
            self.start_webhook(settings, true);
        }
    }

    pub(super) fn notify_webhooks(&mut self, notice: impl FnOnce() -> Notice) {
        if matches!(&self.role, Role::Leader(leader) if !leader.webhooks.is_empty()) {
            self.push(LeaderEffect::Webhooks(WebhookCommand::Notify(notice())));
        }
    }
}
