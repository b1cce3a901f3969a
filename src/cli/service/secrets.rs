//! Decides where a command reads the secrets and certificates that a service's configuration names.
//!
//! | The file | The command reads |
//! |---|---|
//! | is a credential of the unit | the source in `LoadCredential=`, which also exists while the service is stopped |
//! | is a credential whose source is encrypted, or closed to this user | systemd's copy, while the service runs |
//! | may have been named by another user | a copy that was made with the rights of the service's user |
//! | is any other | the file |
//!
//! An environment file is often the application's own `.env`. Its owner could name any file as the password, and any
//! server to send it to.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::fs::{Access, access};

use super::identity::{self, Identity};
use crate::config::{FileLocator, LocatedFile};
use crate::platform::PrivateCopy;

/// Where systemd looks for the source of a credential that has a relative path.
const CREDENTIAL_STORES: [&str; 3] = ["/etc/credstore", "/run/credstore", "/usr/lib/credstore"];

/// How much of a file is copied. A bundle of all public CAs has 0.2 MiB.
const MAX_COPY_BYTES: u64 = 4 << 20;

/// The files of one service.
#[derive(Debug)]
pub(super) struct ServiceSecrets {
    /// Where the service finds its credentials.
    pub(super) credential_directory: PathBuf,
    /// See [`UnitSettings::credentials`](super::settings::UnitSettings::credentials).
    pub(super) credentials: BTreeMap<String, Option<PathBuf>>,
    /// Present if another user can write a file with settings.
    pub(super) restriction: Option<Restriction>,
}

/// Limits a command to the files that the service's user can read.
#[derive(Debug)]
pub(super) struct Restriction {
    reader: Identity,
    /// The user who runs the command. A thread that has become another user has its limits already.
    caller: u32,
    /// The values of the command's own variables, which are the caller's word.
    own_paths: Vec<PathBuf>,
    copies: Mutex<BTreeMap<PathBuf, PrivateCopy>>,
}

impl FileLocator for ServiceSecrets {
    fn locate(&self, path: &Path) -> Option<LocatedFile> {
        self.locate_credential(path).or_else(|| self.restriction.as_ref()?.locate(path))
    }
}

impl ServiceSecrets {
    fn locate_credential(&self, path: &Path) -> Option<LocatedFile> {
        if path.parent()? != self.credential_directory {
            return None;
        }
        let name = path.file_name()?.to_str()?;
        let source = match self.credentials.get(name) {
            Some(Some(source)) if source.is_absolute() => Some(source.clone()),
            Some(Some(source)) => find_in_stores(source),
            Some(None) => None,
            None => Some(self.find_in_directories(name)?),
        };
        let Some(source) = source else { return Some(LocatedFile::InsideService) };
        if source.is_file() && access(&source, Access::READ_OK).is_ok() {
            return Some(LocatedFile::At(source));
        }
        // A missing source is worth the usual warning, once the service's copy is gone too.
        let is_missing = source.try_exists().is_ok_and(|exists| !exists) && !path.exists();
        Some(if is_missing { LocatedFile::At(source) } else { LocatedFile::InsideService })
    }

    /// A source that is a directory provides each of its files as the credential `NAME_FILE`.
    fn find_in_directories(&self, name: &str) -> Option<PathBuf> {
        self.credentials.iter().find_map(|(prefix, source)| {
            let file = name.strip_prefix(prefix)?.strip_prefix('_')?;
            let directory = source.as_ref().filter(|source| source.is_dir())?;
            Some(directory.join(file))
        })
    }
}

fn find_in_stores(name: &Path) -> Option<PathBuf> {
    CREDENTIAL_STORES.iter().map(|store| Path::new(store).join(name)).find(|source| source.exists())
}

impl Restriction {
    pub(super) fn new(reader: Identity, own_paths: Vec<PathBuf>) -> Self {
        Self { reader, caller: identity::own_uid(), own_paths, copies: Mutex::default() }
    }

    fn locate(&self, path: &Path) -> Option<LocatedFile> {
        if identity::own_uid() != self.caller || self.own_paths.iter().any(|own| own == path) {
            return None;
        }
        Some(match self.copy(path) {
            Ok(copy) => LocatedFile::At(copy),
            Err(error) => {
                LocatedFile::Unreadable(format!("as the service's user {}: {error}", self.reader.user_name()))
            }
        })
    }

    /// The path could lead to another file by the time it is used, so it is opened only once.
    fn copy(&self, path: &Path) -> io::Result<PathBuf> {
        let mut copies = self.copies.lock();
        if !copies.contains_key(path) {
            let file = self.reader.run(|| identity::open_regular_file(path))??;
            copies.insert(path.to_owned(), PrivateCopy::new(file.take(MAX_COPY_BYTES))?);
        }
        Ok(copies[path].path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_units_own_credentials_are_read_from_their_sources() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("password");
        std::fs::write(&source, "secret").unwrap();
        let credentials = [("pw", Some(source.clone())), ("all", Some(dir.path().into())), ("sealed", None)];
        let secrets = ServiceSecrets {
            credential_directory: "/run/credentials/outboxd.service".into(),
            credentials: credentials.map(|(name, source)| (name.to_owned(), source)).into(),
            restriction: None,
        };
        let locate = |name: &str| secrets.locate(&Path::new("/run/credentials").join(name));
        for name in ["outboxd.service/pw", "outboxd.service/all_password"] {
            assert_eq!(locate(name), Some(LocatedFile::At(source.clone())), "{name}");
        }
        assert_eq!(locate("outboxd.service/sealed"), Some(LocatedFile::InsideService));
        for name in
            ["outboxd@b.service/pw", "outboxd.service/typo", "outboxd.service/all_/../x", "outboxd.service/pw_x"]
        {
            assert_eq!(locate(name), None, "{name}");
        }
    }
}
