//! The file systems that outboxd depends on, and the database files that grow on each. Pure.

use std::cmp::Reverse;

use super::{ApplicationFile, FileSizes};

/// A file system with a database on it.
#[derive(Clone, Copy, Debug)]
pub enum Disk<'a> {
    /// The disk of outboxd's own file. `application` is present if the captured file is on it too.
    Outbox { path: &'a str, sizes: FileSizes, application: Option<&'a ApplicationFile> },
    /// Another disk, with the application's file of an external capture.
    Application(&'a ApplicationFile),
}

impl<'a> Disk<'a> {
    /// Returns the disk of outboxd's file at `path`, and then the application's if that is another one.
    pub fn all(path: &'a str, sizes: FileSizes, application: Option<&'a ApplicationFile>) -> Vec<Self> {
        match application {
            Some(file) if !file.shares_disk => {
                vec![Self::Outbox { path, sizes, application: None }, Self::Application(file)]
            }
            _ => vec![Self::Outbox { path, sizes, application }],
        }
    }

    /// Returns the sizes of the file system and of the database that it is named after.
    pub fn sizes(&self) -> FileSizes {
        match self {
            Self::Outbox { sizes, .. } => *sizes,
            Self::Application(file) => file.sizes,
        }
    }

    /// Returns the path and size of each database file on it that is not empty, largest first.
    pub fn files(&self) -> Vec<(String, u64)> {
        let mut files = Vec::new();
        let application = match *self {
            Self::Outbox { path, sizes, application } => {
                files.extend(file_and_wal(path, sizes));
                application
            }
            Self::Application(file) => Some(file),
        };
        if let Some(ApplicationFile { path, sizes, journal_bytes, .. }) = application {
            files.extend(file_and_wal(path, *sizes));
            files.push((format!("{path}-journal"), *journal_bytes));
        }
        files.retain(|(_, bytes)| *bytes > 0);
        files.sort_by_key(|(_, bytes)| Reverse(*bytes));
        files
    }
}

fn file_and_wal(path: &str, sizes: FileSizes) -> [(String, u64); 2] {
    [(path.into(), sizes.bytes), (format!("{path}-wal"), sizes.wal_bytes)]
}
