"""A site made by `wagtail start` is edited and upgraded across three major versions while all tables are captured."""

import os
import urllib.parse
from pathlib import Path

from harness import Client, Outboxd, Server, main, measure, run

# The database settings stay those of the template.
SETTINGS = """
WAGTAIL_ENABLE_UPDATE_CHECK = False
WAGTAIL_GRAVATAR_PROVIDER_URL = None
WAGTAILADMIN_BASE_URL = "http://127.0.0.1"
"""

# What `db init` recommends.
RECOMMENDED = """
from .base import DATABASES
DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 30}
DATABASES["default"]["CONN_MAX_AGE"] = None
"""

DATABASE = "db.sqlite3"
PASSWORD = "correct-horse-1"
HOME_PAGE = 3
# The search index: an FTS5 table and its shadow tables.
SEARCH_INDEX = [f"wagtailsearch_indexentry_fts{end}" for end in ["", "_config", "_content", "_data", "_docsize", "_idx"]]


class LockError(Exception):
    """A request failed with "database is locked"."""


class Site:
    """The development server of one Wagtail version, and one editor."""

    def __init__(self, programs):
        self.manage = [Path(programs) / "python", "manage.py"]
        self.client = Client()
        # With a thread per request, the server could not keep a database connection.
        command = [*self.manage, "runserver", "--noreload", "--nothreading", f"127.0.0.1:{self.client.port}"]
        self.server = Server("wagtail", command, lambda: self.client.answers("/admin/login/"))
        self.requests = self.lock_errors = 0

    def start(self):
        self.client.cookies.clear()
        self.server.start()
        self.requests = self.lock_errors = 0
        self.post("/admin/login/", username="editor", password=PASSWORD)

    def send(self, expected, method, path, body=None):
        self.requests += 1
        status, text = self.client.send(method, path, body, "application/x-www-form-urlencoded")
        if status == 500 and "database is locked" in text:
            raise LockError(path)
        assert status == expected, f"{method} {path}: {status}\n{self.server.log()[-4000:]}"
        return text

    def get(self, path, expected=200):
        return self.send(expected, "GET", path)

    def post(self, path, **form):
        (token,) = [cookie.value for cookie in self.client.cookies if cookie.name == "csrftoken"]
        self.send(302, "POST", path, urllib.parse.urlencode({"csrfmiddlewaretoken": token, **form}).encode())

    def edit(self, prefix, pages):
        """Creates, revises and publishes pages, then unpublishes or deletes two of every three."""
        for number in range(pages):
            try:
                self.edit_page(f"{prefix}-{number}", [None, "unpublish", "delete"][number % 3])
            except LockError:
                # The request may have committed a part of its work, so the editor moves on to the next page.
                self.lock_errors += 1

    def edit_page(self, slug, removal):
        form = {"slug": slug, "comments-TOTAL_FORMS": 0, "comments-INITIAL_FORMS": 0}
        self.post(f"/admin/pages/add/home/homepage/{HOME_PAGE}/", title="Draft", **form)
        page = self.client.location.removesuffix("/edit/")
        self.get(f"{page}/edit/")
        self.post(f"{page}/edit/", title=f"Größe {slug}", **form, **{"action-publish": "1"})
        assert f"Größe {slug}" in self.get(f"/{slug}/")
        if removal:
            self.post(f"{page}/{removal}/")
            self.get(f"/{slug}/", 404)

    def work(self, label):
        """Starts the server, edits pages, and returns the share of requests that got a lock error."""
        self.start()
        self.edit(f"{label}-warm-up", 1)
        with measure(f"Wagtail, {label}", self.server, self.client, DATABASE):
            self.edit(label, 12)
        self.server.stop()
        print(f'  "database is locked" in {self.lock_errors} of {self.requests} requests')
        return self.lock_errors / self.requests


def test(old_programs, new_programs, upgrade):
    old, new = Site(old_programs), Site(new_programs)
    run(Path(old_programs) / "wagtail", "start", "cms", ".")
    Path("cms/settings/local.py").write_text(SETTINGS)
    run(*old.manage, "migrate")
    editor = ["--noinput", "--username", "editor", "--email", "editor@example.invalid"]
    run(*old.manage, "createsuperuser", *editor, env={**os.environ, "DJANGO_SUPERUSER_PASSWORD": PASSWORD})
    assert old.work("alone") == 0

    outboxd = Outboxd(DATABASE)
    assert "transaction_mode" in outboxd.cli("db", "init")
    outboxd.daemon.start()
    outboxd.capture_all(SEARCH_INDEX)
    lock_errors = [old.work("captured")]
    outboxd.assert_replicated()

    assert "submitted_for_moderation" in outboxd.columns("wagtailcore_revision")
    if upgrade == "maintenance":
        outboxd.cli("maintenance", "--", *new.manage, "migrate")
    else:
        run(*new.manage, "migrate")
        outboxd.backfill_missed()
    assert "submitted_for_moderation" not in outboxd.columns("wagtailcore_revision")
    run(*new.manage, "migrate", "--check")
    outboxd.assert_replicated()

    # The upgrade has dropped tables and added others.
    dropped = outboxd.captures().keys() - outboxd.tables()
    assert "wagtailsearch_query" in dropped
    for table in dropped:
        outboxd.cli("capture", "remove", table)
    outboxd.capture_all(SEARCH_INDEX)
    new.start()
    assert "Größe alone-0" in new.get("/search/?query=alone-0")
    new.server.stop()
    lock_errors.append(new.work("upgraded"))

    Path("cms/settings/local.py").write_text(SETTINGS + RECOMMENDED)
    assert new.work("recommended-settings") == 0
    outboxd.assert_replicated()
    outboxd.assert_healthy()
    # The daemon waits for a deferred transaction only for a limited time, which a request on a busy machine can exceed.
    assert max(lock_errors) < 0.05, lock_errors


main(test)
