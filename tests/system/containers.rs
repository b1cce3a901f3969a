//! The images, compose.yml and pod.yaml as users have them, built around the executable under test and run by podman.
//! Needs podman, runc, catatonit, podman-compose and mmdebstrap. Public images have a stand-in of the same name, in a store of
//! the test.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Instant;

use outboxd_lab::http::HttpClient;
use outboxd_lab::nats_client::Client;
use outboxd_lab::process::write_script;
use outboxd_lab::server_binary;

use super::examples::packages;
use super::http::said;
use super::support::{eventually, executable, s};

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// The base image, and that of the application.
const BASES: [&str; 2] = ["docker.io/library/debian:bookworm-slim", "docker.io/library/python:3-slim"];
const NATS: &str = "docker.io/library/nats:2";
const RUST: &str = "docker.io/library/rust:1-bookworm";
const IMAGE: &str = "localhost/outboxd";

/// The `cargo` of the stand-in for the Rust image. It checks the build context and installs the executable under test.
const CARGO: &str = r#"#!/usr/bin/python3
import os, shutil, sys
assert sys.argv[1:-1] == ["install", "--locked", "--path", ".", "--root"], sys.argv
for needed in ["Cargo.lock", ".cargo/config.toml", "src/main.rs", "core/src", "lab/nats.txt", "docs/reference/codes.md"]:
    assert os.path.exists(needed), needed
assert not os.path.exists("target")
os.makedirs(sys.argv[-1] + "/bin", exist_ok=True)
shutil.copy("/outboxd", sys.argv[-1] + "/bin")
"#;

/// Debian's packages in them.
const PACKAGES: &str = "libc6,libgcc-s1,coreutils,python3";

/// An engine with images, containers and networks of its own.
struct Engine {
    folder: tempfile::TempDir,
}

impl Engine {
    fn new() -> Self {
        let engine = Self { folder: tempfile::tempdir().unwrap() };
        let path = engine.folder.path();
        let at = |name: &str| path.join(name).display().to_string();
        // what a container may open is what the machine of the tests may give
        let limits = "default_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]";
        let networks = format!("network_config_dir = \"{}\"", at("networks"));
        // crun, podman's first choice, starts nothing where the kernel has the older control groups
        let runtime = "[engine]\nruntime = \"runc\"";
        let settings = format!("{runtime}\n[containers]\n{limits}\n[network]\n{networks}\n");
        fs::write(path.join("containers.conf"), settings).unwrap();
        let store = format!("driver = \"overlay\"\ngraphroot = \"{}\"\nrunroot = \"{}\"", at("store"), at("run"));
        fs::write(path.join("storage.conf"), format!("[storage]\n{store}\n")).unwrap();

        let base = packages("containers", PACKAGES, |home| {
            let merged = "for d in bin lib sbin; do mkdir -p \"$1/usr/$d\"; ln -s usr/$d \"$1/$d\"; done; \
                          mkdir \"$1/usr/lib64\"; ln -s usr/lib64 \"$1/lib64\"";
            let mut make = Command::new("mmdebstrap");
            make.args(["--quiet", "--variant=extract", &format!("--include={PACKAGES}")]);
            make.arg(format!("--setup-hook={merged}")).arg("bookworm").arg(home.join("base.tar"));
            succeeds(&mut make);
        });
        engine.podman(&["import", "--quiet", &base.join("base.tar").display().to_string(), BASES[0]]);
        engine.podman(&["tag", BASES[0], BASES[1]]);
        engine
    }

