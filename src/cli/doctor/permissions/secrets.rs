//! Checks the permissions of the configuration file and of the files that it names. One finding covers all of them.

use std::path::Path;

use super::remedy::quoted;
use super::{FileStat, READ, SEARCH, stat};
use crate::config::{EndpointFiles, LoadedConfig};
use crate::platform::{self, Credentials};
use outboxd_admin::maintenance::check::Finding;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};
use outboxd_store::suggest;

const NAME: &str = "secrets";
const CONFIG_DIRECTORY: &str = "/etc/outboxd";

/// Checks that the daemon can read its configuration and secrets, and that secrets are not world-readable.
///
/// `doctor` reads these files as the invoking user, so its other checks can pass even though the daemon has no access.
pub(in crate::cli::doctor) fn check_secrets(loaded: &LoadedConfig, reader: &Credentials) -> Finding {
    let nats = &loaded.config.nats;
    let http = &loaded.config.http;
    let secret = [&nats.password_file, &nats.token_file, &nats.nkey_seed_file, &nats.credentials_file];
    let secret = secret.into_iter().chain([&nats.tls.key_file, &http.token_file]).filter_map(|path| path.as_deref());
    let secret = secret.chain(loaded.config.endpoint_files().flat_map(EndpointFiles::secrets));
    let is_exempt = |path: &&Path| platform::SPECIAL_SECRET_DIRS.iter().any(|dir| path.starts_with(dir));
    let secret: Vec<&Path> = secret.filter(|path| !is_exempt(path)).collect();
    let public = [&nats.tls.ca_file, &nats.tls.cert_file, &http.tokens].into_iter().filter_map(|path| path.as_deref());
    let public = public.chain(loaded.config.endpoint_files().flat_map(EndpointFiles::certificates));
    let mut denied = Vec::new();
    let mut obstacles: Vec<FileStat> = Vec::new();
    for path in secret.iter().copied().chain(public).chain([loaded.path.as_path()]) {
        let found = find_obstacles(path, reader);
        if !found.is_empty() && !denied.contains(&path) {
            denied.push(path);
        }
        for obstacle in found {
            if !obstacles.contains(&obstacle) {
                obstacles.push(obstacle);
            }
        }
    }
    let exposed = Vec::from_iter(secret.iter().filter_map(|path| stat(path)).filter(|file| file.mode & READ > 0));
    let exposure = format!("every user on this machine can read {}", quoted(&Vec::from_iter(&exposed)));
    let repair = Repair::new(&obstacles, &exposed, reader);
    if !denied.is_empty() {
        let mut reasons = vec![describe_denied(&denied, &obstacles, reader)];
        reasons.extend((!exposed.is_empty()).then_some(exposure));
        return Finding::fail(NAME, reasons.join("; "), repair.describe(reader));
    }
    if exposed.is_empty() {
        return Finding::ok(NAME, if secret.is_empty() { "none in files" } else { "" });
    }
    Finding::warn(NAME, exposure, repair.commands(reader))
}

fn describe_denied(denied: &[&Path], obstacles: &[FileStat], reader: &Credentials) -> String {
    let who = SystemAccounts.user_name(reader.uid);
    let paths = Vec::from_iter(denied.iter().map(|path| path.display().to_string())).join(", ");
    let describe =
        |obstacle: &FileStat| format!("{} is {}", obstacle.path.display(), obstacle.describe(&SystemAccounts));
    let reasons = Vec::from_iter(obstacles.iter().map(describe)).join(", ");
    format!("the daemon's user {who} cannot read {paths}: {reasons}")
}

/// The changes after which the daemon can read its files, and other users cannot read its secrets.
struct Repair<'a> {
    /// `/etc/outboxd`, if the daemon cannot enter it.
    config_directory: Option<&'a FileStat>,
    has_other_closed_directory: bool,
    /// The files that need the daemon's group.
    to_share: Vec<&'a FileStat>,
    /// The files that only need to be closed to other users.
    to_hide: Vec<&'a FileStat>,
}

impl<'a> Repair<'a> {
    fn new(obstacles: &'a [FileStat], exposed: &'a [FileStat], reader: &Credentials) -> Self {
        let (directories, mut to_share): (Vec<_>, Vec<_>) =
            obstacles.iter().partition(|entry| entry.required == SEARCH);
        let (ours, others): (Vec<_>, Vec<_>) =
            directories.into_iter().partition(|dir| dir.path == Path::new(CONFIG_DIRECTORY));
        // The daemon may be able to read a secret only because everybody can.
        let stays_readable = |file: &&FileStat| {
            FileStat { mode: file.mode & !0o7, required: READ, ..FileStat::clone(file) }.permits(reader)
        };
        let (to_hide, needs_group): (Vec<_>, Vec<_>) = exposed.iter().partition(stays_readable);
        to_share.extend(needs_group);
        Self {
            config_directory: ours.first().copied(),
            has_other_closed_directory: !others.is_empty(),
            to_share,
            to_hide,
        }
    }

    /// Returns one line for the shell, which may be empty.
    fn commands(&self, reader: &Credentials) -> String {
        let accounts = &SystemAccounts;
        let who = accounts.user_name(reader.uid);
        let group = accounts.group_name(accounts.primary_group(reader.uid).unwrap_or(reader.uid));
        let mut commands = Vec::new();
        match self.config_directory {
            Some(ours) if ours.gid != 0 && ours.mode & 0o010 > 0 => {
                commands.push(format!("usermod -aG {} {who}", accounts.group_name(ours.gid)));
            }
            Some(_) => commands.push(format!("chgrp {group} {CONFIG_DIRECTORY} && chmod 0750 {CONFIG_DIRECTORY}")),
            None => {}
        }
        if !self.to_share.is_empty() {
            commands.push(format!("chgrp {group} {0} && chmod 0640 {0}", quoted(&self.to_share)));
        }
        if !self.to_hide.is_empty() {
            commands.push(format!("chmod o= {}", quoted(&self.to_hide)));
        }
        commands.join(" && ")
    }

    /// Returns all steps for a daemon that cannot read some of its files.
    fn describe(&self, reader: &Credentials) -> String {
        let mut steps = Vec::from_iter(Some(self.commands(reader)).filter(|commands| !commands.is_empty()));
        if self.has_other_closed_directory {
            let who = SystemAccounts.user_name(reader.uid);
            steps.push(format!("move the file to a directory that {who} can access, such as {CONFIG_DIRECTORY}"));
        }
        steps.push(if self.config_directory.is_some() { "restart the daemon".into() } else { suggest!(Reload).into() });
        steps.join(", then ")
    }
}

/// Returns the directories on the path, and the file itself, that keep `reader` from reading the file. Missing files
/// are reported by other checks.
fn find_obstacles(path: &Path, reader: &Credentials) -> Vec<FileStat> {
    let Ok(path) = std::fs::canonicalize(path) else { return Vec::new() };
    let mut components: Vec<(&Path, u32)> = path.ancestors().skip(1).map(|dir| (dir, SEARCH)).collect();
    components.reverse();
    components.push((&path, READ));
    let entries = components.into_iter().filter_map(|(path, required)| Some(FileStat { required, ..stat(path)? }));
    entries.filter(|entry| !entry.permits(reader)).collect()
}
