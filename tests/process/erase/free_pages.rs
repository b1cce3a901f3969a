//! What outboxd has deleted before an erasure is not left in the free pages of a file.

use super::shop::{Kind, Shop};
use super::{MARK, files_with_mark};
use crate::support::{eventually, execute, query_string, s, try_run};

#[test]
fn retention_and_the_pruning_of_the_log_overwrite_what_they_delete() {
    const SETUP: &str = "CREATE TABLE people (id TEXT PRIMARY KEY, note TEXT); INSERT INTO people VALUES ('p0', '')";
    let mut shop = Shop::start(Kind::External, false, SETUP);
    // The note needs pages of its own, which no later write reuses.
    let note = format!("replace(hex(zeroblob(5000)), '00', '{MARK}')");
    shop.change(&format!("PRAGMA secure_delete = ON; INSERT INTO people VALUES ('p1', {note})"), 1);
    shop.change("PRAGMA secure_delete = ON; DELETE FROM people WHERE id = 'p1'", 1);
    shop.stop();
    shop.node.set("retention.published", "1s").write_config().expect("write config");
    eventually("the events to expire", s(30), || {
        try_run(&shop.node, "db prune").ok().expect("pruned");
        let left = query_string(&shop.outbox(), "SELECT count(*) || '' FROM outbox_events WHERE aggregate_id = 'p1'");
        if left == "0" { Ok(()) } else { Err(left) }
    });
    shop.erase("");
    execute(&shop.node, "PRAGMA wal_checkpoint(TRUNCATE)");
    assert_eq!(files_with_mark(shop.node.dir()), [""; 0]);
}