    /// Adds the stand-ins that a build from source and a NATS container need.
    fn add_rust_and_nats(&self) {
        let context = self.folder.path().join("stand-ins");
        fs::create_dir_all(context.join("rust/usr/bin")).unwrap();
        fs::create_dir_all(context.join("rust/etc/ssl/certs")).unwrap();
        fs::write(context.join("rust/etc/ssl/certs/ca-certificates.crt"), "").unwrap();
        write_script(&context.join("rust/usr/bin/cargo"), CARGO).unwrap();
        succeeds(Command::new("strip").arg("-o").arg(context.join("rust/outboxd")).arg(executable()));
        fs::copy(server_binary::nats_server().unwrap(), context.join("nats-server")).unwrap();
        let rust = format!("FROM {}\nCOPY rust /\n", BASES[0]);
        let nats = "FROM scratch\nCOPY nats-server /nats-server\nENTRYPOINT [\"/nats-server\"]\n";
        for (image, steps) in [(RUST, rust.as_str()), (NATS, nats)] {
            fs::write(context.join("Containerfile"), steps).unwrap();
            self.podman(&["build", "--quiet", "--tag", image, &context.display().to_string()]);
        }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        for (name, file) in [("CONTAINERS_CONF", "containers.conf"), ("CONTAINERS_STORAGE_CONF", "storage.conf")] {
            command.env(name, self.folder.path().join(file));
        }
        command
    }

    fn podman(&self, arguments: &[&str]) -> String {
        succeeds(self.command("podman").args(arguments))
    }

    /// Runs a container to its end: its exit code, and what it said.
    fn run(&self, arguments: &[&str]) -> (String, String) {
        // not attached: podman would wait for a process that it left behind to be reaped, which takes 20 s in some machines
        let id = self.podman(&[&["run", "--detach", "--network", "none"], arguments].concat());
        let id = id.lines().last().unwrap_or_default().to_owned();
        let code = self.ended(&id);
        let said = said(&self.command("podman").args(["logs", &id]).output().unwrap());
        (code, said)
    }

    /// Waits for the end of a container; its exit code.
    fn ended(&self, container: &str) -> String {
        let state = ["inspect", container, "--format", "{{.State.Status}} {{.State.ExitCode}}"];
        eventually("it ends", s(30), || {
            let state = self.podman(&state);
            state.trim().strip_prefix("exited ").map(str::to_owned).ok_or(state)
        })
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        let _ = self.command("podman").args(["pod", "rm", "--all", "--force", "--time", "0"]).output();
        let _ = self.command("podman").args(["rm", "--all", "--force", "--time", "0"]).output();
        let _ = self.command("podman").args(["network", "prune", "--force"]).output();
    }
}

/// What it wrote to its output.
fn succeeds(command: &mut Command) -> String {
    let done: Output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(done.status.success(), "{command:?}: {}", said(&done));
    String::from_utf8_lossy(&done.stdout).into_owned()
}

/// A container of compose.yml, by its service.
fn container(service: &str) -> String {
    format!("outboxd-test-{}_{service}_1", std::process::id())
}

#[test]
fn compose_brings_up_an_application_whose_orders_reach_the_stream_and_a_stop_drains() {
    let engine = Engine::new();
    let folder = engine.folder.path();
    engine.add_rust_and_nats();

    // on a free port: others run beside this test
    let file = fs::read_to_string(Path::new(REPOSITORY).join("compose.yml")).unwrap();
    assert!(file.contains("\"127.0.0.1:8787:8787\""), "the page is for this machine alone");
    let file =
        file.replace("127.0.0.1:8787:8787", "127.0.0.1::8787").replace("context: .", &format!("context: {REPOSITORY}"));
    fs::write(folder.join("compose.yml"), file).unwrap();
    std::os::unix::fs::symlink(Path::new(REPOSITORY).join("examples"), folder.join("examples")).unwrap();
    let project = format!("outboxd-test-{}", std::process::id());
    let compose = |arguments: &[&str]| {
        let mut command = engine.command("podman-compose");
        succeeds(command.args(["--project-name", &project]).args(arguments).current_dir(folder))
    };
    compose(&["up", "--build", "--detach"]);

    let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = engine.podman(&["inspect", &container("nats"), "--format", address]);
    let logs = |service: &str| said(&engine.command("podman").args(["logs", &container(service)]).output().unwrap());
    let order = eventually("an order", s(30), || {
        let said = logs("shop");
        said.lines().find_map(|line| line.strip_prefix("committed: ").map(str::to_owned)).ok_or(said)
    });
    let client = Client::connect(&format!("nats://{}:4222", address.trim())).unwrap();
    let subject = format!("events.order.{order}.placed");
    eventually("its event in the stream", s(30), || match client.messages("EVENTS") {
        Ok(stored) if stored.iter().any(|message| message.subject == subject) => Ok(()),
        Ok(stored) => Err(format!("{} others; {}", stored.len(), logs("outboxd"))),
        Err(error) => Err(error.to_string()),
    });

    let page = engine.podman(&["port", &container("outboxd"), "8787"]);
    let ask = |method, path| HttpClient::connect(page.trim()).unwrap().send(method, path, &[], b"").unwrap().status;
    assert_eq!((ask("GET", "/"), ask("GET", "/v1/status"), ask("POST", "/v1/events")), (200, 401, 401));
    let token = engine.podman(&["exec", &container("outboxd"), "outboxd", "token", "grafana", "read"]);
    let mut http = HttpClient::connect(page.trim()).unwrap().with_key(token.trim());
    assert_eq!(http.send("GET", "/v1/status", &[], b"").unwrap().status, 200);
    let probe = ["exec", &container("outboxd"), "outboxd", "status", "--check"];
    assert_eq!(engine.podman(&probe), "running; connected to NATS\n");

    let dashboard = engine.podman(&["exec", &container("outboxd"), "outboxd", "dashboard"]);
    assert!(dashboard.starts_with("http://127.0.0.1:8787/#key="), "{dashboard}");

    let begun = Instant::now();
    engine.podman(&["stop", &container("outboxd")]);
    assert_eq!(engine.ended(&container("outboxd")), "0", "{}", logs("outboxd"));
    assert!(begun.elapsed() < s(8), "{:?}", begun.elapsed());
    compose(&["down"]);
}

