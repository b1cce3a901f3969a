//! A TCP proxy on loopback that imitates a slow link.
//!
//! All connections share one queue in each direction. Data leaves the queue at the line's rate, and arrives half a
//! round trip later. The proxy stops reading while the queue is full, and its receive buffers are small, so the back
//! pressure reaches the sender. Connecting takes a round trip. No packet is lost.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};

use crate::{LabError, cannot};

/// A queue is full when the line needs this long to empty it.
const QUEUE_TIME: Duration = Duration::from_millis(250);
/// The segment size of an ordinary network. The kernel sizes send buffers in segments, which have 64 KiB on loopback.
const SEGMENT_BYTES: u32 = 1400;
const RECEIVE_BUFFER_BYTES: u32 = 16 * 1024;
/// A packet is the data of one read. It holds at most what the line carries in a fiftieth of a second, or one segment.
const PACKETS_PER_SECOND: u64 = 50;
const MAX_PACKET_BYTES: usize = 64 * 1024;
/// Limits the packets of a connection whose receiver has stopped reading.
const MAX_PACKETS_IN_FLIGHT: usize = 16 * 1024;
const LISTEN_BACKLOG: u32 = 128;

/// The rate and the delay of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Line {
    /// The rate in each direction.
    pub bytes_per_second: u64,
    /// The round-trip time while the queues are empty.
    pub round_trip: Duration,
}

impl Line {
    /// As fast as loopback.
    pub const FAST: Self = Self { bytes_per_second: 1_000_000_000, round_trip: Duration::ZERO };
    /// 20 Mbit/s, with a round trip of 80 ms.
    pub const BROADBAND: Self = Self { bytes_per_second: 2_500_000, round_trip: Duration::from_millis(80) };
    /// 1 Mbit/s, with a round trip of 150 ms.
    pub const WEAK_4G: Self = Self { bytes_per_second: 125_000, round_trip: Duration::from_millis(150) };
    /// 128 kbit/s, with a round trip of 600 ms.
    pub const LTE_M: Self = Self { bytes_per_second: 16_000, round_trip: Duration::from_millis(600) };
    /// 5 Mbit/s, with a round trip of 700 ms.
    pub const SATELLITE: Self = Self { bytes_per_second: 625_000, round_trip: Duration::from_millis(700) };

    fn transmission_time(self, bytes: usize) -> Duration {
        Duration::from_secs_f64(bytes as f64 / self.bytes_per_second.max(1) as f64)
    }

    fn packet_bytes(self) -> usize {
        let bytes = self.bytes_per_second / PACKETS_PER_SECOND;
        bytes.clamp(SEGMENT_BYTES.into(), MAX_PACKET_BYTES as u64) as usize
    }
}

/// The bytes that have entered a link, without TCP and IP headers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// From the clients to the server.
    pub up: u64,
    /// From the server to the clients.
    pub down: u64,
}

/// A running proxy. Dropping it closes its connections and ends its thread.
#[derive(Debug)]
pub struct Link {
    port: u16,
    shared: Arc<LinkShared>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Link {
    /// Starts a proxy on a free loopback port, in front of the server on `target_port`.
    pub fn start(target_port: u16, line: Line) -> Result<Link, LabError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(cannot("start the runtime of a slow link"))?;
        let listener = {
            let _context = runtime.enter();
            listen().map_err(cannot("listen on a port for a slow link"))?
        };
        let address = listener.local_addr().map_err(cannot("read the port of a slow link"))?;
        let state = LinkState::new(line, Instant::now());
        let shared = Arc::new(LinkShared { state: Mutex::new(state), cuts: watch::Sender::new(()) });
        let (stop, stopped) = oneshot::channel();
        runtime.spawn(accept(listener, target_port, shared.clone()));
        let thread = std::thread::spawn(move || {
            let _ = runtime.block_on(stopped);
        });
        Ok(Link { port: address.port(), shared, stop: Some(stop), thread: Some(thread) })
    }

    /// The port that clients connect to.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The URL that NATS clients connect to.
    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Changes the line. Data that is already queued keeps its time of arrival.
    pub fn set(&self, line: Line) {
        self.shared.state().line = line;
    }

    /// Lets nothing pass for `duration`. The connections survive. Returns at once.
    pub fn stall(&self, duration: Duration) {
        self.shared.state().stall(duration, Instant::now());
    }

    /// Resets the open connections, and every new one for `duration`. Returns at once.
    pub fn cut(&self, duration: Duration) {
        self.shared.state().cut_until = Instant::now() + duration;
        self.shared.cuts.send_replace(());
    }

    /// The bytes that have entered the link so far.
    pub fn traffic(&self) -> Traffic {
        let state = self.shared.state();
        Traffic { up: state.up.total_bytes, down: state.down.total_bytes }
    }

