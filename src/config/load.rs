//! Finds the configuration file, parses it, applies overrides and validates the result.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::config::discovered::check_discovered_file;
use crate::config::files::{self, FileFingerprint};
use crate::config::inherited::Inherited;
use crate::config::keys::Config;
use crate::config::outline::{self, Author};
use crate::config::parser::{ConfigParser, DATABASE_PATH, KeyStates};
use crate::config::paths::{self, PathOrigin, PathResolver};
use crate::config::problem::{Location, MAX_PROBLEMS, Problem, Problems};
use crate::config::relations;
use crate::config::tables::{KeyEntry, RepeatedTable, entries};
use crate::config::text_file::{ReadError, TextFile};
use outboxd_event::fnv1a;
use outboxd_store::suggest;
use outboxd_store::suggestion::{Target, Tenants};

/// How to reach the nats-server of `outboxd dev`. The default stands in until the server has started: nothing can
/// connect to port 0.
#[derive(Clone, Debug, Default)]
pub struct PrivateBroker {
    pub port: u16,
    pub token_file: Option<PathBuf>,
}

/// The inputs of [`load`].
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// `--config`.
    pub path: Option<PathBuf>,
    /// `--database`, which overrides the file and the environment.
    pub database: Option<PathBuf>,
    /// `--tenant`. It does not affect loading: a command applies it to the result.
    pub tenant: Option<String>,
    /// `--webhook`: the URL of the webhook named `default`. It disables NATS, unless NATS is configured.
    pub webhook: Option<String>,
    /// `--webhook-secret-file`: the `secret_file` of that webhook.
    pub webhook_secret_file: Option<PathBuf>,
    /// `--copy`: enables the first inbox, with a handler that applies `*` to tables.
    pub copy: bool,
    /// `--source-column`: the `source_column` of that handler.
    pub source_column: Option<String>,
    /// `--capture-from`: the value of `capture.database`.
    pub capture_from: Option<PathBuf>,
    /// `--read-only`: sets `capture.read_only`.
    pub read_only: bool,
    /// `--capture`: the value of `capture.tables`, unless it is empty.
    pub capture: Vec<String>,
    /// `--capture-query`: each as `TYPE=SELECT ...`. It replaces the `sql` of a `[[capture.query]]` with that type.
    pub capture_query: Vec<String>,
    /// The nats-server of `outboxd dev`, which replaces the configured server and its credentials.
    pub private_broker: Option<PrivateBroker>,
    /// All environment variables. Bytes that are not UTF-8 are replaced by U+FFFD.
    pub environment: Vec<(String, String)>,
    /// The variables, flags and files of the service that a command works on.
    pub inherited: Option<Arc<Inherited>>,
    /// Paths to try if neither `--config` nor `OUTBOXD_CONFIG` is set. Only the first existing file is read.
    pub search_paths: Vec<PathBuf>,
    /// TOML text from a program that embeds the daemon. If set, no file is read.
    pub text: Option<String>,
    /// Whether the embedding program registers inbox handlers, in which case the configuration needs none.
    pub has_custom_handlers: bool,
}

