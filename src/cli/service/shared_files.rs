//! The files that all services share: the units, the definitions of the user and the directories, and the executable.
//!
//! The Debian package has them in `/usr`. Without it, they are generated in `/etc`, and the executable is copied to
//! [`EXECUTABLE`]. An executable has no room for a marker, so the generated unit records the copy's version and hash.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use data_encoding::HEXLOWER;

use super::files::{self, Content, FileChange};
use super::refusal::Refusal;

/// The copy of the executable that the services run without the package.
pub(super) const EXECUTABLE: &str = "/usr/local/bin/outboxd";
pub(super) const PACKAGED_EXECUTABLE: &str = "/usr/bin/outboxd";
const PACKAGED_UNIT: &str = "/usr/lib/systemd/system/outboxd.service";

const UNIT_TEXT: &str = include_str!("../../../systemd/outboxd.service");
const UNIT: &str = "/etc/systemd/system/outboxd.service";
const TEMPLATE: &str = "/etc/systemd/system/outboxd@.service";
/// The files that are installed as they are in the source.
const UNCHANGED: [(&str, &str); 3] = [
    (
        "/etc/systemd/system/outboxd@.service.d/instance.conf",
        include_str!("../../../systemd/outboxd@.service.d/instance.conf"),
    ),
    ("/etc/sysusers.d/outboxd.conf", include_str!("../../../systemd/sysusers.d/outboxd.conf")),
    ("/etc/tmpfiles.d/outboxd.conf", include_str!("../../../systemd/tmpfiles.d/outboxd.conf")),
];

/// The start of the unit's line with the [`CopyRecord`].
const RECORD_PREFIX: &str = "# Executable: ";

/// Identifies the copy that an installation has made.
#[derive(Clone, Debug, PartialEq, Eq)]
struct CopyRecord {
    version: String,
    sha256: String,
}

impl CopyRecord {
    fn of(executable: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, executable);
        let sha256 = HEXLOWER.encode(digest.as_ref());
        Self { version: env!("CARGO_PKG_VERSION").into(), sha256 }
    }

    /// Returns the record in the installed unit, if it describes the file at [`EXECUTABLE`].
    fn installed() -> Result<Option<Self>, Refusal> {
        let Some(unit) = files::read_generated(Path::new(UNIT))? else { return Ok(None) };
        let Some(record) = Self::parse(&unit) else { return Ok(None) };
        let path = Path::new(EXECUTABLE);
        let copy = if path.is_symlink() { None } else { files::read(path)? };
        Ok(copy.is_some_and(|copy| Self::of(&copy).sha256 == record.sha256).then_some(record))
    }

    fn parse(unit: &str) -> Option<Self> {
        let line = unit.lines().find_map(|line| line.strip_prefix(RECORD_PREFIX))?;
        let (version, sha256) = line.split_once(' ')?;
        Some(Self { version: version.into(), sha256: sha256.into() })
    }

    fn is_newer_than(&self, other: &Self) -> bool {
        let numbers =
            |version: &str| Vec::from_iter(version.split(['.', '-']).map_while(|part| part.parse::<u64>().ok()));
        numbers(&self.version) > numbers(&other.version)
    }
}

pub(super) fn has_package() -> bool {
    Path::new(PACKAGED_UNIT).exists()
}

/// Returns the changes that provide the shared files. Beside the package, generated files would only shadow its own.
pub(super) fn provide() -> Result<Vec<FileChange>, Refusal> {
    if has_package() {
        return remove();
    }
    let (copy, record) = provide_executable()?;
    let mut changes = Vec::from_iter(copy);
    let unit = unit_text(record.as_ref());
    for (path, body) in [(UNIT, unit.as_str()), (TEMPLATE, &unit)].into_iter().chain(UNCHANGED) {
        changes.extend(FileChange::generate(Path::new(path), body)?);
    }
    Ok(changes)
}

/// Returns the change that installs this executable, if one is needed, and the record, if the copy is an installation's.
fn provide_executable() -> Result<(Option<FileChange>, Option<CopyRecord>), Refusal> {
    let path = Path::new(EXECUTABLE);
    let running = std::env::current_exe().map_err(Refusal::unreadable(Path::new("outboxd")))?;
    let content = std::fs::read(&running).map_err(Refusal::unreadable(&running))?;
    let record = CopyRecord::of(&content);
    let installed = CopyRecord::installed()?;
    if is_safe_executable(path) && files::read(path)?.as_ref() == Some(&content) {
        // Without a record, pip or an administrator has put the file there, and it remains theirs.
        return Ok((None, installed));
    }
    match installed {
        Some(installed) if installed.is_newer_than(&record) => Err(Refusal::Downgrade(installed.version)),
        None if path.symlink_metadata().is_ok() => Err(Refusal::ForeignExecutable),
        Some(_) | None => Ok((Some(FileChange::Write(path.to_owned(), Content::Executable(content))), Some(record))),
    }
}

/// Returns whether every user can run the file, and only root can change it.
fn is_safe_executable(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|file| file.is_file() && file.uid() == 0 && file.mode() & 0o023 == 0o001)
}

fn unit_text(record: Option<&CopyRecord>) -> String {
    let unit = UNIT_TEXT.replace(PACKAGED_EXECUTABLE, EXECUTABLE);
    match record {
        Some(CopyRecord { version, sha256 }) => format!("{RECORD_PREFIX}{version} {sha256}\n{unit}"),
        None => unit,
    }
}

/// Returns the changes that remove the generated files and the copy. The copy goes first, while its record exists.
pub(super) fn remove() -> Result<Vec<FileChange>, Refusal> {
    let copy = CopyRecord::installed()?.map(|_| FileChange::Remove(EXECUTABLE.into()));
    let mut changes = Vec::from_iter(copy);
    for path in [UNIT, TEMPLATE].into_iter().chain(UNCHANGED.map(|(path, _)| path)) {
        changes.extend(FileChange::remove_generated(Path::new(path))?);
    }
    Ok(changes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_unit_runs_the_copy_and_records_it() {
        let record = CopyRecord::of(b"program");
        let unit = unit_text(Some(&record));
        let commands = Vec::from_iter(unit.lines().filter(|line| line.starts_with("Exec")));
        assert!(commands.len() == 2 && commands.iter().all(|line| line.contains(EXECUTABLE)), "{commands:?}");
        assert_eq!(CopyRecord::parse(&unit), Some(record));
        assert_eq!(CopyRecord::parse(&unit_text(None)), None);
    }

    #[test]
    fn versions_are_compared_as_numbers() {
        let record = |version: &str| CopyRecord { version: version.into(), sha256: String::new() };
        assert!(record("0.1.10").is_newer_than(&record("0.1.9")));
        assert!(!record("0.1.9").is_newer_than(&record("0.1.9")));
        assert!(!record("0.1.9-rc.1").is_newer_than(&record("0.1.9")));
    }
}
