//! A reload: read -> problems -> plan -> build the new parts -> one swap -> report.
//!
//! Any failure keeps the running generation fully in force; the same content reconnects nothing. One after the other:
//! signals that come meanwhile are one more reload, and a stop does not wait for the one under way.

use crate::admin::Reloaded;
use crate::config::{self, Loaded, Plan};
use crate::daemon::Daemon;
use crate::daemon::inboxes;
use crate::daemon::parts::{broker_settings, http_rules};
use crate::telemetry::board::{self, Board};
use crate::telemetry::logging::check_level;
use crate::telemetry::notify::status_line;
use crate::telemetry::words::count;
use outboxd_core::event::Millis;
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::sqlite::error::chain;

/// Tables whose keys make the relay's link to NATS.
const LINKED: [&str; 3] = ["nats.", "stream.", "relay."];

/// What a reload that is asked for during the drain is told.
pub(super) const STOPPING: &str = "the daemon is stopping; the next start reads the configuration";

impl Daemon {
    /// Reloads, and tells the service manager, the log, the board and the asker what came of it.
    pub(super) async fn reload(&mut self) -> Reloaded {
        self.notifier.reloading();
        let mut plan = Plan::default();
        let (result, message) = match self.try_reload(&mut plan).await {
            Ok(()) if plan.is_empty() => ("unchanged", "nothing changed".into()),
            Ok(()) => ("ok", format!("{} changed", count(plan.changed.len() as u64, "key"))),
            Err(why) => ("rejected", why),
        };
        let reloaded = Reloaded {
            result: result.into(),
            generation: self.generation,
            digest: self.loaded.digest.clone(),
            message,
            changed: plan.changed,
        };
        tell(&self.services.board, self.services.clock.now(), &reloaded);
        // the whole line: the next one may be a second away, and another reload before it
        self.notifier.ready(&status_line(&self.services.board.read()));
        reloaded
    }

    /// `plan` tells what differs, also where that is refused; the error says why.
    async fn try_reload(&mut self, plan: &mut Plan) -> Result<(), String> {
        self.user.can_read("the configuration", &self.loaded.path)?;
        let wanted = config::load(&self.options.load).map_err(|problems| problems.to_string())?;
        let has_file = self.options.load.text.is_none() && !self.loaded.is_without_file();
        if has_file && wanted.path != self.loaded.path {
            let (was, now) = (self.loaded.file(), wanted.file());
            return Err(format!(
                "the configuration in force is from {was}, and now {now} would be read; put {was} back, or restart to use the other"
            ));
        }
        self.user.can_read_files(&wanted.config)?;
        *plan = config::plan(&self.loaded, &wanted);
        if let Some(why) = plan.refusal() {
            return Err(why);
        }
        let (config, handlers, database) = (&wanted.config, &self.options.handlers, &self.database);
        let checked = inboxes::load(config, &database.source, handlers, &database.store).await;
        let (inboxes, problems) = checked.map_err(|error| chain(&error))?;
        if !problems.is_empty() {
            let texts: Vec<String> = problems.into_iter().map(|problem| problem.text).collect();
            return Err(texts.join("; "));
        }
        check_level(&config.log.level).map_err(|error| error.to_string())?;
        if plan.is_empty() {
            return Ok(());
        }
        // the last step that can fail: until here nothing has changed
        if plan.reconnects(&LINKED) {
            tokio::select! {
                result = self.broker.reconfigure(broker_settings(config)) => result.map_err(|error| error.to_string())?,
                () = self.signals.stop_asked() => return Err(STOPPING.into()),
            }
        }
        self.adopt(wanted, inboxes, plan).await;
        Ok(())
    }

    /// The swap: from here on the new configuration is in force.
    async fn adopt(&mut self, wanted: Loaded, inboxes: Inboxes, plan: &Plan) {
        for warning in &wanted.warnings {
            tracing::warn!("{warning}");
        }
        self.generation += 1;
        let config = &wanted.config;
        if let Some(logging) = &self.logging
            && let Err(error) = logging.set_level(&config.log.level)
        {
            tracing::error!(%error, "the level of the log stays as it was");
        }
        self.database.adopt(config, inboxes, plan).await;
        self.services.ingest.set_subject_rule(config.relay.template(), &self.database.source);
        self.services.board.write(|facts| facts.relay_limit = config.relay.max_rate.words());
        // nobody serves where HTTP has ended for good
        let _ = self.http_rules.send(http_rules(config));
        self.loaded = wanted;
    }
}

/// A reload that is not even tried, because the daemon is stopping.
pub(super) fn refuse(board: &Board, now: Millis) -> Reloaded {
    let reloaded = rejected(board, STOPPING);
    tell(board, now, &reloaded);
    reloaded
}

/// The configuration stays what it is.
pub(super) fn rejected(board: &Board, why: &str) -> Reloaded {
    let board::Config { generation, digest, .. } = board.read().config;
    Reloaded { result: "rejected".into(), generation, digest, message: why.into(), changed: Vec::new() }
}

/// The result to the log and to the board, from which status, metrics and the service manager have it.
fn tell(board: &Board, now: Millis, reloaded: &Reloaded) {
    let Reloaded { result, generation, digest, message, changed } = reloaded;
    let rejected = result == "rejected";
    if rejected {
        tracing::error!(generation, why = %message, "reload rejected; the running configuration stays in force");
    } else {
        let keys: Vec<String> = changed.iter().map(ToString::to_string).collect();
        tracing::info!(generation, changed = ?keys, "reload {result}");
    }
    board.write(|facts| {
        facts.config.generation = *generation;
        facts.config.digest = digest.clone();
        facts.config.last_reload = if rejected { "rejected".into() } else { "ok".into() };
        facts.config.last_reload_message = message.clone();
        facts.config.last_reload_at = Some(outboxd_core::time::rfc3339(now));
        if !rejected {
            facts.config_applied_at = now;
        }
    });
}
