//! An HTTP or HTTPS endpoint on the loopback interface that records requests and responds as a script says.
//!
//! It runs on its own thread, so both synchronous and asynchronous code can use it. Like a nats-server of the harness,
//! it keeps its port when it is stopped and restarted.

mod message;
mod signature;

use std::collections::HashSet;
use std::convert::Infallible;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::ServerConfig;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;

use crate::application::{ExpectedEvents, now_ns};
use crate::checker::DeliveryReport;
use crate::server::unused_port;
use crate::{LabError, cannot, ensure, wait};

use message::{Action, ResponseBody};
pub use message::{Request, Response};
pub(crate) use signature::SigningSecret;

/// How long to try to bind the port. A child process that is being spawned holds a copy of a closed listener briefly.
const BIND_TIMEOUT: Duration = Duration::from_secs(10);

/// A running or stopped endpoint. Dropping it closes its connections.
pub struct Receiver {
    port: u16,
    shared: Arc<Shared>,
    /// Dropping the sender ends the thread.
    running: Option<(oneshot::Sender<Infallible>, JoinHandle<()>)>,
}

struct Shared {
    state: Mutex<State>,
    connections: AtomicUsize,
    in_flight: AtomicUsize,
    peak_in_flight: AtomicUsize,
}

struct State {
    tls: Option<Arc<ServerConfig>>,
    script: Box<dyn FnMut(&Request) -> Response + Send>,
    is_recording: bool,
    requests: Vec<Request>,
}

impl Receiver {
    /// Starts an HTTP endpoint that responds with 204.
    pub fn start() -> Result<Self, LabError> {
        Self::start_with(None)
    }

    /// Starts an HTTPS endpoint that responds with 204.
    pub fn start_tls(config: Arc<ServerConfig>) -> Result<Self, LabError> {
        Self::start_with(Some(config))
    }

    fn start_with(tls: Option<Arc<ServerConfig>>) -> Result<Self, LabError> {
        let state = State { tls, script: Box::new(|_| Response::ok()), is_recording: true, requests: Vec::new() };
        let shared =
            Shared { state: Mutex::new(state), connections: 0.into(), in_flight: 0.into(), peak_in_flight: 0.into() };
        let mut receiver = Self { port: unused_port()?, shared: Arc::new(shared), running: None };
        receiver.restart()?;
        Ok(receiver)
    }

