//! The setups of the manual for an application that runs as its own user: an outbox in its file, and a capture.

use std::path::Path;

use outboxd_lab::receiver::{Receiver, Request, Response};
use outboxd_lab::server::NatsServer;
use serde_json::{Value, json};

use super::{PAGE, build_package, paste};
use crate::http::combined_output;
use crate::machine::Machine;
use crate::support::{assert_contains, await_containing, code_block, eventually, s};

/// A machine with the application `shop`, and the endpoint of its webhook.
struct Server {
    machine: Machine,
    receiver: Receiver,
}

impl Server {
    fn boot() -> Self {
        let server = Self { machine: Machine::boot_bare(), receiver: Receiver::start().unwrap() };
        server.add_application("shop");
        server
    }

    /// Creates a user with a database that no other user can reach, on a file system of its own.
    fn add_application(&self, user: &str) {
        let script = format!(
            "useradd --system --user-group {user}
            mkdir -p /srv/{user}
            mount -t tmpfs -o mode=0700 {user} /srv/{user}
            mkdir /srv/{user}/data
            chown -R {user}: /srv/{user}"
        );
        self.machine.run(&["sh", "-ec", &script]);
        self.sql(user, "CREATE TABLE orders (id TEXT PRIMARY KEY, total INTEGER)");
    }

    fn sql(&self, user: &str, sql: &str) {
        let database = format!("/srv/{user}/data/app.db");
        self.machine.run(&["runuser", "-u", user, "--", "sqlite3", "-cmd", ".timeout 30000", &database, sql]);
    }

    /// Installs the package, and returns the page's configuration of a capture. `webhook_keys` are added to its webhook.
    fn install(&self, webhook_keys: &str) -> String {
        let directory = tempfile::tempdir().unwrap();
        self.machine.copy_file("root/outboxd.deb", &build_package(directory.path(), "outboxd.deb"));
        paste(&self.machine, "install ./outboxd.deb");
        let config = code_block(PAGE, "toml", "[capture]").replace("https://example.com/events", &self.receiver.url());
        // Tests run in parallel, so HTTP cannot use its default port.
        format!("{config}\n{webhook_keys}\n[http]\nlisten = \"127.0.0.1:0\"\n")
    }

    /// Starts `outboxd dev` or `outboxd run` as the application's user, and waits until it prints `ready`. A transient
    /// unit with the subcommand's name replaces the terminal, and stopping that unit sends Ctrl-C.
    fn start_by_hand(&self, subcommand: &str, flags: &str, ready: &str) {
        let script = format!(
            "systemd-run --unit={subcommand} --uid=shop --working-directory=/srv/shop -p KillSignal=SIGINT \
             -p StandardOutput=file:/run/{subcommand}.log --setenv=OUTBOXD_HTTP_LISTEN=127.0.0.1:0 \
             /opt/outboxd {subcommand} --capture-from data/app.db --capture orders --webhook {} {flags}",
            self.receiver.url()
        );
        self.machine.run(&["sh", "-c", &script]);
        let log = self.machine.path(&format!("run/{subcommand}.log"));
        await_containing(ready, s(60), || std::fs::read_to_string(&log).unwrap_or_default());
    }

    fn await_accepted(&self, count: usize) -> Vec<Request> {
        let requests = self.receiver.wait_for_accepted(count, s(120));
        requests.unwrap_or_else(|error| panic!("{error}\n{}", self.machine.journal()))
    }

    /// Waits until `doctor` has nothing to report, apart from this machine's disk.
    fn await_clean(&self, config: &str) {
        eventually("a clean doctor", s(60), || {
            let report = self.machine.try_run(&["outboxd", "--config", config, "doctor", "--json"]);
            let mut findings: Vec<Value> = serde_json::from_slice(&report.stdout).unwrap();
            findings.retain(|finding| finding["level"] != "ok" && finding["check"] != "disk");
            if findings.is_empty() { Ok(()) } else { Err(Value::from(findings)) }
        });
    }
}

#[test]
fn service_publishes_the_outbox_in_an_applications_file() {
    let directory = tempfile::tempdir().unwrap();
    let nats = NatsServer::start(&directory.path().join("nats")).unwrap();
    let server = Server::boot();
    let machine = &server.machine;
    machine.copy_file("root/outboxd.deb", &build_package(directory.path(), "outboxd.deb"));
    paste(machine, "install ./outboxd.deb");
    paste(machine, "outboxd.service.d/database.conf");
    let config = code_block(PAGE, "toml", "nats://127.0.0.1").replace("nats://127.0.0.1:4222", &nats.url());
    machine.write("etc/outboxd/config.toml", &format!("{config}\n[http]\nlisten = \"127.0.0.1:0\"\n"));
    machine.run(&["outboxd", "db", "init"]);
    paste(machine, "outboxd doctor");
    let emit =
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('order', '7', 'a.b', '{}')";
    server.sql("shop", emit);
    await_containing("order/7", s(60), || machine.run(&["outboxd", "events", "list", "--status", "published"]));
}

