//! The names and paths of `outboxd.service` and its instances.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use outboxd_store::sqlite::connection::parent_dir;

/// The directory of the configuration files.
pub(super) const CONFIG_DIRECTORY: &str = "/etc/outboxd";
/// The administrator's directory of units.
pub(super) const UNIT_DIRECTORY: &str = "/etc/systemd/system";
/// The directories from which systemd loads units, by rising precedence.
const UNIT_PATH: [&str; 5] =
    ["/lib/systemd/system", "/usr/lib/systemd/system", "/usr/local/lib/systemd/system", RUNTIME_UNITS, UNIT_DIRECTORY];
/// The administrator's units that last until the next boot.
const RUNTIME_UNITS: &str = "/run/systemd/system";
/// The directory for sockets, which every service may write.
pub(super) const RUNTIME_DIRECTORY: &str = "/run/outboxd";

/// A service of outboxd.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unit {
    /// `outboxd.service`, which reads `config.toml`.
    Main,
    /// `outboxd@NAME.service`, which reads `NAME.toml`.
    Instance(String),
}

impl Unit {
    /// Returns the unit whose [default configuration](Self::default_config) is this file.
    pub(super) fn with_default_config(config: &Path) -> Option<Self> {
        let file = config.strip_prefix(CONFIG_DIRECTORY).ok()?;
        match file.to_str()?.strip_suffix(".toml")? {
            "config" => Some(Self::Main),
            name if is_plain_name(name) => Some(Self::Instance(name.to_owned())),
            _ => None,
        }
    }

    /// Returns the unit with a name such as `outboxd@blog.service`.
    pub(super) fn named(name: &str) -> Option<Self> {
        match name.strip_prefix("outboxd")?.strip_suffix(".service")? {
            "" => Some(Self::Main),
            rest => rest.strip_prefix('@').filter(|name| !name.is_empty()).map(|name| Self::Instance(name.to_owned())),
        }
    }

    /// Returns the units that are enabled.
    pub(super) fn enabled() -> BTreeSet<Self> {
        let entries = list(Path::new(UNIT_DIRECTORY));
        let targets = entries.iter().filter(|path| path.extension().is_some_and(|extension| extension == "wants"));
        let links = targets.flat_map(|target| list(target));
        links.filter_map(|link| Self::named(link.file_name()?.to_str()?)).collect()
    }

    /// Returns the units whose drop-in from an installation exists.
    pub(super) fn installed() -> BTreeSet<Self> {
        let entries = list(Path::new(UNIT_DIRECTORY));
        let units = entries.iter().filter_map(|path| Self::named(path.file_stem()?.to_str()?));
        units.filter(|unit| unit.drop_in().exists()).collect()
    }

    /// Returns the units that are enabled, or for which an administrator has written a unit file or a drop-in.
    pub(super) fn set_up() -> BTreeSet<Self> {
        let entries = [UNIT_DIRECTORY, RUNTIME_UNITS].into_iter().flat_map(|directory| list(Path::new(directory)));
        let named = entries.filter_map(|path| Self::named(path.file_name()?.to_str()?.trim_end_matches(".d")));
        named.chain(Self::enabled()).collect()
    }

    /// Returns the name without `.service`.
    pub(super) fn short_name(&self) -> String {
        match self {
            Self::Main => "outboxd".to_owned(),
            Self::Instance(name) => format!("outboxd@{name}"),
        }
    }

    /// Returns the file that the unit reads unless a drop-in names another.
    pub(super) fn default_config(&self) -> PathBuf {
        match self {
            Self::Main => Path::new(CONFIG_DIRECTORY).join("config.toml"),
            Self::Instance(name) => Path::new(CONFIG_DIRECTORY).join(format!("{name}.toml")),
        }
    }

    /// Returns the directory that systemd creates for the unit's user.
    pub(super) fn state_directory(&self) -> PathBuf {
        Path::new("/var/lib").join(self.short_name())
    }

    /// Returns whether the directory of `file` exists, and is writable, by the time the service starts.
    pub(super) fn is_directory_provided(&self, file: &Path) -> bool {
        parent_dir(file) == self.state_directory() || parent_dir(file) == Path::new(RUNTIME_DIRECTORY)
    }

    /// Returns the directory that has the unit's credentials while the unit runs.
    pub(super) fn credential_directory(&self) -> PathBuf {
        Path::new("/run/credentials").join(self.to_string())
    }

    /// Returns the path of the generated drop-in. The number lets the administrator's own drop-ins override it.
    pub(super) fn drop_in(&self) -> PathBuf {
        Path::new(UNIT_DIRECTORY).join(format!("{self}.d/10-install.conf"))
    }

    /// Returns all drop-ins of the unit, in the order in which systemd applies them.
    pub(super) fn drop_ins(&self) -> Vec<PathBuf> {
        let template = matches!(self, Self::Instance(_)).then(|| "outboxd@.service.d".to_owned());
        let names = Vec::from_iter(template.into_iter().chain([format!("{self}.d")]));
        let mut by_name: BTreeMap<OsString, PathBuf> = BTreeMap::new();
        for directory in UNIT_PATH {
            let files = names.iter().flat_map(|name| list(&Path::new(directory).join(name)));
            for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "conf")) {
                by_name.insert(file.file_name().unwrap_or_default().to_owned(), file);
            }
        }
        by_name.into_values().collect()
    }

    /// Returns the unit's own file, or else its template.
    pub(super) fn unit_file(&self) -> Option<PathBuf> {
        let template = matches!(self, Self::Instance(_)).then(|| "outboxd@.service".to_owned());
        let find = |name: String| {
            UNIT_PATH.iter().map(|directory| Path::new(directory).join(&name)).rfind(|path| path.exists())
        };
        [self.to_string()].into_iter().chain(template).find_map(find)
    }

    /// Returns whether the unit exists, or has drop-ins that an installation will put into effect.
    pub(super) fn has_files(&self) -> bool {
        self.unit_file().is_some() || !self.drop_ins().is_empty()
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.service", self.short_name())
    }
}

/// Returns whether a name needs no escaping in a unit's name or in a setting.
pub(super) fn is_plain_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    !name.is_empty() && name.len() <= 200 && name.chars().all(is_plain)
}

/// Returns the entries of a directory, or none if it cannot be read.
pub(super) fn list(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configuration_selects_the_unit() {
        let unit = |path: &str| Unit::with_default_config(Path::new(path));
        assert_eq!(unit("/etc/outboxd/config.toml"), Some(Unit::Main));
        let blog = unit("/etc/outboxd/my-blog.v2.toml").unwrap();
        assert_eq!(blog.to_string(), "outboxd@my-blog.v2.service");
        assert_eq!(blog.default_config(), Path::new("/etc/outboxd/my-blog.v2.toml"));
        assert_eq!(Unit::named(&blog.to_string()), Some(blog));
        for path in
            ["/srv/a.toml", "/etc/outboxd/a/b.toml", "/etc/outboxd/a b.toml", "/etc/outboxd/.toml", "/etc/outboxd/a"]
        {
            assert_eq!(unit(path), None, "{path}");
        }
    }

    #[test]
    fn template_and_other_services_are_not_units() {
        for name in ["outboxd@.service", "outboxd-backup.service", "outboxd.timer"] {
            assert_eq!(Unit::named(name), None, "{name}");
        }
    }
}
