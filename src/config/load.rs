//! Finds the file, reads it and the environment, judges the whole.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::config::keys::{Config, Key, Kind};
use crate::config::paths::{Origin, Resolver};
use crate::config::problem::{MAX_PROBLEMS, Place, Problem, Problems};
use crate::config::read::{Marks, Reading, Source};
use crate::config::relations;
use crate::config::reload::{Entry, entries};
use crate::config::value::Value;
use outboxd_core::event::fnv;
use outboxd_core::text::{self, DecodeError};

/// The largest configuration file.
pub const MAX_FILE_BYTES: usize = 1 << 20;

/// How much of a credentials or certificate file is fingerprinted.
const MAX_STAMP_BYTES: usize = 4 << 20;

/// Where to look for the file, and the environment.
#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// `--config`.
    pub path: Option<PathBuf>,
    /// `--database`: stands above what file and environment say.
    pub database: Option<PathBuf>,
    /// All environment variables. Bytes that are not UTF-8 are replaced by U+FFFD.
    pub environment: Vec<(String, String)>,
    /// Where to look when neither `--config` nor `OUTBOXD_CONFIG` names a file; the first that exists, alone.
    pub places: Vec<PathBuf>,
    /// The configuration itself, of a program that has the daemon inside: then no file is looked for.
    pub text: Option<String>,
    /// That program brings handlers of inbound events along, so that none need stand in the configuration.
    pub brings_handlers: bool,
}

impl LoadOptions {
    /// With the environment of this process and the usual places.
    pub fn from_process(path: Option<PathBuf>, database: Option<PathBuf>) -> Self {
        let utf8 = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
            (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned())
        };
        Self {
            path,
            database,
            environment: std::env::vars_os().map(utf8).collect(),
            places: vec!["/etc/outboxd/config.toml".into(), "config.toml".into()],
            ..Self::default()
        }
    }

    /// Iterates over the environment. An env file with a byte order mark leaves it in its first name.
    pub(super) fn variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.environment.iter().map(|(name, value)| (name.trim_start_matches('\u{feff}').trim(), value.as_str()))
    }

    /// Returns the value of a variable, unless it is blank.
    pub(super) fn variable(&self, wanted: &str) -> Option<&str> {
        self.variables().find(|(name, value)| *name == wanted && !value.trim().is_empty()).map(|(_, value)| value)
    }
}

/// Stands for the file where there is none.
const NO_FILE: &str = "(no configuration file)";

/// A configuration in force, with where each value comes from.
#[derive(Clone, Debug)]
pub struct Loaded {
    pub config: Config,
    /// The file, absolute.
    pub path: PathBuf,
    /// Where each key was set; a key that is missing here has its default.
    pub origins: BTreeMap<&'static str, Place>,
    /// The same for each table of `[[inbox]]` after the first.
    pub more_origins: Vec<BTreeMap<&'static str, Place>>,
    pub warnings: Vec<Problem>,
    /// Of the effective values: the same digest means that nothing changed. 16 hex digits.
    pub digest: String,
    /// What the files hold that `nats` names, as they were when this was loaded.
    pub(super) stamps: Vec<Stamp>,
}

impl Loaded {
    /// Whether everything comes from the environment and the defaults.
    pub fn is_without_file(&self) -> bool {
        self.path.ends_with(NO_FILE)
    }

    /// The file, for people.
    pub fn file(&self) -> String {
        if self.is_without_file() { NO_FILE.into() } else { self.path.display().to_string() }
    }

    /// Every key with its effective value and its origin, in the order of the file.
    pub fn shown(&self) -> Vec<Shown> {
        let shown = |entry: Entry| {
            let mut origins = std::iter::once(&self.origins).chain(&self.more_origins);
            let place = origins.nth(entry.table).and_then(|origins| origins.get(entry.key.path));
            let origin = place.map_or("default".into(), ToString::to_string);
            Shown { value: entry.text(), key: entry.name, origin }
        };
        entries(&self.config).into_iter().map(shown).collect()
    }
}

/// One line of `config show`.
#[derive(Clone, Debug, PartialEq)]
pub struct Shown {
    /// With dots; `inbox[1].batch` is of the second table of `[[inbox]]`.
    pub key: String,
    /// As TOML; masked where the key is secret.
    pub value: String,
    /// Where it was set, or `default`.
    pub origin: String,
}

