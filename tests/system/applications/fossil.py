"""Fossil switches triggers off for its connections, so only verification finds its changes."""

import os
import re
from pathlib import Path

from harness import main, run
from outbox import ExternalOutbox
from twins import ReadOnlyOutbox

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


def transcript(folder, commands):
    """Runs commands in the checkout of `folder`, and returns their output without paths, hashes and times."""
    environment = {**os.environ, "HOME": str(folder), "FOSSIL_HOME": str(folder), "USER": "developer"}
    output = ""
    for command in commands:
        done = run("fossil", *command.split(), cwd=folder / "checkout", env=environment)
        output += done.stdout + done.stderr
    assert "locked" not in output and "SQLITE_" not in output, output
    return re.sub(r"[0-9a-f]{10,}|[\d-]{10} [\d:]{8}|password is .*", "*", output.replace(str(folder), ""))


def create(folder):
    (folder / "checkout").mkdir()
    return transcript(folder, ["init ../project.fossil", "open ../project.fossil"])


def develop(folder, label):
    commands = []
    for number in range(COMMITS):
        name = f"{label}-{number}.txt"
        (folder / "checkout" / name).write_text(f"file {name}\n")
        commands += [f"add {name}", f"commit --no-warnings --comment {name}"]
    commands += [f"tag add {label} current", f"wiki create {label} {label}-0.txt", f"ticket add title {label}"]
    return transcript(folder, [*commands, "timeline --type ci --limit 0 --format %c", "test-integrity"])


def read_only():
    outboxd = ReadOnlyOutbox("project.fossil")
    outboxd.daemon.start()
    outboxd.assert_like_twin(create)
    outboxd.assert_like_twin(develop, "first")
    # A rebuild drops and recreates most tables.
    outboxd.assert_like_twin(transcript, ["rebuild --quiet --vacuum"])
    outboxd.assert_like_twin(develop, "rebuilt")
    comments = {row["comment"] for row in outboxd.reader.rows["event"].values()}
    assert comments >= {f"rebuilt-{number}.txt" for number in range(COMMITS)}, comments
    outboxd.finish(withheld=["user.cookie", "user.pw"])


main(capture_from, read_only)
