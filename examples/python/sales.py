"""Adds up sales from the events of orders, each event once, however often it is delivered.

    pip install nats-py
    python3 sales.py sales.db nats://127.0.0.1:4222
"""

import asyncio
import json
import sqlite3
import sys

import nats


def connect(path):
    db = sqlite3.connect(path, timeout=30, isolation_level=None)
    db.execute("PRAGMA journal_mode = WAL")
    db.execute("PRAGMA synchronous = FULL")  # what is acked must not be taken back by a power cut
    db.execute("CREATE TABLE IF NOT EXISTS processed_events (event_id TEXT PRIMARY KEY) WITHOUT ROWID")
    db.execute("CREATE TABLE IF NOT EXISTS sales (customer TEXT PRIMARY KEY, cents INTEGER NOT NULL)")
    return db


def parse_sale(body):
    """Returns the customer and the cents of an order, or None if the payload has another shape."""
    try:
        data = json.loads(body)["data"]
        customer, cents = data["customer"], data["cents"]
        customer.encode()  # Fails unless it is valid text.
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return None
    return (customer, cents) if type(cents) is int and abs(cents) < 2**53 else None


def apply(db, identity, sale):
    """Records the event's identity and adds the sale in one transaction. Returns whether the event was new."""
    db.execute("BEGIN IMMEDIATE")
    try:
        remember = "INSERT INTO processed_events (event_id) VALUES (?) ON CONFLICT DO NOTHING"
        new = db.execute(remember, (identity,)).rowcount == 1
        if new:
            db.execute(
                "INSERT INTO sales (customer, cents) VALUES (?, ?)"
                " ON CONFLICT (customer) DO UPDATE SET cents = cents + excluded.cents",
                sale,
            )
        db.execute("COMMIT")
        return new
    finally:
        if db.in_transaction:
            db.execute("ROLLBACK")


async def main(path, url="nats://127.0.0.1:4222"):
    db = connect(path)
    connection = await nats.connect(url, max_reconnect_attempts=-1)  # the default gives up after two minutes
    orders = await connection.jetstream().pull_subscribe("events.order.>", durable="sales", stream="EVENTS")
    while True:
        try:
            messages = await orders.fetch(100, timeout=30)
        except asyncio.TimeoutError:
            continue  # no event in 30 s
        for message in messages:
            # A payload can be anything, so identify the event by its headers.
            header = (message.headers or {}).get
            outcome = "skipped"
            if header("ce-type") == "order.placed" and header("ce-id") and (sale := parse_sale(message.data)):
                outcome = "applied" if apply(db, f"{header('ce-source')}:{header('ce-id')}", sale) else "known"
            await message.ack()  # after the commit: a crash in between delivers it again, and it is known
            print(header("ce-type"), header("Outboxd-Aggregate-Id"), outcome, flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
