//! Drops root privileges.
//!
//! If root starts the daemon for another user's database, the daemon irreversibly switches to that user before it opens
//! or creates anything in the database's directory.
//!
//! Files that only root can read are opened first and copied into memory, because credentials are needed for every
//! reconnect. Unix sockets are bound first too, because only root can create files in a directory such as /run.
//!
//! The switch must happen while the process has a single thread. On Linux, each thread has its own credentials, which
//! it inherits from the thread that created it.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::config::Config;
use crate::control::server;
use crate::control::socket::PreboundSockets;
use crate::daemon::ResolvedPath;
use crate::http;
use crate::platform::{self, PrivateCopy};
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};
use outboxd_store::sqlite::connection::parent_dir;

/// What the daemon retains after dropping root privileges. Empty if it did not switch users.
#[derive(Default)]
pub(super) struct DaemonUser {
    /// The new uid and gid.
    switched_to: Option<(u32, u32)>,
    /// In-memory copies of the files that only root can read.
    copies: Vec<(PathBuf, PrivateCopy)>,
    /// The configured Unix sockets.
    pub(super) sockets: PreboundSockets,
}

impl DaemonUser {
    /// Switches to the owner of the database, if the process is root and the owner is not. For a pattern, that is
    /// the owner of the directory that holds the tenants, and with `capture.database` that of the application's file.
    ///
    /// A root process without the capabilities to switch, as in some containers, is left unchanged. It has no power
    /// over other users' files either.
    ///
    /// # Errors
    /// Fails on macOS, or if the kernel rejects a step. Some privileges may have been dropped by then.
    pub(super) fn drop_privileges(config: &Config) -> io::Result<Self> {
        if !rustix::process::geteuid().is_root() || !platform::is_privileged()? {
            return Ok(Self::default());
        }
        // A missing database is reported when it is opened.
        let database = deciding_path(config);
        let owner = std::fs::metadata(&database).ok().map(|file| (file.uid(), file.gid()));
        let Some((uid, gid)) = owner.filter(|(uid, _)| *uid != 0) else { return Ok(Self::default()) };
        let configured = configured_files(config).into_iter().filter(|(_, path)| path.is_file());
        let opened: Vec<_> = configured.map(|(_, path)| (open_trusted(&path), path)).collect();
        let control_socket = config.admin.socket.clone().map(|path| (path, server::socket_mode(&config.database.path)));
        let socket_paths: Vec<_> = control_socket.into_iter().chain(http::unix_socket(&config.http.listen)).collect();
        // An NSS module may start a thread, so the lookup must precede the check.
        let groups = supplementary_groups(uid);
        platform::ensure_can_switch_user()?;
        let sockets = PreboundSockets::bind(&socket_paths, (uid, gid));
        platform::switch_user(uid, gid, &groups)?;
        let mut copies = Vec::new();
        for (file, path) in opened.into_iter().filter(|(_, path)| is_denied(path)) {
            match file {
                Some(file) => copies.push((path, PrivateCopy::new(file)?)),
                None => tracing::warn!(
                    path = %path.display(),
                    "skipping a file that only root can read, because its path contains another user's symbolic link"
                ),
            }
        }
        tracing::info!(
            uid,
            gid,
            database = %database.display(),
            "dropped root privileges and switched to the owner of the database"
        );
        Ok(Self { switched_to: Some((uid, gid)), copies, sockets })
    }

    pub(super) fn has_switched(&self) -> bool {
        self.switched_to.is_some()
    }

    /// Returns the startup configuration, with files that are no longer readable replaced by their in-memory copies.
    pub(super) fn with_readable_files(&self, config: &Config) -> Config {
        let mut config = config.clone();
        config.visit_files(|_, path| {
            let (_, copy) = self.copies.iter().find(|(original, _)| original == path)?;
            Some(copy.path())
        });
        config
    }

    /// Checks that the daemon can read every file in `config` as its current user. The error explains why a reload
    /// would need root.
    pub(super) fn check_files_readable(&self, config: &Config) -> Result<(), String> {
        configured_files(config).iter().try_for_each(|(key, path)| self.check_readable(key, path))
    }

    /// Checks that the daemon can read one file. `key` names the setting in the error message.
    pub(super) fn check_readable(&self, key: &str, path: &Path) -> Result<(), String> {
        let Some((uid, gid)) = self.switched_to else { return Ok(()) };
        if !is_denied(path) {
            return Ok(());
        }
        let path = path.display();
        Err(format!(
            "{key}: the daemon dropped root privileges and cannot read {path} as uid {uid}; grant access (`chgrp \
             {gid} {path} && chmod g+r {path}`) or restart the daemon"
        ))
    }
}

