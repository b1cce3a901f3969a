//! An outboxd installation with its own directory, configuration and database, run as a child process.

use std::ffi::OsStr;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;

use crate::http::HttpClient;
use crate::isolation::{NO_STATE_DIRECTORY, isolated_command};
use crate::process::{self, Process, last_line};
use crate::{LabError, cannot, ensure, wait};

/// How long a CLI command may take, allowing for a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the daemon may take to start.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The exit code and output of a CLI command.
#[derive(Debug)]
pub struct CommandOutput {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CommandOutput {
    /// Returns stdout, or an error if the command failed.
    pub fn ok(self) -> Result<String, LabError> {
        let message = || format!("the command exited with code {:?}: {}", self.code, self.stderr.trim());
        ensure(self.code == Some(0), message).map(|()| self.stdout)
    }
}

/// An outboxd installation, whose daemon may or may not be running. Dropping it kills the daemon but keeps the
/// directory.
#[derive(Debug)]
pub struct Node {
    executable: PathBuf,
    dir: PathBuf,
    settings: toml::Table,
    environment: Vec<(String, String)>,
    descriptor_limit: Option<u32>,
    process: Option<Process>,
}

impl Node {
    /// Creates the directory `parent/name` and a configuration with `name` as the source. Does not create the database
    /// or start the daemon.
    pub fn new(executable: &Path, parent: &Path, name: &str, nats_url: &str) -> Result<Self, LabError> {
        Self::create(executable, parent, name, ("nats.urls", vec![nats_url].into()))
    }

    /// Like [`Self::new`], with `nats.enabled = false`. The configuration is valid once it has a webhook.
    pub fn without_nats(executable: &Path, parent: &Path, name: &str) -> Result<Self, LabError> {
        Self::create(executable, parent, name, ("nats.enabled", false.into()))
    }

    /// Creates a node in `dir` with the same settings. Relative paths in them then refer to `dir`.
    pub fn copy_to(&self, dir: &Path) -> Result<Self, LabError> {
        let node = Self::in_directory(&self.executable, dir.to_owned(), self.settings.clone())?;
        node.write_config()?;
        Ok(node)
    }

    fn create(executable: &Path, parent: &Path, name: &str, nats: (&str, toml::Value)) -> Result<Self, LabError> {
        let mut node = Self::in_directory(executable, parent.join(name), toml::Table::new())?;
        node.set("source", name).set("database.path", "app.db").set(nats.0, nats.1).set("http.listen", "");
        node.write_config()?;
        Ok(node)
    }

    fn in_directory(executable: &Path, dir: PathBuf, settings: toml::Table) -> Result<Self, LabError> {
        std::fs::create_dir_all(&dir).map_err(cannot(format!("create directory {}", dir.display())))?;
        let executable = executable.to_owned();
        Ok(Self { executable, dir, settings, environment: Vec::new(), descriptor_limit: None, process: None })
    }

    /// Sets a configuration key such as `relay.lease`. The file is updated by [`Self::write_config`] or
    /// [`Self::start`].
    pub fn set(&mut self, path: &str, value: impl Into<toml::Value>) -> &mut Self {
        let mut keys: Vec<&str> = path.split('.').collect();
        let last = keys.pop().unwrap_or(path);
        let mut table = &mut self.settings;
        for key in keys {
            let next = table.entry(key).or_insert_with(|| toml::Value::Table(toml::Table::new()));
            table = next.as_table_mut().expect("every prefix of the key is a table");
        }
        table.insert(last.to_owned(), value.into());
        self
    }

    /// Declares one `[[capture.query]]`, in place of any others.
    pub fn set_query(&mut self, aggregate_type: &str, sql: &str) -> &mut Self {
        let keys = [("type".to_owned(), aggregate_type.into()), ("sql".to_owned(), sql.into())];
        self.set("capture.query", vec![toml::Table::from_iter(keys)])
    }

    /// Removes a top-level key such as `source`.
    pub fn unset(&mut self, key: &str) -> &mut Self {
        self.settings.remove(key);
        self
    }

    /// Runs the daemon and all commands with this soft and hard limit on open files.
    pub fn limit_descriptors(&mut self, limit: u32) -> &mut Self {
        self.descriptor_limit = Some(limit);
        self
    }

