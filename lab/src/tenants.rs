//! The files of a node that serves one database per tenant. They are copies of a template, as in a typical application.

mod waker;

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::application::{self, Application, ExpectedEvents};
use crate::node::Node;
use crate::{LabError, cannot, ensure, wait};

pub use waker::Waker;

/// The pattern with all files in one directory.
pub const FLAT: &str = "tenants/{tenant}.db";
/// The pattern with a directory for each tenant.
pub const NESTED: &str = "storage/{tenant}/main.sqlite3";

const PLACEHOLDER: &str = "{tenant}";

/// How long a daemon may take to read thousands of files on a busy machine.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);

/// The tenants' files of a node.
#[derive(Clone, Debug)]
pub struct Tenants {
    dir: PathBuf,
    pattern: String,
    template: PathBuf,
}

impl Tenants {
    /// Makes `node` serve the files that match `pattern`, which is relative to its directory.
    ///
    /// The node's own database becomes the template, and is initialized if it does not exist. Add tables and captures
    /// to it first.
    pub fn configure(node: &mut Node, pattern: &str) -> Result<Self, LabError> {
        if !node.database().exists() {
            node.write_config()?;
            node.init(&[])?;
        }
        let tenants = Self { dir: node.dir().to_owned(), pattern: pattern.to_owned(), template: node.database() };
        // Copies do not include the WAL.
        let checkpoint = application::open(&tenants.template)?.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)");
        checkpoint.map_err(cannot("checkpoint the template"))?;
        create_directories(&tenants.root())?;
        node.unset("source").set("database.path", pattern).write_config()?;
        Ok(tenants)
    }

    /// Returns the absolute pattern, for a second node that serves the same files.
    pub fn pattern(&self) -> PathBuf {
        self.dir.join(&self.pattern)
    }

    /// Returns the deepest directory that contains all files.
    pub fn root(&self) -> PathBuf {
        let is_fixed = |part: &&str| !part.contains(PLACEHOLDER);
        self.dir.join(self.pattern.split('/').take_while(is_fixed).collect::<PathBuf>())
    }

    pub fn template(&self) -> &Path {
        &self.template
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(self.pattern.replace(PLACEHOLDER, name))
    }

    /// Copies the template in place, so a running daemon can see the incomplete file. Returns its path.
    pub fn create(&self, name: &str) -> Result<PathBuf, LabError> {
        let path = self.prepare(name)?;
        std::fs::copy(&self.template, &path).map_err(cannot(format!("create {}", path.display())))?;
        Ok(path)
    }

    /// Creates the tenants `t0`, `t1` and so on, and returns their names.
    pub fn create_many(&self, count: usize) -> Result<Vec<String>, LabError> {
        let create = |name: String| self.create(&name).map(|_| name);
        (0..count).map(|n| format!("t{n}")).map(create).collect()
    }

    /// Renames a tenant's directory, or else its file and SQLite's files beside it. No application may have it open.
    pub fn rename(&self, from: &str, to: &str) -> Result<(), LabError> {
        if let (Some(from), Some(to)) = (self.own_directory(from), self.own_directory(to)) {
            return std::fs::rename(&from, to).map_err(cannot(format!("rename {}", from.display())));
        }
        let from = self.path(from);
        let to = self.prepare(to)?;
        // The database is last, so that it is never seen without its WAL.
        for suffix in ["-wal", "-shm", ""] {
            let renamed = std::fs::rename(with_suffix(&from, suffix), with_suffix(&to, suffix));
            allow_missing_sidecar(renamed, suffix).map_err(cannot(format!("rename {}", from.display())))?;
        }
        Ok(())
    }

    /// Deletes a tenant's file and SQLite's files beside it.
    pub fn delete(&self, name: &str) -> Result<(), LabError> {
        let path = self.path(name);
        for suffix in ["", "-wal", "-shm"] {
            let deleted = std::fs::remove_file(with_suffix(&path, suffix));
            allow_missing_sidecar(deleted, suffix).map_err(cannot(format!("delete {}", path.display())))?;
        }
        Ok(())
    }

    /// Opens a tenant's file as an application that records its commits in `expected`.
    pub fn application(&self, name: &str, expected: &ExpectedEvents) -> Result<Application, LabError> {
        Application::without_id_log(&self.path(name), expected)
    }

    fn own_directory(&self, name: &str) -> Option<PathBuf> {
        let root = self.root();
        let path = self.path(name);
        path.ancestors().skip(1).find(|directory| directory.parent() == Some(&root)).map(Path::to_owned)
    }

    /// Creates the directory of a tenant's file, and returns the file's path.
    fn prepare(&self, name: &str) -> Result<PathBuf, LabError> {
        let path = self.path(name);
        path.parent().map_or(Ok(()), create_directories).map(|()| path)
    }
}

/// Waits until the daemon has read `count` files, and all of them are closed and have nothing due.
pub fn wait_until_idle(node: &Node, count: usize) -> Result<(), LabError> {
    wait::until("all tenants to be idle", IDLE_TIMEOUT, || {
        let tenants = &node.status()?["tenants"];
        ensure(tenants["total"] == count && tenants["idle"] == count, || tenants.to_string())
    })
}

fn create_directories(path: &Path) -> Result<(), LabError> {
    std::fs::create_dir_all(path).map_err(cannot(format!("create directory {}", path.display())))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

fn allow_missing_sidecar(result: std::io::Result<()>, suffix: &str) -> std::io::Result<()> {
    result.or_else(|error| if error.kind() == ErrorKind::NotFound && !suffix.is_empty() { Ok(()) } else { Err(error) })
}
