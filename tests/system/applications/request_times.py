"""Measures the requests of an application with and without a capture from another file."""

import shutil
import statistics
from pathlib import Path

from harness import connect, eventually
from outbox import ExternalOutbox

ROUNDS = 6


class Variant:
    """One installation, with the figures of each round in milliseconds per request."""

    def __init__(self, name, application):
        self.name, self.application = name, application
        self.medians, self.means, self.cpu = [], [], []

    def measure(self, label):
        server, durations = self.application.server, self.application.client.durations
        durations.clear()
        cpu = server.cpu_seconds()
        self.application.work(label)
        self.cpu.append((server.cpu_seconds() - cpu) / len(durations) * 1000)
        self.medians.append(statistics.median(durations) * 1000)
        self.means.append(statistics.mean(durations) * 1000)

    def __str__(self):
        def spread(values):
            return f"{statistics.median(values):.1f} ({min(values):.1f} to {max(values):.1f})"

        return f"{self.name:10} median {spread(self.medians)}, mean {spread(self.means)}, CPU {spread(self.cpu)}"


def compare_requests(name, create, skipped=()):
    """Runs the same work on three installations in turn, so that the machine's load affects them alike.

    outboxd converts the file to WAL mode, which changes the times by itself, so one installation has only that.
    `create(directory)` returns an object with `install()`, `start()`, `work(label)`, `server`, `client` and `database`.
    """
    # Gitea may run as another user.
    Path.cwd().chmod(0o755)
    variants = []
    for variant in ["alone", "wal", "captured"]:
        Path(variant).mkdir()
        variants.append(Variant(variant, create(variant)))
        variants[-1].application.install()
    _, wal, captured = (variant.application for variant in variants)
    with connect(wal.database) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
    # The daemon becomes the owner of the application's file, and then creates its own.
    shutil.chown(Path.cwd(), Path(captured.database).stat().st_uid)
    outboxd = ExternalOutbox(captured.database, skipped)
    outboxd.daemon.start()
    for variant in variants:
        variant.application.start()
        variant.application.work("warm-up")
    outboxd.assert_replicated()

    for number in range(ROUNDS):
        for offset in range(len(variants)):
            variants[(number + offset) % len(variants)].measure(f"round-{number}")
            eventually(outboxd.assert_published)
    outboxd.assert_replicated()
    requests = len(captured.client.durations)
    print(f"{name}: ms per request, as the median and range of {ROUNDS} rounds of {requests} requests")
    print(*variants, sep="\n")