#[test]
fn the_documented_commands_build_a_pod_that_publishes_its_orders() {
    let engine = Engine::new();
    engine.add_rust_and_nats();
    let page = include_str!("../../docs/containers.md");
    for line in page.lines().filter_map(|line| line.strip_prefix("podman ")) {
        // The pod needs only its loopback interface, and no build step needs a network here.
        succeeds(engine.command("podman").args(line.split(' ')).args(["--network", "none"]).current_dir(REPOSITORY));
    }
    eventually("a published order", s(60), || {
        let events = engine.podman(&["exec", "shop-outboxd", "outboxd", "events", "list", "--status", "published"]);
        if events.contains("order.placed") { Ok(()) } else { Err(events) }
    });
}

#[test]
fn what_is_wrong_with_a_volume_is_said_with_the_way_out() {
    let engine = Engine::new();
    let mut build = engine.command(&format!("{REPOSITORY}/packaging/image/build"));
    // one commit instead of one a step
    succeeds(build.arg(executable()).arg(IMAGE).env("BUILDAH_LAYERS", "false"));
    let folder = engine.folder.path().join("data");
    fs::create_dir(&folder).unwrap();
    let (whole, database) = (format!("{}:/data", folder.display()), folder.join("app.db"));
    let alone = format!("{}:/data/app.db", database.display());
    let refused = |arguments: &[&str], why: &[&str]| {
        let (code, said) = engine.run(arguments);
        assert_eq!(code, "69", "{arguments:?}: {said}");
        assert!(why.iter().all(|why| said.contains(why)), "{arguments:?}: {said}");
    };
    refused(&[IMAGE], &["no database at /data/app.db", "`outboxd db init`"]);
    refused(&["--read-only", IMAGE, "db", "init"], &["/data is on a file system that is mounted read-only"]);
    let foreign = ["/data belongs to", "uid 65532", "must be able to write to this folder", "give it to that user"];
    refused(&["--volume", &whole, IMAGE, "db", "init"], &foreign);
    assert_eq!(engine.run(&["--user", "0", "--volume", &whole, IMAGE, "db", "init"]).0, "0");
    refused(&["--volume", &whole, IMAGE], &foreign);
    let inside = fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path());
    for path in inside.chain([folder.clone()]) {
        std::os::unix::fs::chown(path, Some(65_532), Some(65_532)).unwrap();
    }
    refused(&["--volume", &alone, IMAGE], &["it is mounted alone, without its folder", "mount the folder"]);
    assert_eq!(engine.run(&["--read-only", "--volume", &whole, IMAGE, "db", "check"]).0, "0");
}
