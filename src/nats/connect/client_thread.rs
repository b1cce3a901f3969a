//! Runs a client on its own thread and runtime for as long as its connection lasts.
//!
//! async-nats returns no handle to the tasks that it spawns, so only dropping their runtime frees a lost client.

use tokio::runtime::Builder;
use tokio::sync::oneshot;

use super::{DialResult, dial_error};
use crate::nats::timers::LAST_EVENTS_TIME;

/// Calls `dial` on a new thread. Dropping the future ends the attempt.
pub(super) async fn run(dial: impl AsyncFnOnce() -> DialResult + Send + 'static) -> DialResult {
    let (reply, result) = oneshot::channel();
    let work = move || match Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => {
            runtime.block_on(serve(dial, reply));
            // Do not wait for a DNS lookup that hangs in the system resolver.
            runtime.shutdown_background();
        }
        Err(error) => drop(reply.send(Err(dial_error(format!("cannot start a runtime: {error}"))))),
    };
    let spawned = std::thread::Builder::new().name("outboxd-client".into()).spawn(work);
    spawned.map_err(|error| dial_error(format!("cannot start a thread: {error}")))?;
    result.await.unwrap_or_else(|_| Err(dial_error("the NATS client panicked; see the log".into())))
}

async fn serve(dial: impl AsyncFnOnce() -> DialResult, mut reply: oneshot::Sender<DialResult>) {
    let result = tokio::select! {
        result = dial() => result,
        () = reply.closed() => return,
    };
    let ended = result.as_ref().ok().map(|(_, events)| events.ended.clone());
    // If the caller has gone, this drops the client, which closes the connection.
    drop(reply.send(result));
    if let Some(ended) = ended {
        ended.cancelled().await;
        tokio::time::sleep(LAST_EVENTS_TIME).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use async_nats::{Client, Event};
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
    use tokio::net::{TcpListener, TcpSocket, TcpStream};
    use tokio::time::timeout;

    use crate::config::{Config, Nats};
    use crate::nats::connect::{ClientEvents, dial};

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Returns a client, and the server's end of its connection.
    async fn connected(ping_interval: Duration) -> (Client, ClientEvents, BufReader<TcpStream>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // A `tls://` address, here one that refuses connections, must not make the client ask the other one for TLS.
        let refusing = TcpSocket::new_v4().unwrap();
        refusing.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let urls = vec![format!("nats://{address}"), format!("tls://{}", refusing.local_addr().unwrap())];
        let nats = Nats { urls, ping_interval, ..Config::default().nats };
        let accept = async {
            let mut socket = BufReader::new(listener.accept().await.unwrap().0);
            socket.write_all(b"INFO {}\r\n").await.unwrap();
            let mut received = String::new();
            while !received.ends_with("PING\r\n") {
                assert!(socket.read_line(&mut received).await.unwrap() > 0);
            }
            socket.write_all(b"PONG\r\n").await.unwrap();
            socket
        };
        let (dialed, socket) = tokio::join!(dial(&nats, "test"), accept);
        let (client, events) = dialed.unwrap();
        (client, events, socket)
    }

    #[tokio::test]
    async fn lost_client_closes_its_socket_after_it_has_reported_the_reason() {
        let (_client, mut events, mut socket) = connected(TIMEOUT).await;
        socket.write_all(b"-ERR 'Stale Connection'\r\n").await.unwrap();
        socket.shutdown().await.unwrap();
        timeout(TIMEOUT, socket.read_to_end(&mut Vec::new())).await.expect("the socket is still open").unwrap();
        let events = Vec::from_iter(std::iter::from_fn(|| events.receiver.try_recv().ok()));
        assert!(matches!(events[..], [.., Event::ServerError(_), Event::Disconnected]), "{events:?}");
    }

    #[tokio::test]
    async fn dropped_client_ends_its_thread() {
        let (client, events, _socket) = connected(TIMEOUT).await;
        let ended = events.ended.clone();
        assert!(!ended.is_cancelled());
        drop((client, events));
        timeout(TIMEOUT, ended.cancelled()).await.expect("the thread still waits");
    }

    #[tokio::test]
    async fn silent_server_is_pinged_twice_and_then_disconnected() {
        let (_client, mut events, mut socket) = connected(Duration::from_millis(100)).await;
        let mut received = String::new();
        timeout(TIMEOUT, socket.read_to_string(&mut received)).await.expect("the socket is still open").unwrap();
        let commands = Vec::from_iter(received.lines().filter_map(|line| line.split(' ').next()));
        assert!(commands.ends_with(&["SUB", "UNSUB", "PING", "PING"]), "draining no longer pings: {received}");
        let events = Vec::from_iter(std::iter::from_fn(|| events.receiver.try_recv().ok()));
        assert!(matches!(events[..], [.., Event::ClientError(_), Event::Disconnected]), "{events:?}");
    }
}
