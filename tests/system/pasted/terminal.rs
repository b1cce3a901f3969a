//! A reader's shell. It has a network of its own, so that the ports on a page are free and reach nothing else.

use std::io::{PipeWriter, Write};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::process::Process;
use outboxd_lab::server_binary;
use outboxd_lab::workdir::Workdir;
use rustix::process::{Pid, Signal, getpgid, kill_process_group};

use crate::network_namespace::NetworkNamespace;
use crate::support::{eventually, executable, s};

/// The commands that start a daemon, and what each prints when it is ready.
const DAEMONS: [(&str, &str); 2] = [("outboxd run ", "outboxd started"), ("outboxd dev ", "waiting for events;")];

pub(super) struct Terminal {
    shell: Process,
    input: PipeWriter,
    /// Everything that was pasted so far.
    history: Vec<String>,
    dir: Workdir,
    _network: NetworkNamespace,
}

impl Terminal {
    /// Opens a shell in a directory that has a clone's `config.toml`, and the programs where `cargo demo` leaves them.
    pub(super) fn in_clone() -> Self {
        let dir = Workdir::new("pasted").unwrap();
        let clone = dir.path().join("clone");
        std::fs::create_dir_all(clone.join("target")).unwrap();
        std::fs::write(clone.join("config.toml"), include_str!("../../../config.toml")).unwrap();
        for (name, program) in [("target/debug", executable()), ("target/lab", server_binary::nats_server().unwrap())] {
            symlink(program.parent().unwrap(), clone.join(name)).unwrap();
        }
        Self::open(dir, &clone)
    }

    /// Opens a shell in an empty directory, with outboxd and nats-server on the `PATH`.
    pub(super) fn with_installed_programs() -> Self {
        let mut terminal = Self::in_clone();
        terminal.run("PATH=$PWD/target/debug:$PWD/target/lab:$PATH; mkdir ../empty; cd ../empty");
        terminal
    }

    fn open(dir: Workdir, current: &Path) -> Self {
        let network = NetworkNamespace::enter();
        let (reader, input) = std::io::pipe().unwrap();
        let screen = std::fs::File::options().create(true).append(true).open(dir.path().join("screen")).unwrap();
        let mut command = isolated_command("bash");
        command.current_dir(current).env("TMPDIR", dir.path());
        command.stdin(reader).stdout(screen.try_clone().unwrap()).stderr(screen);
        let shell = Process::spawn(&mut command, "bash").unwrap();
        Self { shell, input, history: Vec::new(), dir, _network: network }
    }

    /// Pastes each `sh` and `console` block at once, and waits only where the paragraph before the block says so.
    pub(super) fn follow(&mut self, page: &str) {
        let parts = Vec::from_iter(page.split("```"));
        for [prose, block] in parts.as_chunks().0 {
            let paragraph = prose.trim_end().rsplit("\n\n").next().unwrap();
            let (script, promised) = match block.split_once('\n').unwrap() {
                ("sh", script) => (script.to_owned(), String::new()),
                ("console", transcript) => split_transcript(transcript),
                _ => continue,
            };
            if paragraph.starts_with("When ") {
                self.await_daemons();
            }
            if paragraph.contains("Once ") {
                self.repeat(&script, &promised);
            } else {
                self.run(&script);
                self.await_screen(&promised, |screen| screen.contains(&promised));
            }
        }
        self.await_daemons();
        let screen = self.screen();
        assert!(!screen.contains("ERROR") && !screen.contains("cannot listen"), "{screen}");
    }

    /// Pastes commands that must all succeed, and returns their standard output.
    pub(super) fn run(&mut self, script: &str) -> String {
        self.paste(script).unwrap_or_else(|failed| panic!("failed: {failed}\n{}", self.screen()))
    }

    /// Pastes commands until they succeed and print `promised`.
    pub(super) fn repeat(&mut self, script: &str, promised: &str) {
        eventually(script, s(60), || match self.paste(script) {
            Ok(output) if output.contains(promised) => Ok(()),
            _ => Err(self.screen()),
        });
    }

    /// Returns the standard output, or the commands that have failed.
    fn paste(&mut self, script: &str) -> Result<String, String> {
        let [output, failed, done] = ["output", "failed", "done"].map(|name| self.file(name, self.history.len()));
        self.history.push(script.into());
        writeln!(self.input, "trap 'echo \"$BASH_COMMAND\" >> {failed:?}' ERR; exec >> {output:?}").unwrap();
        writeln!(self.input, "{script}\n: > {done:?}").unwrap();
        self.await_screen(script, |_| done.exists());
        if failed.exists() { Err(read(&failed)) } else { Ok(read(&output)) }
    }

    fn await_daemons(&self) {
        for (command, ready) in DAEMONS {
            let started = self.history.concat().matches(command).count();
            self.await_screen(ready, |screen| screen.matches(ready).count() >= started);
        }
    }

    fn await_screen(&self, what: &str, condition: impl Fn(&str) -> bool) {
        eventually(what, s(120), || match self.screen() {
            screen if condition(&screen) => Ok(()),
            screen => Err(screen),
        });
    }

    /// Returns the standard output of all commands and jobs, and then their standard error.
    fn screen(&self) -> String {
        let outputs = (0..self.history.len()).map(|number| self.file("output", number));
        outputs.chain([self.dir.path().join("screen")]).map(|file| read(&file)).collect()
    }

    fn file(&self, name: &str, number: usize) -> PathBuf {
        self.dir.path().join(format!("{name}-{number}"))
    }
}

impl Drop for Terminal {
    /// Kills the shell's own process group, which has its jobs.
    fn drop(&mut self) {
        if let Ok(group) = getpgid(Pid::from_raw(self.shell.id().cast_signed())) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

fn read(file: &Path) -> String {
    std::fs::read_to_string(file).unwrap_or_default()
}

/// Returns the commands of a `console` block, and the output that it shows.
fn split_transcript(transcript: &str) -> (String, String) {
    let commands = Vec::from_iter(transcript.lines().filter_map(|line| line.strip_prefix("$ ")));
    let output = Vec::from_iter(transcript.lines().filter(|line| !line.starts_with("$ ")));
    (commands.join("\n"), output.join("\n"))
}
