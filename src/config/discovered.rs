//! Keeps outboxd from using a configuration file that it has merely found, and that belongs to another database.
//!
//! Such a file usually has production's webhooks and secrets. Ignoring it would be no safer, because it may also have the
//! list of columns that must not be sent.

use std::path::{Path, PathBuf};

use crate::config::generate::default_file;
use crate::config::load::{self, LoadOptions};
use crate::config::outline;
use crate::config::parser::{ConfigParser, DATABASE_PATH};
use crate::config::problem::{Location, Problems};
use outboxd_capture::application_path;
use outboxd_store::outbox::generation;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, FileIdentity};
use outboxd_tenants::pattern::TenantPattern;

/// The configuration that the Debian package installs.
pub(crate) const PACKAGED: &str = include_str!("../../packaging/config.toml");
/// The configuration in the container image.
const IN_IMAGE: &str = include_str!("../../packaging/image/config.toml");

/// Checks the options of a command that delivers or erases events. Any other problem is left to [`load::load`].
///
/// # Errors
/// Fails if no flag or variable names the configuration file, and `--database` or `--capture-from` replaces another
/// existing database.
pub fn check_discovered_file(options: &LoadOptions) -> Result<(), Problems> {
    let Some((path, text)) = load::discovered_file(options) else { return Ok(()) };
    let is_untouched = [PACKAGED, IN_IMAGE, &default_file()].map(outline::digest).contains(&outline::digest(&text));
    if is_untouched {
        return Ok(());
    }
    let configured =
        Databases::read(&path, &text, &LoadOptions { database: None, capture_from: None, ..options.clone() });
    let requested = Databases::read(&path, &text, options);
    // In the inline setup, the outbox is the application's database.
    let inline = || configured.outbox.clone().filter(|outbox| has_own_events(outbox));
    let application = options.capture_from.as_ref().and_then(|_| configured.captured.clone().or_else(inline));
    let pairs = [
        ("--database", options.database.as_ref().and(configured.outbox), requested.outbox),
        ("--capture-from", application, requested.captured),
    ];
    for (flag, configured, requested) in pairs {
        let Some((configured, requested)) = configured.zip(requested) else { continue };
        if is_other_database(&configured, &requested) {
            let message = format!(
                "this file configures {}, but {flag} names {}; pass --config {} to use the file for that database too, or \
                 --config /dev/null to run without it",
                configured.display(),
                requested.display(),
                path.display()
            );
            return Err(Problems::single(Location::WholeFile(path), message));
        }
    }
    Ok(())
}

/// The databases that a configuration is meant for.
struct Databases {
    outbox: Option<PathBuf>,
    captured: Option<PathBuf>,
}

impl Databases {
    fn read(path: &Path, text: &str, options: &LoadOptions) -> Self {
        let mut reading = ConfigParser::new(path, options);
        reading.read_file(text);
        reading.read_overrides(options);
        let captured = reading.config.capture.database;
        // A file that several databases share names none. An external capture often keeps the default outbox.
        let has_outbox = reading.keys.locations.contains_key(&(DATABASE_PATH, 0)) || captured.is_some();
        Self { outbox: has_outbox.then_some(reading.config.database.path), captured }
    }
}

/// Returns whether the outbox has had events, and does not belong to an external capture.
fn has_own_events(outbox: &Path) -> bool {
    let Ok(opened) = connection::open(outbox, Access::Read, &ConnectionSettings::default()) else { return false };
    let is_inline = application_path(&opened.conn).is_ok_and(|path| path.is_none());
    is_inline && generation::highest_seq(&opened.conn).is_ok_and(|seq| seq > 0)
}

/// Returns whether `configured` exists and has no file in common with `requested`. Each may be a pattern.
fn is_other_database(configured: &Path, requested: &Path) -> bool {
    if configured == requested {
        return false;
    }
    let mut configured = files(configured);
    // Production's database is often in a directory that this user may not read.
    configured.retain(|file| file.try_exists().unwrap_or(true));
    let requested: Vec<_> = files(requested).iter().filter_map(|file| FileIdentity::from_path(file)).collect();
    let is_requested = |file: &PathBuf| FileIdentity::from_path(file).is_some_and(|file| requested.contains(&file));
    !configured.is_empty() && !configured.iter().any(is_requested)
}

/// Returns the path itself, or the files of a pattern. Returns the directory if it cannot be listed.
fn files(path: &Path) -> Vec<PathBuf> {
    let Ok(Some(pattern)) = TenantPattern::parse(path) else { return vec![path.into()] };
    match pattern.list() {
        Ok(names) => names.iter().map(|name| pattern.path(name)).collect(),
        Err(_) => vec![pattern.root().into()],
    }
}
