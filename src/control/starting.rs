//! Holds the control socket while the daemon starts, so that a command can detect a starting daemon.
//!
//! Each connection is closed without a greeting. A command then works on the database directly, as it must when the
//! daemon is waiting for the maintenance that runs the command.

use std::path::PathBuf;

use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::client;
use super::protocol::GREETING_TIMEOUT;
use super::socket::SocketListener;

/// What commands say about such a daemon.
pub(crate) const STARTING: &str = "a daemon is starting, and its log says what it is waiting for";

/// The control socket of a daemon that cannot answer requests yet. Dropping it closes the socket.
pub(crate) struct StartupSocket {
    stop: oneshot::Sender<()>,
    task: JoinHandle<Option<SocketListener>>,
}

impl StartupSocket {
    /// `listener` is `None` if the socket could not be bound, for example because another daemon has it.
    pub(crate) fn hold(listener: Option<SocketListener>) -> Self {
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(async move {
            let listener = listener?;
            let is_usable = tokio::select! {
                () = close_connections(&listener) => false,
                _ = stopped => true,
            };
            is_usable.then_some(listener)
        });
        Self { stop, task }
    }

    /// Returns the listener for the server. From now on, connections wait in its queue.
    pub(crate) async fn release(self) -> Option<SocketListener> {
        drop(self.stop);
        self.task.await.ok().flatten()
    }
}

/// Returns only if the listener fails.
async fn close_connections(listener: &SocketListener) {
    while let Ok(connection) = listener.accept().await {
        drop(connection);
    }
}

/// Returns whether a daemon holds one of `sockets`. Call it after a request has found no daemon to answer it.
pub(crate) fn is_starting(sockets: &[PathBuf]) -> bool {
    sockets.iter().any(|path| client::connect(path, GREETING_TIMEOUT).is_ok())
}
