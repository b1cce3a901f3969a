//! Service manager notifications (`sd_notify(3)`): readiness, reloading, stopping, status, timeouts and the watchdog.
//!
//! Without a service manager, every call does nothing. Failures are never fatal: if the manager is absent or does not
//! read its socket, the message is dropped.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use crate::platform;
use crate::telemetry::shared_status::{LiveStatus, SharedStatus};

/// The maximum length of `STATUS=`. `systemctl status` shows it on one line.
const MAX_STATUS_BYTES: usize = 400;

/// How often the status is checked for changes, unless the watchdog needs a shorter interval.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// How often a timeout extension is requested. Each request asks for three times this interval.
const EXTEND_INTERVAL: Duration = Duration::from_secs(10);

/// How long extensions are requested before startup is considered hung. A migration copies gigabytes in minutes.
const MAX_EXTENSION: Duration = Duration::from_secs(3_600);

/// A client for the service manager's notification socket. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notifier {
    target: Option<Arc<(UnixDatagram, SocketAddr)>>,
    /// The time after which the manager kills a daemon that has not pinged the watchdog.
    watchdog: Option<Duration>,
}

impl Notifier {
    /// Creates a notifier from `NOTIFY_SOCKET`, `WATCHDOG_USEC` and `WATCHDOG_PID`.
    pub(crate) fn from_env() -> Self {
        Self::new(|name| std::env::var_os(name), std::process::id())
    }

    /// Creates a notifier from the given environment. The watchdog is enabled only if `WATCHDOG_PID` is unset or equals
    /// `pid`.
    pub(crate) fn new(variable: impl Fn(&str) -> Option<OsString>, pid: u32) -> Self {
        let target = variable("NOTIFY_SOCKET").and_then(|path| {
            let address = address(&path)?;
            let socket = UnixDatagram::unbound().ok()?;
            // A manager that does not read its socket must not block the daemon.
            socket.set_write_timeout(Some(Duration::from_millis(200))).ok()?;
            Some(Arc::new((socket, address)))
        });
        let number = |name: &str| variable(name).and_then(|v| v.to_str()?.trim().parse::<u64>().ok());
        let ours = variable("WATCHDOG_PID").is_none() || number("WATCHDOG_PID") == Some(u64::from(pid));
        let watchdog = number("WATCHDOG_USEC").filter(|usec| ours && *usec > 0).map(Duration::from_micros);
        Self { target, watchdog }
    }

    /// Returns whether the process runs under a service manager.
    pub(crate) fn is_managed(&self) -> bool {
        self.target.is_some()
    }

    /// Reports that startup or a reload has finished.
    pub(crate) fn ready(&self, status: &str) {
        self.send(&format!("READY=1\nSTATUS={}", one_line(status)));
    }

    /// Reports that a reload has started. [`Notifier::ready`] must follow whether or not it succeeds.
    ///
    /// systemd 253 and later require `MONOTONIC_USEC` in the same datagram.
    pub(crate) fn reloading(&self) {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        let usec = i128::from(now.tv_sec) * 1_000_000 + i128::from(now.tv_nsec) / 1_000;
        self.send(&format!("RELOADING=1\nMONOTONIC_USEC={usec}\nSTATUS=reloading the configuration"));
    }

    /// Reports that shutdown has started.
    pub(crate) fn stopping(&self, status: &str) {
        self.send(&format!("STOPPING=1\nSTATUS={}", one_line(status)));
    }

    /// Sets the status line.
    pub(crate) fn status(&self, status: &str) {
        self.send(&format!("STATUS={}", one_line(status)));
    }

    /// Extends the start or stop timeout to `by` from now.
    pub(crate) fn extend_timeout(&self, by: Duration) {
        self.send(&format!("EXTEND_TIMEOUT_USEC={}", by.as_micros()));
    }

    /// Runs slow `work` during startup or shutdown. Sets the status and keeps extending the timeout, for up to
    /// [`MAX_EXTENSION`].
    pub(crate) async fn with_extended_timeout<T>(&self, status: &str, work: impl Future<Output = T>) -> T {
        self.status(status);
        tokio::pin!(work);
        for _ in 0..MAX_EXTENSION.as_secs() / EXTEND_INTERVAL.as_secs() {
            self.extend_timeout(EXTEND_INTERVAL * 3);
            if let Ok(output) = tokio::time::timeout(EXTEND_INTERVAL, &mut work).await {
                return output;
            }
        }
        work.await
    }

