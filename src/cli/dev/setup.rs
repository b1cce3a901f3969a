//! Decides whether `dev` may use a database, and then initializes it and captures the tables.

use std::path::Path;

use crate::cli::context::Context;
use crate::cli::db::advice::{self, ApplicationAdvice};
use crate::cli::dev::undo::{relative, shell_path};
use crate::cli::report::{self, Output};
use crate::cli::{CliError, Exit, capture, render};
use crate::config::Config;
use crate::control::client::RequestOutcome;
use crate::control::protocol::Request;
use outboxd_admin::dev::{self, Additions, DevDirectory, StreamUse, Survey};
use outboxd_capture::external::reader;
use outboxd_capture::{CaptureOptions, external};
use outboxd_setup::direct;
use outboxd_store::sqlite::guest::Locking;
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::separate_wal;
use outboxd_store::suggest;

/// Makes every check that can refuse the database, without changing anything.
pub(super) fn check(context: &Context, directory: &DevDirectory, tables: &[String]) -> Result<Survey, CliError> {
    let database = context.database();
    let shown = shell_path(database);
    let application = context.config().capture.database.as_deref();
    let locking = Locking::of_capture(context.config().capture.read_only);
    application.map(|path| external::application::read(path, locking, |_| Ok(()))).transpose()?;
    if let Some(application) = application.filter(|_| !context.config().capture.read_only) {
        refuse_second_outbox(application, database)?;
    }
    if database.try_exists().is_ok_and(|exists| !exists) {
        if application.is_some() {
            return Ok(Survey::default());
        }
        return Err(CliError::unavailable(format!("{} does not exist", database.display())).fix(format!(
            "pass your application's file with --database, or create an empty one with `{init}`",
            init = suggest!(DbInit)
        )));
    }
    if database.is_file()
        && (!matches!(context.send(&Request::Status), RequestOutcome::NoDaemon) || lock_file::has_relay(database))
    {
        return Err(already_running(database));
    }
    let survey = dev::survey(database, tables)?;
    let has_stream = context.broker_setting().is_on();
    match &survey.stream {
        StreamUse::Other(name) if has_stream || !survey.is_without_stream => Err(CliError::config(format!(
            "{shown} has published to another stream, {}, whose consumers would never receive the events that dev \
             publishes; nothing was changed",
            render::escape_control(name)
        ))
        .fix(format!(
            "use `{run}`, and watch with `{tail}`; or start over with `{uninstall}`, but only on a copy of the file if \
             that stream is still in use",
            run = suggest!(Run),
            tail = suggest!(EventsTail, "--data"),
            uninstall = suggest!(DbUninstall, "--database", relative(database), "--yes")
        ))),
        StreamUse::Private if has_stream && !directory.has_store() => Err(CliError::config(format!(
            "{shown} has published to the private stream in {}, whose store is gone; nothing was changed",
            shell_path(directory.path())
        ))
        .fix(format!(
            "put that directory back, or start over with `{uninstall}`, which removes the events and captures and \
             keeps your tables",
            uninstall = suggest!(DbUninstall, "--database", relative(database), "--yes")
        ))),
        StreamUse::None | StreamUse::Private | StreamUse::Other(_) => Ok(survey),
    }
}

/// The triggers in a file serve one outbox. A second one would never begin, or would take the log from the first.
fn refuse_second_outbox(application: &Path, database: &Path) -> Result<(), CliError> {
    let mut other = reader::other_outbox(application, database)?;
    if other.is_none() && !database.exists() {
        other = reader::outbox_left_behind(application, database, false);
    }
    let Some(other) = other else { return Ok(()) };
    Err(CliError::config(format!(
        "{} is captured by another outbox, {}, and there can be only one; nothing was changed",
        shell_path(application),
        shell_path(&other)
    ))
    .fix(format!(
        "watch its events with `{tail}`, or add --read-only, which leaves that outbox alone; if it is from an earlier \
         `outboxd dev`, continue with `--database {shown}`",
        tail = suggest!(EventsTail, "--data", "--database", relative(&other)),
        shown = shell_path(&other)
    )))
}

/// Refuses a query that would show nothing. A file that cannot be read yet is left to the daemon.
pub(super) fn check_queries(config: &Config) -> Result<(), CliError> {
    let refusals = capture::queries::check(config).unwrap_or_default().refusals;
    refusals.first().map_or(Ok(()), |refusal| Err(CliError::config(refusal.to_string())))
}

pub(super) fn already_running(database: &Path) -> CliError {
    let shown = shell_path(database);
    CliError::unavailable(format!(
        "a daemon or another `outboxd dev` is already running on {shown}; nothing was changed"
    ))
    .fix(format!(
        "stop it, or watch its events with `{tail}`",
        tail = suggest!(EventsTail, "--data", "--database", relative(database))
    ))
}

/// Does the work of `db init` and `capture add`, and returns everything that `dev` has ever added to the database.
pub(super) fn prepare(context: &Context, survey: Survey) -> Result<Additions, CliError> {
    let database = context.database();
    let config = context.config();
    let wal_notice = advice::wal_notice(database)?;
    print(|out| out.lines(&wal_notice))?;
    separate_wal::ensure_absent(database)?;
    let done = outboxd_setup::init(database, &config.source, false)?;
    let webhooks = config.webhooks.iter().map(|webhook| webhook.name.clone());
    let new = Additions {
        tables: done.created_tables,
        wal_mode: wal_notice.is_some(),
        captures: survey.uncaptured.iter().cloned().collect(),
        webhooks: webhooks.filter(|name| !survey.webhooks.contains(name)).collect(),
    };
    let additions = dev::record_start(database, new, context.broker_setting().is_on())?;
    print(|out| out.lines(&done.restored))?;
    if let Some(application) = &config.capture.database {
        let from = shell_path(application);
        let into = shell_path(database);
        let effect = if config.capture.read_only { "is only read" } else { "gets a change log and triggers" };
        print(|out| out.line(format!("{from}: {effect}; the outbox is in {into}")))?;
        return Ok(additions);
    }
    if done.created_tables {
        let tools = advice::migration_tools(database)?;
        let settings = ApplicationAdvice::read(database)?;
        print(|out| {
            out.line(format!("{}: created outboxd's tables", shell_path(database)));
            out.lines(tools);
            settings.text(out);
        })?;
    }
    for table in survey.uncaptured {
        report::print(&capture::add(context, CaptureOptions { table, ..CaptureOptions::default() }, false)?, false)?;
    }
    if direct::read(database, outboxd_capture::list)?.is_empty() && config.capture.declarations().is_empty() {
        let hint = "no table is captured, so only custom events appear; add --capture TABLE to see a table's changes";
        print(|out| out.line(hint))?;
    }
    Ok(additions)
}

/// A closed output must not leave the database half prepared.
fn print(write: impl FnOnce(&mut Output)) -> Result<Exit, CliError> {
    let mut out = Output::default();
    write(&mut out);
    render::with_exit(out.print(), Exit::Ok)
}