/// Loads a configuration, or says everything that is wrong with it.
pub fn load(options: &LoadOptions) -> Result<Loaded, Problems> {
    let (path, text) = match &options.text {
        // relative paths in it are relative to the current directory
        Some(text) => (std::path::absolute("configuration").unwrap_or_default(), text.clone()),
        None => match find(options)? {
            Some(path) => {
                let path = std::path::absolute(&path).unwrap_or(path);
                let text = decode(&path, &read_file(&path)?)?;
                (path, text)
            }
            None => (std::path::absolute(NO_FILE).unwrap_or_default(), String::new()),
        },
    };
    let mut loaded = judged(&path, &text, options)?;
    loaded.stamps = stamps(&loaded.config);
    for stamp in &loaded.stamps {
        if let Err(why) = &stamp.content {
            let place = loaded.origins.get(stamp.key).cloned().unwrap_or_else(|| Place::Whole(loaded.path.clone()));
            let message = format!("{}: cannot read {}: {why}", stamp.key, stamp.path.display());
            loaded.warnings.push(Problem { place, message });
        }
    }
    if loaded.is_without_file() {
        loaded.warnings.extend(ignored(options));
    }
    loaded.warnings.sort();
    Ok(loaded)
}

/// Returns whether anything is at `path`.
pub(super) fn exists(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_ok()
}

/// Reads at most `limit` bytes. The file may be a pipe or a device, whose size is unknown.
fn read_prefix(path: &Path, limit: usize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn read_file(path: &Path) -> Result<Vec<u8>, Problems> {
    let message = match read_prefix(path, MAX_FILE_BYTES + 1) {
        Ok(bytes) if bytes.starts_with(b"SQLite format 3\0") => {
            "this is a SQLite database, not a configuration file; name it with --database".to_owned()
        }
        Ok(bytes) if bytes.len() > MAX_FILE_BYTES => format!(
            "larger than {} MiB, the limit for a configuration file; check that this is the right file",
            MAX_FILE_BYTES >> 20
        ),
        Ok(bytes) => return Ok(bytes),
        Err(error) => {
            let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
            let help = if is_denied { "; use sudo, or add this user to the group that may read it" } else { "" };
            format!("cannot read the configuration: {error}{help}")
        }
    };
    Err(Problems::one(Place::Whole(path.to_owned()), message))
}

fn decode(path: &Path, bytes: &[u8]) -> Result<String, Problems> {
    text::decode(bytes).map(Into::into).map_err(|error| match error {
        DecodeError::NotUtf8 { .. } => {
            let valid = text::strip_bom(bytes).utf8_chunks().next().map_or("", |chunk| chunk.valid());
            let offset = valid.find('\0').unwrap_or(valid.len());
            let place = Source::File { path, text: valid }.place(offset..offset);
            Problems::one(place, "not UTF-8 text; save the file as UTF-8")
        }
        DecodeError::NotUtf16 => Problems::one(Place::Whole(path.to_owned()), error.to_string()),
    })
}

/// A fingerprint of a file with credentials, keys or certificates, so that a reload sees a new one under an old name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) key: &'static str,
    pub(super) path: PathBuf,
    /// The hash of its bytes, or why it could not be read.
    pub(super) content: Result<u64, String>,
}

/// The stamps of all files that `nats` names. The files are opened for reading and nothing else.
fn stamps(config: &Config) -> Vec<Stamp> {
    let is_file = |key: &Key| key.path.starts_with("nats.") && matches!(key.kind, Kind::Path { .. });
    let stamp = |entry: Entry| match entry.value {
        Value::Text(path) if is_file(entry.key) && !path.is_empty() => {
            let content = read_prefix(Path::new(&path), MAX_STAMP_BYTES).map(fnv).map_err(|error| error.to_string());
            Some(Stamp { key: entry.key.path, path: path.into(), content })
        }
        _ => None,
    };
    entries(config).into_iter().filter_map(stamp).collect()
}

/// Reads the text of a configuration file at `path` (absolute), which need not exist.
pub fn parse(path: &Path, text: &str, environment: &[(String, String)]) -> Result<Loaded, Problems> {
    judged(path, text, &LoadOptions { environment: environment.to_vec(), ..LoadOptions::default() })
}

