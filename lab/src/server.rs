//! A local nats-server that keeps its port and its store across restarts.
//!
//! The port is chosen below the kernel's ephemeral range. A client that keeps reconnecting to a port in that range can
//! connect to itself while the server is down, and the server then cannot bind the port again.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use rustix::process::Signal;
use tokio::net::TcpSocket;

use crate::process::{self, Process, last_line};
use crate::{LabError, cannot, server_binary, wait};

/// How long the server may take to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// How many ports to try. Another process can take a port before the server binds it.
const MAX_PORT_ATTEMPTS: usize = 20;

/// Options for a [`NatsServer`]. The default is the usual executable with its default configuration.
#[derive(Clone, Debug, Default)]
pub struct ServerOptions {
    /// The executable to run instead of [`server_binary::nats_server`].
    pub executable: Option<PathBuf>,
    /// Extra lines of configuration, such as `max_payload: 64KB`.
    pub extra: String,
    /// Extra settings for the `jetstream` block, such as `sync_interval: always`.
    pub jetstream: String,
}

/// A nats-server, which may or may not be running. Dropping it kills the process but keeps the directory.
#[derive(Debug)]
pub struct NatsServer {
    dir: PathBuf,
    name: String,
    port: u16,
    options: ServerOptions,
    process: Option<Process>,
}

impl NatsServer {
    /// Starts a server with JetStream enabled. Its store, configuration and log are in `dir`.
    pub fn start(dir: &Path) -> Result<Self, LabError> {
        Self::start_with(dir, "")
    }

    /// Like [`Self::start`], with extra lines of configuration such as `max_payload: 64KB`.
    pub fn start_with(dir: &Path, extra: &str) -> Result<Self, LabError> {
        Self::start_with_options(dir, ServerOptions { extra: extra.to_owned(), ..ServerOptions::default() })
    }

    /// Starts a server with the given options.
    pub fn start_with_options(dir: &Path, options: ServerOptions) -> Result<Self, LabError> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let unique = COUNT.fetch_add(1, Ordering::Relaxed);
        let mut server = Self {
            dir: dir.to_owned(),
            name: format!("lab-{}-{unique}", std::process::id()),
            port: 0,
            options,
            process: None,
        };
        std::fs::create_dir_all(dir).map_err(cannot(format!("create directory {}", dir.display())))?;
        let mut attempt = 1;
        loop {
            server.port = unused_port()?;
            match server.restart() {
                Err(_) if attempt < MAX_PORT_ATTEMPTS && server.log().contains("address already in use") => {
                    attempt += 1
                }
                started => return started.map(|()| server),
            }
        }
    }

    /// Returns the client URL.
    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the `server_name`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the running server's user and system CPU time in seconds.
    pub fn cpu_seconds(&self) -> Result<f64, LabError> {
        let id = self.id().ok_or_else(|| LabError::failed("the nats-server is not running"))?;
        process::cpu_seconds(id)
    }

    /// Returns the process ID if the server is running.
    pub fn id(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Starts the server again after [`Self::stop`] or [`Self::kill`], with the same port and store.
    pub fn restart(&mut self) -> Result<(), LabError> {
        self.process = None;
        let config = self.write_config()?;
        let executable = self.options.executable.clone().map_or_else(server_binary::nats_server, Ok)?;
        let mut command = Command::new(executable);
        let mut process = Process::spawn_logged(command.arg("-c").arg(config), "nats-server", &self.log_path())?;
        let ready = wait::until("nats-server to start", Duration::from_secs(20), || match process.try_wait() {
            Some(status) => Ok(Err(status)),
            None => check_greeting(self.port, &self.name).map(Ok),
        })?;
        if let Err(status) = ready {
            return Err(LabError::failed(format!(
                "nats-server exited during startup ({status}): {}",
                last_line(&self.log())
            )));
        }
        self.process = Some(process);
        Ok(())
    }

    /// Sends SIGTERM and waits for the server to exit. All acked messages are on disk afterwards.
    pub fn stop(&mut self) -> Result<(), LabError> {
        let process = self.running()?;
        process.signal(Signal::CONT)?;
        process.signal(Signal::TERM)?;
        process.wait(STOP_TIMEOUT).map(|_| self.process = None)
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) -> Result<(), LabError> {
        let killed = self.running()?.kill();
        killed.map(|_| self.process = None)
    }

    /// Sends SIGSTOP. Connections stay open but get no replies, and data sent in the meantime is read after
    /// [`Self::thaw`].
    pub fn freeze(&mut self) -> Result<(), LabError> {
        self.running()?.freeze()
    }

    /// Sends SIGCONT.
    pub fn thaw(&mut self) -> Result<(), LabError> {
        self.running()?.signal(Signal::CONT)
    }

    /// Replaces the extra lines of configuration and reloads the server without a restart.
    pub fn reconfigure(&mut self, extra: &str) -> Result<(), LabError> {
        self.options.extra = extra.to_owned();
        self.write_config()?;
        self.running()?.signal(Signal::HUP)
    }

    /// Sets the extra lines of configuration for the next [`Self::restart`]. `jetstream: off` disables JetStream but
    /// keeps the store.
    pub fn set_extra(&mut self, extra: &str) {
        self.options.extra = extra.to_owned();
    }

    /// Returns the server's log.
    pub fn log(&self) -> String {
        process::read_output(&self.log_path())
    }

    fn running(&mut self) -> Result<&mut Process, LabError> {
        self.process.as_mut().ok_or_else(|| LabError::failed("the nats-server is not running"))
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("nats-server.log")
    }

    fn write_config(&self) -> Result<PathBuf, LabError> {
        let path = self.dir.join("nats-server.conf");
        let text = format!(
            "server_name: {}\nlisten: \"127.0.0.1:{}\"\njetstream {{ store_dir: \"{}\", {} }}\n{}\n",
            self.name,
            self.port,
            self.dir.join("store").display(),
            self.options.jetstream,
            self.options.extra
        );
        std::fs::write(&path, text).map_err(cannot(format!("write {}", path.display())))?;
        Ok(path)
    }
}

