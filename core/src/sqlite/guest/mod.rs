//! Access to a database that belongs to another program, which must not notice it.
//!
//! | Module | Purpose |
//! |---|---|
//! | `reader` | Reads a snapshot without a lock, and keeps it only if the file has stayed the same |
//! | `files` | The descriptors of one snapshot, and the check for changes |
//! | `session` | The pages, the WAL index and the parsed schema that one snapshot leaves to the next |
//! | `index` | Copies the WAL index of the other program |
//! | `vfs` | The VFS that cannot create, write, delete or lock a file |
//! | `gate` | Decides whether an ordinary connection may be opened now |
//! | `connection` | An ordinary connection that has passed the gate |
//! | `writer` | Runs write transactions in the gaps between those of the other program |

mod connection;
mod files;
pub(crate) mod gate;
mod index;
mod reader;
mod session;
mod vfs;
pub(crate) mod writer;

pub use files::lock_directory;
pub use gate::Refusal;
pub use reader::{Attempt, GuestReader, Locking, Obstacle, Snapshot};
pub(crate) use reader::{LONG_LOCK, PATIENCE};
pub(crate) use session::SchemaId;
