//! Derives the exceptions to the unit's sandbox from a configuration, and writes them as a drop-in.

use std::path::{Component, Path, PathBuf};

use super::account::ServiceAccount;
use super::refusal::Refusal;
use super::unit::{RUNTIME_DIRECTORY, Unit};
use crate::config::Config;
use crate::daemon::{self, ResolvedPath};
use crate::http;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};
use outboxd_store::sqlite::connection::parent_dir;

/// What `PrivateTmp=` replaces.
const TEMPORARY: [&str; 2] = ["/tmp", "/var/tmp"];
/// What `ProtectHome=yes` hides.
const HOMES: [&str; 3] = ["/home", "/root", "/run/user"];

/// A directory in `ReadWritePaths=`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct WritableDirectory {
    path: PathBuf,
    /// Whether the service starts without it. A deploy may remove the directory to which a link once led.
    is_optional: bool,
}

/// What a service needs beyond the unit's sandbox.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Sandbox {
    writable: Vec<WritableDirectory>,
    needs_home: bool,
}

impl Sandbox {
    pub(super) fn derive(
        config: &Config,
        config_file: &Path,
        unit: &Unit,
        account: &ServiceAccount,
    ) -> Result<Self, Refusal> {
        let mut sandbox = Self::default();
        if let Some(pattern) = config.tenant_pattern() {
            sandbox.reveal(pattern.root(), account)?;
            sandbox.allow_writes(pattern.root(), false)?;
        } else {
            sandbox.add_database(&config.database.path, account)?;
        }
        match &config.capture.database {
            Some(application) if config.capture.read_only => sandbox.reveal_to_read(application)?,
            Some(application) => sandbox.add_database(application, account)?,
            None => {}
        }
        for socket in sockets(config) {
            sandbox.reveal(&socket, account)?;
            sandbox.allow_writes(parent_dir(&socket), true)?;
        }
        for file in named_files(config).into_iter().chain([config_file.to_owned()]) {
            match sandbox.reveal_to_read(&file) {
                // The checks as the service's user have the better advice.
                Ok(()) | Err(Refusal::Unreadable { .. }) => {}
                Err(refusal) => return Err(refusal),
            }
        }
        let is_granted = |path: &Path| path.starts_with(unit.state_directory()) || path.starts_with(RUNTIME_DIRECTORY);
        sandbox.writable.retain(|directory| !is_granted(&directory.path));
        Ok(sandbox)
    }

    /// Makes the directory of a database writable. SQLite puts the -wal and -shm files beside the target of a link.
    fn add_database(&mut self, database: &Path, account: &ServiceAccount) -> Result<(), Refusal> {
        // This fails for a loop of links, so the following loop ends.
        self.reveal(database, account)?;
        self.allow_writes(parent_dir(database), false)?;
        let mut file = database.to_owned();
        while let Ok(target) = file.read_link() {
            file = parent_dir(&file).join(target);
            self.allow_writes(parent_dir(&file), true)?;
        }
        Ok(())
    }

    /// Keeps the links in `directory`, which systemd follows at each start. It accepts no `..`, however.
    fn allow_writes(&mut self, directory: &Path, is_optional: bool) -> Result<(), Refusal> {
        let has_parent_step = directory.components().any(|part| part == Component::ParentDir);
        let path = if has_parent_step { resolve(directory)?.path } else { directory.components().collect() };
        if self.writable.iter().all(|known| known.path != path) {
            self.writable.push(WritableDirectory { path, is_optional });
        }
        Ok(())
    }

    /// Makes a path visible that the service writes. Whoever owns a link in it could choose what becomes writable.
    fn reveal(&mut self, path: &Path, account: &ServiceAccount) -> Result<(), Refusal> {
        self.reveal_to_read(path)?;
        let mut links = resolve(path)?.links.into_iter();
        let Some(link) = links.find(|link| link.owner != 0 && Some(link.owner) != account.uid()) else { return Ok(()) };
        let owner = SystemAccounts.user_name(link.owner);
        Err(Refusal::ForeignLink { link: link.path, owner, user: account.user.clone() })
    }

    fn reveal_to_read(&mut self, path: &Path) -> Result<(), Refusal> {
        let resolved = resolve(path)?;
        let visited = resolved.links.iter().map(|link| &link.path).chain([&resolved.path]);
        for place in visited {
            if is_below(place, &TEMPORARY) {
                return Err(Refusal::Temporary(place.clone()));
            }
            self.needs_home |= is_below(place, &HOMES);
        }
        Ok(())
    }

    /// Returns the text of the drop-in.
    pub(super) fn drop_in(&self, account: &ServiceAccount) -> Result<String, Refusal> {
        let ServiceAccount { user, group, supplementary_groups } = account;
        let groups = supplementary_groups.join(" ");
        let mut text = format!("[Service]\nUser={user}\nGroup={group}\nSupplementaryGroups={groups}\n");
        for directory in &self.writable {
            text += &format!("ReadWritePaths={}\n", directory.setting()?);
        }
        if self.needs_home {
            text += "ProtectHome=read-only\n";
        }
        Ok(text)
    }
}

