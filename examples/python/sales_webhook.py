"""Adds up sales from the events that a webhook posts, each event once, however often it is delivered.

    python3 sales_webhook.py sales.db 127.0.0.1:3000 sales.secret
    outboxd run --database app.db --webhook http://127.0.0.1:3000 --webhook-secret-file sales.secret

Without a secret file, anyone who can reach the port can post events.
"""

import base64
import hmac
import json
import signal
import sqlite3
import sys
import time
from contextlib import closing
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS received (id TEXT PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS sales (customer TEXT PRIMARY KEY, cents INTEGER NOT NULL);
"""
ADD = """INSERT INTO sales (customer, cents) VALUES (?, ?)
    ON CONFLICT (customer) DO UPDATE SET cents = cents + excluded.cents"""


def is_signed(secret: str, headers: Message, body: bytes) -> bool:
    """Verifies a Standard Webhooks signature, and rejects one that is older than five minutes."""
    timestamp = headers.get("webhook-timestamp", "")
    if not timestamp.isdecimal() or abs(time.time() - float(timestamp)) > 300:
        return False
    signed = f"{headers['webhook-id']}.{timestamp}.".encode() + body
    digest = hmac.digest(base64.b64decode(secret.removeprefix("whsec_")), signed, "sha256")
    signatures = headers.get("webhook-signature", "").encode().split()
    return any(hmac.compare_digest(b"v1," + base64.b64encode(digest), signature) for signature in signatures)


def parse_sale(body: bytes) -> tuple[str, int] | None:
    """Returns the customer and the cents of an order, or None if the payload has another shape."""
    try:
        data = json.loads(body)["data"]
        customer, cents = data["customer"], data["cents"]
        customer.encode()  # Fails unless it is valid text.
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return None
    return (customer, cents) if type(cents) is int and abs(cents) < 2**53 else None


def apply(path: str, webhook_id: str, sale: tuple[str, int]) -> bool:
    """Records the event's id and adds the sale in one transaction. Returns whether the event was new."""
    with closing(sqlite3.connect(path, timeout=30)) as db, db:
        db.execute("PRAGMA synchronous = FULL")  # A confirmed event must survive a power failure.
        new = db.execute("INSERT INTO received (id) VALUES (?) ON CONFLICT DO NOTHING", (webhook_id,)).rowcount == 1
        if new:
            db.execute(ADD, sale)
        return new


def main(path: str, address: str = "127.0.0.1:3000", secret_file: str | None = None) -> None:
    secret = Path(secret_file).read_text().split()[-1] if secret_file else None
    with closing(sqlite3.connect(path)) as db:
        db.executescript(SCHEMA)

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
            if secret and not is_signed(secret, self.headers, body):
                self.send_error(401)
                return
            outcome = "skipped"
            if self.headers["ce-type"] == "order.placed" and (sale := parse_sale(body)):
                outcome = "applied" if apply(path, self.headers["webhook-id"], sale) else "known"
            # Respond after the commit. Confirm skipped events too, or they would block their aggregate.
            self.send_response_only(204)
            self.end_headers()
            sys.stdout.write(f"{self.headers['ce-type']} {self.headers['Outboxd-Aggregate-Id']} {outcome}\n")
            sys.stdout.flush()

    # The first process of a container ignores SIGTERM unless it has a handler.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    host, _, port = address.rpartition(":")
    ThreadingHTTPServer((host, int(port)), Handler).serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
