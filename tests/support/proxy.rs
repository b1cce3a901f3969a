//! A TCP proxy that injects network faults: it can throttle, delay, close or blackhole connections.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use outboxd_lab::wait;

const PASS: u8 = 0;
const CUT: u8 = 1;
const DROP_ALL: u8 = 2;
const DROP_RESPONSES: u8 = 3;
const HOLD_REQUESTS: u8 = 4;

/// How long to wait for clients, allowing for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Occurs in every request for a stored message, except in the pull of a temporary consumer.
pub const READ: &str = ".GET.";

/// What the proxy does with data that contains some text.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Closes that connection.
    Close,
    /// Changes the request's subject to one that JetStream ignores.
    Drop,
    /// Like [`Proxy::hold_requests`], from this data on.
    HoldRequests,
}

struct Rule {
    direction: Direction,
    text: &'static str,
    fault: Fault,
    /// How many more times the rule applies.
    count: u32,
}

/// A proxy on an ephemeral port. Dropping it closes all connections.
pub struct Proxy {
    port: u16,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    mode: AtomicU8,
    /// Limit per connection and direction, or 0 for no limit.
    bytes_per_second: AtomicU64,
    accepted: AtomicU64,
    /// How often data has arrived from a client.
    requests: AtomicU64,
    open: Mutex<Vec<TcpStream>>,
    rules: Mutex<Vec<Rule>>,
}