    /// Enables the inbox and adds a handler. `sql` must be empty unless `apply` is `"sql"`.
    pub fn add_handler(&mut self, event_type: &str, apply: &str, sql: &str) -> &mut Self {
        self.set("inbox.enabled", true);
        let mut handler = toml::Table::new();
        handler.insert("event_type".into(), event_type.into());
        handler.insert("apply".into(), apply.into());
        if !sql.is_empty() {
            handler.insert("sql".into(), sql.into());
        }
        let inbox = self.settings["inbox"].as_table_mut().expect("set above");
        let list = inbox.entry("handler").or_insert_with(|| toml::Value::Array(Vec::new()));
        list.as_array_mut().expect("created as an array").push(handler.into());
        self
    }

    /// Adds a `[[webhook]]` table.
    pub fn add_webhook(&mut self, name: &str, url: &str) -> &mut Self {
        self.set_webhook(name, "url", url)
    }

    /// Sets a key of the `[[webhook]]` table with this name, adding the table if there is none.
    pub fn set_webhook(&mut self, name: &str, key: &str, value: impl Into<toml::Value>) -> &mut Self {
        let webhooks = self.webhooks();
        let index = webhooks.iter().position(|webhook| webhook["name"].as_str() == Some(name)).unwrap_or_else(|| {
            webhooks.push(toml::Table::from_iter([("name".to_owned(), name.into())]).into());
            webhooks.len() - 1
        });
        webhooks[index].as_table_mut().expect("created as a table").insert(key.to_owned(), value.into());
        self
    }

    /// Removes the `[[webhook]]` table with this name.
    pub fn remove_webhook(&mut self, name: &str) -> &mut Self {
        self.webhooks().retain(|webhook| webhook["name"].as_str() != Some(name));
        if self.webhooks().is_empty() {
            self.settings.remove("webhook");
        }
        self
    }

    fn webhooks(&mut self) -> &mut Vec<toml::Value> {
        let list = self.settings.entry("webhook").or_insert_with(|| toml::Value::Array(Vec::new()));
        list.as_array_mut().expect("created as an array")
    }

    /// Sets an environment variable for the daemon.
    pub fn set_env(&mut self, name: &str, value: impl Into<String>) -> &mut Self {
        self.environment.push((name.to_owned(), value.into()));
        self
    }

    /// Writes the settings to the configuration file.
    pub fn write_config(&self) -> Result<(), LabError> {
        self.write_config_text(&self.config_text())
    }

    /// Returns the settings as TOML.
    pub fn config_text(&self) -> String {
        self.settings.to_string()
    }

