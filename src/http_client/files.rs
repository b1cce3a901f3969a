//! Reads the files that an endpoint's settings name. Errors name the key and the file, and never quote the contents.

use std::borrow::Cow;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use super::{ClientError, ClientOptions, UrlSource};
use outboxd_event::text;

/// The maximum size of a file. A bundle of all public root certificates has a quarter of this.
const MAX_BYTES: u64 = 1_024 * 1_024;

/// The contents of the files. Deliberately not `Debug`, so that they cannot be logged.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Files {
    pub(super) url: Option<SettingFile>,
    pub(super) secret: Option<SettingFile>,
    pub(super) headers: Option<SettingFile>,
    pub(super) ca: Option<SettingFile>,
    pub(super) cert: Option<SettingFile>,
    pub(super) key: Option<SettingFile>,
}

impl Files {
    pub(super) fn read(options: &ClientOptions) -> Result<Self, ClientError> {
        let read = |key, path: &Option<PathBuf>| path.as_deref().map(|path| SettingFile::read(key, path)).transpose();
        Ok(Self {
            url: match &options.url {
                UrlSource::Inline(_) => None,
                UrlSource::File(path) => Some(SettingFile::read("url_file", path)?),
            },
            secret: read("secret_file", &options.secret_file)?,
            headers: read("headers_file", &options.headers_file)?,
            ca: read("ca_file", &options.ca_file)?,
            cert: read("cert_file", &options.cert_file)?,
            key: read("key_file", &options.key_file)?,
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A file, and the key that names it.
#[derive(PartialEq, Eq)]
pub(super) struct SettingFile {
    key: &'static str,
    path: PathBuf,
    pub(super) bytes: Vec<u8>,
}

impl SettingFile {
    fn read(key: &'static str, path: &Path) -> Result<Self, ClientError> {
        let file = Self { key, path: path.to_owned(), bytes: Vec::new() };
        let bytes = read_bounded(path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => file.error(format!("{error}; create the file or correct {key}")),
            ErrorKind::PermissionDenied => {
                let uid = rustix::process::geteuid().as_raw();
                file.error(format!("{error}; make the file readable for uid {uid}"))
            }
            _ => file.error(error),
        })?;
        Ok(Self { bytes, ..file })
    }

    /// Decodes the file and passes it to `parse`.
    pub(super) fn parse<T>(&self, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, ClientError> {
        let text: Cow<'_, str> = text::decode(&self.bytes).map_err(|error| self.error(error))?;
        parse(&text).map_err(|reason| self.error(reason))
    }

    pub(super) fn error(&self, reason: impl Display) -> ClientError {
        ClientError(format!("{} {}: {reason}", self.key, self.path.display()))
    }
}

fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a pipe would block, and it could not be read a second time.
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("this is not a regular file; save the value in a regular file"));
    }
    let mut bytes = Vec::with_capacity(metadata.len().min(MAX_BYTES) as usize + 1);
    if File::open(path)?.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_BYTES {
        return Err(io::Error::other("the file is larger than 1 MiB; check that it is the right one"));
    }
    Ok(bytes)
}
