"""What the application tests share: processes and an HTTP client.

Each application has a script, which ../applications.rs runs as `SCRIPT OUTBOXD NATS_URL SCENARIO ARGUMENTS...`.
"""

import contextlib
import http.cookiejar
import json
import os
import shutil
import signal
import socket
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

TIMEOUT = 240

cleanup = contextlib.ExitStack()


def main(*scenarios):
    """Calls the named scenario with its arguments, in a temporary directory that is kept if it fails.

    Set KEEP_DIRECTORY=1 to keep it in any case, with the logs and the output of every outboxd command.
    """
    (scenario,) = [scenario for scenario in scenarios if scenario.__name__ == sys.argv[3]]
    directory = tempfile.mkdtemp(prefix="outboxd-application-")
    os.chdir(directory)
    print(f"working in {directory}")
    with cleanup:
        scenario(*sys.argv[4:])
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
        cleanup.callback(self.stop)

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
        # `mlflow server` leaves its workers running.
        workers = self._cpu_ticks().keys() - {self.process.pid}
        self.process.terminate()
        try:
            self.process.wait(60)
        finally:
            self.process.kill()
            self.process = None
            for worker in workers:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(worker, signal.SIGKILL)

    def log(self):
        return Path(f"{self.name}.log").read_text(errors="replace")

    def cpu_seconds(self):
        """The CPU time of the process and its workers, without that of commands that have ended."""
        return sum(self._cpu_ticks().values()) / os.sysconf("SC_CLK_TCK")

    def _cpu_ticks(self):
        """The CPU time of the process and of each of its descendants, by process ID."""
        parents, ticks = {}, {}
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with contextlib.suppress(OSError):
                pid, fields = int(stat.parent.name), stat.read_text().rpartition(")")[2].split()
                parents[pid], ticks[pid] = int(fields[1]), int(fields[11]) + int(fields[12])
        family = {self.process.pid} & ticks.keys()
        while children := {pid for pid, parent in parents.items() if parent in family} - family:
            family |= children
        return {pid: ticks[pid] for pid in family}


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
