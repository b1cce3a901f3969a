//! Tests of the library API: the Rust examples, and a daemon embedded in another process.

#[path = "../examples/rust/orders.rs"]
#[allow(dead_code, unreachable_pub)]
mod orders;
#[path = "../examples/rust/sales.rs"]
#[allow(dead_code, unreachable_pub)]
mod sales;

use std::path::Path;
use std::time::Duration;

use outboxd::rusqlite::Connection;
use outboxd::{Daemon, Error, Event};
use outboxd_lab::nats_client::Client;
use outboxd_lab::receiver::Receiver;
use outboxd_lab::server::NatsServer;
use outboxd_lab::wait;
use outboxd_lab::workdir::Workdir;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the mask of signals for which this process has a handler.
fn caught_signals() -> String {
    let status = std::fs::read_to_string("/proc/self/status").expect("read status");
    status.lines().find(|line| line.starts_with("SigCgt")).expect("SigCgt line").to_owned()
}

fn config(database: &Path, url: &str) -> String {
    format!("database.path = {database:?}\nnats.urls = [{url:?}]\nhttp.listen = \"\"")
}

#[test]
fn two_embedded_daemons_publish_and_consume_without_signal_handlers() {
    let dir = Workdir::new("library").expect("create work directory");
    let nats = NatsServer::start(&dir.path().join("nats")).expect("start nats-server");
    let shop = dir.path().join("shop.db");
    let accounting = dir.path().join("books.db");
    outboxd::init(&shop).expect("initialize database");
    let signals = caught_signals();
    let daemon = Daemon::builder().config(config(&shop, &nats.url())).start().expect("start daemon");
    assert_eq!(daemon.status().expect("read status").state, "running");
    let output = orders::run(shop.to_str().expect("UTF-8 path")).expect("run the example");
    assert_eq!(output.lines().count(), 3, "{output}");
    wait::until("both events published", TIMEOUT, || {
        let status = daemon.status().map_err(|e| e.to_string())?;
        if status.pending == 0 && status.is_connected { Ok(()) } else { Err(status.json) }
    })
    .unwrap();
    let types: Vec<String> = Client::connect(&nats.url())
        .and_then(|client| client.messages("EVENTS"))
        .expect("read stream")
        .iter()
        .map(|message| message.header("ce-type").to_owned())
        .collect();
    assert_eq!(types, ["order.placed", "order.shipped"], "the rollback and the conflict must not publish an event");

    let consumer = sales::consume(&accounting, &nats.url()).expect("start daemon");
    wait::until("the sale to be recorded", TIMEOUT, || {
        let sum =
            Connection::open(&accounting).and_then(|db| db.query_row("SELECT sum(cents) FROM sales", [], |r| r.get(0)));
        match sum {
            Ok(Some(1250)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();
    assert_eq!(caught_signals(), signals, "the daemons must not install signal handlers");
    consumer.stop().expect("stop daemon");
    daemon.stop().expect("stop daemon");
    let restarted = Daemon::builder().config(config(&shop, &nats.url())).start().expect("restart daemon");
    drop(restarted);
}

#[test]
fn embedded_daemon_delivers_to_a_webhook_without_a_broker() {
    let dir = Workdir::new("library").expect("create work directory");
    let receiver = Receiver::start().expect("listen");
    let database = dir.path().join("shop.db");
    let url = receiver.url();
    outboxd::init(&database).expect("initialize database");
    let config = format!(
        "database.path = {database:?}\nnats.enabled = false\nhttp.listen = ''\n[[webhook]]\nname = 'crm'\nurl = {url:?}"
    );
    let error = Daemon::builder().config(format!("{config}\nsecret_file = {:?}", dir.path().join("missing"))).start();
    assert!(matches!(&error, Err(Error::Ended(why)) if why.contains("webhook crm: secret_file")), "{error:?}");

    let daemon = Daemon::builder().config(config).start().expect("start daemon");
    orders::run(database.to_str().expect("UTF-8 path")).expect("run the example");
    let requests = receiver.wait_for_accepted(2, TIMEOUT).expect("both events arrive");
    let types: Vec<&str> = requests.iter().map(|request| request.header("ce-type")).collect();
    assert_eq!(types, ["order.placed", "order.shipped"]);
    daemon.stop().expect("stop daemon");
}

#[test]
fn embedded_daemon_finishes_the_old_file_and_ends_when_a_link_is_moved() {
    let dir = Workdir::new("library").expect("create work directory");
    let receiver = Receiver::start().expect("listen");
    let [old, new, link] = ["old.db", "new.db", "app.db"].map(|name| dir.path().join(name));
    outboxd::init(&old).expect("initialize database");
    outboxd::init(&new).expect("initialize database");
    std::os::unix::fs::symlink(&old, &link).expect("create link");
    let url = receiver.url();
    let config = format!(
        "database.path = {link:?}\nnats.enabled = false\nhttp.listen = ''\n[[webhook]]\nname = 'crm'\nurl = {url:?}"
    );
    let daemon = Daemon::builder().config(&config).start().expect("start daemon");
    orders::run(link.to_str().expect("UTF-8 path")).expect("run the example");
    std::fs::remove_file(&link).expect("remove link");
    std::os::unix::fs::symlink(&new, &link).expect("create link");
    wait::until("the daemon to end", TIMEOUT, || match daemon.status() {
        Err(Error::Ended(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .unwrap();
    assert_eq!(receiver.accepted().len(), 2);

    let _daemon = Daemon::builder().config(config).start().expect("start daemon");
    orders::run(link.to_str().expect("UTF-8 path")).expect("run the example");
    receiver.wait_for_accepted(4, TIMEOUT).expect("the new file's events");
}

#[test]
fn failing_or_panicking_handler_affects_only_its_event() {
    let dir = Workdir::new("library").expect("create work directory");
    let nats = NatsServer::start(&dir.path().join("nats")).expect("start nats-server");
    let database = dir.path().join("app.db");
    outboxd::init(&database).expect("initialize database");
    let mut db = Connection::open(&database).expect("open database");
    db.execute_batch("CREATE TABLE seen (id TEXT, n INTEGER)").expect("create table");
    let config = config(&database, &nats.url()) + "\n[inbox]\nenabled = true\nown_events = \"apply\"\nmax_deliver = 1";
    let daemon = Daemon::builder().config(config).on("*", |tx, event| {
        tx.execute("INSERT INTO seen VALUES (?1, ?2)", (event.aggregate_id, event.aggregate_version))?;
        match event.event_type {
            "a.panics" => panic!("test panic"),
            "a.fails" => Err("test error".into()),
            _ => Ok(()),
        }
    });
    let daemon = daemon.start().expect("start daemon");
    let tx = db.transaction().expect("begin transaction");
    for (id, event_type) in [("1", "a.panics"), ("2", "a.fails"), ("3", "a.works")] {
        Event::new("a", id, event_type).enqueue(&tx).expect("enqueue event");
    }
    tx.commit().expect("commit");
    wait::until("one applied, two dead letters", TIMEOUT, || {
        let seen: i64 = db.query_row("SELECT count(*) FROM seen", [], |r| r.get(0)).map_err(|e| e.to_string())?;
        let reasons =
            "SELECT group_concat(reason, '; ') FROM (SELECT reason FROM inbox_events ORDER BY event_type DESC)";
        let reasons: Option<String> = db.query_row(reasons, [], |r| r.get(0)).map_err(|e| e.to_string())?;
        let reasons = reasons.unwrap_or_default();
        let has_reasons = reasons.contains("the handler panicked: test panic") && reasons.contains("test error");
        if (seen, has_reasons) == (1, true) { Ok(()) } else { Err(format!("{seen} applied, {reasons}")) }
    })
    .unwrap();
    daemon.stop().expect("stop daemon");
}

#[test]
fn startup_errors_give_the_reason() {
    let dir = Workdir::new("library").expect("create work directory");
    let start = |toml: &str| Daemon::builder().config(toml).start().map(drop).expect_err("startup should fail");
    let Error::Config(message) = start("relay.batchh = 3") else { panic!() };
    assert!(message.contains("batchh") && message.contains("did you mean"), "{message}");
    let handled = Daemon::builder().on("*", |_, _| Ok(())).start().map(drop);
    assert!(
        matches!(&handled, Err(Error::Config(message)) if message.contains("inbox.enabled is false")),
        "{handled:?}"
    );
    let Error::Config(message) = start("database.path = 'tenants/{tenant}.db'") else { panic!() };
    assert!(message.contains("serves one file") && message.contains("outboxd run"), "{message}");
    let missing = dir.path().join("no.db");
    let Error::Ended(message) = start(&config(&missing, "nats://127.0.0.1:9")) else { panic!() };
    assert!(message.contains("there is no database at") && message.contains("outboxd db init"), "{message}");
    let file = Daemon::builder().config_file(dir.path().join("no.toml")).start().map(drop);
    assert!(matches!(&file, Err(Error::Config(message)) if message.contains("no such file")), "{file:?}");
    let text = dir.path().join("text.db");
    std::fs::write(&text, "no database at all, only some text that is long enough").expect("write file");
    let Err(Error::Database(message)) = outboxd::init(&text) else { panic!() };
    assert!(message.contains("text.db is not a SQLite database"), "{message}");
}

#[tokio::test]
async fn daemon_starts_and_stops_in_an_async_runtime_without_nats() {
    let dir = Workdir::new("library").expect("create work directory");
    let database = dir.path().join("app.db");
    outboxd::init(&database).expect("initialize database");
    let builder = Daemon::builder().config(config(&database, "nats://127.0.0.1:9")).grace(Duration::from_secs(5));
    let daemon = builder.start().expect("start daemon");
    assert!(!daemon.status().expect("read status").is_connected);
    daemon.stop().expect("stop daemon");
}
