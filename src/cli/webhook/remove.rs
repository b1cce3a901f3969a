//! `outboxd webhook remove`.

use std::time::Instant;

use serde_json::json;

use crate::cli::args::ChangeFlags;
use crate::cli::context::Context;
use crate::cli::control::Session;
use crate::cli::progress::Progress;
use crate::cli::{CliError, Exit, maintenance, render};
use crate::config::{self, LoadOptions};
use crate::control::protocol::{Request, WebhookAction};
use outboxd_core::maintenance::direct;
use outboxd_core::suggest;
use outboxd_core::webhook::removal::{self, RemovalStep, UnfinishedCounts};

pub(super) fn remove(load: &LoadOptions, name: &str, flags: ChangeFlags) -> Result<Exit, CliError> {
    let load = &allow_no_destination(load);
    let context = &Context::load_lenient(load).and_then(maintenance::reject_during_maintenance)?;
    let (webhooks, uses_nats) = (&context.config().webhooks, context.uses_nats());
    if context.config().webhook(name).is_some() {
        return Err(CliError::failure(format!("webhook {name} is still configured; nothing was changed"))
            .fix(removal::remedy_if_configured(webhooks.len() == 1 && !uses_nats)));
    }
    let is_last_destination = webhooks.is_empty() && !uses_nats;
    // The daemon has a tenant's file open only at times, so the file does not show whether it still has the webhook.
    if context.config().tenant.is_some()
        && let Some((_, status)) = context.call_daemon(&Request::Status)?
        && status["webhooks"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|webhook| webhook["name"] == name && webhook["url"] != "")
    {
        return Err(CliError::failure(format!("the running daemon still has the webhook {name}; nothing was changed"))
            .fix(if is_last_destination {
                "stop the daemon, and try again".into()
            } else {
                format!("run `{reload}`, and try again", reload = suggest!(Reload))
            }));
    }
    // Without a valid file, nothing shows that the next daemon will start without this webhook. But the webhook of
    // `run --webhook` has no file to be deleted from.
    let is_from_flag = is_last_destination && direct::read(context.database(), removal::is_only_destination)?;
    let is_unconfigured = config::load(load).is_ok_and(|loaded| !loaded.is_without_file() || is_from_flag);
    let unfinished = direct::read(context.database(), |conn| {
        removal::find_removable(conn, name, is_unconfigured)?;
        removal::count_unfinished(conn, name)
    })?;
    if !flags.dry_run {
        run_steps(context, name, RemovalStep { given_up: Some(unfinished), is_unconfigured, is_last_destination })?;
    }
    let UnfinishedCounts { pending, failed } = unfinished;
    if flags.json.json {
        return render::json(&json!({"name": name, "pending": pending, "failed": failed, "removed": !flags.dry_run}));
    }
    let (removed, gave_up) = if flags.dry_run { ("would remove", "give up") } else { ("removed", "gave up") };
    let name = render::escape_control(name);
    render::text(&format!("{removed} webhook {name} and {gave_up} {pending} pending and {failed} failed events\n"))
}

/// A relay without a destination is invalid, which is what remains when the only webhook is deleted from the file. This
/// command runs no relay, so it then loads the configuration with the relay disabled.
fn allow_no_destination(load: &LoadOptions) -> LoadOptions {
    let mut without_relay = load.clone();
    without_relay.environment.push(("OUTBOXD_RELAY_ENABLED".into(), "false".into()));
    if config::load(load).is_err() && config::load(&without_relay).is_ok() { without_relay } else { load.clone() }
}

fn run_steps(context: &Context, name: &str, mut step: RemovalStep) -> Result<(), CliError> {
    let (mut session, _progress) = (Session::new(context), Progress::spinner("remove"));
    loop {
        let started = Instant::now();
        let (_, result) = session.change(&WebhookAction::Remove(step).at(name))?;
        if result["removed"] == true {
            return Ok(());
        }
        step.given_up = None;
        // Leave the write lock to the application for at least half of the time.
        std::thread::sleep(started.elapsed());
    }
}
