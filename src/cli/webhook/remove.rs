//! `outboxd webhook remove`.

use std::time::Instant;

use serde_json::json;

use crate::cli::args::ChangeFlags;
use crate::cli::context::Context;
use crate::cli::control::Session;
use crate::cli::progress::Progress;
use crate::cli::{CliError, Exit, render};
use crate::config::{self, LoadOptions};
use crate::control::protocol::{Request, WebhookAction};
use outboxd_core::maintenance::direct;
use outboxd_core::webhook::removal::{self, RemovalStep, UnfinishedCounts};

pub(super) fn remove(context: &Context, load: &LoadOptions, name: &str, flags: ChangeFlags) -> Result<Exit, CliError> {
    if context.config().webhook(name).is_some() {
        return Err(CliError::failure(format!("webhook {name} is still configured; nothing was changed"))
            .fix("delete its [[webhook]] section, run `outboxd reload`, and try again"));
    }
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
            .fix("run `outboxd reload`, and try again"));
    }
    // Without a valid file, nothing shows that the next daemon will start without this webhook.
    let is_unconfigured = config::load(load).is_ok_and(|loaded| !loaded.is_without_file());
    let unfinished = direct::read(context.database(), |conn| {
        removal::find_removable(conn, name, is_unconfigured)?;
        removal::count_unfinished(conn, name)
    })?;
    if !flags.dry_run {
        run_steps(context, name, RemovalStep { given_up: Some(unfinished), is_unconfigured })?;
    }
    let UnfinishedCounts { pending, failed } = unfinished;
    if flags.json.json {
        return render::json(&json!({"name": name, "pending": pending, "failed": failed, "removed": !flags.dry_run}));
    }
    let (removed, gave_up) = if flags.dry_run { ("would remove", "give up") } else { ("removed", "gave up") };
    let name = render::escape_control(name);
    render::text(&format!("{removed} webhook {name} and {gave_up} {pending} pending and {failed} failed events\n"))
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