impl WritableDirectory {
    /// Returns the directory as one word of a setting. Versions of systemd differ in how they read a backslash.
    fn setting(&self) -> Result<String, Refusal> {
        let is_special = |c: char| c.is_control() || c == '"' || c == '\\';
        let path = self.path.to_str().filter(|path| !path.contains(is_special));
        let path = path.ok_or_else(|| Refusal::UnquotablePath(self.path.clone()))?.replace('%', "%%");
        let prefix = if self.is_optional { "-" } else { "" };
        let needs_quotes = path.contains([' ', '\'']);
        Ok(if needs_quotes { format!("\"{prefix}{path}\"") } else { format!("{prefix}{path}") })
    }
}

/// systemd follows symbolic links before it hides a directory, so a link such as `/home` hides its target too.
fn is_below(path: &Path, directories: &[&str]) -> bool {
    let contains = |directory: &Path| {
        path.starts_with(directory) || directory.canonicalize().is_ok_and(|target| path.starts_with(target))
    };
    directories.iter().map(Path::new).any(contains)
}

fn resolve(path: &Path) -> Result<ResolvedPath, Refusal> {
    ResolvedPath::of(path).map_err(Refusal::unreadable(path))
}

/// Returns the Unix sockets that the configuration names.
pub(super) fn sockets(config: &Config) -> Vec<PathBuf> {
    let http = http::unix_socket(&config.http.listen).map(|(path, _)| path);
    config.admin.socket.clone().into_iter().chain(http).collect()
}

/// Returns the credentials and certificates that the configuration names.
pub(super) fn named_files(config: &Config) -> Vec<PathBuf> {
    let named = daemon::configured_files(config).into_iter().map(|(_, path)| path);
    let is_database = |path: &PathBuf| *path == config.database.path || Some(path) == config.capture.database.as_ref();
    let files = named.filter(|path| !is_database(path) && Some(path) != config.admin.socket.as_ref());
    // systemd provides these only inside the service.
    files.filter(|path| !path.starts_with("/run/credentials")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shop() -> ServiceAccount {
        ServiceAccount { user: "shop".into(), group: "shop".into(), supplementary_groups: vec!["outboxd".into()] }
    }

    /// Returns the settings that follow the account's. None of the paths exists.
    fn settings(text: &str) -> Result<Vec<String>, Refusal> {
        let unit = Unit::Instance("of-a-test".into());
        let loaded = crate::config::parse(&unit.default_config(), text, &[]).unwrap();
        let drop_in = Sandbox::derive(&loaded.config, &loaded.path, &unit, &shop())?.drop_in(&shop())?;
        Ok(drop_in.lines().skip(4).map(str::to_owned).collect())
    }

    #[test]
    fn only_directories_that_the_daemon_writes_become_writable() {
        let capture = "database.path = '/var/lib/outboxd@of-a-test/o.db'\ncapture.database = '/srv/none/app.db'";
        let read_only = format!("{capture}\ncapture.read_only = true");
        let sockets = "database.path = '/srv/none/a.db'\nadmin.socket = '/run/outboxd/a'\nhttp.listen = 'unix:/run/none/b'\n\
                       http.tokens = 'tokens'";
        for (text, expected) in [
            ("database.path = '/srv/none/{tenant}/app.db'", &["ReadWritePaths=/srv/none"][..]),
            ("database.path = '/srv/none/a/../app.db'", &["ReadWritePaths=/srv/none"]),
            ("database.path = '/home/none/app.db'", &["ReadWritePaths=/home/none", "ProtectHome=read-only"]),
            (capture, &["ReadWritePaths=/srv/none"]),
            (&read_only, &[]),
            (sockets, &["ReadWritePaths=/srv/none", "ReadWritePaths=-/run/none"]),
        ] {
            assert_eq!(settings(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn paths_stay_text() {
        let setting = |path: &str| WritableDirectory { path: path.into(), is_optional: false }.setting();
        assert_eq!(setting("/srv/100%h").unwrap(), "/srv/100%%h");
        assert_eq!(setting("/srv/it's a").unwrap(), "\"/srv/it's a\"");
        for path in ["/srv/a\nUser=root", "/srv/a\" \"/etc", "/srv/a\\", "/srv/a\tb"] {
            assert!(matches!(setting(path), Err(Refusal::UnquotablePath(_))), "{path:?}");
        }
    }

    #[test]
    fn files_in_temporary_directories_are_refused() {
        for text in
            ["database.path = '/tmp/app.db'", "database.path = '/srv/none/a.db'\nnats.token_file = '/tmp/token'"]
        {
            assert!(matches!(settings(text), Err(Refusal::Temporary(_))), "{text}");
        }
    }
}
