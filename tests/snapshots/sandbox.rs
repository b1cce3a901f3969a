//! The directory and the processes of one scenario.
//!
//! Commands find `outboxd` in their `PATH`, and `OUTBOXD_CONFIG` names `config.toml` in their directory. `$NATS` is the
//! URL of the nats-server. `$ENDPOINT` accepts events, but answers 422 if the ID starts with `bad`.
//!
//! | Action | Effect |
//! |---|---|
//! | `start WHAT`, `stop WHAT` | Starts or stops the `daemon`, `nats` or the `endpoint`, which runs from the beginning |
//! | `sql FILE STATEMENTS` | Writes to a database as an application |
//! | `await COMMAND: POINTER=VALUE...` | Waits until `outboxd COMMAND --json` has these JSON values |

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use outboxd_lab::node::CommandOutput;
use outboxd_lab::process::Process;
use outboxd_lab::receiver::{Receiver, Response};
use outboxd_lab::server::NatsServer;
use outboxd_lab::workdir::Workdir;
use outboxd_lab::{application, wait};
use rustix::process::Signal;
use serde_json::Value;

use crate::redact::Redactions;
use crate::transcript::Step;

/// How long a step may take, allowing for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The field order matters: the processes must end before their directory is removed.
pub(crate) struct Sandbox {
    daemon: Option<Process>,
    nats: Option<NatsServer>,
    endpoint: Receiver,
    redactions: Redactions,
    /// The working directory of commands, without symbolic links.
    home: PathBuf,
    /// Holds `home`, the link to the executable, and the output of processes.
    dir: Workdir,
}

impl Sandbox {
    pub(crate) fn new() -> Self {
        let dir = Workdir::new("snapshot").expect("create temp dir");
        let home = dir.path().canonicalize().expect("resolve temp dir").join("home");
        std::fs::create_dir(&home).expect("create home");
        let executable = std::env::var_os("SNAPSHOTS_EXECUTABLE").unwrap_or(env!("CARGO_BIN_EXE_outboxd").into());
        let executable = Path::new(&executable).canonicalize().expect("find executable");
        std::os::unix::fs::symlink(executable, dir.path().join("outboxd")).expect("link executable");
        let endpoint = Receiver::start().expect("start endpoint");
        endpoint.respond(|request| Response::status(if request.event_id().starts_with("bad") { 422 } else { 204 }));
        Self { daemon: None, nats: None, endpoint, redactions: Redactions::load(&home), home, dir }
    }

    /// Performs a step, and returns the redacted output if it is a command.
    pub(crate) fn perform(&mut self, step: Step) -> Option<CommandOutput> {
        match step {
            Step::Command(command) => {
                let CommandOutput { code, stdout, stderr } = self.run(command);
                let redact = |text| self.redactions.apply(text);
                Some(CommandOutput { code, stdout: redact(&stdout), stderr: redact(&stderr) })
            }
            Step::Action(action) => {
                self.act(action);
                None
            }
        }
    }

    fn act(&mut self, action: &str) {
        match split_word(action) {
            ("start", "daemon") => self.daemon = Some(self.spawn("exec outboxd run", "daemon")),
            ("stop", "daemon") => {
                let mut daemon = self.daemon.take().expect("the daemon was started");
                daemon.signal(Signal::TERM).expect("send SIGTERM");
                assert!(daemon.wait(TIMEOUT).expect("the daemon exits").success());
            }
            ("start", "nats") => match &mut self.nats {
                Some(nats) => nats.restart().expect("restart nats-server"),
                None => self.nats = Some(NatsServer::start(self.dir.path()).expect("start nats-server")),
            },
            ("stop", "nats") => self.nats.as_mut().expect("nats was started").stop().expect("stop nats-server"),
            ("start", "endpoint") => self.endpoint.restart().expect("restart endpoint"),
            ("stop", "endpoint") => self.endpoint.stop(),
            ("sql", arguments) => {
                let (file, statements) = split_word(arguments);
                let connection = application::open(&self.home.join(file)).expect("open database");
                connection.execute_batch(statements).expect(action);
            }
            ("await", condition) => self.await_values(condition),
            _ => panic!("unknown action: {action}"),
        }
    }

    fn await_values(&self, condition: &str) {
        let (command, values) = condition.split_once(':').expect("a colon after the command");
        let polled = wait::until(condition, TIMEOUT, || {
            let output = self.run(&format!("outboxd {command} --json"));
            let actual: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
            let is_met = values.split_whitespace().all(|pair| {
                let (pointer, value) = pair.split_once('=').expect("POINTER=VALUE");
                actual.pointer(pointer) == Some(&serde_json::from_str(value).expect("a JSON value"))
            });
            if is_met { Ok(()) } else { Err(format!("{actual} {}", output.stderr)) }
        });
        polled.unwrap_or_else(|error| panic!("{error}"));
    }

    fn run(&self, script: &str) -> CommandOutput {
        let status = self.spawn(script, "command").wait(TIMEOUT).expect(script);
        let read = |name| std::fs::read_to_string(self.dir.path().join(name)).expect("read output");
        CommandOutput { code: status.code(), stdout: read("command.out"), stderr: read("command.err") }
    }

    /// Starts a shell whose output goes to `NAME.out` and `NAME.err`.
    fn spawn(&self, script: &str, name: &str) -> Process {
        let create = |kind| File::create(self.dir.path().join(format!("{name}.{kind}"))).expect("create output file");
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!("umask 077; {script}")]).current_dir(&self.home);
        shell.stdin(Stdio::null()).stdout(create("out")).stderr(create("err"));
        shell.env_clear();
        shell.env("PATH", format!("{}:{}", self.dir.path().display(), std::env::var("PATH").expect("PATH is set")));
        shell.env("OUTBOXD_CONFIG", self.home.join("config.toml"));
        shell.env("ENDPOINT", self.endpoint.url());
        shell.envs(self.nats.iter().map(|nats| ("NATS", nats.url())));
        Process::spawn(&mut shell, name).expect("start shell")
    }
}

fn split_word(text: &str) -> (&str, &str) {
    text.split_once(char::is_whitespace).unwrap_or((text, ""))
}
