"""Moves money between accounts that have a page each, without a busy timeout.

usage: bank.py DATABASE JOURNAL_MODE HABIT TRANSACTIONS SEED

After each commit, it sets the length of DATABASE.acked to the number of transfers.
A lock error or a blocked checkpoint ends it with an exception.
"""

import os
import random
import sqlite3
import sys
import time

database, journal_mode, habit, transactions, seed = sys.argv[1:]
draw = random.Random(seed)


def connect() -> sqlite3.Connection:
    conn = sqlite3.connect(database, timeout=0, isolation_level=None)
    if habit == "locks-exclusively":
        conn.execute("PRAGMA locking_mode = EXCLUSIVE")
    conn.executescript(
        f"""PRAGMA synchronous = OFF; PRAGMA journal_mode = {journal_mode};
        PRAGMA cache_size = 4; PRAGMA wal_autocheckpoint = 50"""
    )
    return conn


def transfer(conn: sqlite3.Connection) -> None:
    conn.execute("BEGIN")
    for amount, account in (1, draw.randint(1, 20)), (-1, draw.randint(21, 40)):
        conn.execute(
            "UPDATE accounts SET balance = balance + ?, moves = moves + 1 WHERE id = ?",
            (amount, account),
        )
    conn.execute("UPDATE totals SET transfers = transfers + 1")
    [(transfers,)] = conn.execute("SELECT transfers FROM totals").fetchall()
    conn.execute("COMMIT")
    os.truncate(f"{database}.acked", transfers)


conn = connect()
for _ in range(int(transactions)):
    if journal_mode != "off" and draw.random() < 0.2:
        conn.executescript("BEGIN; UPDATE accounts SET balance = balance + 9; ROLLBACK")
    else:
        transfer(conn)
    if draw.random() < 0.05:
        [(is_blocked, _, _)] = conn.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        assert not is_blocked
    if habit == "loses-its-locks":
        for suffix in "", "-shm":
            open(database + suffix, "rb").close()
    if habit in ("reconnects", "locks-exclusively"):
        conn.close()
    time.sleep(draw.choice([0, 0, 0.0002, 0.002]))
    if habit in ("reconnects", "locks-exclusively"):
        conn = connect()
conn.close()
