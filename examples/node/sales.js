// Adds up sales from the events of orders, each event once, however often it is delivered.
//
//   npm install
//   node sales.js sales.db nats://127.0.0.1:4222

import { jetstream, jetstreamManager } from "@nats-io/jetstream";
import { connect } from "@nats-io/transport-node";
import Database from "better-sqlite3";

const [path, servers = "nats://127.0.0.1:4222"] = process.argv.slice(2);

const db = new Database(path, { timeout: 30_000 });
db.pragma("journal_mode = WAL");
db.pragma("synchronous = FULL"); // what is acked must not be taken back by a power cut
db.exec(`CREATE TABLE IF NOT EXISTS processed_events (event_id TEXT PRIMARY KEY) WITHOUT ROWID;
  CREATE TABLE IF NOT EXISTS sales (customer TEXT PRIMARY KEY, cents INTEGER NOT NULL)`);

const remember = db.prepare("INSERT INTO processed_events (event_id) VALUES (?) ON CONFLICT DO NOTHING");
const add = db.prepare(`INSERT INTO sales (customer, cents) VALUES (@customer, @cents)
  ON CONFLICT (customer) DO UPDATE SET cents = cents + excluded.cents`);

/** Returns the customer and the cents of an order, or null if the payload has another shape. */
function parseSale(message) {
  try {
    const { customer, cents } = message.json().data;
    return typeof customer === "string" && Number.isSafeInteger(cents) ? { customer, cents } : null;
  } catch {
    return null;
  }
}

/** Records the event's identity and adds the sale in one transaction. Returns whether the event was new. */
const apply = db.transaction((identity, sale) => {
  if (remember.run(identity).changes === 0) return false;
  add.run(sale);
  return true;
}).immediate;

// the default gives up after 20 s without a server, and the loop below then ends without an error
const connection = await connect({ servers, maxReconnectAttempts: -1 });
await (await jetstreamManager(connection)).consumers.add("EVENTS",
  { durable_name: "sales-js", filter_subject: "events.order.>", ack_policy: "explicit" });
const orders = await jetstream(connection).consumers.get("EVENTS", "sales-js");

for await (const message of await orders.consume()) {
  // A payload can be anything, so identify the event by its headers.
  const header = (name) => message.headers?.get(name);
  const sale = header("ce-type") === "order.placed" && header("ce-id") && parseSale(message);
  let outcome = "skipped";
  if (sale) outcome = apply(`${header("ce-source")}:${header("ce-id")}`, sale) ? "applied" : "known";
  message.ack(); // after the commit: a crash in between delivers it again, and it is known
  console.log("%s %s %s", header("ce-type"), header("Outboxd-Aggregate-Id"), outcome);
}
