//! The output of `service install` and `service uninstall`.

use std::path::{Path, PathBuf};

use serde::{Serialize, Serializer};

use super::files::{Content, FileChange};
use super::shared_files::PACKAGED_EXECUTABLE;
use super::systemd::FailedStart;
use super::unit::Unit;
use crate::cli::Exit;
use crate::cli::config::ConfigCheck;
use crate::cli::report::{Output, Report};
use crate::config::Problems;
use crate::status::document::Status;
use crate::telemetry::humanize::count;
use outboxd_store::suggest;

/// The result of `service install`.
pub(super) struct Installation {
    pub(super) unit: Unit,
    pub(super) user: String,
    pub(super) config: PathBuf,
    pub(super) database: PathBuf,
    pub(super) changes: Vec<FileChange>,
    pub(super) check: ConfigCheck,
    pub(super) ignored_variables: Vec<String>,
    /// This executable, if the service runs the package's instead.
    pub(super) unused_executable: Option<PathBuf>,
    /// Whether the service of a capture starts without an outbox.
    pub(super) creates_outbox: bool,
    pub(super) dry_run: bool,
    /// `None` if no start was attempted.
    pub(super) start: Option<StartResult>,
}

#[derive(Default)]
pub(super) struct StartResult {
    /// Present if the unit has started, and a daemon serves the database.
    pub(super) serving: Option<Serving>,
    /// The unit has started, but no daemon answers for the database.
    pub(super) is_misdirected: bool,
    /// The other units that were restarted for the new executable.
    pub(super) restarted: Vec<Unit>,
    /// Those that were not, because their configuration is invalid.
    pub(super) spared: Vec<(Unit, Problems)>,
    pub(super) failures: Vec<FailedStart>,
}

/// What a daemon that has just started still lacks.
#[derive(Default)]
pub(super) struct Serving {
    /// Why it is not connected to NATS.
    nats_wait: Option<String>,
    /// Why it does not listen for HTTP.
    http_problem: Option<String>,
    /// The number of problems in its status.
    problems: usize,
}

impl Serving {
    pub(super) fn of(status: Status) -> Self {
        let Status { nats, http, troubles, .. } = status;
        let is_waiting = nats.enabled && !nats.connected;
        let reason = if nats.reason.is_empty() { "the server has not responded yet".to_owned() } else { nats.reason };
        Self {
            nats_wait: is_waiting.then_some(reason),
            http_problem: Some(http.problem).filter(|problem| !problem.is_empty()),
            problems: troubles.len(),
        }
    }

    fn note(&self, unit: &Unit, config: &Path, out: &mut Output) {
        let edit = format!("in {}, and run `sudo systemctl reload {}`", config.display(), unit.short_name());
        if let Some(problem) = &self.http_problem {
            out.note(format!("note: the service has no dashboard and no metrics: {problem}"));
            out.note(format!("  give it an http.listen of its own {edit}"));
        }
        if let Some(reason) = &self.nats_wait {
            out.note(format!("note: the service is waiting for NATS: {reason}"));
            out.note(format!("  for another server, set nats.urls and any credentials {edit}"));
        } else if self.problems > 0 {
            let problems = count(self.problems as u64, "problem");
            out.note(format!("note: the daemon reports {problems}; run `sudo {}`", suggest!(Doctor)));
        }
    }
}

/// The result of `service uninstall`.
pub(super) struct Removal {
    pub(super) unit: Unit,
    pub(super) was_installed: bool,
    pub(super) changes: Vec<FileChange>,
    /// The unit's drop-ins that somebody else has written or edited.
    pub(super) kept: Vec<PathBuf>,
    /// The units that still need the shared files.
    pub(super) others: Vec<Unit>,
    pub(super) dry_run: bool,
}

#[derive(Serialize)]
struct FileJson<'a> {
    path: String,
    action: &'static str,
    text: Option<&'a str>,
}

fn files_json(changes: &[FileChange]) -> Vec<FileJson<'_>> {
    let action = |change: &FileChange| if matches!(change, FileChange::Remove(_)) { "remove" } else { "write" };
    let files = changes.iter().map(|change| FileJson {
        path: change.path().display().to_string(),
        action: action(change),
        text: text_of(change),
    });
    files.collect()
}

fn text_of(change: &FileChange) -> Option<&str> {
    match change {
        FileChange::Write(_, Content::Generated(text) | Content::Config(text)) => Some(text),
        FileChange::Write(_, Content::Executable(_)) | FileChange::Remove(_) => None,
    }
}

/// Lists the changes. A dry run also shows the text of each file.
fn list_changes(changes: &[FileChange], dry_run: bool, out: &mut Output) {
    for change in changes {
        let action = match (change, dry_run) {
            (FileChange::Write(..), false) => "wrote",
            (FileChange::Write(..), true) => "would write",
            (FileChange::Remove(_), false) => "removed",
            (FileChange::Remove(_), true) => "would remove",
        };
        out.line(format!("{action} {}", change.path().display()));
        if dry_run && let Some(text) = text_of(change) {
            out.lines(text.lines().map(|line| format!("    {line}").trim_end().to_owned()));
        }
    }
}