impl LoadOptions {
    /// Returns options with this process's environment and the default search paths.
    pub(crate) fn from_process(path: Option<PathBuf>, database: Option<PathBuf>) -> Self {
        let utf8 = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        };
        Self {
            path,
            database,
            environment: std::env::vars_os().map(utf8).collect(),
            search_paths: vec!["/etc/outboxd/config.toml".into(), "config.toml".into()],
            ..Self::default()
        }
    }

    /// Returns what a suggested command needs to find the same database from the same shell.
    pub fn target(&self, tenants: Tenants) -> Arc<Target> {
        let unnamed = Self { path: None, ..self.clone() };
        let found = unnamed.file();
        let is_found = |path: &&PathBuf| found.as_ref().is_some_and(|found| is_same_file(found, path));
        let config = self.path.as_ref().filter(|path| !is_found(path) || check_discovered_file(&unnamed).is_err());
        let text = |path: &PathBuf| path.to_string_lossy().into_owned();
        Arc::new(Target { config: config.map(text), database: self.database.as_ref().map(text), tenants })
    }

    /// Returns the file that a flag or a variable names, and which of them does.
    pub(crate) fn named_file(&self) -> Option<(&'static str, PathBuf)> {
        let flag = self.path.as_ref().map(|path| ("--config", path.clone()));
        flag.or_else(|| self.variable("OUTBOXD_CONFIG").map(|value| ("OUTBOXD_CONFIG", value.into())))
    }

    /// Returns the file that [`load`] would read.
    pub(crate) fn file(&self) -> Option<PathBuf> {
        find_file(self).ok().flatten()
    }

    /// Returns whether a flag or a variable of the command itself names a database.
    pub(crate) fn names_database(&self) -> bool {
        let is_set = |flag: &Option<PathBuf>, variable| flag.is_some() || self.variable(variable).is_some();
        is_set(&self.database, "OUTBOXD_DATABASE_PATH") || is_set(&self.capture_from, "OUTBOXD_CAPTURE_DATABASE")
    }

    /// Iterates over the environment. An env file with a byte order mark leaves it in its first name.
    pub(super) fn variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.environment.iter().map(|(name, value)| (name.trim_start_matches('\u{feff}').trim(), value.as_str()))
    }

    /// Returns the value of a variable, unless it is blank.
    pub(super) fn variable(&self, key: &str) -> Option<&str> {
        self.variables().find(|(name, value)| *name == key && !value.trim().is_empty()).map(|(_, value)| value)
    }
}

/// The placeholder file name of a configuration that has no file.
const NO_FILE: &str = "(no configuration file)";

/// A valid configuration and the origin of each value.
#[derive(Clone, Debug)]
pub struct LoadedConfig {
    pub config: Config,
    /// The absolute path of the file.
    pub path: PathBuf,
    /// Where each key was set, by its [name in output](EffectiveValue::key). Keys that are absent have their defaults.
    pub origins: BTreeMap<String, Location>,
    /// Whether NATS is disabled only because `--webhook` was passed, and not by `nats.enabled = false`.
    pub is_nats_implicitly_disabled: bool,
    pub warnings: Vec<Problem>,
    /// The errors that stop only one inbox. `config check` and a reload fail, but the daemon starts, because a package
    /// upgrade restarts it with nobody watching.
    pub inbox_errors: Vec<Problem>,
    /// A hash of the effective values as 16 hex digits, used to detect changes.
    pub digest: String,
    /// The same for the values in the file alone, which no variable or flag affects. Empty if there is no file.
    pub file_digest: String,
    /// Fingerprints of the files of NATS and the webhooks, taken at load time.
    pub(super) fingerprints: Vec<FileFingerprint>,
}

impl LoadedConfig {
    /// Returns whether all values come from overrides and defaults.
    pub fn is_without_file(&self) -> bool {
        self.path.ends_with(NO_FILE)
    }

    /// Returns whether the default database is in the current directory, and not beside the file.
    pub(crate) fn uses_current_directory(&self) -> bool {
        self.is_without_file() || paths::is_device(&self.path)
    }

    /// Returns the file's path for display.
    pub(crate) fn display_path(&self) -> String {
        if self.is_without_file() { NO_FILE.into() } else { self.path.display().to_string() }
    }

    /// Returns every key with its effective value and origin, in file order.
    pub fn effective_values(&self) -> Vec<EffectiveValue> {
        let shown =
            |entry: KeyEntry| EffectiveValue { value: entry.text(), origin: self.origin(&entry), key: entry.name };
        entries(&self.config).into_iter().map(shown).collect()
    }

