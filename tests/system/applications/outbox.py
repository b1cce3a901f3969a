"""The daemon for both kinds of capture, and a reader that replays its stream."""

import asyncio
import contextlib
import json
import re
import sys
import time
from collections import Counter
from pathlib import Path

from harness import Server, cleanup, connect, eventually, run

import nats

MAX_SAFE_INTEGER = 2**53 - 1


def _as_published(value):
    """The JSON value of a column in an event."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, int) and abs(value) > MAX_SAFE_INTEGER:
        return str(value)
    return value


class Reader:
    """A consumer that keeps a copy of every table by applying the stream in order."""

    def __init__(self, url):
        self.url = url
        self.events = []
        self.rows = {}
        self._versions = {}

    def catch_up(self):
        asyncio.run(self._read())

    async def _read(self):
        connection = await nats.connect(self.url)
        try:
            jetstream = connection.jetstream(timeout=30)
            last = (await jetstream.stream_info("EVENTS")).state.last_seq
            while unread := range(len(self.events) + 1, last + 1)[:100]:
                for message in await asyncio.gather(*(jetstream.get_msg("EVENTS", number) for number in unread)):
                    self._apply(json.loads(message.data))
        finally:
            await connection.close()

    def _apply(self, event):
        kind, key, version = event["aggregate_type"], event["aggregate_id"], event["aggregate_version"]
        if version != self._versions.get((kind, key), 0) + 1:
            raise RuntimeError(f"version gap or duplicate: {event}")
        self._versions[kind, key] = version
        self.events.append(event)
        rows = self.rows.setdefault(kind, {})
        if event["event_type"] == f"{kind}.deleted":
            rows.pop(key, None)
        else:
            rows[key] = event["data"]


class Outbox:
    """The daemon and the command line for the application's `database`, with the outbox in the file `path`."""

    def __init__(self, database, path, flags=(), settings=""):
        executable, url = sys.argv[1:3]
        self.database, self.path = Path(database).absolute(), Path(path).absolute()
        config = Path("outboxd.toml").absolute()
        config.write_text(
            f'[database]\npath = "{self.path}"\n[nats]\nurls = ["{url}"]\n[http]\nlisten = ""\n{settings}'
        )
        self.command = [executable, "--config", config]
        self.daemon = Server("outboxd", [*self.command, "run", *flags], self._is_running)
        self.reader = Reader(url)
        self._connection = None

    def _is_running(self):
        return "outboxd started" in self.daemon.log() and self.status()["state"] == "running"

    def cli(self, *arguments, **options):
        """Runs a command. Returns its output and appends it to commands.log."""
        start = time.monotonic()
        done = run(*self.command, *arguments, **options)
        with open("commands.log", "a") as log:
            print("$ outboxd", *arguments, f"# {time.monotonic() - start:.1f} s", file=log)
            print(done.stdout + done.stderr, file=log)
        return done.stdout + done.stderr

    def status(self):
        return json.loads(run(*self.command, "status", "--json", codes=(0, 1, 3, 69)).stdout)

    def captures(self):
        listed = run(*self.command, "capture", "list", "--json", codes=(0, 1, 3))
        return {capture["table"]: capture for capture in json.loads(listed.stdout)}

    def assert_withheld(self, secrets, ordinary):
        """Each argument is a set of `table.column`. `ordinary` has columns whose names resemble those of secrets."""
        captures = self.captures()
        withheld = {f"{table}.{column}" for table, capture in captures.items() for column in capture["withheld"]}
        existing = {f"{table}.{column}" for table in self.tables() & captures.keys() for column in self.columns(table)}
        assert secrets <= withheld, f"published: {sorted(secrets - withheld)}"
        assert ordinary <= existing - withheld, f"not published: {sorted(ordinary - (existing - withheld))}"

    def query(self, sql, *parameters):
        with self._connected():
            return self._connection.execute(sql, parameters).fetchall()

    @contextlib.contextmanager
    def _connected(self):
        """Shares one connection among the queries of a block, because each new one has to parse the schema."""
        if self._connection:
            yield
            return
        try:
            with connect(self.database) as self._connection:
                yield
        finally:
            self._connection = None

    def columns(self, table):
        return [name for (name,) in self.query("SELECT name FROM pragma_table_xinfo(?)", table)]

    def tables(self):
        """The tables of the application, including virtual tables and their shadow tables."""
        names = self.query(
            "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*'"
            " AND name NOT GLOB 'outbox*' AND name NOT IN ('inbox_events', 'processed_events')"
        )
        return {name for (name,) in names}

    def await_captures(self):
        """Waits until the daemon has followed all schema changes."""
        eventually(self._check_captures)

    def _check_captures(self):
        tables = self.tables()
        outdated = [c for table, c in self.captures().items() if table in tables and c["state"] != "ok"]
        assert not outdated, outdated

    def assert_published(self):
        with connect(self.path) as connection:
            sql = "SELECT status, count(*) FROM outbox_events WHERE status != 'published' GROUP BY 1"
            unpublished = connection.execute(sql).fetchall()
        assert not unpublished, unpublished

    def assert_replicated(self):
        """Waits until all events are published, then compares the reader's copy with every captured table."""
        self.await_captures()
        eventually(self._compare)

    def _compare(self):
        self.assert_published()
        self.reader.catch_up()
        captures = self.captures()
        with self._connected():
            differences = [self._difference(captures[table]) for table in self.tables() & captures.keys()]
        assert not any(differences), "\n".join(filter(None, differences))

    def _difference(self, capture):
        table = capture["table"]
        columns = [name for name in self.columns(table) if name not in capture["exclude"] + capture["withheld"]]
        columns += [name for name in capture["key"] if name not in columns]
        quoted = ", ".join(f'"{name}"' for name in columns)
        stored = self.query(f'SELECT {quoted} FROM "{table}"')
        expected = Counter(tuple(map(_as_published, row)) for row in stored)
        absent = self._absent_values(table)
        copy = self.reader.rows.get(capture["type"], {}).values()
        actual = Counter(tuple(row.get(name, absent.get(name)) for name in columns) for row in copy)
        if actual == expected:
            return None
        missing, extra = list(expected - actual), list(actual - expected)
        return f"{table} {columns}: the reader lacks {missing[:3]} and has {extra[:3]}"

    def _absent_values(self, _table):
        """The value, other than NULL, that the reader assumes for each column that a row's last event lacks."""
        return {}

    def assert_healthy(self):
        """Neither `status` nor `doctor` reports a fault, and the file is intact."""
        self.cli("status")
        # The forecast for the disk depends on what else is being written to it, such as a build.
        troubles = [trouble for trouble in self.status()["troubles"] if trouble["kind"] != "disk_filling"]
        assert not troubles, troubles
        # Exit code 3 means warnings, such as those about secrets.
        self.cli("doctor", codes=(0, 3))
        assert self.query("PRAGMA integrity_check") == [("ok",)]


