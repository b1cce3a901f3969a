//! Opens the sources of `copy init`, `copy schema` and `copy compare`, which only read them.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::cli::CliError;
use crate::cli::render::{self, escape_control};
use outboxd_admin::maintenance::lock;
use outboxd_capture as capture;
use outboxd_capture::external::admin::report as external;
use outboxd_capture::external::application;
use outboxd_copy::{self as copy, CopyOptions, CopyPlan, SourceDatabase, SourceIdentity};
use outboxd_setup::direct;
use outboxd_store::outbox::reconcile;
use outboxd_store::sqlite::claim::FileClaim;
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::guest::{GuestReader, Locking, Snapshot};
use outboxd_store::sqlite::lock_file;
use outboxd_store::suggestion::Target;
use outboxd_store::{schema, suggest};
use outboxd_tenants::identity;
use outboxd_tenants::pattern::TenantPattern;

/// Opens a database read-only. If it does not exist, `fix` replaces the usual advice to create it with `db init`.
pub(super) fn open(path: &Path, fix: &str) -> Result<Connection, CliError> {
    direct::open(path).map_err(|error| match error {
        StoreError::NoFile { .. } => {
            CliError::unavailable(format!("there is no database at {}", path.display())).fix(fix)
        }
        other => other.into(),
    })
}

/// Returns the target of commands about the source. The configuration and the tenant are those of the copy.
pub(super) fn target(source: &Path) -> Arc<Target> {
    Arc::new(Target { database: Some(source.to_string_lossy().into_owned()), ..Target::default() })
}

/// Returns outboxd's file if `source` has an external capture, and otherwise `source` itself. If `source` is a backup,
/// returns the backup of outboxd's file in the same directory.
pub(super) fn outbox_path(source: &Path) -> PathBuf {
    let find = |snapshot: &Snapshot<'_>| {
        let of_backup = || beside(source, &external::recorded_outbox(snapshot).ok()??);
        Ok(external::outbox_path(snapshot)?.or_else(of_backup))
    };
    application::read(source, Locking::Never, find).ok().flatten().unwrap_or_else(|| source.into())
}

/// Returns whether an outbox is a backup, which no command for the source must name.
pub(super) fn is_backup(outbox: &Path) -> bool {
    let is_marked = || application::read(outbox, Locking::AsLastResort, |snapshot| reconcile::is_marked(snapshot));
    !lock_file::has_relay(outbox) && is_marked().unwrap_or(false)
}

/// Returns the file in the directory of `backup` that has the name of `original`, if there is one.
fn beside(backup: &Path, original: &Path) -> Option<PathBuf> {
    let path = backup.with_file_name(original.file_name()?);
    let is_backup = FileIdentity::from_path(&path).is_some_and(|file| Some(file) != FileIdentity::from_path(original));
    is_backup.then_some(path)
}

/// Returns the file with the tables of `outbox`.
fn application_path(outbox: &Path, report: &external::Report) -> Result<PathBuf, CliError> {
    let recorded = report.application_path().to_owned();
    let original = report.read_only_outbox().map_or_else(|| outbox_path(&recorded), PathBuf::from);
    let is_original = FileIdentity::from_path(&original) == FileIdentity::from_path(outbox);
    match beside(outbox, &recorded) {
        Some(backup) if !is_original => Ok(backup),
        _ if recorded.exists() => Ok(recorded),
        _ => Err(CliError::unavailable(format!(
            "{} captures {}, which does not exist",
            outbox.display(),
            recorded.display()
        ))
        .fix(
            "if this outbox is a backup, put the backup of the application's file in the same directory, under its \
             original name",
        )),
    }
}

/// The captured tables and their outbox, which may be in different files.
pub(super) struct SourceFiles {
    pub(super) outbox: Connection,
    application: Option<RefCell<GuestReader>>,
    pub(super) identity: SourceIdentity,
}

impl SourceFiles {
    /// In the external setup, `path` may be the application's file or outboxd's file.
    fn open(path: &Path, tenant: Option<&str>) -> Result<Self, CliError> {
        lock::check(path)?;
        let path = outbox_path(path);
        let is_plain = |snapshot: &Snapshot<'_>| {
            Ok(matches!(schema::require_current(snapshot, &path), Err(StoreError::NoTables { .. })))
        };
        if tenant.is_none() && application::read(&path, Locking::Never, is_plain).unwrap_or(false) {
            let capture = suggest!(Run, "--capture-from", path.display(), "--capture", "TABLE");
            return Err(CliError::unavailable(format!("no table of {} is captured yet", path.display())).fix(format!(
                "start `{}`, and try again once the daemon is running; for a read-only capture, pass its outbox as \
                 SOURCE",
                Arc::new(Target::default()).enter(|| capture.to_string())
            )));
        }
        let outbox = open(&path, "pass the file that has the captured tables, or their outbox, as SOURCE")?;
        let application = match capture::Captures::read(&outbox)? {
            capture::Captures::Inline => None,
            capture::Captures::External(report) => {
                let file = application_path(&path, &report)?;
                Some(RefCell::new(GuestReader::with_locking(&file, report.locking())))
            }
        };
        let tenant = tenant.map(String::from).or(identity::tenant(&outbox)?);
        let identity = SourceIdentity::read(&outbox, tenant)?;
        Ok(Self { outbox, application, identity })
    }

    pub(super) fn tables(&self) -> SourceDatabase<'_> {
        self.application.as_ref().map_or(SourceDatabase::Outbox(&self.outbox), SourceDatabase::Application)
    }

    pub(super) fn plan(&self, receiver: Option<&Connection>, options: &CopyOptions) -> Result<CopyPlan, StoreError> {
        self.tables().read(|tables| CopyPlan::read(tables, &self.outbox, receiver, options))
    }
}

