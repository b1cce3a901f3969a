//! The connections to one endpoint: reuses them, limits their age, and resends a request that met a closed one.
//!
//! A server may close an idle connection just as a request is written to it, and some proxies close every connection
//! after one response without announcing it. Such a failure says nothing about the event or the endpoint.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::http::Extensions;
use hyper::{Request, Response};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpInfo};
use hyper_util::client::legacy::{self, Error, ResponseFuture};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use tower::util::MapResponse;

use super::connector::{Connector, Stream};
use super::failure::find;
use outboxd_event::Millis;

/// For how many milliseconds a pool takes requests. Its successor resolves the host name again.
const MAX_POOL_AGE: u64 = 60_000;

tokio::task_local! {
    /// The local address of the connection that the current request has opened. The client does not report whether a
    /// connection came from the pool.
    static OPENED: Cell<Option<SocketAddr>>;
}

type Client = legacy::Client<MapResponse<Connector, fn(Stream) -> Stream>, Full<Bytes>>;

pub(super) struct Connections {
    connector: Connector,
    max_idle: usize,
    idle_timeout: Duration,
    /// The client cannot limit the age of a connection, so the whole pool is replaced. Requests in flight keep theirs.
    pool: Mutex<Option<Pool>>,
}

struct Pool {
    client: Client,
    first_used: Millis,
}

impl Connections {
    pub(super) fn new(connector: Connector, max_idle: usize, idle_timeout: Duration) -> Self {
        Self { connector, max_idle, idle_timeout, pool: Mutex::default() }
    }

    /// Sends a request at the system time `now`. If a reused connection closes without a response, sends the result of
    /// `rebuild`, which saves copying every request for that case.
    pub(super) fn execute(
        &self,
        request: Request<Full<Bytes>>,
        rebuild: impl FnOnce() -> Option<Request<Full<Bytes>>>,
        now: Millis,
    ) -> impl Future<Output = Result<Response<Incoming>, Error>> {
        let response = self.send_pooled(request, now);
        async move {
            let first_try = async { (response.await, OPENED.with(Cell::get)) };
            let closed = match OPENED.scope(Cell::new(None), first_try).await {
                (Err(closed), opened) if is_stale_connection(&closed, opened) => closed,
                (result, _) => return result,
            };
            let Some(second_try) = rebuild().map(|request| self.client(0).request(request)) else { return Err(closed) };
            // A failure to connect would claim that the request was not seen, but it may have crashed the receiver.
            second_try.await.map_err(|error| if error.is_connect() { closed } else { error })
        }
    }

    /// Nothing happens until the result is polled.
    fn send_pooled(&self, request: Request<Full<Bytes>>, now: Millis) -> ResponseFuture {
        let mut pool = self.pool.lock();
        pool.take_if(|pool| now.abs_diff(pool.first_used) >= MAX_POOL_AGE);
        pool.get_or_insert_with(|| Pool { client: self.client(self.max_idle), first_used: now }).client.request(request)
    }

    /// Returns a client that keeps up to `max_idle` connections.
    fn client(&self, max_idle: usize) -> Client {
        legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(self.idle_timeout)
            .pool_max_idle_per_host(max_idle)
            .build(MapResponse::new(self.connector.clone(), note_opened as _))
    }
}

fn note_opened(connection: Stream) -> Stream {
    // If the request has meanwhile taken an idle connection, this runs in another task and the pool gets the new one.
    let _ = OPENED.try_with(|opened| opened.set(local_address(&connection.connected())));
    connection
}

/// Returns whether a request lost a connection that it had taken from the pool, before the head of a response.
fn is_stale_connection(error: &Error, opened: Option<SocketAddr>) -> bool {
    let used = error.connect_info().and_then(local_address);
    let is_invalid_response = find::<hyper::Error>(error).is_some_and(hyper::Error::is_parse);
    used.is_some() && used != opened && !is_invalid_response
}

fn local_address(connection: &Connected) -> Option<SocketAddr> {
    let mut extras = Extensions::new();
    connection.get_extras(&mut extras);
    extras.get().map(HttpInfo::local_addr)
}