    /// Closes the listener and all connections.
    pub fn stop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }

    /// Listens again on the same port, with the same script and recorded requests.
    pub fn restart(&mut self) -> Result<(), LabError> {
        self.stop();
        let bind = || std::net::TcpListener::bind(("127.0.0.1", self.port));
        let listener = wait::until(format!("port {} to be free", self.port), BIND_TIMEOUT, bind)?;
        let socket = std::net::TcpStream::from(OwnedFd::from(listener.try_clone().map_err(cannot("listen"))?));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(cannot("start the receiver's runtime"))?;
        let listener = {
            let _context = runtime.enter();
            listener.set_nonblocking(true).and_then(|()| TcpListener::from_std(listener)).map_err(cannot("listen"))?
        };
        runtime.spawn(accept(listener, self.shared.clone()));
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            let _ = runtime.block_on(stopped);
            // Closing is not enough: a child that another thread has forked shares the socket until its exec.
            let _ = socket.shutdown(std::net::Shutdown::Both);
        });
        self.running = Some((stop, thread));
        Ok(())
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the scheme, host and port.
    pub fn origin(&self) -> String {
        let scheme = if self.shared.state().tls.is_some() { "https" } else { "http" };
        format!("{scheme}://127.0.0.1:{}", self.port)
    }

    /// Returns a URL of this endpoint. Any other path works as well.
    pub fn url(&self) -> String {
        format!("{}/events", self.origin())
    }

    /// Lets `script` choose the response to each further request. It must not block or call this receiver.
    pub fn respond(&self, script: impl FnMut(&Request) -> Response + Send + 'static) {
        self.shared.state().script = Box::new(script);
    }

    /// Gives the same response to each further request.
    pub fn always(&self, response: Response) {
        self.respond(move |_| response.clone());
    }

    /// Changes the TLS configuration for new connections.
    pub fn set_tls(&self, config: Arc<ServerConfig>) {
        self.shared.state().tls = Some(config);
    }

    /// Stops keeping requests, for runs that are too large for that. The script still sees them.
    pub(crate) fn stop_recording(&self) {
        self.shared.state().is_recording = false;
    }

    /// Returns all requests in order of arrival.
    pub fn requests(&self) -> Vec<Request> {
        self.shared.state().requests.clone()
    }

    /// Returns the requests that were given a 2xx status, in order of arrival.
    pub fn accepted(&self) -> Vec<Request> {
        self.shared.state().requests.iter().filter(|request| request.is_accepted()).cloned().collect()
    }

    /// Returns the event IDs of [`Self::accepted`], including repeats.
    pub fn accepted_ids(&self) -> Vec<String> {
        let state = self.shared.state();
        let accepted = state.requests.iter().filter(|request| request.is_accepted());
        accepted.map(|request| request.event_id().to_owned()).collect()
    }

    /// Returns how many connections were accepted, including those whose TLS handshake failed.
    pub fn connections(&self) -> usize {
        self.shared.connections.load(Ordering::Relaxed)
    }

    /// Returns the highest number of requests that were waiting for their response at the same time.
    pub fn peak_concurrency(&self) -> usize {
        self.shared.peak_in_flight.load(Ordering::Relaxed)
    }

    /// Waits for at least `count` requests and returns all of them.
    pub fn wait_for_requests(&self, count: usize, timeout: Duration) -> Result<Vec<Request>, LabError> {
        wait::until(format!("{count} requests"), timeout, || {
            let arrived = self.shared.state().requests.len();
            ensure(arrived >= count, || format!("{arrived} requests"))
        })?;
        Ok(self.requests())
    }

    /// Waits until at least `count` different events were accepted, and returns [`Self::accepted`].
    pub fn wait_for_accepted(&self, count: usize, timeout: Duration) -> Result<Vec<Request>, LabError> {
        wait::until(format!("{count} accepted events"), timeout, || {
            let events = self.accepted_ids().into_iter().collect::<HashSet<_>>().len();
            ensure(events >= count, || format!("{events} events in {} requests", self.shared.state().requests.len()))
        })?;
        Ok(self.accepted())
    }

    /// Compares the accepted requests with the committed events.
    pub fn check(&self, expected: &ExpectedEvents) -> DeliveryReport {
        DeliveryReport::check_requests(expected, &self.accepted())
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the script and records the request.
    fn choose_response(&self, mut request: Request) -> Response {
        let mut state = self.state();
        let response = (state.script)(&request);
        if let Action::Respond(status) = response.action {
            request.status = Some(status);
        }
        if state.is_recording {
            state.requests.push(request);
        }
        response
    }
}

/// Counts a request until it is answered or its connection is closed.
struct InFlight<'a>(&'a Shared);