impl Proxy {
    /// Starts a proxy that forwards to `127.0.0.1:target`.
    pub fn start(target: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let port = listener.local_addr().expect("local address").port();
        let shared = Arc::new(Shared::default());
        let weak = Arc::downgrade(&shared);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Some(shared) = weak.upgrade() else { return };
                shared.accepted.fetch_add(1, Ordering::Relaxed);
                if shared.mode.load(Ordering::Relaxed) != CUT {
                    connect(&shared, client, target);
                }
            }
        });
        Self { port, shared }
    }

    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Limits the throughput of each connection.
    pub fn throttle(&self, bytes_per_second: u64) {
        self.shared.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Returns the number of connections accepted so far.
    pub fn accepted(&self) -> u64 {
        self.shared.accepted.load(Ordering::Relaxed)
    }

    /// Waits for `count` further connections, which are a client's attempts while it is refused.
    pub fn await_connections(&self, count: u64) {
        await_increase("connections", &self.shared.accepted, count);
    }

    /// Waits until clients have sent data `count` more times. During an outage, this counts a client's probes.
    pub fn await_requests(&self, count: u64) {
        await_increase("requests", &self.shared.requests, count);
    }

    /// Resumes forwarding and closes the existing connections, which would also be dead after a firewall outage.
    pub fn reset(&self) {
        self.shared.mode.store(PASS, Ordering::Relaxed);
        self.close_all();
    }

    /// Resumes forwarding on the existing connections. Dropped data stays lost, so a pending request never completes.
    pub fn resume(&self) {
        self.shared.mode.store(PASS, Ordering::Relaxed);
    }

    /// Closes all connections, and closes new ones as soon as they are accepted.
    pub fn cut(&self) {
        self.shared.mode.store(CUT, Ordering::Relaxed);
        self.close_all();
    }

    /// Keeps connections open but drops all data in both directions.
    pub fn blackhole(&self) {
        self.shared.mode.store(DROP_ALL, Ordering::Relaxed);
    }

    /// Drops data from the server only, so that a message is stored but its ack is lost.
    pub fn drop_responses(&self) {
        self.shared.mode.store(DROP_RESPONSES, Ordering::Relaxed);
    }

    /// Delays data from clients until [`Self::resume`], so that a consumer's acks arrive late.
    pub fn hold_requests(&self) {
        self.shared.mode.store(HOLD_REQUESTS, Ordering::Relaxed);
    }

    /// Injects a fault the next `count` times that a client sends `text`. Earlier rules go first.
    pub fn on_request(&self, text: &'static str, fault: Fault, count: u32) {
        self.shared.rules.lock().expect("lock").push(Rule { direction: Direction::Requests, text, fault, count });
    }

    /// Waits until a [`Fault::HoldRequests`] has taken effect.
    pub fn await_hold(&self) {
        let is_holding = || (self.shared.mode.load(Ordering::Relaxed) == HOLD_REQUESTS).then_some(()).ok_or("none");
        wait::until("a held request", TIMEOUT, is_holding).unwrap_or_else(|timeout| panic!("{timeout}"));
    }

    /// Injects a fault whenever the server sends `text`.
    pub fn on_response(&self, text: &'static str, fault: Fault) {
        let rule = Rule { direction: Direction::Responses, text, fault, count: u32::MAX };
        self.shared.rules.lock().expect("lock").push(rule);
    }

    /// Removes the faults of [`Self::on_request`] and [`Self::on_response`].
    pub fn clear_faults(&self) {
        self.shared.rules.lock().expect("lock").clear();
    }

    fn close_all(&self) {
        for socket in self.shared.open.lock().expect("lock").drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.cut();
        // Wake the accept thread so that it can exit.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

fn await_increase(what: &str, counter: &AtomicU64, count: u64) {
    let before = counter.load(Ordering::Relaxed);
    let increased =
        wait::until(format!("{count} {what}"), TIMEOUT, || match counter.load(Ordering::Relaxed) - before {
            increase if increase >= count => Ok(()),
            increase => Err(increase),
        });
    increased.unwrap_or_else(|timeout| panic!("{timeout}"));
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Requests,
    Responses,
}

fn connect(shared: &Arc<Shared>, client: TcpStream, target: u16) {
    let Ok(server) = TcpStream::connect(("127.0.0.1", target)) else { return };
    let Ok(pair) = client.try_clone().and_then(|c| Ok((c, server.try_clone()?))) else { return };
    let mut open = shared.open.lock().expect("lock");
    open.extend([&client, &server].into_iter().flat_map(|s| s.try_clone()));
    drop(open);
    let (client_clone, server_clone) = pair;
    pump(shared.clone(), client, server, Direction::Requests);
    pump(shared.clone(), server_clone, client_clone, Direction::Responses);
}

/// Applies the rules to some data. Returns `false` if its connection must be closed.
fn apply_rules(shared: &Shared, data: &mut [u8], direction: Direction) -> bool {
    let find = |data: &[u8], text: &str| data.windows(text.len()).position(|window| window == text.as_bytes());
    let mut rules = shared.rules.lock().expect("lock");
    for rule in rules.iter_mut().filter(|rule| rule.direction == direction) {
        while rule.count > 0
            && let Some(at) = find(data, rule.text)
        {
            rule.count -= 1;
            match rule.fault {
                Fault::Close => return false,
                Fault::Drop => data[at + 1] = b'_',
                Fault::HoldRequests => shared.mode.store(HOLD_REQUESTS, Ordering::Relaxed),
            }
        }
    }
    true
}

/// Spawns a thread that copies data until either side closes.
fn pump(shared: Arc<Shared>, mut from: TcpStream, mut to: TcpStream, direction: Direction) {
    thread::spawn(move || {
        let mut buffer = [0; 4 * 1024];
        while let Ok(n) = from.read(&mut buffer) {
            if n == 0 || !apply_rules(&shared, &mut buffer[..n], direction) {
                break;
            }
            let mode = || shared.mode.load(Ordering::Relaxed);
            if direction == Direction::Requests {
                shared.requests.fetch_add(1, Ordering::Relaxed);
                while mode() == HOLD_REQUESTS {
                    thread::sleep(Duration::from_millis(10));
                }
            }
            if matches!((mode(), direction), (DROP_ALL, _) | (DROP_RESPONSES, Direction::Responses)) {
                continue;
            }
            if to.write_all(&buffer[..n]).is_err() {
                break;
            }
            if let Some(micros) = (n as u64 * 1_000_000).checked_div(shared.bytes_per_second.load(Ordering::Relaxed)) {
                thread::sleep(Duration::from_micros(micros));
            }
        }
        let _ = to.shutdown(Shutdown::Both);
        let _ = from.shutdown(Shutdown::Both);
    });
}
