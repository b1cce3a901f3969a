//! Keeps a test independent of the caller's environment, and of the other tests in its process.

use std::ffi::OsStr;
use std::process::{Command, Stdio};

/// The prefixes of the variables that configure outboxd.
const REMOVED_PREFIXES: [&str; 3] = ["OUTBOXD_", "OTEL_", "WATCHDOG_"];

/// The variables by which a service manager, `sudo` or a terminal changes what outboxd does.
const REMOVED_NAMES: [&str; 7] =
    ["NOTIFY_SOCKET", "JOURNAL_STREAM", "MAINPID", "SUDO_USER", "CLICOLOR_FORCE", "COLUMNS", "NO_COLOR"];

/// The variable and the value that keep outboxd from remembering outboxes in the user's state directory.
pub const NO_STATE_DIRECTORY: (&str, &str) = ("XDG_STATE_HOME", "/dev/null");

/// Set in the child process of [`in_own_process`].
const CHILD_MARKER: &str = "LAB_TEST_HAS_OWN_PROCESS";

/// Builds a command for outboxd, or for a program that starts outboxd.
///
/// The command inherits no settings and no standard input, has no state directory, and reaches loopback addresses
/// without a proxy.
pub fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.stdin(Stdio::null());
    for (name, _) in std::env::vars_os() {
        if is_removed(&name.to_string_lossy()) {
            command.env_remove(name);
        }
    }
    command.env(NO_STATE_DIRECTORY.0, NO_STATE_DIRECTORY.1);
    // The proxy itself stays, because pip may need it to download nats-server.
    let exempt_hosts = proxy_exemptions();
    command.env("NO_PROXY", &exempt_hosts);
    command.env("no_proxy", &exempt_hosts);
    command
}

fn is_removed(name: &str) -> bool {
    // The demo and the benchmarks use the same nats-server as the tests.
    if name == "OUTBOXD_NATS_SERVER" {
        return false;
    }
    REMOVED_NAMES.contains(&name) || REMOVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Returns the caller's `no_proxy` list, extended by the loopback addresses.
fn proxy_exemptions() -> String {
    const LOOPBACK: &str = "localhost,127.0.0.1,::1";
    let inherited = std::env::var("no_proxy").or_else(|_| std::env::var("NO_PROXY"));
    match inherited.as_deref() {
        Ok("") | Err(_) => LOOPBACK.to_owned(),
        Ok(hosts) => format!("{hosts},{LOOPBACK}"),
    }
}

/// Runs the body of the current test in a new process, after the shell commands in `setup`.
///
/// Use this for a test that reads or changes process-wide state, such as a signal handler. Panics if the test fails.
pub fn in_own_process(setup: &str, body: impl FnOnce()) {
    if std::env::var_os(CHILD_MARKER).is_some() {
        body();
        return;
    }
    let thread = std::thread::current();
    let test = thread.name().expect("libtest names each thread after its test");
    let executable = std::env::current_exe().expect("the test executable has a path");
    let script = format!("{setup}\nexec \"$@\"");
    let mut shell = Command::new("/bin/sh");
    shell.args(["-ec", &script, "sh"]).arg(executable).args(["--include-ignored", "--exact", test]);
    shell.env(CHILD_MARKER, "1");
    let output = shell.output().expect("the shell starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    // The indentation sets the child's report apart from the report of this process.
    let report = format!("{stdout}{stderr}").replace('\n', "\n  ");
    assert!(stdout.contains(" 1 passed"), "{test} did not pass in its own process ({}):{report}", output.status);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_inherits_no_settings_and_exempts_loopback_from_the_proxy() {
        let setup = "export OUTBOXD_SOURCE=a SUDO_USER=b OUTBOXD_NATS_SERVER=kept no_proxy=index.example";
        in_own_process(setup, || {
            let script = "echo $OUTBOXD_SOURCE $SUDO_USER $OUTBOXD_NATS_SERVER $NO_PROXY";
            let output = isolated_command("/bin/sh").args(["-c", script]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), "kept index.example,localhost,127.0.0.1,::1\n");
        });
    }

    #[test]
    fn failure_in_the_child_process_fails_the_test() {
        let run = || in_own_process("", || panic!("the child's message"));
        if std::env::var_os(CHILD_MARKER).is_some() {
            run();
        }
        let panic = std::panic::catch_unwind(run).unwrap_err();
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(message.contains("the child's message"), "{message}");
    }
}