    /// The number of connections that have reached the server so far.
    pub fn connections(&self) -> u64 {
        self.shared.state().connections
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

#[derive(Debug)]
struct LinkShared {
    state: Mutex<LinkState>,
    /// Notifies the open connections of a cut.
    cuts: watch::Sender<()>,
}

impl LinkShared {
    fn state(&self) -> MutexGuard<'_, LinkState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone, Copy, Debug)]
enum Direction {
    Up,
    Down,
}

#[derive(Clone, Copy, Debug)]
struct Queue {
    empty_at: Instant,
    total_bytes: u64,
}

#[derive(Debug)]
struct LinkState {
    line: Line,
    up: Queue,
    down: Queue,
    stalled_until: Instant,
    cut_until: Instant,
    connections: u64,
}

/// The times that follow from adding a packet to a queue.
#[derive(Debug)]
struct Schedule {
    arrives_at: Instant,
    /// When the queue has room for the next packet.
    next_read_at: Instant,
}

impl LinkState {
    fn new(line: Line, now: Instant) -> Self {
        let queue = Queue { empty_at: now, total_bytes: 0 };
        Self { line, up: queue, down: queue, stalled_until: now, cut_until: now, connections: 0 }
    }

    fn enqueue(&mut self, direction: Direction, bytes: usize, now: Instant) -> Schedule {
        let queue = match direction {
            Direction::Up => &mut self.up,
            Direction::Down => &mut self.down,
        };
        queue.total_bytes += bytes as u64;
        queue.empty_at = queue.empty_at.max(now) + self.line.transmission_time(bytes);
        let excess = (queue.empty_at - now).saturating_sub(QUEUE_TIME);
        Schedule { arrives_at: queue.empty_at + self.line.round_trip / 2, next_read_at: now + excess }
    }

    fn stall(&mut self, duration: Duration, now: Instant) {
        self.stalled_until = self.stalled_until.max(now) + duration;
        for queue in [&mut self.up, &mut self.down] {
            queue.empty_at = queue.empty_at.max(now) + duration;
        }
    }
}

struct Packet {
    data: Vec<u8>,
    arrives_at: Instant,
}

fn small_socket() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    socket.set_nodelay(true)?;
    // macOS refuses this option before a socket is connected. The link then only pushes back later.
    let _ = SockRef::from(&socket).set_tcp_mss(SEGMENT_BYTES);
    Ok(socket)
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::LOCALHOST, port))
}

/// Accepted sockets inherit the options of the listener.
fn listen() -> io::Result<TcpListener> {
    let socket = small_socket()?;
    socket.bind(loopback(0))?;
    socket.listen(LISTEN_BACKLOG)
}

async fn accept(listener: TcpListener, target_port: u16, shared: Arc<LinkShared>) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(tokio::spawn(serve(client, target_port, shared.clone()))),
            // The client has already left, or the process has no free descriptor.
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

async fn serve(mut client: TcpStream, target_port: u16, shared: Arc<LinkShared>) {
    let mut cuts = shared.cuts.subscribe();
    let Ok(mut server) = connect(target_port, &shared).await else {
        return reset(client);
    };
    let (from_client, to_client) = client.split();
    let (from_server, to_server) = server.split();
    let up = forward(from_client, to_server, Direction::Up, &shared);
    let down = forward(from_server, to_client, Direction::Down, &shared);
    tokio::select! {
        biased;
        _ = cuts.changed() => {
            reset(client);
            reset(server);
        }
        _ = futures_util::future::join(up, down) => {}
    }
}

async fn connect(target_port: u16, shared: &LinkShared) -> io::Result<TcpStream> {
    let round_trip = shared.state().line.round_trip;
    wait_until(Instant::now() + round_trip).await;
    let is_cut = Instant::now() < shared.state().cut_until;
    if is_cut {
        return Err(io::ErrorKind::ConnectionReset.into());
    }
    let server = small_socket()?.connect(loopback(target_port)).await?;
    shared.state().connections += 1;
    Ok(server)
}

fn reset(stream: TcpStream) {
    let _ = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
}

/// Carries one direction of a connection, until the source has ended and its data has arrived, or the sink has failed.
async fn forward(source: ReadHalf<'_>, sink: WriteHalf<'_>, direction: Direction, shared: &LinkShared) {
    let (sender, receiver) = mpsc::channel(MAX_PACKETS_IN_FLIGHT);
    let reading = read_packets(source, sender, direction, shared);
    let writing = write_packets(receiver, sink, shared);
    // An error of either socket ends the connection, which is all that the peer needs to learn.
    let _ = tokio::join!(reading, writing);
}

