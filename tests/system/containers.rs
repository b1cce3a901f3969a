//! Runs the images, the Compose files and `pod.yaml` with Podman, using the executable under test.
//!
//! Requires podman, runc, catatonit, podman-compose, mmdebstrap and ip. Public images are replaced by local stubs of
//! the same name in a private image store.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use outboxd_lab::http::HttpClient;
use outboxd_lab::nats_client::Client;
use outboxd_lab::process::write_script;
use outboxd_lab::server_binary;

use super::examples::packages;
use super::http::combined_output;
use super::network_namespace::NetworkNamespace;
use super::support::{await_eq, eventually, executable, s};

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// The base images of outboxd and of the example application.
const BASES: [&str; 2] = ["docker.io/library/debian:bookworm-slim", "docker.io/library/python:3-slim"];
const NATS: &str = "docker.io/library/nats:2";
const RUST: &str = "docker.io/library/rust:1-bookworm";
const IMAGE: &str = "localhost/outboxd";
const NOTICES: &str = "/usr/share/doc/outboxd/THIRD-PARTY-NOTICES";

/// The `cargo` of the stub Rust image. It checks the build context and installs the executable under test. For
/// `packaging/notices`, it reports one dependency.
const CARGO: &str = r#"#!/usr/bin/python3
import json, os, shutil, sys
crate = {"name": "stub", "version": "1.0.0", "source": "registry", "license": "MIT", "authors": [],
         "manifest_path": "/src/core/Cargo.toml"}
listings = {"tree": "stub v1.0.0", "metadata": json.dumps({"packages": [crate]})}
if sys.argv[1] in listings:
    print(listings[sys.argv[1]])
    sys.exit()
assert sys.argv[1:-1] == ["install", "--locked", "--profile", "dist", "--path", ".", "--root"], sys.argv
for needed in ["Cargo.lock", ".cargo/config.toml", "src/main.rs", "core/src", "crates/store/src",
               "lab/nats.txt", "docs/reference/codes.md"]:
    assert os.path.exists(needed), needed
assert not os.path.exists("target")
os.makedirs(sys.argv[-1] + "/bin", exist_ok=True)
shutil.copy("/outboxd", sys.argv[-1] + "/bin")
"#;

/// The Debian packages in the base images.
const PACKAGES: &str = "libc6,libgcc-s1,coreutils,dash,python3";

/// A Podman instance with its own images, containers and networks.
struct Engine {
    directory: tempfile::TempDir,
    /// Chromium aborts its requests when an interface appears or disappears, so other tests must not see our bridges.
    _network: NetworkNamespace,
}

impl Engine {
    fn new() -> Self {
        // These two may download, which is not possible in the namespace.
        let base = base_archive();
        server_binary::nats_server().unwrap();
        let engine = Self { directory: tempfile::tempdir().unwrap(), _network: NetworkNamespace::enter() };
        let path = engine.directory.path();
        let at = |name: &str| path.join(name).display().to_string();
        // A container's limits cannot exceed those of the test machine.
        let limits = "default_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]";
        let networks = format!("network_config_dir = \"{}\"", at("networks"));
        // Podman's default runtime, crun, cannot start containers on a kernel with cgroups v1.
        let runtime = "[engine]\nruntime = \"runc\"";
        let settings = format!("{runtime}\n[containers]\n{limits}\n[network]\n{networks}\n");
        fs::write(path.join("containers.conf"), settings).unwrap();
        let store = format!("driver = \"overlay\"\ngraphroot = \"{}\"\nrunroot = \"{}\"", at("store"), at("run"));
        fs::write(path.join("storage.conf"), format!("[storage]\n{store}\n")).unwrap();

        engine.podman(&["import", "--quiet", &base.display().to_string(), BASES[0]]);
        engine.podman(&["tag", BASES[0], BASES[1]]);
        engine
    }