/// The `SOURCE` of a command: one file, or the files of all tenants.
pub(super) struct Sources<'a> {
    path: &'a Path,
    pub(super) pattern: Option<TenantPattern>,
}

impl<'a> Sources<'a> {
    pub(super) fn new(path: &'a Path) -> Result<Self, CliError> {
        let pattern =
            TenantPattern::parse(path).map_err(|why| CliError::usage(format!("{}: {why}", path.display())))?;
        Ok(Self { path, pattern })
    }

    /// Returns the path of the source, or that of each tenant.
    pub(super) fn files(&self) -> Result<Vec<PathBuf>, CliError> {
        let Some(pattern) = &self.pattern else { return Ok(vec![self.path.into()]) };
        let root = pattern.root().display();
        let names = pattern.list().map_err(|error| CliError::unavailable(format!("cannot list {root}: {error}")))?;
        Ok(names.iter().map(|name| pattern.path(name)).collect())
    }

    /// Gives the daemon of a single source time to follow a migration. Returns the tables that it has not followed.
    pub(super) fn await_captures(&self) -> Vec<String> {
        const TIMEOUT: Duration = Duration::from_secs(15);
        const POLL_INTERVAL: Duration = Duration::from_millis(100);
        let started = Instant::now();
        // Errors are reported when the source is read.
        let Some(Ok(source)) = self.pattern.is_none().then(|| SourceFiles::open(self.path, None)) else {
            return Vec::new();
        };
        loop {
            let tables = source.tables().read(|tables| copy::outdated(tables, &source.outbox)).unwrap_or_default();
            if tables.is_empty() || started.elapsed() > TIMEOUT || !lock_file::has_relay(&outbox_path(self.path)) {
                return tables;
            }
            // The daemon postpones its writes for a program that keeps reading the file, because that may be a backup.
            if let Some(reader) = &source.application {
                reader.borrow_mut().close();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Calls `visit` with each source and its plan. Returns the tenants that had to be left out, with the reasons.
    ///
    /// # Errors
    /// Fails if there is no source for which `visit` succeeds.
    pub(super) fn visit(
        &self,
        receiver: Option<&Connection>,
        options: &CopyOptions,
        mut visit: impl FnMut(&SourceFiles, CopyPlan) -> Result<(), CliError>,
    ) -> Result<Vec<(String, CliError)>, CliError> {
        let open = |path: &Path, tenant: Option<&str>| {
            target(path).enter(|| {
                let source = SourceFiles::open(path, tenant)?;
                let plan = source.plan(receiver, options)?;
                Ok::<_, CliError>((source, plan))
            })
        };
        let Some(pattern) = &self.pattern else {
            return open(self.path, None).and_then(|(source, plan)| visit(&source, plan)).map(|()| Vec::new());
        };
        let root = pattern.root().display();
        let names = pattern.list().map_err(|error| CliError::unavailable(format!("cannot list {root}: {error}")))?;
        let mut failed = Vec::new();
        for name in &names {
            let path = pattern.path(name);
            // Its end closes the descriptors that would otherwise be kept for as long as the file exists.
            let visited = FileClaim::acquire(&path).map_err(CliError::from).map(|claim| {
                let result = open(&path, Some(name)).map(|(source, plan)| visit(&source, require_merged(plan)?));
                claim.release(false);
                result
            });
            match visited.and_then(|opened| opened) {
                Ok(result) => result?,
                Err(error) => failed.push((name.to_string(), error)),
            }
        }
        if failed.len() == names.len() {
            let none = || CliError::unavailable(format!("no file matches {}", self.path.display()));
            return Err(failed.pop().map_or_else(none, |(_, error)| error));
        }
        Ok(failed)
    }
}

fn require_merged(plan: CopyPlan) -> Result<CopyPlan, CliError> {
    match plan.tables.iter().find(|table| table.source_column.is_none()) {
        None => Ok(plan),
        Some(table) => {
            Err(CliError::usage(format!("the tenants would overwrite each other's rows in {}", table.target))
                .fix("pass --source-column, or set source_column in the table's handler"))
        }
    }
}

/// Prints the captured tables that a plan leaves out.
pub(super) fn print_skipped<'a>(lines: impl IntoIterator<Item = &'a String>) {
    for line in lines {
        render::stderr(&escape_control(line));
    }
}
