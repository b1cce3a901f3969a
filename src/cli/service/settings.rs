//! Reads what a unit's files say about its daemon: the user, the variables, the command line and the credentials.
//!
//! systemd is not asked. `systemctl show` prints neither `LoadCredential=` nor the quotes of `ExecStart=`, and it works
//! neither in an image that is being built nor in the service's sandbox. A file that this user cannot read is skipped.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};

use super::account::DEFAULT_ACCOUNT;
use super::identity::{self, Identity};
use super::syntax::{self, Variables};
use super::unit::Unit;
use crate::config::MAX_FILE_BYTES;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};

/// The settings of a unit, after all of its drop-ins.
#[derive(Debug, Default)]
pub(super) struct UnitSettings {
    user: String,
    group: String,
    supplementary_groups: Vec<String>,
    working_directory: String,
    environment: Variables,
    /// The patterns in `EnvironmentFile=`.
    environment_files: Vec<String>,
    unset_variables: Vec<String>,
    /// The words of `ExecStart=`.
    command: Vec<String>,
    /// The source of each credential by its name, or `None` if only systemd can provide it.
    pub(super) credentials: BTreeMap<String, Option<PathBuf>>,
}

/// The variables of a daemon.
pub(super) struct Environment {
    pub(super) variables: Variables,
    /// An environment file that another user can write.
    pub(super) foreign_file: Option<PathBuf>,
}

impl UnitSettings {
    /// Reads the unit's files. Without a unit file, the drop-ins apply to the one that `service install` would write.
    pub(super) fn read(unit: &Unit) -> Self {
        let unit_text = unit.unit_file().and_then(|path| read_text(&path));
        let unit_text = unit_text.unwrap_or_else(|| format!("[Service]\nUser={DEFAULT_ACCOUNT}"));
        let drop_ins = unit.drop_ins().into_iter().filter_map(|path| read_text(&path));
        Self::parse(unit, [unit_text].into_iter().chain(drop_ins))
    }

    /// Returns the user that the drop-ins set.
    pub(super) fn user_in_drop_ins(unit: &Unit) -> Option<String> {
        let drop_ins = unit.drop_ins().into_iter().filter_map(|path| read_text(&path));
        Some(Self::parse(unit, drop_ins).user).filter(|user| !user.is_empty())
    }

    fn parse(unit: &Unit, texts: impl Iterator<Item = String>) -> Self {
        let mut settings = Self::default();
        for (key, value) in texts.flat_map(|text| syntax::service_settings(&text)) {
            if value.is_empty() {
                settings.reset(&key);
            } else {
                settings.assign(unit, &key, &value);
            }
        }
        settings
    }

    fn reset(&mut self, key: &str) {
        match key {
            "User" => self.user.clear(),
            "Group" => self.group.clear(),
            "SupplementaryGroups" => self.supplementary_groups.clear(),
            "WorkingDirectory" => self.working_directory.clear(),
            "Environment" => self.environment.clear(),
            "EnvironmentFile" => self.environment_files.clear(),
            "UnsetEnvironment" => self.unset_variables.clear(),
            "ExecStart" => self.command.clear(),
            "LoadCredential" | "LoadCredentialEncrypted" => self.credentials.clear(),
            _ => {}
        }
    }

    /// A word with a specifier that is not supported is left out, and with it the whole command line.
    fn assign(&mut self, unit: &Unit, key: &str, value: &str) {
        let expand = |text: &str| syntax::expand_specifiers(text, |specifier| specifier_value(unit, specifier));
        let words = || syntax::words(value).into_iter().map(|word| expand(&word));
        let whole = || expand(value).unwrap_or_default();
        match key {
            "User" => self.user = whole(),
            "Group" => self.group = whole(),
            "SupplementaryGroups" => self.supplementary_groups.extend(words().flatten()),
            "WorkingDirectory" => self.working_directory = whole().trim_start_matches('-').to_owned(),
            "Environment" => self.environment.extend(words().flatten().filter_map(|word| split(&word, '='))),
            "EnvironmentFile" => self.environment_files.push(whole().trim_start_matches('-').to_owned()),
            "UnsetEnvironment" => self.unset_variables.extend(words().flatten()),
            "ExecStart" => self.command = words().collect::<Option<_>>().unwrap_or_default(),
            "LoadCredential" | "LoadCredentialEncrypted" | "SetCredential" | "SetCredentialEncrypted" => {
                self.add_credential(key, &expand(value).unwrap_or_else(|| value.to_owned()));
            }
            _ => {}
        }
    }

