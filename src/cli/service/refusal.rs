//! The reasons for which a command stops before it has changed anything.

use std::io;
use std::path::{Path, PathBuf};

use super::account::DEFAULT_ACCOUNT;
use super::shared_files::EXECUTABLE;
use super::unit::{CONFIG_DIRECTORY, Unit};
use crate::cli::{CliError, Exit};
use outboxd_admin::maintenance::configured::ConfiguredWork;
use outboxd_store::suggest;
use outboxd_store::suggestion::{Target, shell};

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
    #[error("{} does not exist", .0.config().display())]
    NoConfig(Unit),
    #[error("{} names another database, {}", unit.config().display(), configured.display())]
    OtherDatabase { unit: Unit, configured: PathBuf },
    #[error("a daemon has served {} with {}, which a minimal configuration would drop", database.display(), describe(work))]
    NeedsConfig { unit: Unit, database: PathBuf, work: Vec<ConfiguredWork> },
    #[error("a daemon other than {unit} serves {}{}", database.display(), describe_pid(*pid))]
    OtherDaemon { unit: Unit, database: PathBuf, pid: Option<u32> },
    #[error("{} is the database of {unit} already", database.display())]
    OtherService { unit: Unit, database: PathBuf },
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
    NoPlaceForOutbox { unit: Unit, outbox: PathBuf },
    #[error("the service's user {user} cannot use {}: {reason}", database.display())]
    DatabaseDenied { user: String, database: PathBuf, reason: String },
    /// `free_for` is the service's group, if the obstacle can be given to it without locking another service out.
    #[error("the service's user {user} cannot read {}, for lack of access to {}", file.display(), obstacle.display())]
    FileDenied { user: String, file: PathBuf, obstacle: PathBuf, free_for: Option<String> },
    #[error("the service's user {user} cannot create the socket {}", socket.display())]
    SocketDenied { user: String, socket: PathBuf },

    #[error("{} was not written by this command, or has been edited", .0.display())]
    ForeignFile(PathBuf),
    #[error("{EXECUTABLE} was not installed by this command, and is not a root-owned copy of this executable")]
    ForeignExecutable,
    #[error("{EXECUTABLE} is version {0}, which is newer than this executable")]
    Downgrade(String),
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
            Self::OtherDatabase { .. } => {
                format!("edit that file and leave out --database, or add a second service with `{instance}`")
            }
            Self::OtherService { unit, .. } => {
                format!("to work on that service, pass `--config {}` instead", unit.config().display())
            }
            Self::OtherOutbox { own, .. } => format!(
                "stop its daemon, and either set database.path to that file, or move it to {} together \
                 with the files whose names begin with its name (see docs/install.md#move-a-daemon-to-the-service)",
                own.display()
            ),
            Self::NeedsConfig { unit, .. } => format!(
                "copy that daemon's configuration to {}, make its paths absolute, and run `{}` (see \
                 docs/install.md#move-a-daemon-to-the-service)",
                unit.config().display(),
                suggest!(ServiceInstall).render(&target(unit))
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
                suggest!(ServiceUninstall).render(&target(unit))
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
            Self::NoPlaceForOutbox { unit, .. } => {
                format!(
                    "set database.path to \"{}/outboxd.db\" in {}",
                    unit.state_directory().display(),
                    unit.config().display()
                )
            }
            Self::DatabaseDenied { .. } => format!("correct the permissions and try again, or {BY_HAND}"),
            Self::FileDenied { obstacle, free_for: Some(group), .. } if obstacle.starts_with(CONFIG_DIRECTORY) => {
                format!("run `{}`", share(obstacle, group))
            }
            Self::FileDenied { obstacle, .. } if obstacle.starts_with(CONFIG_DIRECTORY) => format!(
                "give this service a copy of its own, or let every service read it with `{}`",
                share(obstacle, DEFAULT_ACCOUNT)
            ),
            Self::FileDenied { .. } => format!("give that user access, or keep credentials in {CONFIG_DIRECTORY}"),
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
            Self::NotRoot | Self::ConfigElsewhere(_) => Exit::Usage,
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

/// Returns the options with which a command reaches the daemon of `unit`.
pub(super) fn target(unit: &Unit) -> Target {
    let config = (*unit != Unit::Main).then(|| unit.config().display().to_string());
    Target { config, ..Target::default() }
}

fn quote(path: &Path) -> String {
    shell::quote(&path.to_string_lossy())
}

/// Returns the command that lets a group read a file or a directory.
fn share(path: &Path, group: &str) -> String {
    format!("chgrp {} {1} && chmod g+rX {1}", shell::quote(group), quote(path))
}

fn describe_pid(pid: Option<u32>) -> String {
    pid.map(|pid| format!(" (pid {pid})")).unwrap_or_default()
}

fn describe(work: &[ConfiguredWork]) -> String {
    let name = |work: &ConfiguredWork| match work {
        ConfiguredWork::Captures => "captures",
        ConfiguredWork::Webhooks => "webhooks",
        ConfiguredWork::Inbox => "an inbox",
    };
    Vec::from_iter(work.iter().map(name)).join(" and ")
}
