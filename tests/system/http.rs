//! The interface of HTTP from outside: what the page about it tells to type, and schemathesis against its description.
//! Needs curl, nginx, openssl, and Python with pip for schemathesis from PyPI.

mod cloudevents;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use outboxd_lab::server::unused_port;
use outboxd_lab::wait;
use outboxd_lab::workdir::Workdir;
use rustix::process::Signal;

/// Pinned, so that a new check is met on purpose.
const SCHEMATHESIS: &str = "schemathesis==4.32.5";

/// A daemon without NATS: what it takes it keeps. With a token for a producer.
fn daemon(folder: &Path) -> (Node, String, String) {
    let (node, address) = daemon_with(folder, "");
    let token = node.cli(&["token", "shop", "produce"]).and_then(|answer| answer.ok()).expect("a token");
    (node, address, token.trim().to_owned())
}

fn daemon_with(folder: &Path, token_file: &str) -> (Node, String) {
    daemon_at(folder, "127.0.0.1:0", token_file)
}

fn daemon_at(folder: &Path, listen: &str, token_file: &str) -> (Node, String) {
    let executable = Path::new(env!("CARGO_BIN_EXE_outboxd"));
    let mut node = Node::new(executable, folder, "plant-a", "nats://127.0.0.1:9").expect("a node");
    node.set("http.listen", listen).set("http.token_file", token_file).set("log.format", "text");
    node.set("http.tokens", "tokens").set("http.hosts", vec!["events.example.com"]);
    node.write_config().expect("config.toml");
    node.init(&[]).expect("db init");
    node.start().expect("up");
    let address = node.http_address().expect("served");
    (node, address)
}

pub(crate) fn said(output: &Output) -> String {
    [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat()
}

/// The commands of the `console` blocks, each with the output that stands below it.
pub(crate) fn commands(page: &str) -> Vec<(String, String)> {
    let mut found: Vec<(String, String)> = Vec::new();
    let mut here: Option<String> = None;
    for block in page.split("```console\n").skip(1) {
        for line in block.split("\n```").next().unwrap_or("").lines() {
            match (line.strip_prefix("$ "), found.last_mut()) {
                (Some(command), _) => {
                    here = command.split_once("<<'").and_then(|(_, rest)| rest.split('\'').next()).map(str::to_owned);
                    found.push((command.to_owned(), String::new()));
                }
                (None, Some((command, output))) => {
                    let into = if here.is_some() { command } else { output };
                    into.push_str(if here.is_some() { "\n" } else { "" });
                    into.push_str(line);
                    if here.as_deref() == Some(line) {
                        here = None;
                    } else if here.is_none() {
                        into.push('\n');
                    }
                }
                (None, None) => panic!("a block begins with an output: {line}"),
            }
        }
    }
    found
}

/// Ids that we make differ from run to run.
fn without_ids(text: &str) -> String {
    const KEY: &str = "\"event_id\":\"0";
    let mut whole = String::new();
    let mut rest = text;
    while let Some(at) = rest.find(KEY) {
        whole.push_str(&rest[..at + KEY.len() - 1]);
        rest = rest.get(at + KEY.len() + 35..).expect("an id has 36 characters");
    }
    whole + rest
}

#[test]
fn what_the_page_about_http_tells_to_type_answers_as_it_says() {
    let dir = Workdir::new("docs").expect("a folder");
    let (_node, address, token) = daemon(dir.path());
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/http.md"))
        .expect("docs/reference/http.md");
    let commands = commands(&page);
    assert!(commands.len() >= 11, "{commands:?}");
    for (command, wanted) in commands {
        let command = command.replace("127.0.0.1:8787", &address);
        let mut shell = Command::new("sh");
        shell.args(["-c", &command]).env("TOKEN", &token).current_dir(dir.path()).stdin(Stdio::null());
        let done = shell.output().expect("sh");
        assert!(done.status.success(), "{command}: {}", said(&done));
        let given = String::from_utf8_lossy(&done.stdout);
        assert_eq!(without_ids(&given), without_ids(&wanted), "{command}: {}", said(&done));
    }
}

#[test]
fn the_readme_posts_an_event() {
    let dir = Workdir::new("docs").expect("a folder");
    let (_node, address, token) = daemon(dir.path());
    let readme = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/README.md")).expect("README.md");
    let block = readme.split("```sh\n").skip(1).find(|block| block.starts_with("curl ")).expect("a block with curl");
    let command = block.split("\n```").next().unwrap_or("").replace("127.0.0.1:8787", &address);
    let done =
        Command::new("sh").args(["-c", &command]).env("TOKEN", &token).stdin(Stdio::null()).output().expect("sh");
    assert_eq!(
        String::from_utf8_lossy(&done.stdout),
        "{\"event_id\":\"evt-0002\",\"result\":\"created\"}\n",
        "{}",
        said(&done)
    );
}

/// Its master ends the workers, also after a test that failed.
struct Nginx(Process);

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.0.signal(Signal::TERM).and_then(|()| self.0.wait(Duration::from_secs(10)));
    }
}

