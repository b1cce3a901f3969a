"""The application of packaging/compose-capture.yml. It inserts an order each second, and knows nothing of outboxd.

    python3 plain_shop.py shop.db
"""

import signal
import sqlite3
import sys
import time

# The first process of a container ignores SIGTERM unless it has a handler.
signal.signal(signal.SIGTERM, lambda *_: sys.exit())

db = sqlite3.connect(sys.argv[1])
db.execute("CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, customer TEXT NOT NULL, cents INTEGER NOT NULL)")
while True:
    with db:
        db.execute("INSERT INTO orders (customer, cents) VALUES ('Ann', 1250)")
    time.sleep(1)
