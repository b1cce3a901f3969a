//! Accepts and serves connections, with limits on their number, the size of a request head, and idle time.
//!
//! A new connection always gets a slot. If the table is full, it evicts an idle connection, and one always exists
//! because fewer requests than connections may be in progress.

use std::cmp::Reverse;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use crate::http::listener::{Listener, Peer};
use crate::limits;

/// How long open connections get to finish when the listener is replaced or the daemon stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves connections until `stop` is cancelled or the socket file is removed, then lets requests in progress finish.
pub(super) async fn serve(listener: Listener, router: Router, stop: &CancellationToken) {
    let table = Arc::new(ConnectionTable::default());
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = listener.socket_removed() => {
                tracing::warn!("the HTTP socket file was removed; recreating it");
                break;
            }
            Some(_) = tasks.join_next() => {}
            (stream, peer) = listener.accept() => {
                let (handle, evict) = table.insert(peer);
                let serve = serve_connection(IdleTimeoutStream::new(stream), handle, router.clone(), stop.clone());
                tasks.spawn(evict.run_until_cancelled_owned(serve));
            }
        }
    }
    drop(listener);
    let rest = async { while tasks.join_next().await.is_some() {} };
    // Connections that are still open after the timeout are aborted.
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, rest).await;
}

async fn serve_connection(
    connection: IdleTimeoutStream,
    handle: ConnectionHandle,
    router: Router,
    stop: CancellationToken,
) {
    let handle = Arc::new(handle);
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(handle.clone());
        router.call(request)
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits::HTTP_IDLE_TIMEOUT)
        .max_headers(limits::HTTP_HEADERS)
        .max_header_size(limits::HTTP_BUFFER)
        .max_buf_size(limits::HTTP_BUFFER)
        .serve_connection(TokioIo::new(connection), service);
    let mut serving = std::pin::pin!(serving);
    tokio::select! {
        // Connection errors concern only the client.
        _ = serving.as_mut() => return,
        () = stop.cancelled() => {}
    }
    serving.as_mut().graceful_shutdown();
    let _ = serving.await;
}

/// The open connections of one listener.
#[derive(Default)]
struct ConnectionTable(Mutex<Vec<ConnectionSlot>>);

struct ConnectionSlot {
    peer: Peer,
    /// Whether a request is in progress, which protects the connection from eviction.
    is_busy: bool,
    /// When the connection last became idle or busy.
    since: Instant,
    evict: CancellationToken,
}

impl ConnectionTable {
    fn slots(&self) -> MutexGuard<'_, Vec<ConnectionSlot>> {
        self.0.lock()
    }

    /// Adds a connection, and returns its handle and the token that signals its eviction.
    ///
    /// If the table is full, the peer with the most idle connections loses the one that has been idle longest.
    fn insert(self: &Arc<Self>, peer: Peer) -> (ConnectionHandle, CancellationToken) {
        let mut slots = self.slots();
        if slots.len() >= limits::HTTP_CONNECTIONS {
            let is_idle = |slot: &&ConnectionSlot| !slot.is_busy;
            let idle_count = |peer: Peer| slots.iter().filter(is_idle).filter(|slot| slot.peer == peer).count();
            let idle = slots.iter().enumerate().filter(|(_, slot)| is_idle(slot));
            let victim =
                idle.max_by_key(|(_, slot)| (idle_count(slot.peer), Reverse(slot.since))).map(|(index, _)| index);
            // The request limit is below the connection limit, so there is always an idle connection.
            if let Some(index) = victim {
                slots.swap_remove(index).evict.cancel();
            }
        }
        let leave = CancellationToken::new();
        slots.push(ConnectionSlot { peer, is_busy: false, since: Instant::now(), evict: leave.clone() });
        (ConnectionHandle { table: self.clone(), peer, evict: leave.clone() }, leave)
    }
}

/// A connection's entry in the [`ConnectionTable`]. Dropping it frees the slot.
pub(super) struct ConnectionHandle {
    table: Arc<ConnectionTable>,
    peer: Peer,
    /// Also identifies the slot in the table.
    evict: CancellationToken,
}

impl ConnectionHandle {
    /// Returns the peer's user ID if it is connected through a Unix socket.
    pub(super) fn peer_uid(&self) -> Option<u32> {
        match self.peer {
            Peer::User(uid) => Some(uid),
            Peer::Address(_) => None,
        }
    }

    /// Marks the connection as busy. Returns `None` if [`limits::HTTP_REQUESTS`] requests are already in progress.
    pub(super) fn begin_request(self: &Arc<Self>) -> Option<RequestGuard> {
        let has_capacity = self.table.slots().iter().filter(|slot| slot.is_busy).count() < limits::HTTP_REQUESTS;
        has_capacity.then(|| {
            self.set_busy(true);
            RequestGuard(self.clone())
        })
    }

    fn set_busy(&self, is_busy: bool) {
        if let Some(slot) = self.table.slots().iter_mut().find(|slot| slot.evict == self.evict) {
            slot.is_busy = is_busy;
            slot.since = Instant::now();
        }
    }
}

impl Drop for ConnectionHandle {
    fn drop(&mut self) {
        self.table.slots().retain(|slot| slot.evict != self.evict);
    }
}

/// Keeps a connection marked as busy until the whole response has been passed to it.
pub(super) struct RequestGuard(Arc<ConnectionHandle>);

impl RequestGuard {
    pub(super) fn attach_to(self, response: Response) -> Response {
        response.map(|body| {
            Body::new(body.map_err(move |error| {
                // Move the guard into the body, so that both are dropped together.
                let _guard = &self;
                error
            }))
        })
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.set_busy(false);
    }
}

/// A stream that fails after [`limits::HTTP_IDLE_TIMEOUT`] without a read or write.
struct IdleTimeoutStream {
    stream: Either<TcpStream, UnixStream>,
    idle: Pin<Box<Sleep>>,
}

impl IdleTimeoutStream {
    fn new(stream: Either<TcpStream, UnixStream>) -> Self {
        Self { stream, idle: Box::pin(tokio::time::sleep(limits::HTTP_IDLE_TIMEOUT)) }
    }

    fn apply_timeout<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.idle.as_mut().reset(Instant::now() + limits::HTTP_IDLE_TIMEOUT);
            return polled;
        }
        self.idle.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for IdleTimeoutStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.apply_timeout(cx, polled)
    }
}

impl AsyncWrite for IdleTimeoutStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.apply_timeout(cx, polled)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.apply_timeout(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
