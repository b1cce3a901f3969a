//! The connections to one endpoint: reuses them, limits their age, and resends a request that met a closed one.
//!
//! A server may close an idle connection just as a request is written to it, and some proxies close every connection
//! after one response without announcing it. Such a failure says nothing about the event or the endpoint.

use std::cell::Cell;
use std::net::SocketAddr;

use hyper::http::Extensions;
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpInfo};
use parking_lot::Mutex;
use reqwest::{Client, ClientBuilder, Request, Response};
use tower::util::MapResponseLayer;

use super::failure::find;
use outboxd_core::event::Millis;

/// For how many milliseconds a pool takes requests. Its successor resolves the host name again.
const MAX_POOL_AGE: u64 = 60_000;

tokio::task_local! {
    /// The local address of the connection that the current request has opened. reqwest does not report whether a
    /// connection came from the pool.
    static OPENED: Cell<Option<SocketAddr>>;
}

pub(super) struct Connections {
    builder: Box<dyn Fn() -> ClientBuilder + Send + Sync>,
    pool: Mutex<Pool>,
    /// Opens a connection for each request.
    unpooled: Client,
}

/// reqwest cannot limit the age of a connection, so the whole pool is replaced. Requests in flight keep theirs.
struct Pool {
    client: Client,
    first_used: Option<Millis>,
}

impl Connections {
    /// `builder` returns the settings of every connection.
    pub(super) fn new(builder: impl Fn() -> ClientBuilder + Send + Sync + 'static) -> reqwest::Result<Self> {
        let pool = Mutex::new(Pool::new(builder())?);
        let unpooled = builder().pool_max_idle_per_host(0).build()?;
        Ok(Self { builder: Box::new(builder), pool, unpooled })
    }

    /// Sends a request at the system time `now`, and once more if a reused connection closes without a response.
    pub(super) async fn execute(&self, request: Request, now: Millis) -> reqwest::Result<Response> {
        let client = self.pooled_client(now)?;
        let copy = request.try_clone();
        let first_try = async { (client.execute(request).await, OPENED.with(Cell::get)) };
        match (OPENED.scope(Cell::new(None), first_try).await, copy) {
            ((Err(closed), opened), Some(copy)) if is_stale_connection(&closed, opened) => {
                // A failure to connect would claim that the request was not seen, but it may have crashed the receiver.
                self.unpooled.execute(copy).await.map_err(|error| if error.is_connect() { closed } else { error })
            }
            ((result, _), _) => result,
        }
    }

    fn pooled_client(&self, now: Millis) -> reqwest::Result<Client> {
        let mut pool = self.pool.lock();
        if pool.first_used.is_some_and(|first_used| now.abs_diff(first_used) >= MAX_POOL_AGE) {
            *pool = Pool::new((self.builder)())?;
        }
        pool.first_used.get_or_insert(now);
        Ok(pool.client.clone())
    }
}

impl Pool {
    fn new(builder: ClientBuilder) -> reqwest::Result<Self> {
        let client = builder.connector_layer(MapResponseLayer::new(note_opened)).build()?;
        Ok(Self { client, first_used: None })
    }
}

fn note_opened<C: Connection>(connection: C) -> C {
    // If the request has meanwhile taken an idle connection, this runs in another task and the pool gets the new one.
    let _ = OPENED.try_with(|opened| opened.set(local_address(&connection.connected())));
    connection
}

/// Returns whether a request lost a connection that it had taken from the pool, before the head of a response.
fn is_stale_connection(error: &reqwest::Error, opened: Option<SocketAddr>) -> bool {
    let used = find::<legacy::Error>(error).and_then(legacy::Error::connect_info).and_then(local_address);
    let is_invalid_response = find::<hyper::Error>(error).is_some_and(hyper::Error::is_parse);
    used.is_some() && used != opened && !is_invalid_response
}

fn local_address(connection: &Connected) -> Option<SocketAddr> {
    let mut extras = Extensions::new();
    connection.get_extras(&mut extras);
    extras.get().map(HttpInfo::local_addr)
}
