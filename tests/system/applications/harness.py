"""What the application tests share: processes, an HTTP client, outboxd, and a reader of its stream.

Each test is a script that ../applications.rs runs as `SCRIPT OUTBOXD NATS_URL ARGUMENTS...`.
"""

import asyncio
import contextlib
import http.cookiejar
import json
import os
import shutil
import socket
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections import Counter
from pathlib import Path

import nats

TIMEOUT = 240
MAX_SAFE_INTEGER = 2**53 - 1

_cleanup = contextlib.ExitStack()


def main(test):
    """Calls the test with the script's own arguments, in a temporary directory that is kept if it fails.

    Set KEEP_DIRECTORY=1 to keep it in any case, with the logs and the output of every outboxd command.
    """
    directory = tempfile.mkdtemp(prefix="outboxd-application-")
    os.chdir(directory)
    print(f"working in {directory}")
    with _cleanup:
        test(*sys.argv[3:])
    if not os.environ.get("KEEP_DIRECTORY"):
        shutil.rmtree(directory)


def run(*command, codes=(0,), **options):
    """Runs a command to completion and returns the result, with stdout and stderr as text."""
    done = subprocess.run(
        command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=TIMEOUT, check=False, **options
    )
    assert done.returncode in codes, f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done


def eventually(check, timeout=TIMEOUT):
    """Repeats `check` until it raises no AssertionError."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            return check()
        except AssertionError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.2)


def unused_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def replace(path, old, new):
    text = Path(path).read_text()
    assert text.count(old) == 1, f"{path} contains {old!r} {text.count(old)} times"
    Path(path).write_text(text.replace(old, new))


class Server:
    """A background process that writes to NAME.log and is stopped at the end of the test."""

    def __init__(self, name, command, is_ready, **options):
        self.name, self.command, self.is_ready, self.options = name, command, is_ready, options
        self.process = None
        _cleanup.callback(self.stop)

    def start(self):
        with open(f"{self.name}.log", "ab") as log:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **self.options
            )
        eventually(self._check_ready)

    def _check_ready(self):
        if self.process.poll() is not None:
            raise RuntimeError(f"{self.name} exited with {self.process.returncode}:\n{self.log()[-4000:]}")
        assert self.is_ready(), f"{self.name} is not ready:\n{self.log()[-4000:]}"

    def stop(self):
        if self.process is None:
            return
        self.process.terminate()
        try:
            self.process.wait(60)
        finally:
            self.process.kill()
            self.process = None

    def log(self):
        return Path(f"{self.name}.log").read_text(errors="replace")

    def cpu_seconds(self):
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *_):
        return None


class Client:
    """An HTTP client for one port on loopback. It keeps cookies, follows no redirect and times every request."""

    def __init__(self):
        self.port = unused_port()
        self.headers = {}
        self.durations = []
        self.location = None
        self.cookies = http.cookiejar.CookieJar()
        self._opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor(self.cookies), _NoRedirects
        )

    def send(self, method, path, body=None, content_type="application/json"):
        """Returns the status and the body, and keeps the target of a redirect in `location`."""
        headers = {"Content-Type": content_type, **self.headers}
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}{path}", body, headers, method=method)
        start = time.perf_counter()
        try:
            response = self._opener.open(request, timeout=TIMEOUT)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            text = response.read().decode()
        self.durations.append(time.perf_counter() - start)
        self.location = response.headers["Location"]
        return response.status, text

    def json(self, method, path, body=None):
        """A request to a JSON API that must succeed."""
        status, text = self.send(method, path, None if body is None else json.dumps(body).encode())
        assert 200 <= status < 300, f"{method} {path}: {status} {text}"
        return json.loads(text) if text else None

    def answers(self, path):
        try:
            return self.send("GET", path)[0] == 200
        except OSError:
            return False


def connect(database):
    return contextlib.closing(sqlite3.connect(f"file:{database}?mode=rw", uri=True, timeout=30))


@contextlib.contextmanager
def measure(label, server, client, database):
    """Prints what the requests of the block cost, and the CPU time that a new connection needs to parse the schema."""
    client.durations.clear()
    cpu = server.cpu_seconds()
    yield
    cpu = server.cpu_seconds() - cpu
    parsing = []
    for _ in range(9):
        start = time.process_time()
        with connect(database) as connection:
            (size,) = connection.execute("SELECT sum(length(sql)) FROM sqlite_schema").fetchone()
        parsing.append(time.process_time() - start)
    count = len(client.durations)
    print(
        f"{label}: {count} requests, median {statistics.median(client.durations) * 1000:.1f} ms,"
        f" {cpu / count * 1000:.1f} ms of CPU time each;"
        f" schema of {size // 1024} KiB, parsed in {statistics.median(parsing) * 1000:.1f} ms"
    )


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
            for sequence in range(len(self.events) + 1, last + 1):
                self._apply(json.loads((await jetstream.get_msg("EVENTS", sequence)).data))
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


class Outboxd:
    """The daemon and the command line for one database, with default settings."""

    def __init__(self, database):
        executable, url = sys.argv[1:3]
        self.database = Path(database).absolute()
        config = Path("outboxd.toml").absolute()
        config.write_text(f'[database]\npath = "{self.database}"\n[nats]\nurls = ["{url}"]\n[http]\nlisten = ""\n')
        self.command = [executable, "--config", config]
        self.daemon = Server("outboxd", [*self.command, "run"], lambda: self.status()["state"] == "running")
        self.reader = Reader(url)
        self._connection = _cleanup.enter_context(connect(self.database))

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

    def query(self, sql, *parameters):
        return self._connection.execute(sql, parameters).fetchall()

    def columns(self, table):
        return [name for (name,) in self.query("SELECT name FROM pragma_table_xinfo(?)", table)]

    def tables(self):
        """The tables of the application, including virtual tables and their shadow tables."""
        names = self.query(
            "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*'"
            " AND name NOT GLOB 'outbox*' AND name NOT IN ('inbox_events', 'processed_events')"
        )
        return {name for (name,) in names}

    def capture_all(self, skipped=()):
        """Captures and backfills every table, checks that exactly `skipped` are left out, and returns the output."""
        output = self.cli("capture", "add", "--all", codes=(0, 3))
        uncaptured = self.tables() - self.captures().keys()
        assert uncaptured == set(skipped), f"not captured: {sorted(uncaptured)}\n{output}"
        self.cli("capture", "backfill", "--all")
        return output

    def await_captures(self):
        """Waits until the daemon has followed all schema changes."""

        def check():
            tables = self.tables()
            outdated = [c for table, c in self.captures().items() if table in tables and c["state"] != "ok"]
            assert not outdated, outdated

        eventually(check)

    def backfill_missed(self):
        """What an operator does after a migration that ran without `outboxd maintenance`."""
        self.await_captures()
        self.cli("status")
        self.cli("capture", "backfill", "--missed")

    def assert_replicated(self):
        """Waits until all events are published, then compares the reader's copy with every captured table."""
        self.await_captures()
        eventually(self._compare)

    def _compare(self):
        unpublished = self.query("SELECT status, count(*) FROM outbox_events WHERE status != 'published' GROUP BY 1")
        assert not unpublished, unpublished
        self.reader.catch_up()
        tables = self.tables()
        differences = [self._difference(capture) for table, capture in self.captures().items() if table in tables]
        assert not any(differences), "\n".join(filter(None, differences))

    def _difference(self, capture):
        table = capture["table"]
        columns = [name for name in self.columns(table) if name not in capture["exclude"] + capture["withheld"]]
        quoted = ", ".join(f'"{name}"' for name in columns)
        stored = self.query(f'SELECT {quoted} FROM "{table}"')
        expected = Counter(tuple(map(_as_published, row)) for row in stored)
        # ADD COLUMN makes no events, so the reader fills in the default for rows that predate the column.
        defaults = dict(self.query("SELECT name, coalesce(dflt_value, 'NULL') FROM pragma_table_xinfo(?)", table))
        defaults = {name: self.query(f"SELECT {sql}")[0][0] for name, sql in defaults.items()}
        copy = self.reader.rows.get(capture["type"], {}).values()
        actual = Counter(tuple(row.get(name, defaults[name]) for name in columns) for row in copy)
        if actual == expected:
            return None
        missing, extra = list(expected - actual), list(actual - expected)
        return f"{table} {columns}: the reader lacks {missing[:3]} and has {extra[:3]}"

    def assert_healthy(self):
        """Neither `status` nor `doctor` reports a fault, and the file is intact."""
        self.cli("status")
        troubles = self.status()["troubles"]
        assert not troubles, troubles
        # Exit code 3 means warnings, such as those about secrets.
        self.cli("doctor", codes=(0, 3))
        assert self.query("PRAGMA integrity_check") == [("ok",)]
