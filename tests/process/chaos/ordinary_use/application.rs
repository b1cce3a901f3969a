//! The shop's application. It knows nothing of outboxd, and has its file open only while it works.

use rand::RngExt;
use rand::rngs::StdRng;

use super::site::Site;
use crate::support::{execute, open};

/// The application keeps about this many orders, so a later change seldom repairs a wrong row by chance.
const ORDERS: usize = 20;

pub(super) fn create_orders(table: &str) -> String {
    format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY AUTOINCREMENT, total INTEGER NOT NULL)")
}

pub(super) fn place_order(shop: &Site, total: u32) {
    execute(shop, &insert(total));
}

pub(super) fn fill(shop: &Site, rng: &mut StdRng) {
    let inserts = String::from_iter((0..ORDERS).map(|_| insert(random_total(rng))));
    execute(shop, &format!("BEGIN IMMEDIATE; {inserts} COMMIT"));
}

/// Commits a few transactions.
pub(super) fn work(shop: &Site, rng: &mut StdRng) {
    let connection = open(shop);
    for _ in 0..rng.random_range(1..=3) {
        connection.execute_batch(&format!("BEGIN IMMEDIATE; {} COMMIT", changes(rng))).expect("change orders");
    }
}

/// Rebuilds the table as Django does, which drops its triggers. The migration may also change rows.
pub(super) fn migrate(shop: &Site, rng: &mut StdRng) {
    let create = create_orders("new__orders");
    let changes = if rng.random_ratio(3, 4) { changes(rng) } else { String::new() };
    let migration = format!(
        "BEGIN IMMEDIATE;
         {create};
         INSERT INTO new__orders (id, total) SELECT id, total FROM orders;
         DROP TABLE orders;
         ALTER TABLE new__orders RENAME TO orders;
         {changes}
         COMMIT"
    );
    execute(shop, &migration);
}

/// Returns statements that insert, update and delete orders.
fn changes(rng: &mut StdRng) -> String {
    let insert = insert(random_total(rng));
    let update = format!("UPDATE orders SET total = {} WHERE id = {};", random_total(rng), random_id(rng));
    let delete = format!("DELETE FROM orders WHERE id = {};", random_id(rng));
    let prune = format!("DELETE FROM orders WHERE id NOT IN (SELECT id FROM orders ORDER BY id DESC LIMIT {ORDERS});");
    [insert, update, delete, prune].concat()
}

fn insert(total: u32) -> String {
    format!("INSERT INTO orders (total) VALUES ({total});")
}

fn random_total(rng: &mut StdRng) -> u32 {
    rng.random_range(1..1_000_000)
}

/// Returns a subquery that selects one of the orders.
fn random_id(rng: &mut StdRng) -> String {
    let index = rng.random_range(0..1_000);
    format!("(SELECT id FROM orders ORDER BY id LIMIT 1 OFFSET {index} % (SELECT count(*) FROM orders))")
}
