//! Remembers the outboxes of an application's file in the user's state directory.
//!
//! A new outbox has no hashes, so it misses what has changed since the old outbox last ran. A read-only capture leaves no
//! trace in the application's file, and only this record shows that an old outbox exists.
//!
//! Each record is a symbolic link, `outboxd/outboxes/<hash of the application's path>/<hash of the outbox's path>`. A
//! record is only a hint: it counts while its target is an outbox of the application's file. Without a usable state
//! directory, nothing is remembered.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};

use sha2::{Digest, Sha256};

use crate::config::Config;
use crate::daemon::ResolvedPath;
use outboxd_capture::external::reader::{is_outbox_of, outbox_left_behind};
use outboxd_store::sqlite::accounts::SystemAccounts;
use outboxd_store::suggest;
use outboxd_store::suggestion::shell;

/// The records of one application's file, in the state directory of the user as whom this thread runs.
pub(crate) struct KnownOutboxes {
    application: PathBuf,
    directory: PathBuf,
}

impl KnownOutboxes {
    /// Finds the state directory by the environment. After a switch of users, `HOME` is that of root, so the account's
    /// home is used instead.
    pub(crate) fn of_process(application: &Path, has_switched_user: bool) -> Option<Self> {
        let variable = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        match variable("XDG_STATE_HOME") {
            Some(state) => Self::in_state_directory(&state, application),
            None if has_switched_user => Self::of_account(application),
            None => Self::in_home(&variable("HOME")?, application),
        }
    }

    /// Uses the default state directory of the current user's account.
    pub(crate) fn of_account(application: &Path) -> Option<Self> {
        Self::in_home(&SystemAccounts.home(current_user())?, application)
    }

    fn in_home(home: &Path, application: &Path) -> Option<Self> {
        // A system account has a home such as /nonexistent, which must not be created.
        if !home.is_dir() {
            return None;
        }
        Self::in_state_directory(&home.join(".local/state"), application)
    }

    fn in_state_directory(state: &Path, application: &Path) -> Option<Self> {
        let application = ResolvedPath::of(application).ok()?.path;
        let directory = state.join("outboxd/outboxes").join(name_for(&application));
        let resolved = ResolvedPath::of(&directory).ok()?;
        // With `sudo -E`, root has the environment of another user, who must not decide what root reads or writes.
        is_controlled_by(&resolved, current_user()).then_some(Self { application, directory: resolved.path })
    }

    pub(in crate::daemon) fn remember(&self, outbox: &Path) {
        if let Err(error) = self.add(outbox) {
            tracing::debug!(%error, directory = %self.directory.display(), "cannot remember the path of the outbox");
        }
    }

    fn add(&self, outbox: &Path) -> io::Result<()> {
        let outbox = outbox.canonicalize()?;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        match symlink(&outbox, self.directory.join(name_for(&outbox))) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    }

    /// Returns a remembered outbox that a new one at the path `new` would leave behind.
    pub(crate) fn left_behind_by(&self, new: &Path) -> Option<PathBuf> {
        let new = new.canonicalize().ok();
        let records = fs::read_dir(&self.directory).ok()?.flatten();
        let others = records.flat_map(|record| fs::read_link(record.path())).filter(|old| Some(old) != new.as_ref());
        others.filter(|old| self.is_outbox(old)).max_by_key(|old| old.metadata().and_then(|file| file.modified()).ok())
    }

    /// A database that cannot be read now counts if it belongs to the user, because it is probably still the outbox.
    fn is_outbox(&self, path: &Path) -> bool {
        let is_own = || path.metadata().is_ok_and(|file| file.uid() == current_user());
        is_outbox_of(path, &self.application).unwrap_or_else(|_| is_own())
    }
}

/// Returns why the daemon must not create the outbox of `config`.
pub(in crate::daemon) fn objection(config: &Config, known: Option<&KnownOutboxes>) -> Option<String> {
    let new = &config.database.path;
    let application = config.capture.database.as_deref()?;
    let remembered = known.and_then(|known| known.left_behind_by(new));
    let old = remembered.or_else(|| outbox_left_behind(application, new, config.capture.read_only))?;
    let application = application.canonicalize().unwrap_or_else(|_| application.into());
    let quote = |path: &Path| shell::quote(&path.to_string_lossy());
    let for_second_outbox = if config.capture.read_only {
        // With the variable, the new file is no more readable than the application's.
        let init = suggest!(DbInit, "--database", new.display());
        format!("For a second outbox, first run `OUTBOXD_CAPTURE_DATABASE={} {init}`", quote(&application))
    } else {
        "Only a read-only capture can have a second outbox".into()
    };
    Some(format!(
        "{} already has the outbox {}, and a new one at {} would miss the changes since that outbox last ran; to \
         continue with it, start with `--database {}`. Delete it only if no receiver needs its events any more. \
         {for_second_outbox}",
        application.display(),
        old.display(),
        new.display(),
        quote(&old),
    ))
}

fn current_user() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn name_for(path: &Path) -> String {
    format!("{:.32x}", Sha256::digest(path.as_os_str().as_bytes()))
}

/// Returns whether the links and the existing directories on the way to a path all belong to `user` or to root.
fn is_controlled_by(resolved: &ResolvedPath, user: u32) -> bool {
    let directories = resolved.path.ancestors().flat_map(Path::symlink_metadata).map(|entry| entry.uid());
    let links = resolved.links.iter().map(|link| link.owner);
    directories.chain(links).all(|owner| owner == user || owner == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_does_not_use_the_directory_of_another_user() {
        let home = tempfile::tempdir().unwrap();
        if current_user() == 0 {
            std::os::unix::fs::chown(home.path(), Some(65_534), None).unwrap();
        }
        let owner = home.path().metadata().unwrap().uid();
        let state = ResolvedPath::of(&home.path().join(".local/state")).unwrap();
        assert!(is_controlled_by(&state, owner));
        assert!(!is_controlled_by(&state, 0));
    }
}