    fn add_credential(&mut self, key: &str, value: &str) {
        let (name, source) = split(value, ':').unwrap_or_else(|| (value.to_owned(), value.to_owned()));
        if key.starts_with("Set") {
            // The value is only a fallback for a credential that is loaded.
            self.credentials.entry(name).or_default();
        } else {
            self.credentials.insert(name, (key == "LoadCredential").then(|| source.into()));
        }
    }

    /// Returns `None` if the user does not exist.
    pub(super) fn uid(&self) -> Option<u32> {
        if self.user.is_empty() { Some(0) } else { SystemAccounts.uid(&self.user) }
    }

    pub(super) fn identity(&self) -> Option<Identity> {
        Identity::of(self.uid()?, &self.group, &self.supplementary_groups)
    }

    fn home(&self) -> Option<PathBuf> {
        SystemAccounts.home(self.uid()?)
    }

    pub(super) fn directory(&self) -> PathBuf {
        match self.working_directory.as_str() {
            "~" => self.home().unwrap_or_else(|| "/".into()),
            path => Path::new("/").join(path),
        }
    }

    /// Reads the environment files, whose variables override those in `Environment=`.
    pub(super) fn environment(&self) -> Environment {
        let mut variables = Variables::from_iter(self.home().map(|home| ("HOME".into(), home.display().to_string())));
        variables.extend(self.environment.clone());
        let mut foreign_file = None;
        let files = self.environment_files.iter().flat_map(|pattern| glob::glob(pattern).into_iter().flatten());
        for file in files.flatten() {
            let Some(text) = read_text(&file) else { continue };
            variables.extend(syntax::environment_file(&text));
            if identity::is_writable_by_others(&file) {
                foreign_file = Some(file);
            }
        }
        let is_unset = |name: &String, value: &str| {
            self.unset_variables.contains(name) || self.unset_variables.contains(&format!("{name}={value}"))
        };
        variables.retain(|name, value| !is_unset(name, value));
        Environment { variables, foreign_file }
    }

    /// Returns whether `ExecStart=` has an `OUTBOXD_` variable.
    pub(super) fn is_in_command(&self, name: &str) -> bool {
        let is_reference = |word: &String| *word == format!("${name}") || word.contains(&format!("${{{name}}}"));
        name.starts_with("OUTBOXD_") && self.command.iter().any(is_reference)
    }

    /// Returns the arguments in `ExecStart=`, unless that starts another program, such as a script.
    pub(super) fn arguments(&self, variables: &Variables) -> Option<Vec<String>> {
        let (first, arguments) = self.command.split_first()?;
        let program = first.trim_start_matches(['@', '-', ':', '+', '!']);
        let prefixes = first.strip_suffix(program)?;
        if Path::new(program).file_name()? != "outboxd" {
            return None;
        }
        // With `@`, the next word is the name of the process. With `:`, variables are not expanded.
        let arguments = arguments.iter().skip(usize::from(prefixes.contains('@')));
        if prefixes.contains(':') {
            return Some(arguments.cloned().collect());
        }
        Some(arguments.flat_map(|word| syntax::expand_variables(word, variables)).collect())
    }
}

