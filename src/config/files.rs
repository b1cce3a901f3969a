//! The files that a configuration names: credentials, keys, certificates and secret URLs.

use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use crate::config::Apply;
use crate::config::inherited::{Inherited, LocatedFile};
use crate::config::keys::{Config, HANDLER_KEYS, Handler, Key, ReloadClass, ValueKind, Webhook};
use crate::config::tables::entries;
use crate::config::text_file::TextFile;
use crate::config::value::Value;
use outboxd_event::fnv1a;

/// Returns the path in the value of a key that names a file other than a database.
fn named_file<'a, T>(key: &Key<T>, value: &'a Value) -> Option<&'a Path> {
    match (key.kind, value) {
        _ if key.path == "capture.database" => None,
        (ValueKind::Path { required: false }, Value::Text(path)) if !path.is_empty() => Some(Path::new(path)),
        _ => None,
    }
}

impl Config {
    /// Returns the files of every inbox handler and webhook.
    pub(crate) fn endpoint_files(&self) -> impl Iterator<Item = EndpointFiles<'_>> {
        let handlers = self.inboxes().flat_map(|inbox| &inbox.handler);
        handlers.map(EndpointFiles::from).chain(self.webhooks.iter().map(EndpointFiles::from))
    }

    /// Calls `visit` with the key and path of each file except the databases. A returned path replaces the configured
    /// one.
    pub(crate) fn visit_files(&mut self, mut visit: impl FnMut(&str, &Path) -> Option<PathBuf>) {
        let mut replace = |name: &str, path: &Path| Some(Value::Text(visit(name, path)?.display().to_string()));
        for entry in entries(self) {
            let field = (entry.key.field)(self, entry.index);
            if let Value::Handlers(mut handlers) = entry.value {
                for handler in &mut handlers {
                    for key in HANDLER_KEYS {
                        let name = format!("{}.{}", entry.name, key.split().1);
                        let field = (key.field)(handler, 0);
                        if let Some(path) = named_file(key, &field.value()).and_then(|path| replace(&name, path)) {
                            field.set(path);
                        }
                    }
                }
                field.set(Value::Handlers(handlers));
            } else if let Some(path) = named_file(entry.key, &entry.value).and_then(|path| replace(&entry.name, path)) {
                field.set(path);
            }
        }
    }
}

/// The files of an HTTP endpoint, which is a webhook or the application of an inbox handler.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EndpointFiles<'a> {
    url: Option<&'a Path>,
    secret: Option<&'a Path>,
    headers: Option<&'a Path>,
    key: Option<&'a Path>,
    ca: Option<&'a Path>,
    cert: Option<&'a Path>,
}

impl<'a> EndpointFiles<'a> {
    /// Returns the files that other users must not be able to read.
    pub(crate) fn secrets(self) -> impl Iterator<Item = &'a Path> {
        [self.url, self.secret, self.headers, self.key].into_iter().flatten()
    }

    pub(crate) fn certificates(self) -> impl Iterator<Item = &'a Path> {
        [self.ca, self.cert].into_iter().flatten()
    }
}

impl<'a> From<&'a Webhook> for EndpointFiles<'a> {
    fn from(webhook: &'a Webhook) -> Self {
        Self {
            url: webhook.url_file.as_deref(),
            secret: webhook.secret_file.as_deref(),
            headers: webhook.headers_file.as_deref(),
            key: webhook.key_file.as_deref(),
            ca: webhook.ca_file.as_deref(),
            cert: webhook.cert_file.as_deref(),
        }
    }
}

impl<'a> From<&'a Handler> for EndpointFiles<'a> {
    fn from(handler: &'a Handler) -> Self {
        Self {
            url: None,
            secret: Some(handler.secret_file.as_path()).filter(|path| !path.as_os_str().is_empty()),
            headers: handler.headers_file.as_deref(),
            key: handler.key_file.as_deref(),
            ca: handler.ca_file.as_deref(),
            cert: handler.cert_file.as_deref(),
        }
    }
}

/// A fingerprint of a file. It lets a reload detect new contents at the same path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct FileFingerprint {
    /// The key's name in output, such as `webhook[billing].secret_file`.
    pub(super) key: String,
    pub(super) class: ReloadClass,
    pub(super) path: PathBuf,
    /// The hash of its text, or why it could not be read.
    pub(super) hash: Result<u64, String>,
}