    /// Pings the watchdog and keeps the status line up to date. Never returns.
    ///
    /// Pings are sent at least twice per watchdog period, but only while every loop is making progress.
    pub(crate) async fn run_watchdog(self, shared_status: SharedStatus, describe: fn(&LiveStatus) -> String) {
        if !self.is_managed() {
            return std::future::pending().await;
        }
        let interval = self.watchdog.map_or(STATUS_INTERVAL, |limit| STATUS_INTERVAL.min(limit / 2));
        let mut last_line = String::new();
        let mut warned = false;
        loop {
            let stuck = shared_status.stuck_loops();
            let line = stuck.first().map_or_else(|| describe(&shared_status.snapshot()), ToString::to_string);
            if self.watchdog.is_some() && stuck.is_empty() {
                self.send("WATCHDOG=1");
            }
            if !stuck.is_empty() && !warned {
                tracing::error!(what = %line, "the daemon is stuck; no longer pinging the watchdog");
            }
            warned = !stuck.is_empty();
            if line != last_line {
                self.status(&line);
                last_line = line;
            }
            tokio::time::sleep(interval).await;
        }
    }

    fn send(&self, message: &str) {
        if let Some((socket, address)) = self.target.as_deref()
            && let Err(error) = socket.send_to_addr(message.as_bytes(), address)
        {
            tracing::debug!(%error, "cannot notify the service manager");
        }
    }
}

/// Parses a path, or `@name` for an abstract socket. Other forms (vsock) address managers on another machine and are
/// ignored.
fn address(path: &OsStr) -> Option<SocketAddr> {
    match path.as_bytes() {
        [b'@', name @ ..] if !name.is_empty() => platform::abstract_socket(name),
        [b'/', ..] => SocketAddr::from_pathname(path).ok(),
        _ => None,
    }
}

