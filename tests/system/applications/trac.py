"""Trac keeps SQLite's rollback journal. Its backup copies the database alone, and its restore is a copy over it.

A twin without outboxd goes through the same steps, and must give the same results.
"""

import re
import urllib.parse
from pathlib import Path

from harness import Client, Server, connect, main, run
from outbox import ExternalOutbox

TICKETS = 20

# These tables are skipped, because their key may be a secret.
SKIPPED = {"auth_cookie", "session", "session_attribute"}

# What does not depend on the time of a request.
CONTENTS = [
    "PRAGMA journal_mode",
    "PRAGMA integrity_check",
    "SELECT id, summary, description, status FROM ticket ORDER BY 1",
    "SELECT ticket, field, oldvalue, newvalue FROM ticket_change ORDER BY 1, 2, 3",
    "SELECT name, version, text FROM wiki ORDER BY 1, 2",
]


def contents(database):
    with connect(database) as connection:
        return [connection.execute(sql).fetchall() for sql in CONTENTS]


class Trac:
    def __init__(self, programs, name):
        self.programs = Path(programs)
        self.home = Path(name).absolute()
        self.database = self.home / "db/trac.db"
        self.backup = Path(f"{name}-backup/db/trac.db").absolute()
        self.client = Client()
        address = ["--hostname", "127.0.0.1", "--port", str(self.client.port)]
        command = [self.programs / "tracd", "--single-env", *address, self.home]
        self.server = Server(name, command, lambda: self.client.answers("/wiki"))

    def admin(self, *arguments):
        run(self.programs / "trac-admin", self.home, *arguments)

    def install(self):
        self.admin("initenv", "Shop", "sqlite:db/trac.db")
        self.admin("permission", "add", "anonymous", "TRAC_ADMIN")

    def submit(self, path, fields):
        """Loads a form, and posts it with its hidden fields. Returns the path to which Trac redirects."""
        _, page = self.client.send("GET", path)
        hidden = re.findall(r'type="hidden"\s+name="(\w+)"\s+value="([^"]*)"', page)
        body = urllib.parse.urlencode({**dict(hidden), **fields}).encode()
        status, text = self.client.send("POST", path.partition("?")[0], body, "application/x-www-form-urlencoded")
        assert status == 303, f"{path}: {status} {text}"
        return urllib.parse.urlsplit(self.client.location).path

    def work(self, label):
        """Files tickets, comments on each, and edits a wiki page."""
        for number in range(TICKETS):
            fields = {"field_summary": f"{label} {number}", "field_description": "Größe 🐛\n" * 500}
            ticket = self.submit("/newticket", {**fields, "action": "create", "submit": "Create"})
            self.submit(ticket, {"comment": f"{label} comment", "action": "leave", "submit": "Submit"})
        self.submit("/wiki/Notes?action=edit", {"text": label, "action": "edit", "save": "Submit"})

    def hotcopy(self):
        self.admin("hotcopy", self.backup.parents[1])

    def restore(self):
        self.server.stop()
        run("cp", self.backup, self.database)
        self.server.start()

    def results(self):
        status, tickets = self.client.send("GET", "/query?col=id&col=summary&order=id&max=0&format=csv&status=new")
        assert status == 200, tickets
        return tickets, contents(self.database)


def capture_from(programs):
    captured = Trac(programs, "captured")
    twin = Trac(programs, "twin")
    outboxd = ExternalOutbox(captured.database, SKIPPED)

    def assert_same(tickets):
        assert captured.results() == twin.results()
        outboxd.assert_replicated()
        assert len(outboxd.reader.rows["ticket"]) == tickets

    for trac in (twin, captured):
        trac.install()
    outboxd.daemon.start()
    outboxd.await_captures()
    for trac in (twin, captured):
        trac.server.start()
        trac.work("kept")
        trac.hotcopy()
    assert contents(captured.backup) == contents(twin.backup) == contents(twin.database)
    assert_same(TICKETS)

    for trac in (twin, captured):
        trac.work("lost")
    assert_same(2 * TICKETS)

    for trac in (twin, captured):
        trac.restore()
    assert contents(captured.database) == contents(twin.backup)
    assert_same(TICKETS)

    for trac in (twin, captured):
        trac.work("later")
    assert_same(2 * TICKETS)
    outboxd.assert_healthy()

    outboxd.daemon.stop()
    outboxd.cli("db", "uninstall", "--yes")
    assert captured.results() == twin.results()
    assert outboxd.query("SELECT name FROM sqlite_schema WHERE name GLOB 'outbox*'") == []
    assert [file.name for file in captured.database.parent.iterdir()] == ["trac.db"]


main(capture_from)
