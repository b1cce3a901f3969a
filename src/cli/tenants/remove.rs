//! `outboxd tenants remove`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::ValueHint;
use serde::Serialize;

use super::selection::{self, Presence};
use crate::cli::args::ChangeFlags;
use crate::cli::context::{self, Context};
use crate::cli::progress::Progress;
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, confirm};
use crate::config::LoadOptions;
use crate::control::client::RequestOutcome;
use crate::control::protocol::Request;
use crate::status::document::Status;
use crate::status::tenant_summary::TenantState;
use crate::telemetry::humanize::count;
use outboxd_admin::maintenance::lock::ExclusiveLock;
use outboxd_admin::maintenance::session;
use outboxd_copy::resync;
use outboxd_setup::direct;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;
use outboxd_tenants::identity;
use outboxd_tenants::removal::{TenantFiles, Undelivered};
use outboxd_tenants::types::Ownership;

/// How long the daemon may go without delivering one of the tenant's events.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A file that stays open for longer has other work, which the maintenance lock ends.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RemoveArgs {
    /// Name of the tenant
    #[arg(value_hint = ValueHint::Other)]
    name: String,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Remove the file even if it has undelivered events or is damaged
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    pub(in crate::cli) change: ChangeFlags,
}

pub(in crate::cli) fn remove(load: &LoadOptions, args: &RemoveArgs) -> Result<TenantRemoved, CliError> {
    let name = args.name.as_str();
    if load.tenant.as_ref().is_some_and(|other| other != name) {
        return Err(CliError::usage("--tenant and NAME name different tenants").fix("leave out --tenant"));
    }
    let all = Context::load_quietly(load).map_err(|problems| context::report_problems(&problems))?.valid()?;
    let files = TenantFiles::new(&selection::require_pattern(all.config())?, name);
    let context = all.select(&LoadOptions { tenant: Some(name.into()), ..load.clone() }, Presence::Required)?;
    let context = context.available()?;
    // Reading the file can create files beside it.
    let listed = files.list();
    let kept = Vec::from_iter(files.link_target().map(Path::to_owned).into_iter().chain(files.backups()));
    let mut lost = match Undelivered::of(context.database()) {
        Err(_) if args.force => Undelivered::default(),
        Err(error) => {
            let fix = "to remove the file without checking for undelivered events, add --force";
            return Err(CliError::from(error).fix(fix));
        }
        Ok(undelivered) => undelivered,
    };
    let has_captures =
        context.uses_nats() && direct::read(context.database(), resync::tables).is_ok_and(|tables| !tables.is_empty());
    let mut copied_source = None;
    if !args.change.dry_run {
        confirm(args, &listed)?;
        if !args.force {
            wait_for_recovery(&context)?;
            wait_for_delivery(&context)?;
            wait_for_close(&context);
            lost = Undelivered::default();
        }
        // A new tenant gets its source only when a daemon first serves it.
        copied_source = own_source(context.database(), name).filter(|_| has_captures);
        let _lock = ExclusiveLock::acquire(context.database())?;
        files.remove(args.force)?;
    }
    let [files, kept] = [listed, kept].map(|paths| paths.iter().map(|path| path.display().to_string()).collect());
    let Undelivered { pending, failed } = lost;
    Ok(TenantRemoved { name: name.into(), files, kept, pending, failed, removed: !args.change.dry_run, copied_source })
}

/// Returns the tenant's source, unless its file is damaged or may have the source of another tenant, as a duplicate has.
fn own_source(path: &Path, name: &str) -> Option<String> {
    let ownership = direct::read(path, |conn| identity::ownership(conn, name)).ok()?;
    let source = direct::read(path, identity::source).ok()?;
    (ownership == Ownership::Own).then_some(source)
}

fn confirm(args: &RemoveArgs, files: &[PathBuf]) -> Result<(), CliError> {
    if args.yes {
        return Ok(());
    }
    if !confirm::is_possible() {
        return Err(CliError::usage("removing a tenant needs confirmation; nothing was removed").fix(format!(
            "make a backup with `{backup}` if you need one, then run again with --yes",
            backup = suggest!(DbBackup, "FILE")
        )));
    }
    let files: String = files.iter().map(|file| format!("  {}\n", file.display())).collect();
    let is_confirmed = confirm::ask(&format!("{files}delete these files, with all data of tenant {}?", args.name));
    if is_confirmed { Ok(()) } else { Err(CliError::failure("nothing was removed")) }
}