impl<'a> InFlight<'a> {
    fn new(shared: &'a Shared) -> Self {
        shared.peak_in_flight.fetch_max(shared.in_flight.fetch_add(1, Ordering::Relaxed) + 1, Ordering::Relaxed);
        Self(shared)
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => {
                shared.connections.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(serve(socket, shared.clone()));
            }
            // The process may be out of file descriptors until other connections close.
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

async fn serve(socket: TcpStream, shared: Arc<Shared>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let tls = shared.state().tls.clone();
    let service = service_fn(move |request| handle(request, shared.clone()));
    let http = http1::Builder::new();
    match tls {
        Some(tls) => http.serve_connection(TokioIo::new(TlsAcceptor::from(tls).accept(socket).await?), service).await,
        None => http.serve_connection(TokioIo::new(socket), service).await,
    }
    .map_err(io::Error::other)
}

/// Handles one request. An error makes hyper close the connection.
async fn handle(
    request: hyper::Request<Incoming>,
    shared: Arc<Shared>,
) -> io::Result<hyper::Response<BoxBody<Bytes, Infallible>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
    let _in_flight = InFlight::new(&shared);
    let response = shared.choose_response(Request {
        method: head.method,
        target: head.uri.to_string(),
        headers: head.headers,
        body,
        received_ns: now_ns(),
        status: None,
    });
    // Even an empty sleep lasts until the timer's next millisecond.
    if !response.delay.is_zero() {
        tokio::time::sleep(response.delay).await;
    }
    let mut builder = match response.action {
        Action::Respond(status) => hyper::Response::builder().status(status),
        Action::Hang => return std::future::pending().await,
        Action::Close => return Err(io::ErrorKind::ConnectionAborted.into()),
    };
    for (name, value) in response.headers {
        builder = builder.header(name, value);
    }
    let chunk = || Ok(Frame::data(Bytes::from_static(&[b'x'; 4_096])));
    let body = match response.body {
        ResponseBody::Complete(bytes) => Full::new(bytes).boxed(),
        ResponseBody::Endless => StreamBody::new(stream::repeat_with(chunk)).boxed(),
        ResponseBody::Stalled => StreamBody::new(stream::pending()).boxed(),
    };
    builder.body(body).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Sends a request and returns the connection.
    fn post(receiver: &Receiver, id: &str) -> io::Result<std::net::TcpStream> {
        let mut socket = std::net::TcpStream::connect(("127.0.0.1", receiver.port()))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        let head = format!("POST /in?k=v HTTP/1.1\r\nwebhook-id: {id}\r\nconnection: close\r\ncontent-length: 2");
        socket.write_all(format!("{head}\r\n\r\n{{}}").as_bytes())?;
        Ok(socket)
    }

    /// Reads until the connection ends or `limit` bytes have arrived.
    fn read(socket: io::Result<std::net::TcpStream>, limit: u64) -> String {
        let mut text = String::new();
        socket.expect("connected").take(limit).read_to_string(&mut text).expect("read");
        text
    }

    #[test]
    fn script_chooses_each_response() {
        let receiver = Receiver::start().expect("started");
        receiver.respond(|request| match request.event_id() {
            "refused" => Response::status(503).header("retry-after", "7").body("later"),
            "closed" => Response::close(),
            "endless" => Response::status(200).endless_body(),
            _ => Response::status(200).stalled_body(),
        });
        let refused = read(post(&receiver, "refused"), 1_000);
        assert!(refused.starts_with("HTTP/1.1 503") && refused.contains("retry-after: 7\r\n"), "{refused}");
        assert!(refused.ends_with("\r\n\r\nlater"), "{refused}");
        assert_eq!(read(post(&receiver, "closed"), 1_000), "");
        assert_eq!(read(post(&receiver, "endless"), 100_000).len(), 100_000);
        assert_eq!(read(post(&receiver, "stalled"), 12), "HTTP/1.1 200");
        let requests = receiver.requests();
        assert_eq!(requests.iter().map(|r| r.status).collect::<Vec<_>>(), [Some(503), None, Some(200), Some(200)]);
        assert_eq!((requests[0].target.as_str(), requests[0].text().as_str()), ("/in?k=v", "{}"));
        assert_eq!(receiver.accepted_ids(), ["endless", "stalled"]);
    }

    #[test]
    fn stop_closes_connections_and_restart_keeps_the_port() {
        let mut receiver = Receiver::start().expect("started");
        receiver.always(Response::never());
        let waiting = [post(&receiver, "a"), post(&receiver, "b")];
        receiver.wait_for_requests(2, TIMEOUT).expect("both arrive");
        assert_eq!((receiver.connections(), receiver.peak_concurrency()), (2, 2));
        receiver.stop();
        assert_eq!(waiting.map(|socket| read(socket, 1_000)), ["", ""]);
        wait::until("a refusal", TIMEOUT, || post(&receiver, "c").err().ok_or("connected")).expect("refused");
        receiver.always(Response::ok());
        receiver.restart().expect("restarted");
        assert!(read(post(&receiver, "d"), 1_000).starts_with("HTTP/1.1 204"));
        assert_eq!(receiver.requests().len(), 3);
    }
}
