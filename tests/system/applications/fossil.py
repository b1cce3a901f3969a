"""Fossil switches triggers off for its connections, so only verification finds its changes."""

import os
from pathlib import Path

from harness import main, run
from outbox import ExternalOutbox

COMMITS = 10


def fossil(*arguments):
    home = Path.cwd()
    environment = {**os.environ, "HOME": str(home), "FOSSIL_HOME": str(home), "USER": "developer"}
    return run("fossil", *arguments, cwd="checkout", env=environment).stdout


def capture_from():
    repository = Path("project.fossil").absolute()
    Path("checkout").mkdir()
    fossil("init", repository)
    fossil("open", repository)
    outboxd = ExternalOutbox(repository)
    outboxd.daemon.start()
    outboxd.await_captures()
    for number in range(COMMITS):
        Path(f"checkout/{number}.txt").write_text(f"file {number}\n")
        fossil("add", f"{number}.txt")
        fossil("commit", "--no-warnings", "--comment", f"commit {number}")
    outboxd.assert_replicated()
    comments = {row["comment"] for row in outboxd.reader.rows["event"].values()}
    assert comments >= {f"commit {number}" for number in range(COMMITS)}, comments
    assert "that fired no trigger" in outboxd.cli("doctor", "--verbose", codes=(0, 3))
    outboxd.assert_healthy()
    assert "0 errors" in fossil("test-integrity")


main(capture_from)
