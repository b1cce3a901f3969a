//! Files with captured tables, whose connection is held between the steps of a wake.

use super::{Saas, await_empty_wal, source, version};
use crate::support::{eventually, execute, run, s};

const UPDATE: &str = "UPDATE orders SET total = total + 1";

fn start() -> Saas {
    let mut saas = Saas::prepare(&["acme"], |node| {
        let schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER); INSERT INTO orders VALUES (1, 0)";
        execute(node, schema);
        run(node, "capture add orders");
    });
    saas.node.start().expect("daemon starts");
    saas.await_closed(1);
    saas
}

fn await_no_descriptors(saas: &mut Saas) {
    let descriptors = format!("/proc/{}/fd", saas.node.daemon().expect("started").id());
    let root = saas.tenants.root();
    eventually("the files to be closed", s(30), || {
        let entries = std::fs::read_dir(&descriptors).expect("readable");
        let mut open = entries.filter_map(|entry| entry.ok()?.path().read_link().ok());
        open.find(|path| path.starts_with(&root)).map_or(Ok(()), |path| Err(path.display().to_string()))
    });
}

#[test]
fn every_commit_is_published_and_the_file_ends_up_closed_and_complete() {
    let mut saas = start();
    // Each commit follows the last message at once, so it meets the end of that wake.
    for expected in 1..=20 {
        saas.execute("acme", UPDATE);
        assert_eq!(version(&saas.next_message("acme")), expected.to_string());
    }
    let connected = saas.open("acme");
    connected.execute_batch(UPDATE).expect("commit");
    let before = saas.next_message("acme");
    saas.await_closed(1);
    await_empty_wal(&saas.tenants.path("acme"));
    await_no_descriptors(&mut saas);
    drop(connected);

    std::fs::rename(saas.tenants.path("acme"), saas.tenants.path("globex")).expect("rename");
    saas.execute("globex", UPDATE);
    let after = saas.next_message("globex");
    assert_eq!((source(&after), version(&after)), (source(&before), "22"));
}

#[test]
fn connection_is_closed_if_the_file_is_not_opened_after_all() {
    let mut saas = start();
    saas.execute("acme", UPDATE);
    saas.next_message("acme");
    saas.await_closed(1);
    await_empty_wal(&saas.tenants.path("acme"));
    std::fs::copy(saas.tenants.path("acme"), saas.tenants.path("twin")).expect("copy");
    saas.await_problem("twin", "duplicate", "acme");

    saas.execute("twin", UPDATE);
    saas.execute("acme", UPDATE);
    saas.next_message("acme");
    await_no_descriptors(&mut saas);
    await_empty_wal(&saas.tenants.path("twin"));
}