    /// Formats the effective values as TOML, with secrets masked and each value's origin as a comment.
    pub fn to_toml(&self) -> String {
        let mut text = String::new();
        let mut current = ("", 0);
        for entry in entries(&self.config) {
            let (table, name) = entry.key.split();
            if (table, entry.index) != current {
                let is_list = RepeatedTable::of(table).is_some_and(|repeated| {
                    repeated.name == table && (repeated.is_optional() || (repeated.len)(&self.config) > 1)
                });
                text.push_str(&if is_list { format!("\n[[{table}]]\n") } else { format!("\n[{table}]\n") });
                current = (table, entry.index);
            }
            text.push_str(&format!("{name} = {}  # {}\n", entry.text(), self.origin(&entry)));
        }
        text
    }

    fn origin(&self, entry: &KeyEntry) -> String {
        self.origins.get(&entry.name).map_or("default".into(), ToString::to_string)
    }
}

/// One line of `config show`.
#[derive(Clone, Debug, PartialEq)]
pub struct EffectiveValue {
    /// The dotted path. `inbox[1].batch` belongs to the second `[[inbox]]` table, and `webhook[billing].timeout` to the
    /// webhook named `billing`.
    pub key: String,
    /// The value as TOML, with secrets masked.
    pub value: String,
    /// Where it was set, or `default`.
    pub origin: String,
}

/// Loads and validates the configuration, reporting all problems at once.
pub fn load(options: &LoadOptions) -> Result<LoadedConfig, Problems> {
    let (path, text) = match &options.text {
        // The pseudo path makes relative paths resolve against the current directory.
        Some(text) => (std::path::absolute("configuration").unwrap_or_default(), text.clone()),
        None => match find_file(options)? {
            Some(path) => {
                let path = std::path::absolute(&path).unwrap_or(path);
                let text = read_file(&path)?;
                (path, text)
            }
            None => (std::path::absolute(NO_FILE).unwrap_or_default(), String::new()),
        },
    };
    let mut loaded = parse_and_validate(&path, &text, options).map_err(|mut problems| {
        let is_implicit = options.named_file().is_none()
            && options.search_paths.iter().any(|found| found.is_relative() && is_same_file(found, &path));
        if is_implicit && options.names_database() && outline::author(&text) == Author::Unclear {
            let message = "if this file belongs to another program, pass --config /dev/null to ignore it".into();
            problems.0.push(Problem { location: Location::WholeFile(path.clone()), message });
        }
        problems
    })?;
    loaded.fingerprints = files::fingerprints(&loaded.config, options.inherited.as_deref());
    let unreadable = loaded.fingerprints.iter().filter_map(|stamp| Some((stamp.key.as_str(), stamp.error()?)));
    for (key, message) in unreadable.chain(files::secret_warnings(&loaded.config, options.inherited.as_deref())) {
        let location = loaded.origins.get(key).cloned();
        let location = location.unwrap_or_else(|| Location::WholeFile(loaded.path.clone()));
        loaded.warnings.push(Problem { location, message });
    }
    for message in files::unreadable_handler_files(&loaded.config, options.inherited.as_deref()) {
        loaded.warnings.push(Problem { location: Location::WholeFile(loaded.path.clone()), message });
    }
    if loaded.is_without_file() {
        loaded.warnings.extend(untrusted_file_problem(options));
    }
    loaded.warnings.sort();
    Ok(loaded)
}

/// Returns whether two paths lead to the same existing file.
pub(crate) fn is_same_file(a: &Path, b: &Path) -> bool {
    a.canonicalize().is_ok_and(|a| b.canonicalize().is_ok_and(|b| a == b))
}

/// Returns whether anything is at `path`.
pub(super) fn exists(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_ok()
}

