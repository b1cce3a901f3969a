//! The reasons for which a command stops before it has changed anything.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::account::DEFAULT_ACCOUNT;
use super::configuration::SharedAddress;
use super::lookup::Service;
use super::shared_files::EXECUTABLE;
use super::unit::{CONFIG_DIRECTORY, Unit};
use crate::cli::{CliError, Exit};
use outboxd_admin::maintenance::configured::{ConfiguredWork, SenderSetting};
use outboxd_store::suggest;
use outboxd_store::suggestion::shell;

const BY_HAND: &str = "set the service up by hand (see docs/install/by-hand.md)";

#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("only root can install or remove a service")]
    NotRoot,
    #[error("systemd is not running on this machine")]
    NoSystemd,
    #[error("cannot inspect {}: {error}", path.display())]
    Unreadable { path: PathBuf, error: io::Error },

    #[error("no service reads {}", .0.display())]
    ConfigElsewhere(PathBuf),
    #[error("{} does not exist", .0.display())]
    NoConfig(PathBuf),
    #[error("{} is a relative path, so the service would not follow a symbolic link to the current directory", .0.display())]
    RelativeDatabase(PathBuf),
    #[error("the configuration of {} names another database, {}", service.unit, configured.display())]
    OtherDatabase { service: Box<Service>, configured: PathBuf },
    #[error("a daemon has served {} with {}, which a minimal configuration would drop", database.display(), describe(work, settings))]
    NeedsConfig { service: Box<Service>, database: PathBuf, work: Vec<ConfiguredWork>, settings: Vec<SenderSetting> },
    #[error(
        "{other} has the same {} for another database, and each service could answer for the other",
        describe_address(address)
    )]
    AddressTaken { address: SharedAddress, other: Unit, file: PathBuf },
    #[error("a daemon other than {unit} serves {}{}", database.display(), describe_pid(*pid))]
    OtherDaemon { unit: Unit, database: PathBuf, pid: Option<u32> },
    #[error("{} is the database of {} already", database.display(), other.unit)]
    OtherService { other: Box<Service>, database: PathBuf },
    #[error("{} is captured by another outbox, {}, which has its versions and pending events", application.display(), other.display())]
    OtherOutbox { application: PathBuf, other: PathBuf, own: PathBuf },

    #[error("{} does not exist, and its owner would be the service's user", .0.display())]
    NoOwner(PathBuf),
    #[error("root owns {}, so the service would run as root", .0.display())]
    OwnedByRoot(PathBuf),
    #[error("the owner of {} is uid {uid}, which has no account, and systemd needs one", path.display())]
    NoAccount { path: PathBuf, uid: u32 },
    #[error("{unit} is set up to run as {installed}, but this configuration needs the user {needed}")]
    UserChange { unit: Unit, installed: String, needed: String },
    #[error("{} belongs to {owner}, and systemd would give it to the service's user {user}", file.display())]
    StateOfOtherUser { unit: Unit, file: PathBuf, owner: String, user: String },
    #[error("the symbolic link {} belongs to {owner}, who could redirect the service of {user}", link.display())]
    ForeignLink { link: PathBuf, owner: String, user: String },

    #[error("the service cannot see {}, because it has temporary directories of its own", .0.display())]
    Temporary(PathBuf),
    #[error("the path {0:?} has a control character, a double quote or a backslash, or is not UTF-8")]
    UnquotablePath(PathBuf),
    #[error("the service cannot create its outbox at {}", outbox.display())]
    NoPlaceForOutbox { service: Box<Service>, outbox: PathBuf },
    #[error("the service's user {user} cannot use {}: {reason}", database.display())]
    DatabaseDenied { user: String, database: PathBuf, reason: String },
    #[error("the service's user {user} cannot read {}", describe_denied(denied))]
    FilesDenied { user: String, group: String, denied: Vec<DeniedFile> },
    #[error("the service's user {user} cannot create the socket {}", socket.display())]
    SocketDenied { user: String, socket: PathBuf },

    #[error("{} was not written by this command, or has been edited", .0.display())]
    ForeignFile(PathBuf),
    #[error("{EXECUTABLE} was not installed by this command, and is not a root-owned copy of this executable")]
    ForeignExecutable,
    #[error("{EXECUTABLE} is version {0}, which is newer than this executable")]
    Downgrade(String),
}

