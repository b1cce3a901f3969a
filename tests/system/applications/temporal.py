"""Temporal's development server keeps its file open, and writes to it from background tasks.

../applications.rs runs this script in a network namespace, so Temporal cannot reach another host.
"""

import json
import socket
from pathlib import Path

from harness import TIMEOUT, Server, eventually, main, run
from twins import CAPTURED, ReadOnlyOutbox

DATABASE = "temporal.db"
PORTS = {"--port": 17233, "--http-port": 17234, "--metrics-port": 17235}
WORKFLOWS = 3
FULL_TEXT_TABLES = [
    f"executions_visibility_fts_{index}{shadow}"
    for index in ("keyword_list", "text")
    for shadow in ("", "_config", "_data", "_docsize", "_idx")
]


def check_network():
    """Temporal has no flags for its internal ports. They are ephemeral, so the ports in PORTS must not be."""
    interfaces = run("ip", "-oneline", "link", "show", "up").stdout.splitlines()
    assert all("LOOPBACK" in interface for interface in interfaces), interfaces
    first_ephemeral = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    for port in PORTS.values():
        assert port < first_ephemeral, f"port {port} is ephemeral"
        socket.create_server(("127.0.0.1", port)).close()


class Temporal:
    """One run of the server, and its command-line client."""

    def __init__(self, program, folder, label):
        self.program = program
        self.options = {"cwd": folder, "env": {"HOME": str(folder), "USER": "developer"}}
        command = [program, "server", "start-dev", "--headless", "--ip", "127.0.0.1", "--db-filename", DATABASE]
        command += ["--log-level=warn", *(f"{flag}={port}" for flag, port in PORTS.items())]
        self.server = Server(f"{folder.name}-{label}", command, self._is_ready, **self.options)

    def _is_ready(self):
        return "Server:" in self.server.log()

    def workflow(self, action, name, *arguments):
        flags = ["--address", f"127.0.0.1:{PORTS['--port']}", "--command-timeout", f"{TIMEOUT}s", "--output", "json"]
        return run(self.program, "workflow", action, "--workflow-id", name, *arguments, *flags, **self.options).stdout

    def history(self, name):
        return [event["eventType"] for event in json.loads(self.workflow("show", name))["events"]]


def read_only(program):
    outboxd = ReadOnlyOutbox(DATABASE, FULL_TEXT_TABLES)

    def check_received(names):
        outboxd.reader.catch_up()
        received = {row["workflow_id"] for row in outboxd.reader.rows.get("current_executions", {}).values()}
        assert received >= set(names), received

    def serve(folder, label):
        check_network()
        temporal = Temporal(program, folder, label)
        temporal.server.start()
        names = [f"{label}-{number}" for number in range(WORKFLOWS)]
        for name in names:
            temporal.workflow("start", name, "--type", "order", "--task-queue", "orders")
        if folder.samefile(CAPTURED):
            # Events must arrive while the server has the file open.
            eventually(lambda: check_received(names))
        for name in names:
            temporal.workflow("signal", name, "--name", "paid", "--input", "1250")
        temporal.workflow("cancel", names[1])
        temporal.workflow("terminate", names[2])
        histories = {name: temporal.history(name) for name in ["first-0", *names]}
        temporal.server.stop()
        # The client repeats failed requests, so only the server's log shows a lock error.
        errors = [line for line in temporal.server.log().splitlines() if "is locked" in line or "SQLITE_BUSY" in line]
        assert not errors, errors
        return histories

    outboxd.daemon.start()
    for label in ("first", "restarted"):
        outboxd.assert_like_twin(serve, label)
    outboxd.finish()


main(read_only)
