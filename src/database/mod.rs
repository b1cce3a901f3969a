//! The daemon's access to one database: connection pools, the writer actor, the commit watcher, the checkpointer and
//! the retention worker.
//!
//! Reads go through [`Store`]. Every write transaction goes through [`Writer`].

pub(crate) mod actor_tasks;
pub(crate) mod baseline;
pub(crate) mod checkpointer;
pub(crate) mod commit_watcher;
pub(crate) mod current_store;
pub(crate) mod directory_watcher;
mod disk_monitor;
pub(crate) mod last_close;
mod pinned_snapshot;
pub mod policy;
pub mod pool;
pub(crate) mod retention_worker;
mod wal_watcher;
mod watch_connection;
pub mod writer;

use std::sync::Arc;

use parking_lot::Mutex;
use ractor::{ActorCell, ActorProcessingErr, ActorRef, Message};
use rusqlite::Connection;
use tokio::sync::watch::Receiver;

use crate::ports::Clock;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::shared_status::SharedDatabaseStatus;
use policy::FilePolicy;
use pool::Store;
use writer::Writer;

/// The result of an actor's handler. An error stops the actor.
pub(crate) type ActorResult<T = ()> = Result<T, ActorProcessingErr>;

/// The handles shared by every component that works on the database. Cheap to clone.
#[derive(Clone)]
pub struct DatabaseContext {
    pub store: Store,
    pub writer: Writer,
    pub clock: Arc<dyn Clock>,
    pub shared_status: SharedDatabaseStatus,
    pub metrics: Metrics,
    pub policy: FilePolicy,
}

/// Whether this daemon leads the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaderStatus {
    Leader,
    /// The election is in progress. A leader passes through this state after every change of the schema.
    TakingOver,
    /// Another daemon is the leader.
    Standby,
}

impl LeaderStatus {
    pub(crate) fn is_leader(self) -> bool {
        self == Self::Leader
    }
}

/// A handle to an actor that stays valid when the actor is restarted. Cheap to clone.
pub struct ActorSlot<M>(Arc<Mutex<Option<ActorRef<M>>>>);

impl<M> Clone for ActorSlot<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<M> Default for ActorSlot<M> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<M: Message> ActorSlot<M> {
    /// Returns the most recently started actor, which may have crashed, or `None` if none was started.
    pub fn get(&self) -> Option<ActorRef<M>> {
        self.0.lock().clone()
    }

    /// Sends a message to the current actor. The message is dropped if no actor is running.
    pub fn cast(&self, message: M) {
        if let Some(actor) = self.get() {
            let _ = actor.cast(message);
        }
    }

    /// Directs future messages to `actor`, and returns the cell that identifies it to its supervisor.
    pub fn set(&self, actor: ActorRef<M>) -> ActorCell {
        let cell = actor.get_cell();
        *self.0.lock() = Some(actor);
        cell
    }
}

/// Sends the current value of a watch channel to `actor`, and then every change, until either side is gone.
pub(crate) async fn forward_changes<T, M: Message>(
    mut receiver: Receiver<T>,
    actor: ActorRef<M>,
    to_message: impl Fn(&T) -> M,
) {
    loop {
        let message = to_message(&receiver.borrow_and_update());
        if actor.cast(message).is_err() || receiver.changed().await.is_err() {
            return;
        }
    }
}

/// Takes a connection that cannot be moved out of its owner, and leaves an empty in-memory database in its place.
/// Returns `None` the second time.
fn take_connection(conn: &mut Connection) -> Option<Connection> {
    // Opening fails only when out of memory. The connection is then closed when its owner is dropped.
    let taken = std::mem::replace(conn, Connection::open_in_memory().ok()?);
    (taken.path() != Some("")).then_some(taken)
}