impl Serialize for Installation {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Json<'a> {
            unit: String,
            user: &'a str,
            config: String,
            database: String,
            files: Vec<FileJson<'a>>,
            started: bool,
            dry_run: bool,
        }
        let json = Json {
            unit: self.unit.to_string(),
            user: &self.user,
            config: self.config.display().to_string(),
            database: self.database.display().to_string(),
            files: files_json(&self.changes),
            started: self.start.as_ref().is_some_and(|start| start.serving.is_some()),
            dry_run: self.dry_run,
        };
        json.serialize(serializer)
    }
}

impl Report for Installation {
    fn text(&self, out: &mut Output) {
        let Self { unit, user, .. } = self;
        let database = self.database.display();
        list_changes(&self.changes, self.dry_run, out);
        match &self.start {
            None if self.dry_run => out.line(format!("{unit} would run as {user} and serve {database}")),
            None => out.line(format!("{unit} is enabled, and will serve {database} as {user} from its next start")),
            Some(start) => {
                out.lines(start.restarted.iter().map(|other| format!("restarted {other}")));
                if start.serving.is_some() {
                    out.line(format!("{unit} is running as {user} and serves {database}"));
                    out.line(format!("check it with `sudo {}`", suggest!(Status)));
                }
            }
        }
        self.json_notes(out);
    }

    fn json_notes(&self, out: &mut Output) {
        let unit = &self.unit;
        let config = self.config.display();
        self.check.note_warnings(out);
        if !self.ignored_variables.is_empty() {
            let names = self.ignored_variables.join(", ");
            out.note(format!("note: the service does not see {names}; set the matching keys in {config}"));
        }
        if let Some(executable) = &self.unused_executable {
            out.note(format!(
                "note: the service runs the package's {PACKAGED_EXECUTABLE}, not {}",
                executable.display()
            ));
        }
        if self.creates_outbox {
            out.note(
                "note: the capture starts with a new outbox; if a daemon has captured this file before, its versions \
                 and pending changes are in its own outbox (see docs/install.md#move-a-daemon-to-the-service)",
            );
        }
        let Some(start) = &self.start else { return };
        if let Some(serving) = &start.serving {
            serving.note(unit, &self.config, out);
        }
        for (unit, problems) in &start.spared {
            out.note(format!(
                "outboxd: {unit} keeps running the former executable, because its configuration is invalid:"
            ));
            out.notes(problems.0.iter().map(|problem| format!("    {problem}")));
            out.note(format!("  what to do: correct the file, and run `sudo systemctl restart {}`", unit.short_name()));
        }
        if start.is_misdirected {
            out.note(format!("outboxd: {unit} has started, but no daemon answers for {}", self.database.display()));
            out.note(format!(
                "  what to do: look in `systemctl cat {unit}` for a drop-in that overrides the configuration, and read \
                 `journalctl --unit {unit}`"
            ));
        }
        for FailedStart { unit, reason } in &start.failures {
            out.note(format!("outboxd: {unit} is installed, but did not start:"));
            out.notes(reason.iter().map(|line| format!("    {line}")));
            out.note(format!("  what to do: remove the cause, and run `sudo systemctl restart {}`", unit.short_name()));
        }
    }

    fn exit(&self) -> Exit {
        match &self.start {
            Some(start) if start.serving.is_none() => Exit::Failure,
            Some(start) if !start.failures.is_empty() || !start.spared.is_empty() => Exit::Partial,
            Some(_) | None => Exit::Ok,
        }
    }
}

impl Serialize for Removal {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Json<'a> {
            unit: String,
            was_installed: bool,
            files: Vec<FileJson<'a>>,
            dry_run: bool,
        }
        let Self { was_installed, dry_run, .. } = *self;
        Json { unit: self.unit.to_string(), was_installed, files: files_json(&self.changes), dry_run }
            .serialize(serializer)
    }
}

impl Report for Removal {
    fn text(&self, out: &mut Output) {
        let unit = &self.unit;
        list_changes(&self.changes, self.dry_run, out);
        out.line(match (self.was_installed, self.dry_run) {
            (false, _) => format!("{unit} is not installed"),
            (true, true) => format!("{unit} would be stopped and disabled"),
            (true, false) => format!("{unit} is stopped and disabled; its configuration and all data remain"),
        });
        self.json_notes(out);
    }

    fn json_notes(&self, out: &mut Output) {
        for path in &self.kept {
            out.note(format!("note: {} stays, because it is your own or has been edited", path.display()));
        }
        if !self.others.is_empty() {
            let others = Vec::from_iter(self.others.iter().map(Unit::to_string)).join(", ");
            out.note(format!("note: the unit files and the executable stay for {others}"));
        }
        if self.was_installed && !self.dry_run {
            out.note(
                "note: new events collect in the database until a daemon runs; to remove outboxd's tables and captures, \
                 see docs/operations.md#uninstall",
            );
        }
    }
}
