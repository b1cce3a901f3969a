//! `outboxd pause` and `outboxd resume`.

use std::time::{Duration, Instant};

use serde::Serialize;

use crate::cli::args::{JsonFlag, parse_duration};
use crate::cli::context::{self, Context};
use crate::cli::report::{Output, Report};
use crate::cli::tenants::{FileUse, Scope, TenantSet, groups};
use crate::cli::{CliError, Exit, control, render};
use crate::control::operate::{self, Paused, Resumed};
use crate::control::protocol::Request;
use crate::limits;
use crate::telemetry::humanize::count;
use outboxd_relay::webhook::store;
use outboxd_setup::direct;
use outboxd_store::outbox::pause::POLL_INTERVAL;
use outboxd_store::sqlite::claim::FileClaim;
use outboxd_store::suggest;

#[derive(Debug, clap::Args)]
pub(super) struct PauseArgs {
    /// Resume automatically after this time, such as 30m
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    period: Option<Duration>,
    /// Pause only this webhook
    #[arg(long, value_name = "NAME")]
    webhook: Option<String>,
    #[command(flatten)]
    json: JsonFlag,
}

#[derive(Debug, clap::Args)]
pub(super) struct ResumeArgs {
    /// End the pause of this webhook instead of the global pause
    #[arg(long, value_name = "NAME")]
    webhook: Option<String>,
    #[command(flatten)]
    json: JsonFlag,
}

impl PauseArgs {
    fn request(&self) -> Request {
        let for_ms = self.period.map(|period| u64::try_from(period.as_millis()).unwrap_or(u64::MAX));
        Request::Pause { for_ms }.narrowed(self.webhook.as_deref())
    }

    /// Explains why the pause has not taken effect yet.
    fn unconfirmed(&self, context: &Context) -> String {
        if self.webhook.is_some() || !context.uses_nats() {
            "a daemon has not confirmed the pause yet, because it is waiting for a webhook's response or is stuck; \
             requests that are in flight may still arrive"
                .into()
        } else {
            format!(
                "a daemon has not confirmed the pause yet, because it is waiting for NATS or a webhook, or is stuck; \
                 events that it has already reserved (leased) may still be published until relay.leased in `{}` is 0",
                suggest!(Status)
            )
        }
    }
}

/// Runs `pause`. Exits with 3 if a relay has not confirmed the pause yet.
pub(super) fn pause(scope: &Scope, args: &PauseArgs) -> Result<Exit, CliError> {
    let context = match scope {
        Scope::File(context) => context,
        Scope::Tenants(tenants) => return pause_tenants(tenants, args),
    };
    let paused: Paused = control::change(context, &args.request())?;
    let warning = (!paused.obeyed).then(|| args.unconfirmed(context));
    args.json.print(&PauseReport { paused, warning })
}

#[derive(Serialize)]
struct PauseReport {
    #[serde(flatten)]
    paused: Paused,
    #[serde(skip)]
    warning: Option<String>,
}

impl Report for PauseReport {
    fn text(&self, out: &mut Output) {
        out.line(format!("paused: until {}", self.paused.paused_until));
        self.json_notes(out);
    }

    fn json_notes(&self, out: &mut Output) {
        out.notes(&self.warning);
    }

    fn exit(&self) -> Exit {
        if self.paused.obeyed { Exit::Ok } else { Exit::Partial }
    }
}

/// Every file is paused before the first one is waited for.
fn pause_tenants(tenants: &TenantSet, args: &PauseArgs) -> Result<Exit, CliError> {
    let request = args.request();
    let mut files = Vec::new();
    let job = |context: &Context| control::change::<Paused>(context, &request);
    let mut summary = tenants.visit("pause", FileUse::Write, job, |name, paused| files.push((name, paused)));
    files.sort_by(|(a, _), (b, _)| a.cmp(b));
    let deadline = Instant::now() + limits::PAUSE_WAIT;
    while files.iter().any(|(_, paused)| !paused.obeyed) && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
        for (name, paused) in &mut files {
            paused.obeyed = paused.obeyed || is_confirmed(tenants, name, &request);
        }
    }
    let mut out = Output::default();
    let earliest_end = files.iter().map(|(_, paused)| &paused.paused_until).min_by_key(|end| end.sort_key());
    if !args.json.json
        && let Some(end) = earliest_end
    {
        out.line(format!("paused: until {end}"));
        out.line("the pause is stored in each file, so it does not cover files that are created later");
    }
    let unconfirmed = Vec::from_iter(files.iter().filter(|(_, paused)| !paused.obeyed).map(|(name, _)| name.clone()));
    if !unconfirmed.is_empty() {
        let number = count(unconfirmed.len() as u64, "tenant");
        let names = groups::list(&unconfirmed);
        out.note(format!("{number} ({names}): {}", args.unconfirmed(tenants.context())));
    }
    render::with_exit(out.print(), Exit::Ok)?;
    summary.incomplete = unconfirmed.len();
    if args.json.json { summary.finish_json(files, "paused") } else { summary.finish("paused") }
}

fn is_confirmed(tenants: &TenantSet, name: &str, request: &Request) -> bool {
    let path = tenants.pattern().path(name);
    let read =
        |_claim: FileClaim| direct::read(&path, |conn| operate::pause_has_taken_effect(conn, request, context::now()));
    FileClaim::acquire(&path).and_then(read).unwrap_or_else(|_| !path.exists())
}

/// Runs `resume`, and says which other pauses remain.
pub(super) fn resume(scope: &Scope, args: &ResumeArgs) -> Result<Exit, CliError> {
    let webhook = args.webhook.as_deref();
    scope.run("resume", FileUse::Write, args.json, |context| {
        let resumed = match webhook {
            Some(name) if is_new_to_tenant(context, name)? => Resumed::default(),
            _ => control::change(context, &Request::Resume.narrowed(webhook))?,
        };
        Ok(ResumeReport { resumed, webhook })
    })
}

/// Returns whether a webhook is configured, but the daemon has yet to register it in this file of many.
fn is_new_to_tenant(context: &Context, name: &str) -> Result<bool, CliError> {
    let is_configured = context.config().webhooks.iter().any(|webhook| webhook.name == name);
    Ok(context.is_one_of_many()
        && is_configured
        && direct::read(context.database(), store::list)?.iter().all(|stored| stored.name != name))
}

#[derive(Serialize)]
struct ResumeReport<'a> {
    #[serde(flatten)]
    resumed: Resumed,
    #[serde(skip)]
    webhook: Option<&'a str>,
}

impl Report for ResumeReport<'_> {
    fn text(&self, out: &mut Output) {
        let Resumed { was_paused, was_taken_for_copy, paused_webhooks, relay_paused } = &self.resumed;
        match self.webhook {
            _ if *was_paused => out.line("resumed"),
            _ if *was_taken_for_copy => out.line("resumed; this database now counts as the original of its source"),
            Some(name) => out.line(format!(
                "webhook {name} was not paused; if its endpoint had asked for a delay, that delay is cancelled"
            )),
            None => out.line("publishing was not paused"),
        }
        for name in paused_webhooks {
            let resume = suggest!(Resume, "--webhook", name);
            out.line(format!("webhook {name} remains paused; resume it with `{resume}`"));
        }
        if *relay_paused == Some(true) {
            out.line(format!("all publishing remains paused; resume it with `{}`", suggest!(Resume)));
        }
    }
}
