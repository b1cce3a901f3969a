//! Black-box tests of the HTTP API: the examples in the documentation, and Schemathesis against the OpenAPI document.
//!
//! Requires curl, nginx, openssl, and Python with pip to install Schemathesis from PyPI.

mod cloudevents;

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use outboxd_lab::node::Node;
use outboxd_lab::wait;
use outboxd_lab::workdir::Workdir;

use crate::nginx::{NAME, Nginx};

/// Pinned, so that new checks arrive only with a deliberate upgrade.
const SCHEMATHESIS: &str = "schemathesis==4.32.5";

/// Starts a daemon without NATS, so that events stay in the outbox. Returns it with its address and a `produce` token.
fn daemon(dir: &Path) -> (Node, String, String) {
    let (node, address) = daemon_with_token_file(dir, "");
    let token = node.cli(&["token", "shop", "produce"]).and_then(|output| output.ok()).expect("create token");
    (node, address, token.trim().to_owned())
}

fn daemon_with_token_file(dir: &Path, token_file: &str) -> (Node, String) {
    daemon_at(dir, "127.0.0.1:0", token_file)
}

fn daemon_at(dir: &Path, listen: &str, token_file: &str) -> (Node, String) {
    let executable = Path::new(env!("CARGO_BIN_EXE_outboxd"));
    let mut node = Node::new(executable, dir, "plant-a", "nats://127.0.0.1:9").expect("create node");
    node.set("http.listen", listen).set("http.token_file", token_file).set("log.format", "text");
    node.set("http.tokens", "tokens").set("http.hosts", vec!["events.example.com"]);
    node.write_config().expect("write config.toml");
    node.init(&[]).expect("db init");
    node.start().expect("start daemon");
    let address = node.http_address().expect("HTTP address");
    (node, address)
}

/// Returns standard output followed by standard error.
pub(crate) fn combined_output(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat()
}

/// Returns the commands in the page's `console` blocks, each with its expected output.
pub(crate) fn console_commands(page: &str) -> Vec<(String, String)> {
    let mut commands: Vec<(String, String)> = Vec::new();
    let mut heredoc_end: Option<String> = None;
    for block in page.split("```console\n").skip(1) {
        for line in block.split("\n```").next().unwrap_or("").lines() {
            match (line.strip_prefix("$ "), commands.last_mut()) {
                (Some(command), _) => {
                    heredoc_end =
                        command.split_once("<<'").and_then(|(_, rest)| rest.split('\'').next()).map(str::to_owned);
                    commands.push((command.to_owned(), String::new()));
                }
                (None, Some((command, output))) => {
                    let target = if heredoc_end.is_some() { command } else { output };
                    target.push_str(if heredoc_end.is_some() { "\n" } else { "" });
                    target.push_str(line);
                    if heredoc_end.as_deref() == Some(line) {
                        heredoc_end = None;
                    } else if heredoc_end.is_none() {
                        target.push('\n');
                    }
                }
                (None, None) => panic!("a console block starts with output instead of a command: {line}"),
            }
        }
    }
    commands
}

/// Removes generated event IDs, which differ between runs.
fn without_ids(text: &str) -> String {
    const KEY: &str = "\"event_id\":\"0";
    let mut stripped = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(KEY) {
        stripped.push_str(&rest[..at + KEY.len() - 1]);
        rest = rest.get(at + KEY.len() + 35..).expect("an id has 36 characters");
    }
    stripped + rest
}

#[test]
fn http_reference_examples_print_the_documented_output() {
    let dir = Workdir::new("docs").expect("create work directory");
    let (_node, address, token) = daemon(dir.path());
    let pages =
        concat!(include_str!("../../docs/reference/http.md"), include_str!("../../docs/reference/http/writing.md"));
    let commands = console_commands(pages);
    assert!(commands.len() >= 11, "{commands:?}");
    for (command, expected) in commands {
        let command = command.replace("127.0.0.1:8787", &address);
        let mut shell = Command::new("sh");
        shell.args(["-c", &command]).env("TOKEN", &token).current_dir(dir.path()).stdin(Stdio::null());
        let output = shell.output().expect("sh");
        assert!(output.status.success(), "{command}: {}", combined_output(&output));
        let actual = String::from_utf8_lossy(&output.stdout);
        assert_eq!(without_ids(&actual), without_ids(&expected), "{command}: {}", combined_output(&output));
    }
}