    /// Writes arbitrary text, which may be invalid, to the configuration file.
    pub fn write_config_text(&self, text: &str) -> Result<(), LabError> {
        let path = self.config();
        std::fs::write(&path, text).map_err(cannot(format!("write {}", path.display())))
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn config(&self) -> PathBuf {
        self.dir.join("config.toml")
    }

    pub fn database(&self) -> PathBuf {
        self.dir.join("app.db")
    }

    /// Builds an `outboxd` command that uses this node's configuration and ignores settings in this process's
    /// environment.
    pub fn command<S: AsRef<OsStr>>(&self, arguments: &[S]) -> Command {
        let mut command = isolated_command(&self.executable);
        if let Some(limit) = self.descriptor_limit {
            command = isolated_command("/bin/sh");
            command.args(["-c", r#"ulimit -n "$0" && exec "$@""#, &limit.to_string()]).arg(&self.executable);
        }
        command.current_dir(&self.dir).arg("--config").arg(self.config()).args(arguments);
        command
    }

    /// Runs a CLI command to completion.
    pub fn cli<S: AsRef<OsStr>>(&self, arguments: &[S]) -> Result<CommandOutput, LabError> {
        self.cli_with(arguments, |process| process.wait(COMMAND_TIMEOUT))
    }

    /// Like [`Self::cli`], but `wait` decides how to wait for the command's exit.
    pub fn cli_with<S: AsRef<OsStr>>(
        &self,
        arguments: &[S],
        wait: impl FnOnce(&mut Process) -> Result<ExitStatus, LabError>,
    ) -> Result<CommandOutput, LabError> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let n = COUNT.fetch_add(1, Ordering::Relaxed);
        let file = |kind: &str| self.dir.join(format!("command-{n}.{kind}"));
        let out = file("out");
        let err = file("err");
        let create = |path: &Path| File::create(path).map_err(cannot(format!("create {}", path.display())));
        let mut command = self.command(arguments);
        command.stdin(Stdio::null()).stdout(create(&out)?).stderr(create(&err)?);
        let args: Vec<_> = arguments.iter().map(|a| a.as_ref().to_string_lossy().into_owned()).collect();
        let status = wait(&mut Process::spawn(&mut command, &format!("outboxd {}", args.join(" ")))?)?;
        let take = |path: &Path| {
            let text = process::read_output(path);
            let _ = std::fs::remove_file(path);
            text
        };
        Ok(CommandOutput { code: status.code(), stdout: take(&out), stderr: take(&err) })
    }

    /// Runs `db init` with extra arguments, such as `--example`.
    pub fn init(&self, arguments: &[&str]) -> Result<(), LabError> {
        let all: Vec<_> = ["db", "init"].iter().chain(arguments).copied().collect();
        self.cli(&all)?.ok().map(drop)
    }

    /// Writes the configuration, starts the daemon and waits until it is ready.
    pub fn start(&mut self) -> Result<(), LabError> {
        self.write_config()?;
        self.spawn()?;
        self.wait_until_ready()
    }

    /// Starts the daemon with the existing configuration file, without waiting for it.
    pub fn spawn(&mut self) -> Result<(), LabError> {
        self.spawn_command(self.command(&["run"]))
    }

    /// Like [`Self::spawn`], with the daemon's command line appended to `wrapper`. The daemon must take over the
    /// wrapper's process, as it does under Valgrind.
    pub fn spawn_under(&mut self, mut wrapper: Command) -> Result<(), LabError> {
        let daemon = self.command(&["run"]);
        wrapper.current_dir(&self.dir).arg(daemon.get_program()).args(daemon.get_args());
        wrapper.env(NO_STATE_DIRECTORY.0, NO_STATE_DIRECTORY.1);
        self.spawn_command(wrapper)
    }

    fn spawn_command(&mut self, mut command: Command) -> Result<(), LabError> {
        self.process = None;
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        self.process = Some(Process::spawn_logged(&mut command, "outboxd run", &self.log_path())?);
        Ok(())
    }

    /// Waits until the daemon reports that it has started. If it exits instead, the error includes its last log line.
    pub fn wait_until_ready(&mut self) -> Result<(), LabError> {
        let ended = wait::until("the daemon to start", STARTUP_TIMEOUT, || {
            if let Some(status) = self.daemon().ok().and_then(Process::try_wait) {
                return Ok(Some(status));
            }
            let state = self.state()?;
            let is_up = ["running", "paused", "halted"].contains(&state.as_str());
            ensure(is_up, || format!("state {state:?}")).map(|()| None)
        })?;
        let Some(status) = ended else { return Ok(()) };
        Err(LabError::failed(format!("the daemon exited during startup ({status}): {}", last_line(&self.log()))))
    }

    /// Returns the output of `status --json`.
    pub fn status(&self) -> Result<Value, LabError> {
        let text = self.cli(&["status", "--json"])?.ok()?;
        serde_json::from_str(&text).map_err(|e| LabError::failed(format!("the status is not valid JSON ({e}): {text}")))
    }

    /// Returns a webhook's entry in the status.
    pub fn webhook_status(&self, name: &str) -> Result<Value, LabError> {
        let status = self.status()?;
        let webhook = status["webhooks"].as_array().into_iter().flatten().find(|webhook| webhook["name"] == name);
        webhook.cloned().ok_or_else(|| LabError::failed(format!("the status has no webhook {name}: {status}")))
    }

    /// Returns the `state` field of the status.
    pub fn state(&self) -> Result<String, LabError> {
        Ok(self.status()?["state"].as_str().unwrap_or("absent").to_owned())
    }

    /// Waits until the daemon serves HTTP and returns its `host:port`.
    pub fn http_address(&self) -> Result<String, LabError> {
        wait::until("the HTTP listener", STARTUP_TIMEOUT, || {
            let status = self.status()?;
            let listen = status["http"]["listen"].as_str().unwrap_or_default();
            ensure(!listen.is_empty(), || status["http"].to_string()).map(|()| listen.to_owned())
        })
    }

    /// Opens an HTTP connection with full access, using a key from `outboxd dashboard`.
    pub fn http_with_key(&self) -> Result<HttpClient, LabError> {
        let http = HttpClient::connect(&self.http_address()?)?;
        let address = self.cli(&["dashboard"])?.ok()?;
        let (_, key) = address
            .trim()
            .split_once("#key=")
            .ok_or_else(|| LabError::failed("`outboxd dashboard` did not print a key"))?;
        Ok(http.with_key(key))
    }

    /// Returns the daemon's process.
    pub fn daemon(&mut self) -> Result<&mut Process, LabError> {
        self.process.as_mut().ok_or_else(|| LabError::failed("the daemon was not started"))
    }

    /// Sends the daemon a signal.
    pub fn signal(&mut self, signal: Signal) -> Result<(), LabError> {
        self.daemon()?.signal(signal)
    }

    /// Kills the daemon with SIGKILL.
    pub fn kill(&mut self) -> Result<(), LabError> {
        self.daemon()?.kill().map(drop)
    }

    /// Sends SIGTERM and waits for the daemon to exit.
    pub fn stop(&mut self, timeout: Duration) -> Result<ExitStatus, LabError> {
        self.signal(Signal::TERM)?;
        self.daemon()?.wait(timeout)
    }

    /// Like [`Self::stop`], but fails unless the exit code is 0.
    pub(crate) fn stop_cleanly(&mut self) -> Result<(), LabError> {
        let status = self.stop(Duration::from_secs(30))?;
        ensure(status.success(), || format!("the daemon did not stop cleanly ({status})"))
    }

    /// Returns the daemon's log.
    pub fn log(&self) -> String {
        process::read_output(&self.log_path())
    }

    /// Returns the daemon's user and system CPU time in seconds.
    pub fn cpu_seconds(&mut self) -> Result<f64, LabError> {
        process::cpu_seconds(self.daemon()?.id())
    }

    /// Returns the daemon's current and peak resident memory in bytes.
    pub fn resident_bytes(&mut self) -> Result<(u64, u64), LabError> {
        process::resident_bytes(self.daemon()?.id())
    }

    /// Returns the daemon's descriptors, threads and resident memory.
    pub fn resource_usage(&mut self) -> Result<process::ResourceUsage, LabError> {
        process::resource_usage(self.daemon()?.id())
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("outboxd.log")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workdir::Workdir;

    #[test]
    fn settings_round_trip_through_config_file() {
        let dir = Workdir::new("node").expect("a temporary directory");
        let mut node = Node::new(Path::new("outboxd"), dir.path(), "plant-a", "nats://127.0.0.1:1").expect("a node");
        node.set("relay.lease", "3s").set("relay.backoff.cap", "1s").add_handler("asset.*", "assets", "");
        node.write_config().expect("written");
        let text = std::fs::read_to_string(node.config()).expect("readable");
        let read: toml::Table = text.parse().expect("valid TOML");
        assert_eq!(read["source"].as_str(), Some("plant-a"));
        assert_eq!(read["relay"]["backoff"]["cap"].as_str(), Some("1s"));
        assert_eq!(read["inbox"]["handler"][0]["apply"].as_str(), Some("assets"));
        assert_eq!(read["inbox"]["enabled"].as_bool(), Some(true));
    }

    #[test]
    fn command_returns_exit_code_and_output() {
        let dir = Workdir::new("node").expect("a temporary directory");
        let node = Node::new(Path::new("/bin/echo"), dir.path(), "plant-a", "nats://127.0.0.1:1").expect("a node");
        let output = node.cli(&["status"]).expect("it ran");
        assert_eq!(output.code, Some(0));
        assert!(output.stdout.starts_with("--config ") && output.stdout.ends_with(" status\n"), "{output:?}");
    }
}
