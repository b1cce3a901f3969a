//! A datagram socket that stands in for systemd and records the daemon's `sd_notify` messages.

use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use outboxd_lab::node::Node;

use super::{eventually, s};

/// How long to wait for messages, allowing for a busy machine.
const TIMEOUT: Duration = s(120);

const PING: &str = "WATCHDOG=1";

/// The start of the status of a daemon that is stuck.
const STUCK: &str = "STATUS=loop ";

pub struct FakeSystemd {
    messages: Arc<Mutex<Vec<String>>>,
}

impl FakeSystemd {
    /// Receives messages on a background thread until the test process exits.
    pub fn spawn(socket: UnixDatagram) -> Self {
        let messages = Arc::new(Mutex::new(Vec::new()));
        let shared = messages.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 2_048];
            while let Ok(size) = socket.recv(&mut buffer) {
                shared.lock().expect("not poisoned").push(String::from_utf8_lossy(&buffer[..size]).into_owned());
            }
        });
        Self { messages }
    }

    /// Receives the messages of the node's daemon, which has no watchdog.
    pub fn manage(node: &mut Node) -> Self {
        let path = node.dir().join("notify");
        node.set_env("NOTIFY_SOCKET", path.to_str().expect("UTF-8"));
        Self::spawn(UnixDatagram::bind(path).expect("bind"))
    }

    /// Like [`Self::manage`], with a watchdog that the daemon pings in rounds of a second.
    pub fn watch(node: &mut Node) -> Self {
        Self::manage(node.set_env("WATCHDOG_USEC", "2000000"))
    }

    pub fn received(&self) -> Vec<String> {
        self.messages.lock().expect("not poisoned").clone()
    }

    /// Waits for a message that contains `needle`, and returns its index.
    pub fn await_message(&self, needle: &str) -> usize {
        eventually(&format!("the message {needle:?}"), TIMEOUT, || {
            let received = self.received();
            received.iter().position(|text| text.contains(needle)).ok_or_else(|| format!("{received:?}"))
        })
    }

    /// Waits for `count` further pings.
    pub fn await_pings(&self, count: u64) {
        self.await_further(PING, count);
    }

    /// Asserts that the daemon has never reported a stuck loop, which is when it withholds pings.
    pub fn assert_never_stuck(&self) {
        let received = self.received();
        assert!(!received.iter().any(|text| text.starts_with(STUCK)), "{received:?}");
    }

    /// Asserts that a stuck daemon sends no ping for three rounds. Its status names the time that it has been stuck,
    /// so there is a new one in each round.
    pub fn assert_stuck_without_pings(&self) {
        let further = self.await_further(STUCK, 4);
        assert!(!further.iter().any(|text| text == PING), "{further:?}");
    }

    /// Waits for `count` further messages that start with `prefix`, and returns all messages from the first of them.
    fn await_further(&self, prefix: &str, count: u64) -> Vec<String> {
        let earlier = self.received().len();
        eventually(&format!("{count} times {prefix:?}"), TIMEOUT, || {
            let further = self.received().into_iter().skip(earlier);
            let further: Vec<String> = further.skip_while(|text| !text.starts_with(prefix)).collect();
            let matches = further.iter().filter(|text| text.starts_with(prefix)).count() as u64;
            if matches >= count { Ok(further) } else { Err(format!("{further:?}")) }
        })
    }
}