/// A file that the service's user cannot read.
#[derive(Debug)]
pub(super) struct DeniedFile {
    pub(super) file: PathBuf,
    /// The file itself, or a directory on its path.
    pub(super) obstacle: PathBuf,
    /// Whether the obstacle can be given to the service's group without locking another service out.
    pub(super) is_unshared: bool,
}

impl Refusal {
    /// Returns the conversion of an error from inspecting `path`.
    pub(super) fn unreadable(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |error| Self::Unreadable { path: path.to_owned(), error }
    }

    fn fix(&self) -> String {
        let instance = suggest!(ServiceInstall, "--config", format!("{CONFIG_DIRECTORY}/NAME.toml"));
        match self {
            Self::NotRoot => {
                let executable = std::env::current_exe().unwrap_or_else(|_| "outboxd".into());
                format!("repeat the command with `sudo {}`", quote(&executable))
            }
            Self::NoSystemd => {
                format!("add --no-start to build an image, or have your supervisor run `{}`", suggest!(Run))
            }
            Self::Unreadable { .. } => "check the path, and run the command as root".into(),
            Self::ConfigElsewhere(_) => format!(
                "copy the file to {CONFIG_DIRECTORY}/config.toml, or to {CONFIG_DIRECTORY}/NAME.toml for an instance, \
                 and make its paths absolute; NAME may contain letters, digits and -_."
            ),
            Self::NoConfig(_) => {
                "pass the application's database with --database, create that file, or name an instance's with --config"
                    .into()
            }
            Self::RelativeDatabase(_) => {
                "pass the absolute path by which the application opens the file, such as /srv/shop/current/app.db"
                    .into()
            }
            Self::OtherDatabase { service, .. } => format!(
                "leave out --database, and change the path in {} or in a drop-in that overrides it; or add a second \
                 service with `{instance}`",
                service.config.display()
            ),
            Self::AddressTaken { address: SharedAddress::Http(_), file, .. } => format!(
                "set http.listen to an address of its own in {}, or to \"\" to disable HTTP, and restart that service if \
                 it runs",
                file.display()
            ),
            Self::AddressTaken { file, .. } => format!("set admin.socket to a path of its own in {}", file.display()),
            Self::OtherService { other, .. } => {
                format!("to work on that service, pass `--config {}` instead", quote(&other.config))
            }
            Self::OtherOutbox { own, .. } => format!(
                "stop its daemon, and either set database.path to that file, or move it to {} together \
                 with the files whose names begin with its name (see docs/install.md#move-a-daemon-to-the-service)",
                own.display()
            ),
            Self::NeedsConfig { service, .. } => format!(
                "write all of that daemon's settings to {}, with absolute paths and including its OUTBOXD_ variables, and \
                 run `{}` (see docs/install.md#move-a-daemon-to-the-service)",
                service.config.display(),
                suggest!(ServiceInstall).render(&service.target())
            ),
            Self::OtherDaemon { .. } => "stop that daemon and try again; new events wait in the outbox".into(),
            Self::NoOwner(path) if path.starts_with(CONFIG_DIRECTORY) => {
                "set an absolute path in the configuration, because a relative one starts at that file".into()
            }
            Self::NoOwner(_) => format!("check the path, or create it as the application's user, or {BY_HAND}"),
            Self::OwnedByRoot(_) => format!("give it and its directory to the application's user, or {BY_HAND}"),
            Self::NoAccount { uid, .. } => format!("create one with `useradd --system --uid {uid} NAME`"),
            Self::UserChange { unit, .. } => format!(
                "add a second service with `{instance}`; or run `{}`, remove User= from any drop-in of your own, and \
                 try again; or {BY_HAND}",
                suggest!(ServiceUninstall).render(&Service::of(unit.clone()).target())
            ),
            Self::StateOfOtherUser { unit, user, .. } => format!(
                "if the files in that directory are this service's, run `chown -R {}: {}`; otherwise add a second \
                 service with `{instance}`",
                shell::quote(user),
                quote(&unit.state_directory())
            ),
            Self::ForeignLink { link, .. } => {
                format!("name the link's target instead, or run `chown -h root {}`, or {BY_HAND}", quote(link))
            }
            Self::Temporary(_) => format!("move it to a directory such as /srv, or {BY_HAND}"),
            Self::UnquotablePath(_) => format!("rename the directory, or {BY_HAND}"),
            Self::NoPlaceForOutbox { service, .. } => {
                format!(
                    "set database.path to \"{}/outboxd.db\" in {}",
                    service.unit.state_directory().display(),
                    service.config.display()
                )
            }
            Self::DatabaseDenied { .. } => format!("correct the permissions and try again, or {BY_HAND}"),
            Self::FilesDenied { group, denied, .. } => advise_access(denied, group),
            Self::SocketDenied { .. } => "put the socket in /run/outboxd".into(),
            Self::ForeignFile(_) => {
                format!(
                    "remove the file and keep your changes in a drop-in of your own (`systemctl edit`), or {BY_HAND}"
                )
            }
            Self::ForeignExecutable => format!("remove it so that it can be replaced, or {BY_HAND}"),
            Self::Downgrade(_) => format!(
                "run {EXECUTABLE} instead; to downgrade all services, read docs/upgrade.md and remove that file first"
            ),
        }
    }