#[test]
fn service_and_instance_capture_the_applications_of_two_users() {
    let server = Server::boot();
    let machine = &server.machine;
    machine.write("etc/outboxd/config.toml", &server.install(""));
    paste(machine, "outboxd.service.d/capture.conf");
    paste(machine, "outboxd doctor");
    server.sql("shop", "INSERT INTO orders VALUES ('s1', 1)");
    server.await_accepted(1);
    assert!(paste(machine, "events list").contains("orders/s1"));
    machine.run(&["usermod", "-aG", "outboxd", "shop"]);
    machine.run(&["runuser", "-u", "shop", "--", "outboxd", "status"]);

    server.add_application("blog");
    paste(machine, "outboxd@blog.service.d/capture.conf");
    let drop_in = "/etc/systemd/system/outboxd@blog.service.d/capture.conf";
    machine.run(&["sed", "-i", "s/shop/blog/", "/etc/outboxd/blog.toml", drop_in]);
    paste(machine, "enable --now outboxd@blog");
    assert_eq!(machine.run(&["find", "/var/lib/outboxd", "!", "-user", "shop"]), "", "the service keeps its files");
    paste(machine, "systemctl reload");
    server.sql("blog", "INSERT INTO orders VALUES ('b1', 1)");
    server.sql("shop", "INSERT INTO orders VALUES ('s2', 1)");
    server.await_accepted(3);
    server.await_clean("/etc/outboxd/blog.toml");
    paste(machine, "disable --now outboxd@blog");
    server.await_clean("/etc/outboxd/config.toml");
}

#[test]
fn events_continue_from_dev_through_run_to_the_service() {
    let server = Server::boot();
    let Server { machine, receiver } = &server;
    machine.copy_file("opt/outboxd", Path::new(env!("CARGO_BIN_EXE_outboxd")));
    let secret = "umask 077; echo whsec_$(head -c 32 /dev/urandom | base64) > /srv/shop/webhook.secret";
    machine.run(&["runuser", "-u", "shop", "--", "sh", "-c", secret]);
    server.start_by_hand("dev", "", "waiting for events");
    server.sql("shop", "INSERT INTO orders VALUES ('o1', 1)");
    server.await_accepted(1);
    machine.run(&["systemctl", "stop", "dev"]);

    server.start_by_hand("run", "--webhook-secret-file webhook.secret", "outboxd started");
    machine.write("root/shop.toml", &server.install("secret_file = \"/etc/outboxd/webhook.secret\""));
    machine.run(&["cp", "-p", "/srv/shop/webhook.secret", "/etc/outboxd/"]);
    // At the move, one event is delivered, one is pending in the outbox, and one is still in the change log.
    receiver.always(Response::status(503));
    server.sql("shop", "UPDATE orders SET total = 2");
    let pending = receiver.wait_for_requests(2, s(60)).unwrap().remove(1);
    machine.run(&["systemctl", "stop", "run"]);
    server.sql("shop", "UPDATE orders SET total = 3");
    receiver.always(Response::ok());
    let forgotten =
        machine.try_run(&["sh", "-c", "cp /root/shop.toml /etc/outboxd/config.toml; outboxd service install"]);
    assert_contains(&combined_output(&forgotten), &["captured by another outbox, /srv/shop/outboxd.db"]);
    paste(machine, "mv /srv/shop/outboxd.db");
    paste(machine, "shop.toml");
    server.sql("shop", "UPDATE orders SET total = 4");

    server.await_accepted(4);
    server.await_clean("/etc/outboxd/config.toml");
    let requests = receiver.accepted();
    let events = requests.iter().map(Request::json);
    let versions = Value::from_iter(events.map(|event| json!([event["aggregate_version"], event["data"]["total"]])));
    assert_eq!(versions, json!([[1, 1], [2, 2], [3, 3], [4, 4]]));
    assert_eq!(requests[1].event_id(), pending.event_id());
    assert!(requests.iter().all(|request| request.header("ce-source") == pending.header("ce-source")));
    assert!(requests[3].header("webhook-signature").starts_with("v1,"));
}
