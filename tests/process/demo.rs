//! Tests of `outboxd demo`.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::process::Process;
use outboxd_lab::workdir::Workdir;

use super::support::{eventually, executable, s};

/// Returns the command lines of all processes that mention `dir`.
fn processes_using(dir: &Path) -> Vec<String> {
    let name = dir.display().to_string();
    let entries = std::fs::read_dir("/proc").expect("list /proc").flatten();
    let lines = entries.filter_map(|e| std::fs::read_to_string(e.path().join("cmdline")).ok());
    lines.filter(|l| l.contains(&name)).map(|l| l.replace('\0', " ")).collect()
}

#[test]
fn demo_completes_and_passes_its_checks() {
    let dir = Workdir::new("demo-test").expect("create temp dir");
    let out = dir.path().join("out");
    let file = File::create(&out).expect("create file");
    let mut command = isolated_command(executable());
    command.args(["demo", "--fast"]).stdin(Stdio::null()).stderr(file.try_clone().expect("clone file")).stdout(file);
    // Keep the demo's files in our directory, so that they are removed even if it is killed.
    command.env("TMPDIR", dir.path());
    let status = Process::spawn(&mut command, "outboxd demo").expect("spawn").wait(s(110));
    let output = String::from_utf8_lossy(&std::fs::read(&out).expect("read output")).into_owned();
    let status = status.unwrap_or_else(|error| panic!("{error}\n{output}"));
    assert!(status.success(), "{status}\n{output}");
    let stream = ["committed", "applied once", "lost", "out of order", "applied twice", "duplicates stopped"];
    for label in stream.into_iter().chain(["delivered to the webhook", "valid signatures"]) {
        assert!(output.contains(label), "the summary does not contain {label:?}\n{output}");
    }
    assert!(!output.contains('\x1b'), "colored output without a terminal\n{output}");
    let remaining: Vec<_> =
        std::fs::read_dir(dir.path()).expect("list directory").flatten().map(|e| e.file_name()).collect();
    assert_eq!(remaining, ["out"], "the demo left files behind");
}

#[test]
fn killed_demo_leaves_no_processes() {
    let dir = Workdir::new("demo-killed").expect("create temp dir");
    let mut command = isolated_command(executable());
    command.args(["demo", "--fast"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.env("TMPDIR", dir.path());
    let mut demo = Process::spawn(&mut command, "outboxd demo").expect("spawn");
    eventually("a nats-server and a daemon", s(60), || {
        let found = processes_using(dir.path());
        let is_running = |what: &str| found.iter().any(|line| line.contains(what));
        if is_running("nats-server.conf") && is_running("config.toml run") { Ok(()) } else { Err(format!("{found:?}")) }
    });
    demo.kill().expect("kill");
    eventually("all processes to exit", s(20), || match processes_using(dir.path()) {
        remaining if remaining.is_empty() => Ok(()),
        remaining => Err(format!("{remaining:?}")),
    });
}

#[test]
fn interrupted_demo_cleans_up() {
    let dir = Workdir::new("demo-interrupted").expect("create temp dir");
    let mut command = isolated_command(executable());
    command.args(["demo"]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.env("TMPDIR", dir.path());
    let mut demo = Process::spawn(&mut command, "outboxd demo").expect("spawn");
    eventually("a nats-server", s(60), || {
        let found = processes_using(dir.path());
        if found.iter().any(|line| line.contains("nats-server.conf")) { Ok(()) } else { Err(format!("{found:?}")) }
    });
    demo.signal(rustix::process::Signal::INT).expect("send signal");
    let status = demo.wait(s(30)).expect("wait for exit");
    assert_eq!(status.code(), Some(1));
    assert!(processes_using(dir.path()).is_empty());
    assert_eq!(std::fs::read_dir(dir.path()).expect("list directory").count(), 0, "the demo left files behind");
}
