//! Access to a database that belongs to another program, the application, without disturbing that program.
//!
//! A *snapshot* is a read transaction that takes no lock. The snapshot is *kept* if the files did not change while they
//! were read. Otherwise it is *discarded*, together with everything that was read in it.
//!
//! | Module | Purpose |
//! |---|---|
//! | `reader` | Reads a snapshot without a lock, and keeps the snapshot only if the file has not changed |
//! | `files` | The file descriptors of one snapshot, and the check for changes to the files |
//! | `session` | The pages, the WAL index and the parsed schema that are reused from one snapshot to the next |
//! | `index` | Copies the WAL index of the application |
//! | `pages` | Which pages a statement reads, and which pages have been written since an earlier snapshot |
//! | `branches` | Which searches are affected by a change to an interior page of a table |
//! | `vfs` | The VFS that cannot create, write, delete or lock a file |
//! | `gate` | Decides whether an ordinary connection may be opened now |
//! | `connection` | An ordinary connection that has passed the gate |
//! | `writer` | Runs write transactions in the gaps between the transactions of the application |

pub mod branches;
mod connection;
mod files;
pub mod gate;
mod index;
pub mod pages;
mod reader;
mod session;
mod vfs;
pub mod writer;

pub use super::journal::lock_directory;
pub use gate::Refusal;
pub use reader::{Attempt, GuestReader, Locking, Obstacle, Snapshot};
pub use reader::{LONG_LOCK, PATIENCE};
pub use session::SchemaId;
