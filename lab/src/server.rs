//! A nats-server of our own, on a port that stays the same over restarts, with its store in a folder of the run.
//!
//! The port is drawn from below the kernel's range for outgoing connections: a client that reconnects to a port inside
//! that range can meet itself while the server is away, and then the server cannot come back.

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

use crate::process::{self, Process, last_words};
use crate::{Trouble, cannot, finder, wait};

/// A server that is asked to stop ends within this time; one that is killed at once.
const STOP: Duration = Duration::from_secs(15);

/// Ports tried before giving up: another process may take one between the look and the start.
const PORTS: usize = 20;

/// How a server is to be; the default is the pinned server with its defaults.
#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Another nats-server than [`finder::nats_server`].
    pub executable: Option<PathBuf>,
    /// More lines of configuration, for instance `max_payload: 64KB`.
    pub extra: String,
    /// More settings inside of the block `jetstream`, for instance `sync_interval: always`.
    pub jetstream: String,
}

/// One nats-server, running or not. Dropping it kills the process and leaves the folder to its owner.
#[derive(Debug)]
pub struct NatsServer {
    folder: PathBuf,
    name: String,
    port: u16,
    plan: Plan,
    process: Option<Process>,
}

impl NatsServer {
    /// Starts a server with JetStream; its store, configuration and log live in `folder`.
    pub fn start(folder: &Path) -> Result<Self, Trouble> {
        Self::start_with(folder, "")
    }

    /// The same with more lines of server configuration, for instance `max_payload: 64KB`.
    pub fn start_with(folder: &Path, extra: &str) -> Result<Self, Trouble> {
        Self::start_as(folder, Plan { extra: extra.to_owned(), ..Plan::default() })
    }

    /// Starts a server that is as the plan says.
    pub fn start_as(folder: &Path, plan: Plan) -> Result<Self, Trouble> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let unique = COUNT.fetch_add(1, Ordering::Relaxed);
        let mut server = Self {
            folder: folder.to_owned(),
            name: format!("lab-{}-{unique}", std::process::id()),
            port: 0,
            plan,
            process: None,
        };
        std::fs::create_dir_all(folder).map_err(cannot(format!("make the folder {}", folder.display())))?;
        let mut attempt = 1;
        loop {
            server.port = unused_port()?;
            match server.resume() {
                Err(_) if attempt < PORTS && server.log().contains("address already in use") => attempt += 1,
                started => return started.map(|()| server),
            }
        }
    }

    /// Where clients connect.
    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// The name that it has among servers.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// CPU seconds that the running server has used, user and system.
    pub fn cpu_seconds(&self) -> Result<f64, Trouble> {
        let id = self.id().ok_or_else(|| Trouble::failed("the nats-server is not running"))?;
        process::cpu_seconds(id)
    }

    /// The process id while it runs.
    pub fn id(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Starts it again after [`Self::stop`] or [`Self::kill`]: same port, same store.
    pub fn resume(&mut self) -> Result<(), Trouble> {
        self.process = None;
        let config = self.write_config()?;
        let executable = self.plan.executable.clone().map_or_else(finder::nats_server, Ok)?;
        let mut command = Command::new(executable);
        let mut process = Process::spawn_logged(command.arg("-c").arg(config), "nats-server", &self.log_path())?;
        let ready = wait::until("nats-server ready", Duration::from_secs(20), || match process.ended() {
            Some(status) => Ok(Err(status)),
            None => greeting(self.port, &self.name).map(Ok),
        })?;
        if let Err(status) = ready {
            return Err(Trouble::failed(format!("nats-server ended at once ({status}): {}", last_words(&self.log()))));
        }
        self.process = Some(process);
        Ok(())
    }

    /// Asks it to stop (SIGTERM) and waits; acked messages are on disk then.
    pub fn stop(&mut self) -> Result<(), Trouble> {
        let process = self.running()?;
        process.signal(Signal::CONT)?;
        process.signal(Signal::TERM)?;
        process.wait(STOP).map(|_| self.process = None)
    }

    /// kill -9.
    pub fn kill(&mut self) -> Result<(), Trouble> {
        let killed = self.running()?.kill();
        killed.map(|_| self.process = None)
    }

    /// SIGSTOP: connections stay open and nobody answers. What was sent meanwhile is read after [`Self::thaw`].
    pub fn freeze(&mut self) -> Result<(), Trouble> {
        self.running()?.freeze()
    }

    /// SIGCONT.
    pub fn thaw(&mut self) -> Result<(), Trouble> {
        self.running()?.signal(Signal::CONT)
    }

    /// Changes the extra lines of its configuration and has it read them again, without a restart.
    pub fn reconfigure(&mut self, extra: &str) -> Result<(), Trouble> {
        self.plan.extra = extra.to_owned();
        self.write_config()?;
        self.running()?.signal(Signal::HUP)
    }

    /// Extra lines that hold from the next [`Self::resume`] on; with `jetstream: off` it has no JetStream, and keeps its store.
    pub fn set_extra(&mut self, extra: &str) {
        self.plan.extra = extra.to_owned();
    }

    /// All that it has logged.
    pub fn log(&self) -> String {
        process::output(&self.log_path())
    }

    fn running(&mut self) -> Result<&mut Process, Trouble> {
        self.process.as_mut().ok_or_else(|| Trouble::failed("the nats-server is not running"))
    }

    fn log_path(&self) -> PathBuf {
        self.folder.join("nats-server.log")
    }

    fn write_config(&self) -> Result<PathBuf, Trouble> {
        let path = self.folder.join("nats-server.conf");
        let text = format!(
            "server_name: {}\nlisten: \"127.0.0.1:{}\"\njetstream {{ store_dir: \"{}\", {} }}\n{}\n",
            self.name,
            self.port,
            self.folder.join("store").display(),
            self.plan.jetstream,
            self.plan.extra
        );
        std::fs::write(&path, text).map_err(cannot(format!("write {}", path.display())))?;
        Ok(path)
    }
}

