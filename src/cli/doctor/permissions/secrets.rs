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
    let exposed = quoted(&Vec::from_iter(&exposed));
    if !denied.is_empty() {
        return describe_denied(&denied, &obstacles, &exposed, reader);
    }
    if exposed.is_empty() {
        return Finding::ok(NAME, if secret.is_empty() { "none in files" } else { "" });
    }
    Finding::warn(NAME, format!("every user on this machine can read {exposed}"), format!("chmod o= {exposed}"))
}

/// `exposed` lists the secrets that every user can read, quoted for the shell.
fn describe_denied(denied: &[&Path], obstacles: &[FileStat], exposed: &str, reader: &Credentials) -> Finding {
    let accounts = &SystemAccounts;
    let who = accounts.user_name(reader.uid);
    let group = accounts.group_name(accounts.primary_group(reader.uid).unwrap_or(reader.uid));
    let paths = Vec::from_iter(denied.iter().map(|path| path.display().to_string())).join(", ");
    let describe = |obstacle: &FileStat| format!("{} is {}", obstacle.path.display(), obstacle.describe(accounts));
    let reasons = Vec::from_iter(obstacles.iter().map(describe)).join(", ");
    let mut detail = format!("the daemon's user {who} cannot read {paths}: {reasons}");

    let (directories, files): (Vec<_>, Vec<_>) = obstacles.iter().partition(|obstacle| obstacle.required == SEARCH);
    let ours = directories.iter().find(|directory| directory.path == Path::new(CONFIG_DIRECTORY));
    let mut commands = Vec::from_iter(ours.map(|ours| match ours.gid != 0 && ours.mode & 0o010 > 0 {
        true => format!("usermod -aG {} {who}", accounts.group_name(ours.gid)),
        false => format!("chgrp {group} {CONFIG_DIRECTORY} && chmod 0750 {CONFIG_DIRECTORY}"),
    }));
    if !files.is_empty() {
        commands.push(format!("chgrp {group} {0} && chmod 0640 {0}", quoted(&files)));
    }
    if !exposed.is_empty() {
        detail += &format!("; every user on this machine can read {exposed}");
        commands.push(format!("chmod o= {exposed}"));
    }
    let mut steps = Vec::from_iter((!commands.is_empty()).then(|| commands.join(" && ")));
    if directories.len() > usize::from(ours.is_some()) {
        steps.push(format!("move the file to a directory that {who} can access, such as {CONFIG_DIRECTORY}"));
    }
    steps.push(if ours.is_some() { "restart the daemon".into() } else { suggest!(Reload).to_string() });
    Finding::fail(NAME, detail, steps.join(", then "))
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
