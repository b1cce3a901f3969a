"""Orders and their events, each in one SQLite transaction, with Python's own sqlite3.

    python3 orders.py app.db        # a file that `outboxd db init` has prepared
"""

import json
import sqlite3
import sys
import uuid
from contextlib import contextmanager
from datetime import datetime, timezone


def connect(path):
    # isolation_level=None: transactions begin where we say so. The driver's own BEGIN comes with the first write only,
    # so what was read before it may be old, and it is DEFERRED: beside another writer "database is locked", at once.
    db = sqlite3.connect(path, timeout=30, isolation_level=None)
    db.execute("PRAGMA synchronous = FULL")  # with NORMAL a power cut can take back the last commits
    return db


def prepare(db):
    db.execute(
        "CREATE TABLE IF NOT EXISTS orders (order_id TEXT PRIMARY KEY, customer TEXT NOT NULL,"
        " cents INTEGER NOT NULL CHECK (cents > 0), state TEXT NOT NULL, version INTEGER NOT NULL)"
    )


@contextmanager
def transaction(db):
    """Everything inside, or nothing. IMMEDIATE waits for its turn to write instead of failing half way."""
    db.execute("BEGIN IMMEDIATE")
    try:
        yield
        db.execute("COMMIT")
    finally:
        if db.in_transaction:
            db.execute("ROLLBACK")


def emit(db, aggregate_type, aggregate_id, version, event_type, data):
    """Inserts an event into the outbox, in the transaction that is open."""
    event = {
        "event_id": str(uuid.uuid4()),  # text: .bytes would become a BLOB, and be refused
        "event_type": event_type,
        "schema_version": 1,
        "aggregate_type": aggregate_type,
        "aggregate_id": aggregate_id,
        "aggregate_version": version,
        "occurred_at": datetime.now(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z"),
        "data": data,
    }
    db.execute(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,"
        " schema_version, payload_json) VALUES (?, ?, ?, ?, ?, 1, ?)",
        (event["event_id"], aggregate_type, aggregate_id, version, event_type, json.dumps(event, ensure_ascii=False)),
    )


class Conflict(Exception):
    """Somebody else has changed the order since it was read."""


def place(db, order_id, customer, cents):
    with transaction(db):
        db.execute(
            "INSERT INTO orders (order_id, customer, cents, state, version) VALUES (?, ?, ?, 'placed', 1)",
            (order_id, customer, cents),
        )
        emit(db, "order", order_id, 1, "order.placed", {"customer": customer, "cents": cents})


def ship(db, order_id, version):
    """Ships the order as it was read, at `version`."""
    with transaction(db):
        update = "UPDATE orders SET state = 'shipped', version = version + 1 WHERE order_id = ? AND version = ?"
        if db.execute(update, (order_id, version)).rowcount == 0:
            raise Conflict(f"order {order_id} is not at version {version} any more")
        emit(db, "order", order_id, version + 1, "order.shipped", {"carrier": "DHL"})


def main(path):
    db = connect(path)
    prepare(db)
    order_id = f"py-{uuid.uuid4().hex[:8]}"

    place(db, order_id, "Ann", 1250)
    ship(db, order_id, version=1)
    print(f"sent: order.placed and order.shipped of {order_id}")

    try:
        with transaction(db):
            db.execute("UPDATE orders SET state = 'cancelled', version = 3 WHERE order_id = ?", (order_id,))
            emit(db, "order", order_id, 3, "order.cancelled", {"cents": 1250})
            raise ValueError("the bank refuses the refund")
    except ValueError as error:
        print(f"rolled back: {error}; neither the change nor its event exists")

    try:
        ship(db, order_id, version=1)
    except Conflict as conflict:
        print(f"conflict: {conflict}; nothing was written")


if __name__ == "__main__":
    main(*sys.argv[1:])