fn read_file(path: &Path) -> Result<String, Problems> {
    let text = TextFile::read(path).and_then(|file| file.text().map(str::to_owned));
    text.map_err(|error| {
        let message = match error {
            ReadError::Database => {
                "this is a SQLite database, not a configuration file; pass it with --database".to_owned()
            }
            ReadError::Io(error) => {
                let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
                let help = if is_denied { "; use sudo, or pass --config /dev/null to ignore the file" } else { "" };
                format!("cannot read the configuration: {error}{help}")
            }
            ReadError::TooLarge | ReadError::NotText { .. } => error.to_string(),
        };
        Problems::single(Location::WholeFile(path.to_owned()), message)
    })
}

/// Parses `text` as the configuration file at the absolute `path`, which need not exist.
pub fn parse(path: &Path, text: &str, environment: &[(String, String)]) -> Result<LoadedConfig, Problems> {
    parse_and_validate(path, text, &LoadOptions { environment: environment.to_vec(), ..LoadOptions::default() })
}

fn parse_and_validate(path: &Path, text: &str, options: &LoadOptions) -> Result<LoadedConfig, Problems> {
    let mut reading = ConfigParser::new(path, options);
    let is_toml = reading.read_file(text);
    reading.read_overrides(options);
    if is_toml {
        relations::validate(&mut reading, options.has_custom_handlers);
    }
    let mut inbox_errors = relations::unreachable_handlers(&reading);
    let ConfigParser { config, path, mut problems, mut warnings, keys, is_nats_implicitly_disabled, .. } = reading;
    problems.iter_mut().chain(&mut warnings).chain(&mut inbox_errors).for_each(Problem::shorten);
    if !problems.is_empty() {
        problems.sort();
        problems.dedup();
        if problems.len() > MAX_PROBLEMS {
            problems.truncate(MAX_PROBLEMS);
            let message = format!("only the first {MAX_PROBLEMS} problems are shown");
            problems.push(Problem { location: Location::WholeFile(path), message });
        }
        return Err(Problems(problems));
    }
    warnings.sort();
    let entries = entries(&config);
    // Passwords and tokens are stored in separate files, so they are not part of the digest. The lines are sorted,
    // because the order of the webhooks has no effect.
    let mut lines: Vec<String> = entries.iter().map(|entry| format!("{} = {}\n", entry.name, entry.value)).collect();
    lines.sort();
    let digest = format!("{:016x}", fnv1a(lines.concat().bytes()));
    let origin = |entry: KeyEntry| Some((entry.name, keys.locations.get(&(entry.key.path, entry.index))?.clone()));
    let origins = entries.into_iter().filter_map(origin).collect();
    let file_digest = if path.ends_with(NO_FILE) { String::new() } else { outline::digest(text) };
    Ok(LoadedConfig {
        config,
        path,
        origins,
        is_nats_implicitly_disabled,
        warnings,
        inbox_errors,
        digest,
        file_digest,
        fingerprints: Vec::new(),
    })
}

/// Returns the readable part of a configuration that [`load`] rejects, or `None` if it does not name a database.
///
/// The result is only for locating a running daemon and its database. Never run the daemon with it.
pub fn load_lenient(options: &LoadOptions) -> Option<Config> {
    let path = std::path::absolute(find_file(options).ok()?.unwrap_or_default()).ok()?;
    let file = TextFile::read(&path).unwrap_or_default();
    let reading = read_unchecked(&path, &file, options);
    let KeyStates { locations, invalid } = reading.keys;
    (locations.contains_key(&(DATABASE_PATH, 0)) && !invalid.contains(&(DATABASE_PATH, 0))).then_some(reading.config)
}

/// Returns the values that a configuration sets, valid or not, without opening any file that it names. Returns `None`
/// if there is no file, or if it cannot be read.
pub(crate) fn preview(options: &LoadOptions) -> Option<Config> {
    let path = std::path::absolute(options.file()?).ok()?;
    let file = TextFile::read(&path).ok()?;
    Some(read_unchecked(&path, &file, options).config)
}

fn read_unchecked(path: &Path, file: &TextFile, options: &LoadOptions) -> ConfigParser {
    let mut reading = ConfigParser::new(path, options);
    reading.read_file(file.lossy_text());
    reading.read_overrides(options);
    reading
}

