//! Writes orders and their events in the same SQLite transaction, using rusqlite.
//!
//!     cargo run --example orders app.db

use std::error::Error;

use outboxd::Event;
use outboxd::rusqlite::{Connection, Transaction, TransactionBehavior::Immediate};
use serde_json::json;

fn main() -> Result<(), Box<dyn Error>> {
    let path = std::env::args().nth(1).ok_or("usage: orders DATABASE")?;
    outboxd::init(&path)?; // Creates the outbox tables if they do not exist.
    run(&path).map(|output| println!("{output}"))
}

/// Places and ships an order, then demonstrates a rollback and a version conflict.
pub fn run(path: &str) -> Result<String, Box<dyn Error>> {
    let mut db = Connection::open(path)?;
    db.pragma_update(None, "synchronous", "FULL")?; // With NORMAL, a power failure can lose the last commits.
    db.execute_batch(
        "CREATE TABLE IF NOT EXISTS orders (order_id TEXT PRIMARY KEY, customer TEXT NOT NULL,
            cents INTEGER NOT NULL CHECK (cents > 0), state TEXT NOT NULL, version INTEGER NOT NULL)",
    )?;
    let order = format!("rs-{:x}", std::process::id());

    // IMMEDIATE waits for the write lock. The default, DEFERRED, fails midway if another process has written since the
    // transaction's first read.
    let tx = db.transaction_with_behavior(Immediate)?;
    tx.execute(
        "INSERT INTO orders (order_id, customer, cents, state, version) VALUES (?1, 'Ann', 1250, 'placed', 1)",
        [&order],
    )?;
    let data = json!({"customer": "Ann", "cents": 1250});
    Event::new("order", &order, "order.placed").version(1).data(&data).enqueue(&tx)?;
    tx.commit()?;

    let tx = db.transaction_with_behavior(Immediate)?;
    ship(&tx, &order, 1)?;
    tx.commit()?;
    let mut output = format!("sent: order.placed and order.shipped of {order}\n");

    let tx = db.transaction_with_behavior(Immediate)?;
    tx.execute("UPDATE orders SET state = 'cancelled', version = 3 WHERE order_id = ?1", [&order])?;
    Event::new("order", &order, "order.cancelled").version(3).enqueue(&tx)?;
    drop(tx); // The bank declines the refund. Dropping the transaction rolls back the change and its event.
    output += "rolled back: the bank refuses the refund; neither the change nor its event exists\n";

    let tx = db.transaction_with_behavior(Immediate)?;
    if let Err(conflict) = ship(&tx, &order, 1) {
        output += &format!("conflict: {conflict}; nothing was written");
    }
    Ok(output)
}

/// Ships the order if it is still at `version`.
fn ship(tx: &Transaction<'_>, order: &str, version: i64) -> Result<(), Box<dyn Error>> {
    const SQL: &str = "UPDATE orders SET state = 'shipped', version = version + 1 WHERE order_id = ?1 AND version = ?2";
    if tx.execute(SQL, (order, version))? == 0 {
        return Err(format!("order {order} is not at version {version} any more").into());
    }
    Event::new("order", order, "order.shipped").version(version + 1).data(&json!({"carrier": "DHL"})).enqueue(tx)?;
    Ok(())
}
