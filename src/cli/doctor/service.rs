//! Finds the systemd unit that serves a configuration, so that the checks and their advice apply to that unit.
//!
//! A unit serves a configuration if it reads the same file and arrives at the same database. `outboxd.service` reads
//! `/etc/outboxd/config.toml`, and `outboxd@NAME.service` reads `/etc/outboxd/NAME.toml`, unless `Environment=` in a
//! drop-in sets `OUTBOXD_CONFIG`.

use std::path::Path;
use std::process::{Command, Stdio};

use crate::config::{self, LoadOptions, LoadedConfig};
use crate::platform::Credentials;
use outboxd_store::sqlite::accounts::Accounts;
use outboxd_store::suggestion::shell;

const CONFIG_DIRECTORY: &str = "/etc/outboxd";
const DEFAULT_CONFIG: &str = "/etc/outboxd/config.toml";
const PROPERTIES: &str = "--property=Id,LoadState,Environment,User,Group,SupplementaryGroups";

/// The properties of one unit, including its drop-ins, as `systemctl show` prints them.
pub(super) struct Service(pub(super) String);

impl Service {
    /// Asks systemd for the unit that serves `loaded`.
    pub(super) fn find(loaded: &LoadedConfig) -> Option<Self> {
        if loaded.is_without_file() {
            return None;
        }
        let instance = instance_for(&loaded.path);
        let mut command = Command::new("systemctl");
        // The pattern matches only instances that are in memory, and inactive ones only with `--all`.
        command.args(["show", "--all", PROPERTIES, "outboxd.service", "outboxd@*.service"]).args(&instance);
        let output = command.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let units = text.split("\n\n").map(|properties| Self(properties.to_owned()));
        // The template yields an instance for any name, so a unit that a drop-in points to the file comes first.
        units.filter(|unit| unit.serves(loaded)).min_by_key(|unit| Some(unit.property("Id")) == instance.as_deref())
    }

    /// Returns the unit's name as an argument for `systemctl` in a shell.
    pub(super) fn name(&self) -> String {
        shell::quote(self.property("Id").trim_end_matches(".service"))
    }

    /// Returns the unit's user and groups. Returns `None` if the unit names no user, or one that does not exist.
    pub(super) fn credentials(&self, accounts: &impl Accounts) -> Option<Credentials> {
        let user = self.property("User");
        if user.is_empty() {
            return None;
        }
        let uid = accounts.uid(user)?;
        let primary = match self.property("Group") {
            // Without `Group=`, systemd uses the user's primary group.
            "" => accounts.primary_group(uid),
            group => accounts.gid(group),
        };
        let mut groups = primary.map_or_else(Vec::new, |primary| accounts.group_list(uid, primary));
        groups.extend(self.property("SupplementaryGroups").split_whitespace().filter_map(|group| accounts.gid(group)));
        Some(Credentials { uid, groups })
    }

    fn serves(&self, loaded: &LoadedConfig) -> bool {
        if self.property("LoadState") != "loaded" {
            return false;
        }
        let environment = parse_environment(self.property("Environment"));
        let named = environment.iter().find(|(name, _)| name == "OUTBOXD_CONFIG");
        let file = named.map_or(DEFAULT_CONFIG, |(_, value)| value.as_str());
        if !is_same_path(Path::new(file), &loaded.path) {
            return false;
        }
        // A flag or a variable, of this command or of the unit, can name another database than the file does.
        let options = LoadOptions { path: Some(file.into()), environment, ..LoadOptions::default() };
        let config = match config::load(&options) {
            Ok(of_unit) => Some(of_unit.config),
            Err(_) => config::load_lenient(&options),
        };
        config.is_some_and(|config| is_same_path(config.configured_path(), loaded.config.configured_path()))
    }

    fn property(&self, name: &str) -> &str {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('=')).unwrap_or_default()
    }
}

/// Returns the instance of the template that reads `config` by default.
fn instance_for(config: &Path) -> Option<String> {
    let is_in_directory = is_same_path(config.parent()?, Path::new(CONFIG_DIRECTORY));
    let name = config.file_name()?.to_str()?.strip_suffix(".toml")?;
    (is_in_directory && name != "config").then(|| format!("outboxd@{name}.service"))
}

/// Compares paths after resolving symbolic links. The paths need not exist.
fn is_same_path(a: &Path, b: &Path) -> bool {
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    resolve(a) == resolve(b)
}

/// Parses a list such as `A=b "C=d e"`. systemd quotes an assignment as a whole, and escapes with a backslash.
fn parse_environment(text: &str) -> Vec<(String, String)> {
    let mut assignments = Vec::new();
    let mut current = String::new();
    let mut is_quoted = false;
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => is_quoted = !is_quoted,
            '\\' => current.extend(characters.next()),
            ' ' if !is_quoted => assignments.push(std::mem::take(&mut current)),
            other => current.push(other),
        }
    }
    assignments.push(current);
    let pairs = assignments.iter().filter_map(|assignment| assignment.split_once('='));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_files_in_the_configuration_directory_have_an_instance() {
        let instance = |path: &str| instance_for(Path::new(path));
        assert_eq!(instance("/etc/outboxd/shop.toml").as_deref(), Some("outboxd@shop.service"));
        for path in [DEFAULT_CONFIG, "/etc/outboxd/old/shop.toml", "/etc/outboxd/shop.toml.bak", "/srv/shop.toml"] {
            assert_eq!(instance(path), None, "{path}");
        }
    }

    #[test]
    fn environment_may_have_quotes_and_escapes() {
        let parsed = parse_environment(r#"A=b=c "D=/srv/my \"shop\"/a.toml""#);
        assert_eq!(parsed, [("A".into(), "b=c".into()), ("D".into(), r#"/srv/my "shop"/a.toml"#.into())]);
        assert_eq!(parse_environment(""), []);
    }
}
