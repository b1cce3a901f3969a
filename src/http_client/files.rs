//! Reads the files that an endpoint's settings name. Errors name the key and the file, and never quote the contents.

use std::fmt::Display;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::{ClientError, ClientOptions, UrlSource};
use crate::config::text_file::{self, ReadError, TextFile};
use crate::tls::PemError;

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
    contents: TextFile,
}

impl SettingFile {
    fn read(key: &'static str, path: &Path) -> Result<Self, ClientError> {
        let file = Self { key, path: path.to_owned(), contents: TextFile::default() };
        // Opening a pipe would block, and it could not be read a second time.
        if std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
            return Err(file.error("this is not a regular file; save the value in a regular file"));
        }
        let contents = TextFile::read(path).map_err(|error| match &error {
            ReadError::Io(cause) if cause.kind() == ErrorKind::NotFound => {
                file.error(format!("{error}; create the file or correct {key}"))
            }
            ReadError::Io(cause) if cause.kind() == ErrorKind::PermissionDenied => {
                let uid = rustix::process::geteuid().as_raw();
                file.error(format!("{error}; make the file readable for uid {uid}"))
            }
            _ => file.error(error),
        })?;
        Ok(Self { contents, ..file })
    }

    pub(super) fn parse<T>(&self, parse: impl FnOnce(&str) -> Result<T, String>) -> Result<T, ClientError> {
        let text = self.contents.text().map_err(|error| self.error(error))?;
        parse(text).map_err(|reason| self.error(reason))
    }

    pub(super) fn parse_pem<T>(&self, parse: fn(&str) -> Result<T, PemError>) -> Result<T, ClientError> {
        let pem = text_file::normalize_lines(self.contents.lossy_text());
        parse(&pem).map_err(|error| self.error(error))
    }

    pub(super) fn error(&self, reason: impl Display) -> ClientError {
        ClientError(format!("{} {}: {reason}", self.key, self.path.display()))
    }
}
