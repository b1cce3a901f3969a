//! The crate as other programs use it: its examples, and the daemon inside of a process.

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
use outboxd_lab::server::NatsServer;
use outboxd_lab::wait;
use outboxd_lab::workdir::Workdir;

const BOUND: Duration = Duration::from_secs(30);

/// Signals that this process catches, as the kernel shows them.
fn caught_signals() -> String {
    let status = std::fs::read_to_string("/proc/self/status").expect("a status");
    status.lines().find(|line| line.starts_with("SigCgt")).expect("a mask").to_owned()
}

fn config(database: &Path, url: &str) -> String {
    format!("database.path = {database:?}\nnats.urls = [{url:?}]\nhttp.listen = \"\"")
}

#[test]
fn two_daemons_in_one_process_send_and_apply_and_leave_its_signals_alone() {
    let dir = Workdir::new("library").expect("a folder");
    let nats = NatsServer::start(&dir.path().join("nats")).expect("a nats-server");
    let (shop, books) = (dir.path().join("shop.db"), dir.path().join("books.db"));
    outboxd::init(&shop).expect("tables");
    let signals = caught_signals();
    let daemon = Daemon::builder().config(config(&shop, &nats.url())).start().expect("it starts");
    assert_eq!(daemon.status().expect("a status").state, "running");
    let story = orders::run(shop.to_str().expect("a name")).expect("a story");
    assert_eq!(story.lines().count(), 3, "{story}");
    wait::until("both events published", BOUND, || {
        let status = daemon.status().map_err(|e| e.to_string())?;
        if status.pending == 0 && status.is_connected { Ok(()) } else { Err(status.json) }
    })
    .expect("in time");
    let types: Vec<String> = Client::connect(&nats.url())
        .and_then(|client| client.messages("EVENTS"))
        .expect("the stream")
        .iter()
        .map(|message| message.header("ce-type").to_owned())
        .collect();
    assert_eq!(types, ["order.placed", "order.shipped"], "neither the rollback nor the conflict sent one");

    let consumer = sales::consume(&books, &nats.url()).expect("it starts");
    wait::until("the sale is in the books", BOUND, || {
        let sum =
            Connection::open(&books).and_then(|db| db.query_row("SELECT sum(cents) FROM sales", [], |r| r.get(0)));
        match sum {
            Ok(Some(1250)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .expect("in time");
    assert_eq!(caught_signals(), signals, "the signals stay the program's");
    consumer.stop().expect("an orderly stop");
    daemon.stop().expect("an orderly stop");
    let again = Daemon::builder().config(config(&shop, &nats.url())).start().expect("it starts again");
    drop(again);
}

#[test]
fn a_handler_that_fails_or_panics_costs_its_event_only() {
    let dir = Workdir::new("library").expect("a folder");
    let nats = NatsServer::start(&dir.path().join("nats")).expect("a nats-server");
    let database = dir.path().join("app.db");
    outboxd::init(&database).expect("tables");
    let mut db = Connection::open(&database).expect("open");
    db.execute_batch("CREATE TABLE seen (id TEXT, n INTEGER)").expect("a table");
    let config = config(&database, &nats.url()) + "\n[inbox]\nenabled = true\nown_events = \"apply\"\nmax_deliver = 1";
    let daemon = Daemon::builder().config(config).on("*", |tx, event| {
        tx.execute("INSERT INTO seen VALUES (?1, ?2)", (event.aggregate_id, event.aggregate_version))?;
        match event.event_type {
            "a.panics" => panic!("not this one"),
            "a.fails" => Err("nor that one".into()),
            _ => Ok(()),
        }
    });
    let daemon = daemon.start().expect("it starts");
    let tx = db.transaction().expect("begun");
    for (id, event_type) in [("1", "a.panics"), ("2", "a.fails"), ("3", "a.works")] {
        Event::new("a", id, event_type).enqueue(&tx).expect("enqueued");
    }
    tx.commit().expect("committed");
    wait::until("one applied, two dead letters", BOUND, || {
        let seen: i64 = db.query_row("SELECT count(*) FROM seen", [], |r| r.get(0)).map_err(|e| e.to_string())?;
        let reasons =
            "SELECT group_concat(reason, '; ') FROM (SELECT reason FROM inbox_events ORDER BY event_type DESC)";
        let reasons: Option<String> = db.query_row(reasons, [], |r| r.get(0)).map_err(|e| e.to_string())?;
        let reasons = reasons.unwrap_or_default();
        let told = reasons.contains("the handler panicked: not this one") && reasons.contains("nor that one");
        if (seen, told) == (1, true) { Ok(()) } else { Err(format!("{seen} applied, {reasons}")) }
    })
    .expect("in time");
    daemon.stop().expect("an orderly stop");
}

#[test]
fn a_daemon_that_cannot_start_says_why() {
    let dir = Workdir::new("library").expect("a folder");
    let start = |toml: &str| Daemon::builder().config(toml).start().map(drop).expect_err("it cannot start");
    let Error::Config(what) = start("relay.batchh = 3") else { panic!() };
    assert!(what.contains("batchh") && what.contains("did you mean"), "{what}");
    let handled = Daemon::builder().on("*", |_, _| Ok(())).start().map(drop);
    assert!(matches!(&handled, Err(Error::Config(what)) if what.contains("inbox.enabled is false")), "{handled:?}");
    let missing = dir.path().join("no.db");
    let Error::Ended(what) = start(&config(&missing, "nats://127.0.0.1:9")) else { panic!() };
    assert!(what.contains("there is no database at") && what.contains("outboxd db init"), "{what}");
    let file = Daemon::builder().config_file(dir.path().join("no.toml")).start().map(drop);
    assert!(matches!(&file, Err(Error::Config(what)) if what.contains("no such file")), "{file:?}");
    let text = dir.path().join("text.db");
    std::fs::write(&text, "no database at all, only some text that is long enough").expect("written");
    let Err(Error::Database(what)) = outboxd::init(&text) else { panic!() };
    assert!(what.contains("text.db is not a SQLite database"), "{what}");
}

#[tokio::test]
async fn it_starts_and_stops_inside_of_an_asynchronous_program_and_without_nats() {
    let dir = Workdir::new("library").expect("a folder");
    let database = dir.path().join("app.db");
    outboxd::init(&database).expect("tables");
    let builder = Daemon::builder().config(config(&database, "nats://127.0.0.1:9")).grace(Duration::from_secs(5));
    let daemon = builder.start().expect("it starts");
    assert!(!daemon.status().expect("a status").is_connected);
    daemon.stop().expect("an orderly stop");
}
