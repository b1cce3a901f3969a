//! `outboxd db backup` and `outboxd db restore`.

use std::path::Path;

use serde::Serialize;

use crate::cli::broker_use::BrokerUse;
use crate::cli::context::{self, Context};
use crate::cli::doctor::processes;
use crate::cli::progress::Progress;
use crate::cli::report::{Output, Report};
use crate::cli::tenants::identity::{self, RestoredSource};
use crate::cli::tenants::selection;
use crate::cli::{CliError, render, verify};
use crate::daemon::restore_check;
use crate::telemetry::humanize::count;
use outboxd_admin::maintenance::restore::PreparedRestore;
use outboxd_setup::backup::{self, BackupReport};
use outboxd_setup::direct;
use outboxd_store::sqlite::separate_wal;
use outboxd_store::suggest;

#[derive(Serialize)]
pub(super) struct BackedUp {
    file: String,
    bytes: u64,
    events: u64,
    notes: Vec<String>,
}

pub(super) fn backup(context: &Context, file: &Path) -> Result<BackedUp, CliError> {
    let _progress = Progress::spinner(context, "backup");
    let BackupReport { file, bytes, events, mut notes } = backup::backup(context.database(), file)?;
    if let Err(error) = separate_wal::diagnose(context.database()) {
        notes.push(format!("the backup may be incomplete, because {error}"));
    }
    Ok(BackedUp { file: file.display().to_string(), bytes, events, notes })
}

impl Report for BackedUp {
    fn text(&self, out: &mut Output) {
        let size = render::bytes(self.bytes);
        let events = count(self.events, "event");
        out.line(format!("{}: {size} with {events}, verified", self.file));
        out.lines(&self.notes);
    }
}

#[derive(Serialize)]
pub(super) struct Restored {
    path: String,
    backup: String,
    events: u64,
    notes: Vec<String>,
    /// Where the replaced file was saved.
    previous_file: Option<String>,
    /// The result of the comparison with the stream, if there is one.
    comparison: Option<String>,
    /// The other tenant whose source the backup has.
    source_of_tenant: Option<String>,
}

/// Runs `db restore`. The backup is reconciled with the stream, if there is one, before it replaces the database.
pub(super) fn restore(context: &Context, copy: &Path) -> Result<Restored, CliError> {
    let path = context.database();
    if copy.try_exists().is_ok_and(|exists| !exists) {
        let message = format!("there is no backup at {}; nothing was changed", copy.display());
        return Err(CliError::unavailable(message).fix("pass the path of an existing backup"));
    }
    let _lock = super::exclude_daemon(context)?;
    // A tenant's daemon only looks at the file to find out that it is locked.
    let processes = processes::list(path, context.daemon_pid());
    if let Some(process) = processes.first() {
        let message = format!("{process} has {} open; nothing was changed", path.display());
        return Err(CliError::failure(message).fix("stop every process that uses the database and try again"));
    }
    let tenant = context.config().tenant.as_deref();
    if tenant.is_some() {
        selection::create_directories(path)?;
    }
    let progress = Progress::spinner(context, "restore");
    progress.set_message("copying".into());
    let mut candidate = PreparedRestore::prepare(path, copy)?;
    let events = candidate.events;
    let source = tenant.map_or(Ok(RestoredSource::Known), |name| identity::keep_source(name, path, &candidate.file))?;
    let published_source = direct::read(&candidate.file, |conn| context.source(conn))?;
    candidate.skip_sent_events(&published_source, &context::actor())?;
    let has_published = !matches!(source, RestoredSource::Unused);
    let has_broker = || context.broker_setting().resolve(&[path, &candidate.file]) == BrokerUse::Used;
    let comparison = (has_published && has_broker()).then(|| {
        progress.set_message("comparing with the stream".into());
        compare_with_stream(context, &candidate, &published_source)
    });
    let comparison = comparison.transpose()?;
    let mut notes = candidate.notes.clone();
    notes.extend(candidate.version_advice()?);
    let kept = candidate.install(context::now())?;
    Ok(Restored {
        path: path.display().to_string(),
        backup: copy.display().to_string(),
        events,
        notes,
        previous_file: kept.map(|kept| kept.display().to_string()),
        comparison,
        source_of_tenant: if let RestoredSource::Foreign(other) = source { Some(other.to_string()) } else { None },
    })
}

impl Report for Restored {
    fn text(&self, out: &mut Output) {
        out.line(format!("{}: restored from {} with {}", self.path, self.backup, count(self.events, "event")));
        out.lines(&self.notes);
        out.lines(self.previous_file.iter().map(|file| format!("the previous file was saved as {file}")));
        out.lines(&self.comparison);
        if let Some(other) = &self.source_of_tenant {
            out.line(format!(
                "the backup has the source of tenant {other}; if that tenant still has a file, the restored file \
                 publishes nothing until you run `{}`",
                suggest!(DbNewSource)
            ));
        }
    }
}

/// Reconciles a restored file with the stream, and describes the result.
fn compare_with_stream(context: &Context, candidate: &PreparedRestore, source: &str) -> Result<String, CliError> {
    let file = &candidate.file;
    let compared =
        verify::runtime()?.block_on(restore_check::compare_file(context.config(), file, source, &context::actor()));
    Ok(match compared {
        Ok(None) if candidate.is_merged => "the stream has no later events than the restored file".into(),
        Ok(None) if candidate.has_later_events => {
            "the stream no longer has the events that were published since the backup was made, but its consumers may \
             have received them"
                .into()
        }
        Ok(None) => "nothing was published since the backup was made".into(),
        Ok(Some(lost)) => format!("{lost}; outboxd assigns higher versions from now on"),
        Err(reason) => {
            format!(
                "not yet compared with the stream ({reason}); the daemon compares the file with the stream before it \
                 publishes anything"
            )
        }
    })
}