/// Replaces control characters and limits the length, because newlines separate the assignments in a message.
fn one_line(text: &str) -> String {
    let mut line: String = text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    line.truncate(line.floor_char_boundary(MAX_STATUS_BYTES));
    line
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    struct FakeManager {
        socket: UnixDatagram,
        _dir: tempfile::TempDir,
        path: String,
    }

    impl FakeManager {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("notify");
            let socket = UnixDatagram::bind(&path).unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            Self { socket, path: path.to_str().unwrap().into(), _dir: dir }
        }

        fn next(&self) -> String {
            let mut buffer = [0; 2048];
            let size = self.socket.recv(&mut buffer).expect("no message within 10 s");
            String::from_utf8_lossy(&buffer[..size]).into_owned()
        }

        fn is_silent(&self) -> bool {
            self.socket.set_nonblocking(true).unwrap();
            let silent = self.socket.recv(&mut [0; 2048]).is_err();
            self.socket.set_nonblocking(false).unwrap();
            silent
        }
    }

    fn notifier(variables: &[(&str, &str)]) -> Notifier {
        let map: HashMap<String, OsString> =
            variables.iter().map(|(k, v)| (k.to_string(), OsString::from(v))).collect();
        Notifier::new(move |name| map.get(name).cloned(), 42)
    }

    #[test]
    fn reloading_includes_the_timestamp_in_the_same_datagram() {
        let manager = FakeManager::new();
        notifier(&[("NOTIFY_SOCKET", &manager.path)]).reloading();
        let message = manager.next();
        let usec: u64 = message
            .lines()
            .find_map(|l| l.strip_prefix("MONOTONIC_USEC="))
            .unwrap_or_else(|| panic!("no timestamp in {message:?}"))
            .parse()
            .unwrap();
        assert!(message.starts_with("RELOADING=1\n") && usec > 0, "{message:?}");
    }

    #[test]
    fn ready_stopping_and_extend_messages_are_sent() {
        let manager = FakeManager::new();
        let notifier = notifier(&[("NOTIFY_SOCKET", &manager.path)]);
        notifier.ready("generation 2\nREADY=0");
        assert_eq!(manager.next(), "READY=1\nSTATUS=generation 2 READY=0");
        notifier.stopping("draining");
        assert_eq!(manager.next(), "STOPPING=1\nSTATUS=draining");
        notifier.extend_timeout(Duration::from_secs(30));
        assert_eq!(manager.next(), "EXTEND_TIMEOUT_USEC=30000000");
        notifier.status(&"ü".repeat(1000));
        assert_eq!(manager.next().len(), "STATUS=".len() + MAX_STATUS_BYTES);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn abstract_socket_is_supported() {
        let name = format!("outboxd-test-{}", std::process::id());
        let address = platform::abstract_socket(name.as_bytes()).unwrap();
        let socket = UnixDatagram::bind_addr(&address).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        notifier(&[("NOTIFY_SOCKET", &format!("@{name}"))]).ready("up");
        let mut buffer = [0; 100];
        let size = socket.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..size], b"READY=1\nSTATUS=up");
    }

    #[test]
    fn missing_or_dead_manager_is_not_an_error() {
        assert!(!notifier(&[]).is_managed());
        assert!(!notifier(&[("NOTIFY_SOCKET", "")]).is_managed());
        notifier(&[]).ready("up");
        notifier(&[("NOTIFY_SOCKET", "/nonexistent/notify")]).ready("up");
    }

    #[test]
    fn watchdog_is_enabled_only_for_the_matching_pid() {
        let usec = ("WATCHDOG_USEC", "2000000");
        let two = Some(Duration::from_secs(2));
        assert_eq!(notifier(&[usec]).watchdog, two);
        assert_eq!(notifier(&[usec, ("WATCHDOG_PID", "42")]).watchdog, two);
        assert_eq!(notifier(&[usec, ("WATCHDOG_PID", "43")]).watchdog, None);
        assert_eq!(notifier(&[usec, ("WATCHDOG_PID", "what")]).watchdog, None);
        assert_eq!(notifier(&[("WATCHDOG_USEC", "0")]).watchdog, None);
        assert_eq!(notifier(&[]).watchdog, None);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_startup_sets_the_status_and_extends_the_timeout() {
        let manager = FakeManager::new();
        let notifier = notifier(&[("NOTIFY_SOCKET", &manager.path)]);
        let work = tokio::time::sleep(Duration::from_secs(25));
        notifier.with_extended_timeout("opening the database", work).await;
        assert_eq!(manager.next(), "STATUS=opening the database");
        for _ in 0..3 {
            assert_eq!(manager.next(), "EXTEND_TIMEOUT_USEC=30000000");
        }
        assert!(manager.is_silent());
    }

    fn spawn_watchdog(manager: &FakeManager, shared_status: &SharedStatus) -> tokio::task::JoinHandle<()> {
        let notifier = notifier(&[("NOTIFY_SOCKET", &manager.path), ("WATCHDOG_USEC", "500000")]);
        tokio::spawn(notifier.run_watchdog(shared_status.clone(), crate::status::activity::summary))
    }

    #[tokio::test(start_paused = true)]
    async fn watchdog_is_pinged_twice_per_period_while_loops_make_progress() {
        let manager = FakeManager::new();
        let shared_status = SharedStatus::default();
        shared_status.database.loops().register("writer", Duration::from_secs(60)).set_idle();
        let _heartbeat = shared_status.process.loops().register("main", Duration::from_secs(60));
        let task = spawn_watchdog(&manager, &shared_status);
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!([manager.next(), manager.next()], ["WATCHDOG=1", "STATUS=starting"]);
        tokio::time::sleep(Duration::from_millis(1_000)).await;
        let pings = std::iter::from_fn(|| (!manager.is_silent()).then_some(())).count();
        assert_eq!(pings, 4, "expected one ping every 250 ms");
        task.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_loop_stops_pings_and_appears_in_the_status() {
        let manager = FakeManager::new();
        let shared_status = SharedStatus::default();
        drop(shared_status.database.loops().register("writer", Duration::ZERO));
        // The monitor uses the real clock, so spin until a millisecond has passed.
        while shared_status.stuck_loops().is_empty() {
            std::thread::yield_now();
        }
        let task = spawn_watchdog(&manager, &shared_status);
        tokio::time::sleep(Duration::from_millis(1)).await;
        let message = manager.next();
        assert!(message.starts_with("STATUS=loop writer has not been running"), "{message}");
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(manager.is_silent());
        task.abort();
    }
}