/// Waits for a daemon to finish an interrupted maintenance, whose changes have no events until then.
fn wait_for_recovery(context: &Context) -> Result<(), CliError> {
    let started = Instant::now();
    while session::is_unfinished(context.database()) {
        if started.elapsed() > STALL_TIMEOUT || matches!(context.send(&Request::Status), RequestOutcome::NoDaemon) {
            let path = context.database().display();
            let message =
                format!("{path} has an unfinished maintenance, whose changes have no events yet; nothing was removed");
            return Err(CliError::failure(message).fix(format!(
                "finish it with `{maintenance}` and try again; to remove the tenant without events for those changes, \
                 add --force",
                maintenance = suggest!(Maintenance, "--", "true")
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Waits for as long as a daemon makes progress, and fails unless it delivers everything.
fn wait_for_delivery(context: &Context) -> Result<(), CliError> {
    let progress = Progress::spinner(context, "deliver");
    let mut fewest = u64::MAX;
    let mut progressed_at = Instant::now();
    loop {
        let Undelivered { pending, failed } = Undelivered::of(context.database())?;
        if pending < fewest {
            fewest = pending;
            progressed_at = Instant::now();
        }
        let (what, fix) = if failed > 0 {
            (
                count(failed, "failed event"),
                format!("see `{list}`, and retry or discard them", list = suggest!(EventsList, "--status", "failed")),
            )
        } else if pending == 0 {
            return Ok(());
        } else if matches!(context.send(&Request::Status), RequestOutcome::NoDaemon) {
            (count(pending, "pending event") + ", and no daemon is running", "start the daemon and try again".into())
        } else if progressed_at.elapsed() > STALL_TIMEOUT {
            let what = count(pending, "pending event") + " that the daemon is not delivering";
            (what, format!("see `{status}` for the reason, and try again", status = suggest!(Status)))
        } else {
            progress.set_message(count(pending, "pending event"));
            std::thread::sleep(POLL_INTERVAL);
            continue;
        };
        let message = format!("{} has {what}; nothing was removed", context.database().display());
        return Err(CliError::failure(message)
            .fix(format!("{fix}; to remove the tenant without delivering these events, add --force")));
    }
}

/// Gives the daemon time to see that nothing is pending. It would otherwise report that events were lost.
fn wait_for_close(context: &Context) {
    let started = Instant::now();
    while started.elapsed() < CLOSE_TIMEOUT
        && let Ok(Some(status)) = context.ask::<Status>(&context.status_request())
        && status.tenant.is_some_and(|tenant| tenant.state == TenantState::Active)
    {
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[derive(Serialize)]
pub(in crate::cli) struct TenantRemoved {
    name: String,
    files: Vec<String>,
    kept: Vec<String>,
    /// The events that are given up.
    pending: u64,
    failed: u64,
    /// False for a dry run.
    removed: bool,
    /// Its source, if its tables were published to a stream. Unlike the name, it cannot pass to a new tenant.
    #[serde(skip)]
    copied_source: Option<String>,
}

impl Report for TenantRemoved {
    fn text(&self, out: &mut Output) {
        let Self { files, kept, pending, failed, removed, .. } = self;
        let action = if *removed { "removed" } else { "would remove" };
        out.lines(files.iter().map(|file| format!("{action}: {file}")));
        out.lines(kept.iter().map(|file| format!("kept: {file}")));
        if let Some(source) = &self.copied_source {
            let remove = suggest!(CopyRemove, source).render(&Target::default());
            out.line(format!("a merged copy keeps the tenant's rows until you run `{remove}` on the copy"));
        }
        if pending + failed > 0 {
            let outcome = if *removed { "gave up" } else { "not delivered yet:" };
            out.line(format!("{outcome} {pending} pending and {failed} failed events"));
        }
    }
}
