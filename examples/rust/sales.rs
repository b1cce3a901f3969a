//! Embeds outboxd and totals the sales per customer, applying each order event exactly once.
//!
//!     cargo run --example sales sales.db nats://127.0.0.1:4222

use std::error::Error;
use std::path::Path;

use outboxd::Daemon;
use outboxd::rusqlite::Connection;
use serde::Deserialize;

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let path = arguments.next().ok_or("usage: sales DATABASE [NATS_URL]")?;
    let url = arguments.next().unwrap_or_else(|| "nats://127.0.0.1:4222".into());
    let daemon = consume(Path::new(&path), &url)?;
    println!("press enter to stop");
    std::io::stdin().read_line(&mut String::new())?;
    let sum = "SELECT coalesce(sum(cents), 0) FROM sales";
    let cents: i64 = Connection::open(&path)?.query_row(sum, [], |row| row.get(0))?;
    println!("sales: {cents} cents");
    Ok(daemon.stop()?)
}

#[derive(Deserialize)]
struct Order {
    customer: String,
    cents: i64,
}

/// Starts the daemon. The handler runs in the transaction that records the event as processed, and the message is
/// acknowledged after the commit.
pub fn consume(path: &Path, url: &str) -> Result<Daemon, Box<dyn Error>> {
    outboxd::init(path)?;
    let db = Connection::open(path)?;
    db.execute_batch("CREATE TABLE IF NOT EXISTS sales (customer TEXT PRIMARY KEY, cents INTEGER NOT NULL)")?;
    let config = format!(
        r#"
        database.path = {path:?}
        nats.urls = [{url:?}]
        http.listen = ""
        relay.enabled = false

        [inbox]
        enabled = true
        durable = "sales-rust"
        filter_subjects = ["events.order.>"]
        "#
    );
    let daemon = Daemon::builder().config(config).on("order.placed", |tx, event| {
        // Skip an order of another shape. Returning the error would retry it and then make it a dead letter.
        let Ok(order) = event.data::<Order>() else { return Ok(()) };
        const ADD: &str = "INSERT INTO sales (customer, cents) VALUES (?1, ?2)
            ON CONFLICT DO UPDATE SET cents = cents + excluded.cents";
        tx.execute(ADD, (order.customer, order.cents))?;
        Ok(())
    });
    Ok(daemon.start()?)
}