/// Returns the absolute path and the text of the file that [`load`] would read although nothing names it.
pub(super) fn discovered_file(options: &LoadOptions) -> Option<(PathBuf, String)> {
    if options.text.is_some() || options.named_file().is_some() {
        return None;
    }
    let path = std::path::absolute(find_file(options).ok()??).ok()?;
    let text = read_file(&path).ok()?;
    Some((path, text))
}

/// Returns the file to read, or `None` if there is none and an override names the database.
///
/// An explicitly named file must exist. Falling back to another one would silently start a different configuration.
fn find_file(options: &LoadOptions) -> Result<Option<PathBuf>, Problems> {
    if let Some((origin, path)) = options.named_file() {
        let resolver = PathResolver { origin: PathOrigin::Argument, home: options.variable("HOME"), directory: None };
        let path = path.to_str().and_then(|text| resolver.file(text).ok()).map_or(path, |resolved| resolved.path);
        return match std::fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(Problems::single(Location::WholeFile(path), format!("no such file (named by {origin})")))
            }
            // Other errors are reported when the file is read.
            Ok(_) | Err(_) => Ok(Some(path)),
        };
    }
    // An inaccessible path counts as existing, so that its error is reported instead of another file being used.
    let may_exist = |path: &&PathBuf| !matches!(std::fs::metadata(path), Err(e) if e.kind() == io::ErrorKind::NotFound);
    let is_ignored = |path: &Path| untrusted_reason(path).is_some() || is_foreign(path, options);
    let found = options.search_paths.iter().find(|path| may_exist(path) && !is_ignored(path)).cloned();
    if found.is_some() || options.names_database() {
        return Ok(found);
    }
    if let Some(problem) = untrusted_file_problem(options) {
        return Err(Problems(vec![problem]));
    }
    let tried: Vec<String> = options.search_paths.iter().map(|p| p.display().to_string()).collect();
    // `run --capture-from` creates this file.
    let database = Some("outboxd.db").filter(|name| Path::new(name).is_file()).unwrap_or("FILE");
    let message = format!(
        "no file found at {}, and neither --config nor OUTBOXD_CONFIG is set; pass --database {database} to run with the \
         defaults, or create a file with `{default}`",
        tried.join(" or "),
        default = suggest!(ConfigDefault)
    );
    Err(Problems::single(Location::Unknown, message))
}

/// Returns whether a file in the current directory belongs to another program, and the command can do without one.
fn is_foreign(path: &Path, options: &LoadOptions) -> bool {
    let author = || Some(outline::author(&read_file(path).ok()?));
    options.names_database() && path.is_relative() && path.is_file() && author() == Some(Author::OtherProgram)
}

/// Returns a problem for a file in the current directory that was ignored because root does not trust it.
fn untrusted_file_problem(options: &LoadOptions) -> Option<Problem> {
    let (path, reason) = options
        .search_paths
        .iter()
        .find_map(|path| Some((path, untrusted_reason(path)?)))
        .filter(|(path, _)| !is_foreign(path, options))?;
    let message = format!(
        "ignored when running as root because {reason}; to use it, pass --config {0} or set OUTBOXD_CONFIG={0}",
        path.display()
    );
    Some(Problem { location: Location::WholeFile(path.clone()), message })
}

/// Returns why root must not implicitly load this file. The current directory may belong to another user, who would
/// then control the configuration.
fn untrusted_reason(path: &Path) -> Option<String> {
    if !path.is_relative() || !rustix::process::geteuid().is_root() {
        return None;
    }
    let metadata = std::fs::metadata(path).ok()?;
    let is_writable_by_others = metadata.mode() & 0o022 > 0;
    (metadata.uid() != 0 || is_writable_by_others)
        .then(|| format!("it is owned by uid {} with mode {:04o}", metadata.uid(), metadata.mode() & 0o7777))
}