/// Returns the file or directory whose owner the daemon becomes. A read-only capture has to write only its outbox.
pub(crate) fn deciding_path(config: &Config) -> PathBuf {
    if let Some(pattern) = config.tenant_pattern() {
        return pattern.root().to_owned();
    }
    let outbox = &config.database.path;
    match &config.capture.database {
        Some(_) if config.capture.read_only && !outbox.exists() => parent_dir(outbox).to_owned(),
        Some(application) if !config.capture.read_only && application.exists() => application.clone(),
        _ => outbox.clone(),
    }
}

/// Returns the key and path of each file in the configuration.
pub(crate) fn configured_files(config: &Config) -> Vec<(String, PathBuf)> {
    let mut found = Vec::new();
    config.clone().visit_files(|key, path| {
        found.push((key.to_owned(), path.to_path_buf()));
        None
    });
    found
}

/// Opens a file as root, unless its path contains another user's symbolic link. That user could otherwise have any file
/// sent over the network as a password.
fn open_trusted(path: &Path) -> Option<File> {
    let file = File::open(path).ok()?;
    // Compare with the file that was actually opened, because a link may have existed only during the open.
    let opened = platform::path_of(&file).ok()?;
    let resolved = ResolvedPath::of(path).ok()?;
    let is_trusted = resolved.links.iter().all(|link| link.owner == 0);
    (is_trusted && resolved.path == opened).then_some(file)
}

/// Returns whether this user lacks permission to read a file. Other file types, such as `admin.socket`, are not
/// checked.
fn is_denied(path: &Path) -> bool {
    let read = std::fs::metadata(path)
        .and_then(|metadata| if metadata.is_file() { File::open(path).map(drop) } else { Ok(()) });
    read.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

/// Returns the groups that the user has after a login. A uid without an account, as is common in containers, has none.
fn supplementary_groups(uid: u32) -> Vec<u32> {
    SystemAccounts.primary_group(uid).map_or_else(Vec::new, |primary| SystemAccounts.group_list(uid, primary))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Apply, Handler, Webhook};

    #[test]
    fn known_user_gets_its_primary_group_and_unknown_uid_gets_none() {
        assert_eq!(supplementary_groups(0).first(), Some(&0));
        assert_eq!(supplementary_groups(4_000_000_001), [0; 0]);
    }

    #[test]
    fn read_only_capture_runs_as_the_owner_of_its_outbox() {
        let application = tempfile::NamedTempFile::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.database.path = dir.path().join("outboxd.db");
        config.capture.database = Some(application.path().into());
        assert_eq!(deciding_path(&config), application.path());
        config.capture.read_only = true;
        assert_eq!(deciding_path(&config), dir.path());
        std::fs::write(&config.database.path, "").unwrap();
        assert_eq!(deciding_path(&config), config.database.path);
    }

    #[test]
    fn symlinks_of_other_users_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap();
        let [secret, link] = ["secret", "link"].map(|name| dir.join(name));
        std::fs::write(&secret, "s").unwrap();
        let indirect = dir.join("..").join(dir.file_name().unwrap()).join("secret");
        assert!(open_trusted(&secret).is_some() && open_trusted(&indirect).is_some());
        std::os::unix::fs::symlink("secret", &link).unwrap();
        // If the test does not run as root, its own link belongs to another user.
        let is_root = rustix::process::geteuid().is_root();
        assert_eq!(open_trusted(&link).is_some(), is_root);
        if is_root {
            std::os::unix::fs::lchown(&link, Some(65_534), None).unwrap();
            assert!(open_trusted(&link).is_none());
        }
    }

    #[test]
    fn configured_files_include_keys_tokens_and_handler_secrets() {
        let mut config = Config::default();
        config.nats.tls.key_file = Some("/etc/key".into());
        config.http.tokens = Some("/etc/tokens".into());
        config.webhooks = vec![Webhook { name: "crm".into(), url_file: Some("/etc/url".into()), ..Webhook::default() }];
        let secret_file = "/etc/secret".into();
        let ca_file = Some("/etc/ca".into());
        let handler = Handler { apply: Apply::Http, secret_file, ca_file, ..Handler::default() };
        config.more_inboxes = vec![crate::config::Inbox { handler: vec![handler], ..config.inbox.clone() }];
        let found: Vec<_> =
            configured_files(&config).iter().map(|(key, path)| format!("{key} {}", path.display())).collect();
        let expected = [
            "nats.tls.key_file /etc/key",
            "webhook[crm].url_file /etc/url",
            "inbox[1].handler.secret_file /etc/secret",
            "inbox[1].handler.ca_file /etc/ca",
            "http.tokens /etc/tokens",
        ];
        assert_eq!(found, expected);
    }
}