    /// Builds the stub Rust and NATS images.
    fn add_rust_and_nats(&self) {
        let context = self.directory.path().join("stubs");
        fs::create_dir_all(context.join("rust/usr/bin")).unwrap();
        fs::create_dir_all(context.join("rust/etc/ssl/certs")).unwrap();
        fs::write(context.join("rust/etc/ssl/certs/ca-certificates.crt"), "").unwrap();
        write_script(&context.join("rust/usr/bin/cargo"), CARGO).unwrap();
        run_checked(Command::new("strip").arg("-o").arg(context.join("rust/outboxd")).arg(executable()));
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
            command.env(name, self.directory.path().join(file));
        }
        command
    }

    fn podman(&self, arguments: &[&str]) -> String {
        run_checked(self.command("podman").args(arguments))
    }

    /// Runs a container to completion and returns its exit code and output.
    fn run(&self, arguments: &[&str]) -> (String, String) {
        // An attached Podman waits for a leftover process to be reaped, which takes 20 s on some machines.
        let id = self.podman(&[&["run", "--detach", "--network", "none"], arguments].concat());
        let id = id.lines().last().unwrap_or_default().to_owned();
        (self.wait_for_exit(&id), self.logs(&id))
    }

    fn logs(&self, container: &str) -> String {
        combined_output(&self.command("podman").args(["logs", container]).output().unwrap())
    }

    /// Waits for a container to exit and returns its exit code.
    fn wait_for_exit(&self, container: &str) -> String {
        let state = ["inspect", container, "--format", "{{.State.Status}} {{.State.ExitCode}}"];
        eventually("the container to exit", s(30), || {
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

/// Returns the file system of the base images, which is cached between runs.
fn base_archive() -> PathBuf {
    let home = packages("containers", PACKAGES, |home| {
        let merged = "for d in bin lib sbin; do mkdir -p \"$1/usr/$d\"; ln -s usr/$d \"$1/$d\"; done; \
                      mkdir \"$1/usr/lib64\"; ln -s usr/lib64 \"$1/lib64\"";
        let mut mmdebstrap = Command::new("mmdebstrap");
        mmdebstrap.args(["--quiet", "--variant=extract", &format!("--include={PACKAGES}")]);
        mmdebstrap.arg(format!("--setup-hook={merged}")).arg("bookworm").arg(home.join("base.tar"));
        run_checked(&mut mmdebstrap);
    });
    home.join("base.tar")
}

/// Runs a command, asserts that it succeeded, and returns its standard output.
fn run_checked(command: &mut Command) -> String {
    let output: Output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(output.status.success(), "{command:?}: {}", combined_output(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Returns the container name of a service in `compose.yml`.
fn container(service: &str) -> String {
    format!("outboxd-test-{}_{service}_1", std::process::id())
}

#[test]
fn compose_publishes_orders_and_stops_cleanly() {
    let engine = Engine::new();
    let directory = engine.directory.path();
    engine.add_rust_and_nats();

    // Use a free port, because tests run in parallel.
    let file = fs::read_to_string(Path::new(REPOSITORY).join("compose.yml")).unwrap();
    assert!(file.contains("\"127.0.0.1:8787:8787\""), "the port is published on loopback only");
    let file =
        file.replace("127.0.0.1:8787:8787", "127.0.0.1::8787").replace("context: .", &format!("context: {REPOSITORY}"));
    fs::write(directory.join("compose.yml"), file).unwrap();
    std::os::unix::fs::symlink(Path::new(REPOSITORY).join("examples"), directory.join("examples")).unwrap();
    let project = format!("outboxd-test-{}", std::process::id());
    let compose = |arguments: &[&str]| {
        let mut command = engine.command("podman-compose");
        run_checked(command.args(["--project-name", &project]).args(arguments).current_dir(directory))
    };
    compose(&["up", "--build", "--detach"]);

    let address = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
    let address = engine.podman(&["inspect", &container("nats"), "--format", address]);
    let logs = |service: &str| engine.logs(&container(service));
    let order = eventually("an order", s(30), || {
        let output = logs("shop");
        output.lines().find_map(|line| line.strip_prefix("committed: ").map(str::to_owned)).ok_or(output)
    });
    let client = Client::connect(&format!("nats://{}:4222", address.trim())).unwrap();
    let subject = format!("events.order.{order}.placed");
    eventually("its event in the stream", s(30), || match client.messages("EVENTS") {
        Ok(stored) if stored.iter().any(|message| message.subject == subject) => Ok(()),
        Ok(stored) => Err(format!("{} others; {}", stored.len(), logs("outboxd"))),
        Err(error) => Err(error.to_string()),
    });
    eventually("its request at the webhook", s(60), || {
        let output = logs("sales");
        if output.contains(&format!("order.placed {order} applied")) { Ok(()) } else { Err(output + &logs("outboxd")) }
    });

    let notices = engine.podman(&["exec", &container("outboxd"), "cat", NOTICES]);
    assert!(notices.contains("stub 1.0.0: MIT"), "{notices}");

    let http_address = engine.podman(&["port", &container("outboxd"), "8787"]);
    let request =
        |method, path| HttpClient::connect(http_address.trim()).unwrap().send(method, path, &[], b"").unwrap().status;
    assert_eq!((request("GET", "/"), request("GET", "/v1/status"), request("POST", "/v1/events")), (200, 401, 401));
    let token = engine.podman(&["exec", &container("outboxd"), "outboxd", "token", "grafana", "read"]);
    let mut http = HttpClient::connect(http_address.trim()).unwrap().with_key(token.trim());
    assert_eq!(http.send("GET", "/v1/status", &[], b"").unwrap().status, 200);
    let probe = ["exec", &container("outboxd"), "outboxd", "status", "--check"];
    await_eq("both destinations to be available", "running; connected to NATS\n", s(30), || engine.podman(&probe));

    let dashboard = engine.podman(&["exec", &container("outboxd"), "outboxd", "dashboard"]);
    assert!(dashboard.starts_with("http://127.0.0.1:8787/#key="), "{dashboard}");

    // A container that outlasts the stop timeout is killed, and its exit code is not 0.
    engine.podman(&["stop", "--time", "8", &container("outboxd")]);
    assert_eq!(engine.wait_for_exit(&container("outboxd")), "0", "{}", logs("outboxd"));
    compose(&["down", "--volumes"]);

    // One test runs all files, because most of its time goes into building the image.
    assert_compose_captures_an_unchanged_application(&engine, &project);
    engine.podman(&["rm", "--all", "--force", "--depend", "--time", "0"]);
    assert_compose_captures_a_read_only_volume(&engine, &project);
}

fn assert_compose_captures_an_unchanged_application(engine: &Engine, project: &str) {
    let mut compose = engine.command("podman-compose");
    compose.env("COMPOSE_FILE", "packaging/compose-capture.yml").current_dir(REPOSITORY);
    run_checked(compose.args(["--project-name", project, "up", "--build", "--detach"]));

    await_captured_order(engine, "/data/shop.db");
}

fn assert_compose_captures_a_read_only_volume(engine: &Engine, project: &str) {
    const FILE: &str = "packaging/compose-read-only.yml";
    let (_, section) = include_str!("../../docs/containers.md").split_once("### Read-only\n").expect("the section");
    assert!(section.contains(FILE));
    let excerpt = section.lines().skip_while(|line| *line != "```yaml").skip(1).take_while(|line| *line != "```");
    let excerpt = excerpt.collect::<Vec<_>>().join("\n    ");
    assert!(excerpt.contains(":/shop:ro"), "{excerpt}");
    let file = fs::read_to_string(Path::new(REPOSITORY).join(FILE)).unwrap();
    assert!(file.contains(&excerpt), "{FILE} lacks the documented lines:\n{excerpt}");

    // Without `--build`, the project's existing image is used.
    let mut compose = engine.command("podman-compose");
    compose.env("COMPOSE_FILE", FILE).current_dir(REPOSITORY);
    run_checked(compose.args(["--project-name", project, "up", "--detach"]));

    await_captured_order(engine, "/shop/shop.db");
    let format = "{{range .Mounts}}{{.Destination}} writable={{.RW}} {{end}}";
    let mounts = engine.podman(&["inspect", &container("outboxd"), "--format", format]);
    assert!(mounts.contains("/shop writable=false") && mounts.contains("/data writable=true"), "{mounts}");
}

/// Waits until the receiver has an order, and checks that the daemon captures `database`.
fn await_captured_order(engine: &Engine, database: &str) {
    let logs = |service: &str| engine.logs(&container(service));
    eventually("a captured order at the webhook", s(60), || {
        let output = logs("receiver");
        if output.contains("orders.created") { Ok(()) } else { Err(output + &logs("shop") + &logs("outboxd")) }
    });
    let status = engine.podman(&["exec", &container("outboxd"), "outboxd", "status"]);
    assert!(status.contains(&format!("1 table of {database}")), "{status}");
}

#[test]
fn documented_pod_publishes_orders() {
    let engine = Engine::new();
    engine.add_rust_and_nats();
    let page = include_str!("../../docs/containers.md");
    for line in page.lines().filter_map(|line| line.strip_prefix("podman ")) {
        // The pod needs only its loopback interface, and no build step needs a network here.
        run_checked(engine.command("podman").args(line.split(' ')).args(["--network", "none"]).current_dir(REPOSITORY));
    }
    eventually("a published order", s(60), || {
        let events = engine.podman(&["exec", "shop-outboxd", "outboxd", "events", "list", "--status", "published"]);
        if events.contains("order.placed") { Ok(()) } else { Err(events) }
    });
}

#[test]
fn volume_errors_name_the_cause_and_the_fix() {
    let engine = Engine::new();
    let mut build = engine.command(&format!("{REPOSITORY}/packaging/image/build"));
    // Committing one layer instead of one per step is faster.
    run_checked(build.arg(executable()).arg(IMAGE).env("BUILDAH_LAYERS", "false"));
    let directory = engine.directory.path().join("data");
    fs::create_dir(&directory).unwrap();
    let directory_mount = format!("{}:/data", directory.display());
    let file_mount = format!("{}:/data/app.db", directory.join("app.db").display());
    let assert_rejected = |arguments: &[&str], expected: &[&str]| {
        let (code, output) = engine.run(arguments);
        assert_eq!(code, "69", "{arguments:?}: {output}");
        assert!(expected.iter().all(|text| output.contains(text)), "{arguments:?}: {output}");
    };
    assert_rejected(&[IMAGE], &["no database at /data/app.db", "`outboxd db init`"]);
    assert_rejected(&["--read-only", IMAGE, "db", "init"], &["/data is on a read-only file system"]);
    let wrong_owner =
        ["/data belongs to", "uid 65532", "must be able to write to this directory", "make that user its owner"];
    assert_rejected(&["--volume", &directory_mount, IMAGE, "db", "init"], &wrong_owner);
    assert_eq!(engine.run(&["--user", "0", "--volume", &directory_mount, IMAGE, "db", "init"]).0, "0");
    assert_rejected(&["--volume", &directory_mount, IMAGE], &wrong_owner);
    let files = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
    for path in files.chain([directory.clone()]) {
        std::os::unix::fs::chown(path, Some(65_532), Some(65_532)).unwrap();
    }
    assert_rejected(&["--volume", &file_mount, IMAGE], &["it is mounted without its directory", "mount the directory"]);
    assert_eq!(engine.run(&["--read-only", "--volume", &directory_mount, IMAGE, "db", "check"]).0, "0");
}