async fn read_packets(
    mut source: ReadHalf<'_>,
    packets: mpsc::Sender<Packet>,
    direction: Direction,
    shared: &LinkShared,
) -> io::Result<()> {
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    loop {
        let limit = shared.state().line.packet_bytes();
        let bytes = source.read(&mut buffer[..limit]).await?;
        if bytes == 0 {
            return Ok(());
        }
        let schedule = shared.state().enqueue(direction, bytes, Instant::now());
        let packet = Packet { data: buffer[..bytes].to_vec(), arrives_at: schedule.arrives_at };
        packets.send(packet).await.map_err(|_| io::ErrorKind::BrokenPipe)?;
        wait_until(schedule.next_read_at).await;
    }
}

async fn write_packets(
    mut packets: mpsc::Receiver<Packet>,
    mut sink: WriteHalf<'_>,
    shared: &LinkShared,
) -> io::Result<()> {
    while let Some(packet) = packets.recv().await {
        wait_until(packet.arrives_at).await;
        let stalled_until = shared.state().stalled_until;
        wait_until(stalled_until).await;
        sink.write_all(&packet.data).await?;
    }
    sink.shutdown().await
}

/// Skips the timer for a time that has passed, because Tokio rounds every sleep up to a millisecond.
async fn wait_until(time: Instant) {
    if time > Instant::now() {
        tokio::time::sleep_until(time.into()).await;
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    const LINE: Line = Line { bytes_per_second: 100_000, round_trip: Duration::from_millis(40) };

    fn link_to_listener(line: Line) -> (Link, TcpListener) {
        let listener = TcpListener::bind(loopback(0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        (Link::start(port, line).unwrap(), listener)
    }

    fn connect_through(link: &Link, listener: &TcpListener) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect(loopback(link.port())).unwrap();
        let (server, _) = listener.accept().unwrap();
        (client, server)
    }

    fn transfer(from: &mut TcpStream, to: &mut TcpStream, data: &[u8]) {
        from.write_all(data).unwrap();
        let mut received = vec![0; data.len()];
        to.read_exact(&mut received).unwrap();
        assert_eq!(received, data);
    }

    fn next_read(stream: &mut TcpStream) -> Result<usize, io::ErrorKind> {
        stream.read(&mut [0]).map_err(|error| error.kind())
    }

    #[test]
    fn packets_wait_for_their_own_direction_and_a_full_queue_delays_the_next_read() {
        let now = Instant::now();
        let after = |millis| now + Duration::from_millis(millis);
        let mut state = LinkState::new(LINE, now);
        let first = state.enqueue(Direction::Up, 25_000, now);
        assert_eq!((first.arrives_at, first.next_read_at), (after(270), now));
        let second = state.enqueue(Direction::Up, 50_000, now);
        assert_eq!((second.arrives_at, second.next_read_at), (after(770), after(500)));
        let response = state.enqueue(Direction::Down, 25_000, now);
        assert_eq!(response.arrives_at, after(270));
    }

    #[test]
    fn exchange_takes_the_round_trips_and_the_transmission_time() {
        let (link, listener) = link_to_listener(LINE);
        let start = Instant::now();
        let (mut client, mut server) = connect_through(&link, &listener);
        let request: Vec<u8> = (0..=u8::MAX).cycle().take(10_000).collect();
        transfer(&mut client, &mut server, &request);
        transfer(&mut server, &mut client, b"ok");
        assert!(start.elapsed() >= 2 * LINE.round_trip + Duration::from_millis(100));
        assert_eq!(link.traffic(), Traffic { up: 10_000, down: 2 });
    }

    #[test]
    fn connection_survives_a_stall_and_ends_with_the_link() {
        let (link, listener) = link_to_listener(Line::FAST);
        let (mut client, mut server) = connect_through(&link, &listener);
        let stall = Duration::from_millis(100);
        let start = Instant::now();
        link.stall(stall);
        transfer(&mut client, &mut server, b"late");
        assert!(start.elapsed() >= stall);
        drop(link);
        assert_eq!(next_read(&mut client), Ok(0));
    }

    #[test]
    fn cut_resets_open_and_new_connections_while_it_lasts() {
        let (link, listener) = link_to_listener(LINE);
        let (mut client, mut server) = connect_through(&link, &listener);
        transfer(&mut client, &mut server, b"first");
        link.cut(Duration::from_secs(3600));
        assert_eq!(next_read(&mut client), Err(io::ErrorKind::ConnectionReset));
        assert_eq!(next_read(&mut server), Err(io::ErrorKind::ConnectionReset));
        let mut refused = TcpStream::connect(loopback(link.port())).unwrap();
        assert_eq!(next_read(&mut refused), Err(io::ErrorKind::ConnectionReset));

        link.cut(Duration::ZERO);
        let (mut client, mut server) = connect_through(&link, &listener);
        transfer(&mut client, &mut server, b"second");
        assert_eq!(link.connections(), 2);
    }
}