impl FileFingerprint {
    /// Returns an error message if the file could not be read.
    pub(super) fn error(&self) -> Option<String> {
        let reason = self.hash.as_ref().err()?;
        Some(format!("{}: cannot read {}: {reason}", self.key, self.path.display()))
    }
}

/// Fingerprints the files of the webhooks and, if NATS is enabled, those in `[nats]`.
pub(super) fn fingerprints(config: &Config, inherited: Option<&Inherited>) -> Vec<FileFingerprint> {
    let is_used =
        |key: &Key| key.path.starts_with("webhook.") || (config.nats.enabled && key.path.starts_with("nats."));
    let used = entries(config).into_iter().filter(|entry| is_used(entry.key));
    used.filter_map(|entry| {
        let path = named_file(entry.key, &entry.value)?.to_owned();
        let hash = read(&path, inherited).map(|file| fnv1a(file.lossy_text().bytes()));
        Some(FileFingerprint { key: entry.name, class: entry.key.class, hash, path })
    })
    .collect()
}

/// Describes the files of `http` handlers that cannot be read. The application may create them later.
pub(super) fn unreadable_handler_files(config: &Config, inherited: Option<&Inherited>) -> Vec<String> {
    let handlers = config.inboxes().filter(|inbox| inbox.enabled).flat_map(|inbox| &inbox.handler);
    let mut messages = Vec::new();
    for handler in handlers.filter(|handler| handler.apply == Apply::Http) {
        let EndpointFiles { secret, headers, key, ca, cert, .. } = handler.into();
        let files = [
            ("secret_file", secret),
            ("headers_file", headers),
            ("key_file", key),
            ("ca_file", ca),
            ("cert_file", cert),
        ];
        for (name, path) in files.into_iter().filter_map(|(name, path)| Some((name, path?))) {
            if let Err(reason) = read(path, inherited) {
                messages.push(format!(
                    "inbox.handler {:?}: {name}: cannot read {}: {reason}; its events wait until the daemon can read the \
                     file",
                    handler.event_type,
                    path.display()
                ));
            }
        }
    }
    messages
}

/// Returns the key and a warning for each password or token that is not text, or that may not be read as intended.
pub(super) fn secret_warnings<'a>(config: &Config, inherited: Option<&Inherited>) -> Vec<(&'a str, String)> {
    let secrets = [
        ("nats.password_file", &config.nats.password_file, config.nats.enabled),
        ("nats.token_file", &config.nats.token_file, config.nats.enabled),
        ("http.token_file", &config.http.token_file, true),
    ];
    let mut warnings = Vec::new();
    for (key, path, is_used) in secrets {
        let Some(path) = path.as_deref().filter(|_| is_used) else { continue };
        let Ok(file) = read(path, inherited) else { continue };
        let reason = match file.text() {
            Err(error) => error.to_string(),
            // HTTP cannot carry such white space, but a NATS server can require it.
            Ok(text) if key.starts_with("nats.") && text.trim() != text.trim_end_matches(['\r', '\n']) => {
                "the white space around the value is ignored; remove it from the file, and from the server's \
                 configuration if it is there too"
                    .to_owned()
            }
            Ok(_) => continue,
        };
        warnings.push((key, format!("{key}: {}: {reason}", path.display())));
    }
    warnings
}

/// Only a daemon compares contents, and it inherits nothing. For a command, the result says whether the service has the
/// file.
fn read(path: &Path, inherited: Option<&Inherited>) -> Result<TextFile, String> {
    match inherited.and_then(|inherited| inherited.files.locate(path)) {
        None => read_unless_pipe(path),
        Some(LocatedFile::At(other)) => {
            read_unless_pipe(&other).map_err(|reason| format!("{}: {reason}", other.display()))
        }
        Some(LocatedFile::InsideService) => Ok(TextFile::default()),
        Some(LocatedFile::Unreadable(reason)) => Err(reason),
    }
}

fn read_unless_pipe(path: &Path) -> Result<TextFile, String> {
    // Opening a pipe can block, and reading it would leave nothing for the client.
    if std::fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_fifo()) {
        return Err("it is a pipe, which can be read only once; use a regular file".into());
    }
    TextFile::read(path).map_err(|error| error.to_string())
}