/// Whether the server of this name greets on the port (`INFO {..}` is the first line of the protocol).
fn greeting(port: u16, name: &str) -> Result<(), String> {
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
        Ok(line) => Err(format!("port {port} greets with {:?}", line.chars().take(60).collect::<String>())),
        Err(e) => Err(format!("port {port}: {e}")),
    }
}

/// A port that nobody listens on and that no outgoing connection is given.
///
/// No port is returned twice in one process: its first user may not have started yet, or may be between a stop and a restart.
pub fn unused_port() -> Result<u16, Trouble> {
    static RETURNED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    let lowest_outgoing = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")
        .ok()
        .and_then(|text| text.split_whitespace().next()?.parse::<u16>().ok())
        .unwrap_or(32_768);
    let below = lowest_outgoing.clamp(12_000, 32_768);
    let mut returned = RETURNED.lock().unwrap_or_else(PoisonError::into_inner);
    for _ in 0..1_000 {
        let port = rand::random_range(10_000..below);
        if is_free(port) && returned.insert(port) {
            return Ok(port);
        }
    }
    Err(Trouble::failed("no free port was found on 127.0.0.1"))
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
    fn a_server_comes_back_on_its_port_after_a_stop_and_a_kill() {
        let dir = Workdir::new("server").expect("a folder");
        let mut server = NatsServer::start(dir.path()).expect("it starts");
        let url = server.url();
        server.stop().expect("it stops");
        assert!(greeting(server.port(), &server.name).is_err());
        server.resume().expect("it is back");
        server.kill().expect("it is killed");
        server.resume().expect("it is back again");
        assert_eq!(server.url(), url);
        greeting(server.port(), &server.name).expect("it greets");
    }

    #[test]
    fn a_frozen_server_answers_nobody_until_it_is_thawed() {
        let dir = Workdir::new("server").expect("a folder");
        let mut server = NatsServer::start(dir.path()).expect("it starts");
        server.freeze().expect("frozen");
        assert!(greeting(server.port(), &server.name).is_err(), "the kernel connects, nobody greets");
        server.thaw().expect("thawed");
        wait::until("a greeting", Duration::from_secs(10), || greeting(server.port(), &server.name))
            .expect("it greets");
    }

    #[test]
    fn a_broken_configuration_is_told_with_the_servers_own_words() {
        let dir = Workdir::new("server").expect("a folder");
        let refused = NatsServer::start_with(dir.path(), "max_payload: sixty").expect_err("refused");
        assert!(refused.to_string().contains("nats-server.conf:4:1"), "{refused}");
    }
}
