//! What a command takes over from the service that it works on.
//!
//! The order of precedence is: the file, the service's variables, the service's flags, the command's variables and the
//! command's flags.

use std::fmt::Debug;
use std::path::{Path, PathBuf};

use crate::config::{Config, LoadOptions};

/// The inputs of a service's daemon, other than the configuration file.
#[derive(Debug)]
pub struct Inherited {
    /// The service's name, for messages.
    pub service: String,
    /// The daemon's variables and flags.
    pub options: LoadOptions,
    /// The daemon's working directory, against which their relative paths are resolved.
    pub directory: PathBuf,
    pub files: Box<dyn FileLocator>,
}

/// Finds the secrets and certificates of a service from outside that service.
pub trait FileLocator: Debug + Send + Sync {
    /// Returns `None` if the command may simply open `path`.
    fn locate(&self, path: &Path) -> Option<LocatedFile>;
}

/// How a command gets the contents of a file that the configuration names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocatedFile {
    /// The contents are at this path.
    At(PathBuf),
    /// The file exists only while the service runs.
    InsideService,
    /// The service cannot read the file, for this reason, so the command must not read it either.
    Unreadable(String),
}

/// The keys whose paths are not read as secrets or certificates.
const NOT_LOCATED: [&str; 2] = ["admin.socket", "http.tokens"];

/// Replaces the start of a path that must not be opened. Only root could create this directory.
const UNREADABLE_PREFIX: &str = "/(unreadable for the service)";

impl Inherited {
    /// Replaces the paths in `config` by those at which the command reads the files. Returns the keys and paths of the
    /// files that exist only while the service runs.
    pub(crate) fn redirect_files(&self, config: &mut Config) -> Vec<(String, PathBuf)> {
        let mut inside = Vec::new();
        config.visit_files(|key, path| {
            if NOT_LOCATED.contains(&key) {
                return None;
            }
            match self.files.locate(path)? {
                LocatedFile::At(other) => Some(other),
                LocatedFile::InsideService => {
                    inside.push((key.to_owned(), path.to_owned()));
                    None
                }
                LocatedFile::Unreadable(_) => Some(format!("{UNREADABLE_PREFIX}{}", path.display()).into()),
            }
        });
        inside
    }
}
