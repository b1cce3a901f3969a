// Orders and their events, each in one SQLite transaction, with better-sqlite3.
//
//   npm install
//   node orders.js app.db        # a file that `outboxd db init` has prepared

import { randomUUID } from "node:crypto";
import Database from "better-sqlite3";

const db = new Database(process.argv[2], { fileMustExist: true, timeout: 30_000 });
db.pragma("synchronous = FULL"); // the default here is NORMAL: a power cut can take back the last commits

db.exec(`CREATE TABLE IF NOT EXISTS orders (order_id TEXT PRIMARY KEY, customer TEXT NOT NULL,
  cents INTEGER NOT NULL CHECK (cents > 0), state TEXT NOT NULL, version INTEGER NOT NULL)`);

const insertEvent = db.prepare(`INSERT INTO outbox_events
  (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
  VALUES (@event_id, @aggregate_type, @aggregate_id, @aggregate_version, @event_type, @schema_version, @payload)`);

/** Inserts an event into the outbox, in the transaction that is open. */
function emit(aggregate_type, aggregate_id, aggregate_version, event_type, data) {
  const event = { event_id: randomUUID(), event_type, schema_version: 1, aggregate_type, aggregate_id,
    aggregate_version, occurred_at: new Date().toISOString(), data };
  insertEvent.run({ ...event, payload: JSON.stringify(event) }); // a string: a Buffer would become a BLOB
}

class Conflict extends Error {}
class Refused extends Error {}

// `.immediate` waits for its turn to write. Plain `transaction(..)()` is DEFERRED: one that reads first and writes then
// fails at once beside another writer. The function must not be async: it would be committed at its first `await`.
const place = db.transaction((order_id, customer, cents) => {
  db.prepare("INSERT INTO orders (order_id, customer, cents, state, version) VALUES (?, ?, ?, 'placed', 1)")
    .run(order_id, customer, cents);
  emit("order", order_id, 1, "order.placed", { customer, cents });
}).immediate;

/** Ships the order as it was read, at `version`. */
const ship = db.transaction((order_id, version) => {
  const update = "UPDATE orders SET state = 'shipped', version = version + 1 WHERE order_id = ? AND version = ?";
  if (db.prepare(update).run(order_id, version).changes === 0) {
    throw new Conflict(`order ${order_id} is not at version ${version} any more`);
  }
  emit("order", order_id, version + 1, "order.shipped", { carrier: "DHL" });
}).immediate;

const cancel = db.transaction((order_id) => {
  db.prepare("UPDATE orders SET state = 'cancelled', version = 3 WHERE order_id = ?").run(order_id);
  emit("order", order_id, 3, "order.cancelled", { cents: 1250 });
  throw new Refused("the bank refuses the refund");
}).immediate;

const orderId = `js-${randomUUID().slice(0, 8)}`;

place(orderId, "Ann", 1250);
ship(orderId, 1);
console.log(`sent: order.placed and order.shipped of ${orderId}`);

try {
  cancel(orderId);
} catch (error) {
  if (!(error instanceof Refused)) throw error;
  console.log(`rolled back: ${error.message}; neither the change nor its event exists`);
}

try {
  ship(orderId, 1);
} catch (error) {
  if (!(error instanceof Conflict)) throw error;
  console.log(`conflict: ${error.message}; nothing was written`);
}
