"""Runs an application beside a read-only capture, and compares it with a twin that runs without outboxd."""

import shutil
from pathlib import Path

from harness import connect
from outbox import ExternalOutbox

CAPTURED = Path("captured")
TWIN = Path("twin")
COPIES = Path("copies")


def copy_of(folder):
    """The test opens only copies, because a connection takes locks, and creates and deletes -wal and -shm files."""
    copy = COPIES / folder
    shutil.rmtree(copy, ignore_errors=True)
    return shutil.copytree(folder, copy)


def files(folder):
    return {str(path.relative_to(folder)): oct(path.stat().st_mode) for path in folder.rglob("*")}


def contents(folder):
    return {path: (path.stat().st_mtime_ns, path.read_bytes()) for path in folder.rglob("*") if path.is_file()}


def schema(database):
    with connect(database) as connection:
        objects = dict(connection.execute("SELECT name, sql FROM sqlite_schema"))
        for pragma in ("PRAGMA journal_mode", "PRAGMA user_version", "PRAGMA application_id"):
            objects[pragma] = connection.execute(pragma).fetchone()
    return objects


def assert_same(captured, twin):
    assert captured == twin, f"beside outboxd:\n{captured}\nwithout outboxd:\n{twin}"


class ReadOnlyOutbox(ExternalOutbox):
    """`outboxd run --capture-from captured/NAME --capture '*' --read-only`, which must capture all but `skipped`."""

    def __init__(self, name, skipped=()):
        CAPTURED.mkdir()
        TWIN.mkdir()
        super().__init__((CAPTURED / name).absolute(), skipped)
        self.daemon.command.append("--read-only")
        self.name = name
        self.database = (COPIES / CAPTURED / name).absolute()

    def assert_like_twin(self, workload, *arguments):
        """Calls `workload(folder, *arguments)` for both folders. The application must have ended when it returns.

        Compares the results, the files and the schemas, and then the reader's rows with the captured tables.
        """
        # The twin runs first, so that a broken workload is not blamed on the daemon.
        expected = workload(TWIN.absolute(), *arguments)
        assert_same(workload(CAPTURED.absolute(), *arguments), expected)
        left_by_application = contents(CAPTURED)
        assert_same(files(CAPTURED), files(TWIN))
        assert_same(schema(copy_of(CAPTURED) / self.name), schema(copy_of(TWIN) / self.name))
        self.assert_replicated()
        assert contents(CAPTURED) == left_by_application, "outboxd changed the application's folder"

    def finish(self, withheld=()):
        """Checks the daemon's health and stops it. `withheld` has each `table.column` that the events must lack."""
        left_by_application = contents(CAPTURED)
        actual = {f"{table}.{column}" for table, capture in self.captures().items() for column in capture["withheld"]}
        assert actual == set(withheld), f"withheld: {sorted(actual)}"
        self.assert_healthy()
        self.daemon.stop()
        assert contents(CAPTURED) == left_by_application, "outboxd changed the application's folder"

    def _check_captures(self):
        captured = {table for table, capture in self.captures().items() if capture["state"] == "ok"}
        uncaptured = self.tables() - captured
        assert uncaptured == self.skipped, f"not captured: {sorted(uncaptured)}"