#[test]
fn nginx_as_the_page_has_it_does_tls_for_the_unix_socket() {
    const NAME: &str = "events.example.com";
    let dir = Workdir::new("proxy").expect("a folder");
    // the workers of nginx are another user
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o711)).expect("a mode");
    let at = |name: &str| dir.path().join(name).display().to_string();
    let (socket, certificate, key) = (at("http.sock"), at("events.crt"), at("events.key"));
    let (node, shown) = daemon_at(dir.path(), &format!("unix:{socket}"), "");
    assert_eq!(shown, format!("unix:{socket}"));
    let token = node.cli(&["token", "shop", "produce"]).and_then(|answer| answer.ok()).expect("a token");

    let names = [format!("/CN={NAME}"), format!("subjectAltName=DNS:{NAME}")];
    let mut openssl = Command::new("openssl");
    openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]);
    openssl.args(["-subj", &names[0], "-addext", &names[1], "-out", &certificate, "-keyout", &key]);
    let made = openssl.stdin(Stdio::null()).output().expect("openssl");
    assert!(made.status.success(), "{}", said(&made));

    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/http.md"))
        .expect("docs/reference/http.md");
    let server =
        page.split("```nginx\n").nth(1).and_then(|rest| rest.split("\n```").next()).expect("a block for nginx");
    let port = unused_port().expect("a port");
    let mut server = server.to_owned();
    for (written, here) in [
        ("listen 443", format!("listen 127.0.0.1:{port}")),
        ("/run/outboxd/http.sock", socket.clone()),
        ("/etc/nginx/events.crt", certificate.clone()),
        ("/etc/nginx/events.key", key),
    ] {
        assert!(server.contains(written), "{written}");
        server = server.replace(written, &here);
    }
    let folders: String = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {};", at(kind)))
        .concat();
    let whole = format!(
        "daemon off; pid {}; error_log stderr; events {{}} http {{ access_log off; {folders} {server} }}",
        at("nginx.pid")
    );
    std::fs::write(at("nginx.conf"), whole).expect("written");
    let nginx = Process::spawn(Command::new("nginx").args(["-c", &at("nginx.conf")]), "nginx").expect("nginx");
    let _nginx = Nginx(nginx);

    let address = format!("{NAME}:{port}");
    let curl = |arguments: &[&str], path: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-w", "%{http_code}", "--cacert", &certificate, "--resolve", &format!("{address}:127.0.0.1")]);
        let done = curl.args(arguments).arg(format!("https://{address}{path}")).stdin(Stdio::null()).output();
        said(&done.expect("curl"))
    };
    let alive = || match curl(&[], "/livez") {
        answer if answer.ends_with("200") => Ok(()),
        answer => Err(answer),
    };
    wait::until("served by nginx", Duration::from_secs(20), alive).unwrap_or_else(|late| panic!("{late}"));
    assert!(curl(&[], "/v1/status").ends_with("401"), "behind a proxy is anybody");

    // more than nginx takes by itself, as a page of that name would send it
    let event = |n: usize| {
        let name = "x".repeat(600_000);
        format!(
            "{{\"event_id\":\"e{n}\",\"event_type\":\"t.x\",\"schema_version\":1,\"aggregate_type\":\"t\",\"aggregate_id\":\"a\",\
             \"aggregate_version\":{n},\"occurred_at\":\"2026-12-01T12:00:00Z\",\"data\":{{\"name\":\"{name}\"}}}}"
        )
    };
    std::fs::write(at("events"), format!("[{},{}]", event(1), event(2))).expect("written");
    let bearer = format!("Authorization: Bearer {}", token.trim());
    let (body, origin) = (format!("@{}", at("events")), format!("Origin: https://{NAME}"));
    let headers = ["-H", &bearer, "-H", &origin, "-H", "Content-Type: application/json", "--data-binary", &body];
    let answer = curl(&headers, "/v1/events");
    assert!(answer.ends_with("201"), "{answer}");
}

#[test]
fn schemathesis_finds_nothing_that_the_description_does_not_say() {
    let program = super::examples::python_with("schemathesis", &[SCHEMATHESIS]).join("schemathesis");
    let dir = Workdir::new("schema").expect("a folder");
    let token = dir.path().join("token");
    std::fs::write(&token, "s3cret").expect("a token");
    let (mut node, address) = daemon_with(dir.path(), &token.display().to_string());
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
    let done = command.current_dir(dir.path()).stdin(Stdio::null()).output().expect("schemathesis");
    assert!(done.status.success(), "{}", said(&done));
    let tested = said(&done);
    // the description itself is not called
    assert!(tested.contains("Tested: 18"), "every route was tested: {tested}");
    let end = node.stop(std::time::Duration::from_secs(20)).expect("it ends");
    assert!(end.success(), "{}", node.log());
}
