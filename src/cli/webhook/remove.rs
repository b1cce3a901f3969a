//! `outboxd webhook remove`.

use crate::cli::CliError;
use crate::cli::context::{self, Context};
use crate::cli::control::{self, Session};
use crate::cli::progress::Progress;
use crate::cli::report::{Output, Report};
use crate::config::LoadOptions;
use crate::control::operate::{WebhookRemoved, series};
use crate::control::protocol::Request;
use crate::status::document::Status;
use outboxd_relay::webhook::removal::{self, RemovalStep};
use outboxd_setup::direct;
use outboxd_store::suggest;

pub(super) fn remove(load: &LoadOptions, name: &str, dry_run: bool) -> Result<WebhookRemoved, CliError> {
    let context = &Context::load_lenient(load).and_then(Context::available)?;
    let webhooks = &context.config().webhooks;
    let uses_nats = context.uses_nats();
    if context.config().webhook(name).is_some() {
        return Err(CliError::failure(format!("webhook {name} is still configured; nothing was changed"))
            .fix(removal::remedy_if_configured(webhooks.len() == 1 && !uses_nats)));
    }
    let is_last_destination = webhooks.is_empty() && !uses_nats;
    // The daemon has a tenant's file open only at times, so the file does not show whether it still has the webhook.
    if context.config().tenant.is_some()
        && let Some(status) = context.ask::<Status>(&Request::Status)?
        && status.webhooks.iter().any(|webhook| webhook.name == name && !webhook.url.is_empty())
    {
        return Err(CliError::failure(format!("the running daemon still has the webhook {name}; nothing was changed"))
            .fix(if is_last_destination {
                "stop the daemon, and try again".into()
            } else {
                format!("run `{}`, and try again", suggest!(Reload))
            }));
    }
    // Without a valid file, nothing shows that the next daemon will start without this webhook. But the webhook of
    // `run --webhook` has no file to be deleted from.
    let is_from_flag = is_last_destination && direct::read(context.database(), removal::is_only_destination)?;
    let is_unconfigured =
        context::load_without_relay(load).is_ok_and(|loaded| !loaded.is_without_file() || is_from_flag);
    let unfinished = direct::read(context.database(), |conn| {
        removal::find_removable(conn, name, is_unconfigured)?;
        removal::count_unfinished(conn, name)
    })?;
    if !dry_run {
        let step = RemovalStep { given_up: Some(unfinished), is_unconfigured, is_last_destination };
        let _progress = Progress::spinner(context, "remove");
        control::drive(series::remove_webhook(&mut Session::new(context), name, step))?;
    }
    Ok(WebhookRemoved::new(name, unfinished, !dry_run))
}

impl Report for WebhookRemoved {
    fn text(&self, out: &mut Output) {
        let Self { name, pending, failed, removed } = self;
        let (removed, gave_up) = if *removed { ("removed", "gave up") } else { ("would remove", "give up") };
        out.line(format!("{removed} webhook {name} and {gave_up} {pending} pending and {failed} failed events"));
    }
}
