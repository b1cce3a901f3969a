//! The size and the disk of the application's file in an external capture.
//!
//! The file is never opened here, because closing a descriptor would drop SQLite's locks on it.

use std::path::Path;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{FileSizes, sizes};
use outboxd_store::sqlite::connection::{self, FileIdentity};

/// The application's file of an external capture, and its file system.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ApplicationFile {
    /// The application's file.
    pub path: String,
    #[serde(flatten)]
    pub sizes: FileSizes,
    /// The size of the rollback journal.
    pub journal_bytes: u64,
    /// Whether outboxd's own file is on the same file system.
    pub shares_disk: bool,
}

impl ApplicationFile {
    /// `own` is outboxd's file.
    pub fn read(path: &Path, own: &Path) -> Self {
        let journal = std::fs::metadata(connection::sidecar(path, "-journal"));
        let device = |path| FileIdentity::from_path(path).map(|file| file.dev);
        Self {
            path: path.display().to_string(),
            sizes: sizes(path),
            journal_bytes: journal.map_or(0, |metadata| metadata.len()),
            shares_disk: device(path).is_some_and(|found| device(own) == Some(found)),
        }
    }
}