class InlineOutbox(Outbox):
    """An outbox in the application's file, with `capture add` and default settings."""

    def __init__(self, database):
        super().__init__(database, database)
        cleanup.enter_context(self._connected())

    def capture_all(self, skipped=()):
        """Captures and backfills every table, checks that exactly `skipped` are left out, and returns the output."""
        output = self.cli("capture", "add", "--all", codes=(0, 3))
        uncaptured = self.tables() - self.captures().keys()
        assert uncaptured == set(skipped), f"not captured: {sorted(uncaptured)}\n{output}"
        self.cli("capture", "backfill", "--all")
        return output

    def await_repair(self):
        """Waits until the daemon has compared the tables of a migration that ran without `outboxd maintenance`."""

        def is_compared():
            assert not self.query("SELECT key FROM outboxd_meta WHERE key GLOB 'baseline gap *'")

        self.await_captures()
        eventually(is_compared)
        assert not self.query("SELECT key FROM outboxd_meta WHERE key GLOB 'missed *'")

    def _absent_values(self, table):
        # ADD COLUMN makes no events, so the reader fills in the default for rows that predate the column.
        defaults = self.query("SELECT name, coalesce(dflt_value, 'NULL') FROM pragma_table_xinfo(?)", table)
        return {name: self.query(f"SELECT {sql}")[0][0] for name, sql in defaults}


class ExternalOutbox(Outbox):
    """`outboxd run --capture-from DATABASE --capture '*'`, which must capture all tables except `skipped`.

    It keeps no connection to the application's file, because SQLite behaves differently when the last one closes.
    """

    def __init__(self, database, skipped=(), settings=""):
        flags = ["--capture-from", database, "--capture", "*"]
        super().__init__(database, "outboxd.db", flags, f"[capture]\nbackfill = true\n{settings}")
        self.skipped = set(skipped)

    def _check_captures(self):
        # In the order in which the daemon repairs a table.
        triggers = self.query("SELECT tbl_name FROM sqlite_schema WHERE name GLOB 'outboxd_log_insert_*'")
        uncaptured = self.tables() - {table for (table,) in triggers}
        assert uncaptured == self.skipped & self.tables(), f"not captured: {sorted(uncaptured)}"
        super()._check_captures()
        capture = self.status()["capture"]
        assert "external" in capture, capture
        assert not capture["external"]["comparing"] and capture["log"]["unread"] == 0, capture

    def _difference(self, capture):
        published = set(self.columns(capture["table"])) - set(capture["withheld"]) | set(capture["key"])
        for row in self.reader.rows.get(capture["type"], {}).values():
            if others := {name for name, value in row.items() if value is not None} - published:
                return f"{capture['table']}: the reader has values for {sorted(others)}"
        return super()._difference(capture)

    def advice(self, tool):
        """The setting that the daemon has logged for a migration tool."""
        found = re.search(f'{tool}: (.*)', self.daemon.log())
        assert found, self.daemon.log()
        return found[1]