fn judged(path: &Path, text: &str, options: &LoadOptions) -> Result<Loaded, Problems> {
    let mut reading = Reading::new(path, options);
    let is_toml = reading.file(text);
    reading.outside(options);
    if is_toml {
        relations::judge(&mut reading, options.brings_handlers);
    }
    let Reading { config, path, mut problems, mut warnings, marks, more, .. } = reading;
    problems.iter_mut().chain(&mut warnings).for_each(Problem::shorten);
    if !problems.is_empty() {
        problems.sort();
        problems.dedup();
        if problems.len() > MAX_PROBLEMS {
            problems.truncate(MAX_PROBLEMS);
            let message = format!("only the first {MAX_PROBLEMS} problems are shown");
            problems.push(Problem { place: Place::Whole(path), message });
        }
        return Err(Problems(problems));
    }
    warnings.sort();
    // no secret is in them
    let values: String = entries(&config).iter().map(|entry| format!("{} = {}\n", entry.name, entry.value)).collect();
    let digest = format!("{:016x}", fnv(values.bytes()));
    let more_origins = more.into_iter().map(|marks| marks.places).collect();
    Ok(Loaded { config, path, origins: marks.places, more_origins, warnings, digest, stamps: Vec::new() })
}

/// What can still be understood of a configuration that [`load`] refuses, for commands that only have to find the running
/// daemon and its database; `None` where the file or the environment names no database. Never good enough to run with.
pub fn salvage(options: &LoadOptions) -> Option<Config> {
    let path = std::path::absolute(find(options).ok()?.unwrap_or_default()).ok()?;
    let bytes = read_file(&path).unwrap_or_default();
    let mut reading = Reading::new(&path, options);
    reading.file(&text::decode(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes)));
    reading.outside(options);
    let Marks { places, broken } = reading.marks;
    (places.contains_key("database.path") && !broken.contains("database.path")).then_some(reading.config)
}

/// The file to read; `None` where there is none and none is needed, because the database is named without it. A file that was
/// named but is not there is an error: silence would start another configuration.
fn find(options: &LoadOptions) -> Result<Option<PathBuf>, Problems> {
    let flag = options.path.as_ref().map(|path| ("--config", path.clone()));
    let named = flag.or_else(|| options.variable("OUTBOXD_CONFIG").map(|value| ("OUTBOXD_CONFIG", value.into())));
    if let Some((how, path)) = named {
        let resolver = Resolver { origin: Origin::Argument, home: options.variable("HOME") };
        let path = path.to_str().and_then(|text| resolver.file(text).ok()).map_or(path, |resolved| resolved.path);
        return match std::fs::metadata(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(Problems::one(Place::Whole(path), format!("no such file, named by {how}")))
            }
            // anything else is told by reading it
            Ok(_) | Err(_) => Ok(Some(path)),
        };
    }
    // a place that cannot be looked at is taken, so that its error is told instead of another file being used
    let there = |path: &&PathBuf| !matches!(std::fs::metadata(path), Err(e) if e.kind() == io::ErrorKind::NotFound);
    let found = options.places.iter().find(|path| there(path) && distrusted(path).is_none()).cloned();
    if found.is_some() || options.database.is_some() || options.variable("OUTBOXD_DATABASE_PATH").is_some() {
        return Ok(found);
    }
    if let Some(problem) = ignored(options) {
        return Err(Problems(vec![problem]));
    }
    let tried: Vec<String> = options.places.iter().map(|p| p.display().to_string()).collect();
    let message = format!(
        "no file found: --config and OUTBOXD_CONFIG name none, and there is none at {}; name the database by --database FILE, \
         and all else has its default, or start from what `outboxd config default` prints",
        tried.join(" or ")
    );
    Err(Problems::one(Place::Nowhere, message))
}

/// A file in the current folder that does not count, because root may stand in a folder of somebody else.
fn ignored(options: &LoadOptions) -> Option<Problem> {
    let (path, whose) = options.places.iter().find_map(|path| Some((path, distrusted(path)?)))?;
    let message = format!(
        "{whose}, so for root it counts only where it is named: --config {0}, or OUTBOXD_CONFIG={0}",
        path.display()
    );
    Some(Problem { place: Place::Whole(path.clone()), message })
}

/// Why root does not take a file that only lies in the current folder: another user decides what it says.
fn distrusted(path: &Path) -> Option<String> {
    if !path.is_relative() || !rustix::process::geteuid().is_root() {
        return None;
    }
    let found = std::fs::metadata(path).ok()?;
    let others = found.mode() & 0o022 > 0;
    (found.uid() != 0 || others)
        .then(|| format!("it belongs to uid {} with mode {:04o}", found.uid(), found.mode() & 0o7777))
}