    fn exit(&self) -> Exit {
        match self {
            Self::NotRoot | Self::ConfigElsewhere(_) | Self::RelativeDatabase(_) => Exit::Usage,
            Self::NoSystemd | Self::OtherDaemon { .. } | Self::NoOwner(_) | Self::Unreadable { .. } => {
                Exit::Unavailable
            }
            _ => Exit::Config,
        }
    }
}

impl From<Refusal> for CliError {
    fn from(refusal: Refusal) -> Self {
        Self::new(refusal.exit(), format!("{refusal}; nothing was changed")).fix(refusal.fix())
    }
}

fn quote(path: &Path) -> String {
    shell::quote(&path.to_string_lossy())
}

fn advise_access(denied: &[DeniedFile], group: &str) -> String {
    let (ours, elsewhere): (Vec<_>, Vec<_>) =
        denied.iter().partition(|file| file.obstacle.starts_with(CONFIG_DIRECTORY));
    let (unshared, shared): (Vec<_>, Vec<_>) = ours.into_iter().partition(|file| file.is_unshared);
    let mut steps = Vec::new();
    if !unshared.is_empty() {
        steps.push(format!("run `{}`", share(&unshared, group)));
    }
    if !shared.is_empty() {
        let command = share(&shared, DEFAULT_ACCOUNT);
        steps.push(format!("give this service copies of its own, or let every service read them with `{command}`"));
    }
    if !elsewhere.is_empty() {
        steps.push(format!("give that user access, or keep credentials in {CONFIG_DIRECTORY}"));
    }
    steps.join("; ")
}

/// Returns the command that lets a group pass the obstacles.
fn share(denied: &[&DeniedFile], group: &str) -> String {
    let paths = BTreeSet::from_iter(denied.iter().map(|file| quote(&file.obstacle)));
    format!("chgrp {} {1} && chmod g+rX {1}", shell::quote(group), Vec::from_iter(paths).join(" "))
}

fn describe_denied(denied: &[DeniedFile]) -> String {
    let describe = |DeniedFile { file, obstacle, .. }: &DeniedFile| match file == obstacle {
        true => file.display().to_string(),
        false => format!("{} (for lack of access to {})", file.display(), obstacle.display()),
    };
    Vec::from_iter(BTreeSet::from_iter(denied.iter().map(describe))).join(", ")
}

fn describe_address(address: &SharedAddress) -> String {
    match address {
        SharedAddress::Http(listen) => format!("http.listen ({listen})"),
        SharedAddress::ControlSocket(path) => format!("admin.socket ({})", path.display()),
    }
}

fn describe_pid(pid: Option<u32>) -> String {
    pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
}

fn describe(work: &[ConfiguredWork], settings: &[SenderSetting]) -> String {
    let name = |work: &ConfiguredWork| match work {
        ConfiguredWork::Captures => "captures".to_owned(),
        ConfiguredWork::Webhooks => "webhooks".to_owned(),
        ConfiguredWork::Inbox => "an inbox".to_owned(),
    };
    let assignment = |setting: &SenderSetting| match setting {
        SenderSetting::Stream(name) => format!("stream.name = {name:?}"),
        SenderSetting::Subject(template) => format!("relay.subject = {template:?}"),
        SenderSetting::Source(source) => format!("source = {source:?}"),
    };
    Vec::from_iter(work.iter().map(name).chain(settings.iter().map(assignment))).join(" and ")
}