/// Returns the value that the system's service manager gives a specifier.
fn specifier_value(unit: &Unit, specifier: char) -> Option<String> {
    let instance = if let Unit::Instance(name) = unit { name.as_str() } else { "" };
    let host = || rustix::system::uname().nodename().to_string_lossy().into_owned();
    Some(match specifier {
        'n' => unit.to_string(),
        'N' => unit.short_name(),
        'p' | 'P' | 'j' | 'J' => "outboxd".into(),
        'i' => instance.into(),
        // `systemd-escape` writes a slash as a hyphen, and other characters as `\xNN`.
        'I' => syntax::words(&instance.replace('-', "/")).concat(),
        'f' => format!("/{}", specifier_value(unit, if instance.is_empty() { 'P' } else { 'I' })?),
        'd' => unit.credential_directory().display().to_string(),
        'H' => host(),
        'l' => host().split('.').next()?.into(),
        'm' => read_text(Path::new("/etc/machine-id"))?.trim().into(),
        'C' => "/var/cache".into(),
        'E' => "/etc".into(),
        'L' => "/var/log".into(),
        'S' => "/var/lib".into(),
        't' => "/run".into(),
        'h' => "/root".into(),
        _ => return None,
    })
}

fn split(text: &str, separator: char) -> Option<(String, String)> {
    text.split_once(separator).map(|(before, after)| (before.to_owned(), after.to_owned()))
}

fn read_text(path: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    identity::open_regular_file(path).ok()?.take(MAX_FILE_BYTES as u64).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(texts: &[&str]) -> UnitSettings {
        UnitSettings::parse(&Unit::Instance("a-b".into()), texts.iter().map(|text| format!("[Service]\n{text}")))
    }

    #[test]
    fn later_files_override_and_an_empty_value_resets() {
        let settings =
            parse(&["User=a\nEnvironment=A=1\nLoadCredential=x:/x", "User=%i\nEnvironment=\nLoadCredential="]);
        assert_eq!(settings.user, "a-b");
        assert!(settings.environment.is_empty() && settings.credentials.is_empty());
    }

    #[test]
    fn environment_files_override_the_unit_in_alphabetical_order() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("2.env"), "B=second\nGONE=1").unwrap();
        std::fs::write(dir.path().join("1.env"), "A=first\nB=first").unwrap();
        let files = format!("EnvironmentFile=-{0}/*.env\nEnvironmentFile=-{0}/none", dir.path().display());
        let settings = parse(&[&files, "Environment=A=unit C=%d/%I D=%b\nUnsetEnvironment=GONE HOME"]);
        let expected = [("A", "first"), ("B", "second"), ("C", "/run/credentials/outboxd@a-b.service/a/b")];
        let expected = Variables::from(expected.map(|(name, value)| (name.into(), value.into())));
        assert_eq!(settings.environment().variables, expected);
    }

    #[test]
    fn arguments_are_known_only_if_the_unit_runs_outboxd_itself() {
        let variables = Variables::from([("DB".into(), "/srv/a b.db".into())]);
        let arguments = |line: &str| parse(&[&format!("ExecStart={line}")]).arguments(&variables);
        assert_eq!(arguments("-/usr/bin/outboxd run --database ${DB}").unwrap(), ["run", "--database", "/srv/a b.db"]);
        assert_eq!(arguments("@:outboxd relay run ${DB}").unwrap(), ["run", "${DB}"]);
        assert_eq!(arguments("/usr/local/bin/start-outboxd run"), None);
        assert_eq!(arguments("outboxd run --database /%b.db"), None);
    }

    #[test]
    fn only_a_plain_loaded_credential_has_a_source() {
        let settings =
            parse(&["LoadCredential=a:/etc/%i\nSetCredential=a:x\nLoadCredentialEncrypted=b:/b\nLoadCredential=c"]);
        let expected = [("a", Some("/etc/a-b")), ("b", None), ("c", Some("c"))];
        assert_eq!(settings.credentials, expected.map(|(name, source)| (name.into(), source.map(Into::into))).into());
    }
}
