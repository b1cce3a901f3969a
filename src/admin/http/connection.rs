//! Connections: bounded in number, in the size of a head, and in silence. A new one always finds room: it takes the place of one
//! that asks for nothing, and some places are never taken by work.

use std::cmp::Reverse;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use crate::admin::http::listener::{Listener, Peer};
use crate::limits;

/// How long open connections may take to end when the listener moves or the daemon stops.
const LEAVE: Duration = Duration::from_secs(1);

/// Serves connections until `stop`, or until the listener is lost, then lets the requests that are under way finish.
pub(super) async fn serve(listener: Listener, router: Router, stop: &CancellationToken) {
    let room = Arc::new(Room::default());
    let mut serving = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            () = listener.lost() => {
                tracing::warn!("the socket of http was removed; it is made again");
                break;
            }
            Some(_) = serving.join_next() => {}
            (stream, peer) = listener.accept() => {
                let (guest, leave) = room.seat(peer);
                let serve = serve_one(Connection::new(stream), guest, router.clone(), stop.clone());
                serving.spawn(leave.run_until_cancelled_owned(serve));
            }
        }
    }
    drop(listener);
    let rest = async { while serving.join_next().await.is_some() {} };
    // whoever is not done by then is cut off
    let _ = tokio::time::timeout(LEAVE, rest).await;
}

async fn serve_one(connection: Connection, guest: Guest, router: Router, stop: CancellationToken) {
    let (guest, router) = (Arc::new(guest), TowerToHyperService::new(router));
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(guest.clone());
        router.call(request)
    });
    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits::HTTP_IDLE)
        .max_headers(limits::HTTP_HEADERS)
        .max_header_size(limits::HTTP_BUFFER)
        .max_buf_size(limits::HTTP_BUFFER)
        .serve_connection(TokioIo::new(connection), service);
    let mut serving = std::pin::pin!(serving);
    tokio::select! {
        // what goes wrong with a connection is its client's to see
        _ = serving.as_mut() => return,
        () = stop.cancelled() => {}
    }
    serving.as_mut().graceful_shutdown();
    let _ = serving.await;
}

/// The places of all connections.
#[derive(Default)]
struct Room(Mutex<Vec<Seat>>);

struct Seat {
    peer: Peer,
    /// A request is under way that may take its time; without one since `since`.
    at_work: bool,
    since: Instant,
    leave: CancellationToken,
}

impl Room {
    fn seats(&self) -> MutexGuard<'_, Vec<Seat>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A place for a new connection, and what tells it to give the place up. Where all are taken, whoever has the most
    /// connections without work loses the one that has had none for longest.
    fn seat(self: &Arc<Self>, peer: Peer) -> (Guest, CancellationToken) {
        let mut seats = self.seats();
        if seats.len() >= limits::HTTP_CONNECTIONS {
            let rests = |seat: &&Seat| !seat.at_work;
            let of = |peer: Peer| seats.iter().filter(rests).filter(|seat| seat.peer == peer).count();
            let places = seats.iter().enumerate().filter(|(_, seat)| rests(seat));
            let found = places.max_by_key(|(_, seat)| (of(seat.peer), Reverse(seat.since))).map(|(place, _)| place);
            // work leaves some places free, so one is found
            if let Some(place) = found {
                seats.swap_remove(place).leave.cancel();
            }
        }
        let leave = CancellationToken::new();
        seats.push(Seat { peer, at_work: false, since: Instant::now(), leave: leave.clone() });
        (Guest { room: self.clone(), peer, leave: leave.clone() }, leave)
    }
}

/// Whoever sits on a connection.
pub(super) struct Guest {
    room: Arc<Room>,
    peer: Peer,
    /// Also tells its seat from the others.
    leave: CancellationToken,
}

impl Guest {
    /// His user, where he came by a unix socket.
    pub(super) fn user(&self) -> Option<u32> {
        match self.peer {
            Peer::User(uid) => Some(uid),
            Peer::Address(_) => None,
        }
    }

    /// Begins a request that may take its time; `None` where [`limits::HTTP_REQUESTS`] are under way.
    pub(super) fn work(self: &Arc<Self>) -> Option<Work> {
        let has_room = self.room.seats().iter().filter(|seat| seat.at_work).count() < limits::HTTP_REQUESTS;
        has_room.then(|| {
            self.set(true);
            Work(self.clone())
        })
    }

    fn set(&self, at_work: bool) {
        if let Some(seat) = self.room.seats().iter_mut().find(|seat| seat.leave == self.leave) {
            (seat.at_work, seat.since) = (at_work, Instant::now());
        }
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.room.seats().retain(|seat| seat.leave != self.leave);
    }
}

/// A request under way, until its answer is handed to the connection whole.
pub(super) struct Work(Arc<Guest>);

impl Work {
    pub(super) fn until_sent(self, response: Response) -> Response {
        response.map(|body| {
            Body::new(body.map_err(move |error| {
                // it ends with the body that holds it
                let _work = &self;
                error
            }))
        })
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

/// A connection that ends by itself after [`limits::HTTP_IDLE`] without a byte read or written.
struct Connection {
    stream: Either<TcpStream, UnixStream>,
    idle: Pin<Box<Sleep>>,
}

impl Connection {
    fn new(stream: Either<TcpStream, UnixStream>) -> Self {
        Self { stream, idle: Box::pin(tokio::time::sleep(limits::HTTP_IDLE)) }
    }

    fn watch<T>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.idle.as_mut().reset(Instant::now() + limits::HTTP_IDLE);
            return polled;
        }
        self.idle.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.watch(cx, polled)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.watch(cx, polled)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = Pin::new(&mut self.stream).poll_flush(cx);
        self.watch(cx, polled)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