#[test]
fn producing_guide_example_posts_an_event() {
    let dir = Workdir::new("docs").expect("create work directory");
    let (_node, address, token) = daemon(dir.path());
    let page = include_str!("../../docs/producing.md");
    let block = page.split("```sh\n").skip(1).find(|block| block.starts_with("curl ")).expect("a block with curl");
    let command = block.split("\n```").next().unwrap_or("").replace("127.0.0.1:8787", &address);
    let output =
        Command::new("sh").args(["-c", &command]).env("TOKEN", &token).stdin(Stdio::null()).output().expect("sh");
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "{\"event_id\":\"evt-0002\",\"result\":\"created\"}\n",
        "{}",
        combined_output(&output)
    );
}

#[test]
fn documented_nginx_config_terminates_tls_for_the_unix_socket() {
    let dir = Workdir::new("proxy").expect("create work directory");
    let path_of = |name: &str| dir.path().join(name).display().to_string();
    let socket = path_of("http.sock");
    let (node, listen) = daemon_at(dir.path(), &format!("unix:{socket}"), "");
    assert_eq!(listen, format!("unix:{socket}"));
    let token = node.cli(&["token", "shop", "produce"]).and_then(|output| output.ok()).expect("create token");

    let nginx = Nginx::start(dir.path(), &socket);
    let Nginx { port, certificate, .. } = &nginx;

    let address = format!("{NAME}:{port}");
    let curl = |arguments: &[&str], path: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-w", "%{http_code}", "--cacert", certificate, "--resolve", &format!("{address}:127.0.0.1")]);
        let output = curl.args(arguments).arg(format!("https://{address}{path}")).stdin(Stdio::null()).output();
        combined_output(&output.expect("curl"))
    };
    let alive = || match curl(&[], "/livez") {
        response if response.ends_with("200") => Ok(()),
        response => Err(response),
    };
    wait::until("served by nginx", Duration::from_secs(20), alive).unwrap_or_else(|timeout| panic!("{timeout}"));
    assert!(curl(&[], "/v1/status").ends_with("401"), "a proxied request needs a token");

    // The body exceeds nginx's default size limit, and the `Origin` is that of a page served through the proxy.
    let event = |n: usize| {
        let name = "x".repeat(600_000);
        format!(
            "{{\"event_id\":\"e{n}\",\"event_type\":\"t.x\",\"schema_version\":1,\"aggregate_type\":\"t\",\"aggregate_id\":\"a\",\
             \"aggregate_version\":{n},\"occurred_at\":\"2026-12-01T12:00:00Z\",\"data\":{{\"name\":\"{name}\"}}}}"
        )
    };
    std::fs::write(path_of("events"), format!("[{},{}]", event(1), event(2))).expect("write file");
    let bearer = format!("Authorization: Bearer {}", token.trim());
    let body = format!("@{}", path_of("events"));
    let origin = format!("Origin: https://{NAME}");
    let headers = ["-H", &bearer, "-H", &origin, "-H", "Content-Type: application/json", "--data-binary", &body];
    let response = curl(&headers, "/v1/events");
    assert!(response.ends_with("201"), "{response}");
}

#[test]
fn schemathesis_finds_no_deviation_from_the_openapi_document() {
    let program = super::examples::python_with("schemathesis", &[SCHEMATHESIS]).join("schemathesis");
    let dir = Workdir::new("schema").expect("create work directory");
    let token = dir.path().join("token");
    std::fs::write(&token, "s3cret").expect("create token");
    let (mut node, address) = daemon_with_token_file(dir.path(), &token.display().to_string());
    let url = format!("http://{address}/v1/openapi.json");
    let mut command = Command::new(program);
    command.args([
        "--config-file",
        concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/schemathesis.toml"),
        "run",
        &url,
    ]);
    command.env("SCHEMATHESIS_HOOKS", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/schemathesis_hooks.py"));
    command.args(["--url", &format!("http://{address}"), "--seed", "1", "--no-color"]);
    command.args(["--header", "Authorization: Bearer s3cret"]);
    let output = command.current_dir(dir.path()).stdin(Stdio::null()).output().expect("schemathesis");
    assert!(output.status.success(), "{}", combined_output(&output));
    let report = combined_output(&output);
    let document = Command::new("curl").args(["--silent", "--fail", &url]).output().expect("curl");
    let document: serde_json::Value = serde_json::from_slice(&document.stdout).expect("the OpenAPI document");
    let paths = document["paths"].as_object().expect("paths").values();
    let members = paths.flat_map(|path| path.as_object().expect("a path item").keys());
    let operations = members.filter(|name| *name != "parameters").count();
    // Schemathesis skips the route of the document itself.
    assert!(report.contains(&format!("Tested: {}\n", operations - 1)), "every route was tested: {report}");
    let end = node.stop(std::time::Duration::from_secs(20)).expect("stop daemon");
    assert!(end.success(), "{}", node.log());
}
