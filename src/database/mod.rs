//! What the daemon does with one database file: connections, one writer for all transactions, the watch that notices
//! commits of others, retention, and the care for the file itself.

mod anchor;
pub mod current;
mod ear;
pub mod janitor;
pub mod keeper;
pub mod pool;
pub mod watch;
pub mod writer;

use std::sync::{Arc, Mutex, PoisonError};

use ractor::{ActorCell, ActorProcessingErr, ActorRef, Message};
use rusqlite::Connection;
use tokio::sync::watch::Receiver;

use crate::ports::Clock;
use crate::telemetry::board::Board;
use crate::telemetry::metrics::Metrics;
use pool::Store;
use writer::Writer;

/// The result of an actor's handler. An error ends the actor.
pub type ActorResult<T = ()> = Result<T, ActorProcessingErr>;

/// What every part has that works on the database. Cheap to clone.
#[derive(Clone)]
pub struct Tools {
    pub store: Store,
    pub writer: Writer,
    pub clock: Arc<dyn Clock>,
    pub board: Board,
    pub metrics: Metrics,
}

/// The way to an actor: holds the last one that was started, so that it outlives a crash. Cheap to clone.
pub struct Slot<M>(Arc<Mutex<Option<ActorRef<M>>>>);

impl<M> Clone for Slot<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<M> Default for Slot<M> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<M: Message> Slot<M> {
    /// The last one, which may have crashed; `None` where none was ever started.
    pub fn get(&self) -> Option<ActorRef<M>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sends where somebody lives; a message to nobody is dropped.
    pub fn cast(&self, message: M) {
        if let Some(actor) = self.get() {
            let _ = actor.cast(message);
        }
    }

    /// From now on messages go to this actor. Answers the cell by which its supervisor knows it.
    pub fn seat(&self, actor: ActorRef<M>) -> ActorCell {
        let cell = actor.get_cell();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(actor);
        cell
    }
}

/// Tells an actor of a level: now, and whenever it changes.
pub async fn follow<T, M: Message>(mut level: Receiver<T>, actor: ActorRef<M>, tell: impl Fn(&T) -> M) {
    loop {
        let message = tell(&level.borrow_and_update());
        if actor.cast(message).is_err() || level.changed().await.is_err() {
            return;
        }
    }
}

/// Closes the database of a connection that cannot be moved out of its owner. An empty in-memory database takes its place.
pub fn close_in_place(conn: &mut Connection) {
    // This fails only without memory, and the connection is then closed with its owner.
    if let Ok(empty) = Connection::open_in_memory() {
        *conn = empty;
    }
}
