//! The names and paths of `outboxd.service` and its instances.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use super::refusal::Refusal;
use crate::config::LoadOptions;

/// The directory of the configuration files.
pub(super) const CONFIG_DIRECTORY: &str = "/etc/outboxd";
/// The administrator's directory of units.
pub(super) const UNIT_DIRECTORY: &str = "/etc/systemd/system";
/// The directories from which systemd loads units, by rising precedence.
const UNIT_PATH: [&str; 3] = ["/usr/lib/systemd/system", "/run/systemd/system", UNIT_DIRECTORY];

/// A service of outboxd.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unit {
    /// `outboxd.service`, which reads `config.toml`.
    Main,
    /// `outboxd@NAME.service`, which reads `NAME.toml`.
    Instance(String),
}

impl Unit {
    /// Returns the unit that reads the file named by `--config` or `OUTBOXD_CONFIG`.
    pub(super) fn selected_by(load: &LoadOptions) -> Result<Self, Refusal> {
        let Some((_, path)) = load.named_file() else { return Ok(Self::Main) };
        let path = std::path::absolute(&path).unwrap_or(path);
        Self::reading(&path).ok_or(Refusal::ConfigElsewhere(path))
    }

    fn reading(config: &Path) -> Option<Self> {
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

    /// Returns the name without `.service`.
    pub(super) fn short_name(&self) -> String {
        match self {
            Self::Main => "outboxd".to_owned(),
            Self::Instance(name) => format!("outboxd@{name}"),
        }
    }

    pub(super) fn config(&self) -> PathBuf {
        match self {
            Self::Main => Path::new(CONFIG_DIRECTORY).join("config.toml"),
            Self::Instance(name) => Path::new(CONFIG_DIRECTORY).join(format!("{name}.toml")),
        }
    }

    /// Returns the directory that systemd creates for the unit's user.
    pub(super) fn state_directory(&self) -> PathBuf {
        Path::new("/var/lib").join(self.short_name())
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

    /// Returns whether systemd has a unit file for this unit.
    pub(super) fn has_unit_file(&self) -> bool {
        let template = if *self == Self::Main { "outboxd.service" } else { "outboxd@.service" };
        let exists = |directory: &Path| directory.join(template).exists() || directory.join(self.to_string()).exists();
        UNIT_PATH.into_iter().map(Path::new).any(exists)
    }

    /// Returns the user that the drop-ins set. Asking systemd would not work while an image is built.
    pub(super) fn user_in_drop_ins(&self) -> Option<String> {
        let texts = self.drop_ins().into_iter().filter_map(|path| std::fs::read_to_string(path).ok());
        texts.filter_map(|text| last_user(&text)).next_back()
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

fn last_user(unit_text: &str) -> Option<String> {
    let mut settings = unit_text.lines().filter_map(|line| line.split_once('='));
    let (_, user) = settings.rfind(|(key, _)| key.trim() == "User")?;
    Some(user.trim().to_owned())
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
        let unit = |path: &str| Unit::reading(Path::new(path));
        assert_eq!(unit("/etc/outboxd/config.toml"), Some(Unit::Main));
        let blog = unit("/etc/outboxd/my-blog.v2.toml").unwrap();
        assert_eq!(blog.to_string(), "outboxd@my-blog.v2.service");
        assert_eq!(blog.config(), Path::new("/etc/outboxd/my-blog.v2.toml"));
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

    #[test]
    fn last_assignment_of_the_user_counts() {
        assert_eq!(
            last_user("[Service]\r\nUser=a\r\n User = b \r\n#User=c\r\nDynamicUser=no\r\n").as_deref(),
            Some("b")
        );
        assert_eq!(last_user("[Service]\nGroup=a\n"), None);
    }
}