/// Checks that the server on `port` sends an `INFO` line with the given name.
fn check_greeting(port: u16, name: &str) -> Result<(), String> {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let read = || -> std::io::Result<String> {
        let socket = TcpStream::connect_timeout(&address, Duration::from_millis(500))?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        let mut line = String::new();
        BufReader::new(socket).read_line(&mut line)?;
        Ok(line)
    };
    match read() {
        Ok(line) if line.starts_with("INFO ") && line.contains(&format!("\"{name}\"")) => Ok(()),
        Ok(line) => Err(format!("unexpected greeting on port {port}: {:?}", line.chars().take(60).collect::<String>())),
        Err(e) => Err(format!("port {port}: {e}")),
    }
}

/// Returns a free port below the ephemeral range.
///
/// No port is returned twice in one process: its first user may not have started yet, or may be between a stop and a
/// restart.
pub fn unused_port() -> Result<u16, LabError> {
    static RETURNED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let first_ephemeral = crate::platform::procfs::first_ephemeral_port().unwrap_or(32_768);
    let below = first_ephemeral.clamp(12_000, 32_768);
    let mut returned = RETURNED.lock().unwrap_or_else(PoisonError::into_inner);
    for _ in 0..1_000 {
        let port = rand::random_range(10_000..below);
        if is_free(port) && returned.insert(port) {
            return Ok(port);
        }
    }
    Err(LabError::failed("no free port was found on 127.0.0.1"))
}

/// Binds without listening. A child that another thread is spawning holds a copy of the socket until its `exec`, and a
/// listening copy would keep the caller from binding the port.
fn is_free(port: u16) -> bool {
    let bind = |socket: TcpSocket| {
        socket.set_reuseaddr(true)?;
        socket.bind(SocketAddr::from(([127, 0, 0, 1], port)))
    };
    TcpSocket::new_v4().and_then(bind).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workdir::Workdir;

    #[test]
    fn no_port_is_returned_twice_or_while_it_has_a_listener() {
        // Independent draws of this many ports would almost certainly repeat one.
        let ports: BTreeSet<u16> = (0..800).map(|_| unused_port().expect("a port")).collect();
        assert_eq!(ports.len(), 800);

        let port = unused_port().expect("a port");
        let _listener = std::net::TcpListener::bind(("127.0.0.1", port)).expect("the port is free");
        assert!(!is_free(port));
    }

    #[test]
    fn server_restarts_on_same_port_after_stop_and_kill() {
        let dir = Workdir::new("server").expect("a temporary directory");
        let mut server = NatsServer::start(dir.path()).expect("it starts");
        let url = server.url();
        server.stop().expect("it stops");
        assert!(check_greeting(server.port(), &server.name).is_err());
        server.restart().expect("it restarts");
        server.kill().expect("it is killed");
        server.restart().expect("it restarts again");
        assert_eq!(server.url(), url);
        check_greeting(server.port(), &server.name).expect("it greets");
    }

    #[test]
    fn frozen_server_does_not_respond_until_thawed() {
        let dir = Workdir::new("server").expect("a temporary directory");
        let mut server = NatsServer::start(dir.path()).expect("it starts");
        server.freeze().expect("frozen");
        assert!(check_greeting(server.port(), &server.name).is_err(), "a frozen server must not send INFO");
        server.thaw().expect("thawed");
        wait::until("a greeting", Duration::from_secs(10), || check_greeting(server.port(), &server.name))
            .expect("it greets");
    }

    #[test]
    fn invalid_configuration_reports_server_error() {
        let dir = Workdir::new("server").expect("a temporary directory");
        let error = NatsServer::start_with(dir.path(), "max_payload: sixty").expect_err("the configuration is invalid");
        assert!(error.to_string().contains("nats-server.conf:4:1"), "{error}");
    }
}
