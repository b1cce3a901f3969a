"""A site made by `wagtail start` is edited and upgraded across three major versions while all tables are captured."""

import os
import urllib.parse
from pathlib import Path

from harness import Client, Server, main, measure, run
from outbox import ExternalOutbox, InlineOutbox
from request_times import compare_requests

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
# The sessions are skipped too, because their key is a secret.
SKIPPED = [*SEARCH_INDEX, "django_session"]


class LockError(Exception):
    """A request failed with "database is locked"."""


class Site:
    """The development server of one Wagtail version, and one editor."""

    def __init__(self, programs, *server_flags, home="."):
        self.programs, self.home = Path(programs), Path(home).absolute()
        self.manage = [self.programs / "python", self.home / "manage.py"]
        self.client, self.database = Client(), self.home / DATABASE
        command = [*self.manage, "runserver", "--noreload", *server_flags, f"127.0.0.1:{self.client.port}"]
        self.server = Server(self.home / "wagtail", command, lambda: self.client.answers("/admin/login/"))
        self.requests = self.lock_errors = 0

    def install(self):
        run(self.programs / "wagtail", "start", "cms", self.home)
        (self.home / "cms/settings/local.py").write_text(SETTINGS)
        run(*self.manage, "migrate")
        editor = ["--noinput", "--username", "editor", "--email", "editor@example.invalid"]
        run(*self.manage, "createsuperuser", *editor, env={**os.environ, "DJANGO_SUPERUSER_PASSWORD": PASSWORD})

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
        self.edit(label, 6)
        assert self.lock_errors == 0, self.server.log()[-4000:]

    def count_lock_errors(self, label):
        """Starts the server, edits pages, and returns the share of requests that got a lock error."""
        self.start()
        self.edit(f"{label}-warm-up", 1)
        with measure(f"Wagtail, {label}", self.server, self.client, DATABASE):
            self.edit(label, 12)
        self.server.stop()
        print(f'  "database is locked" in {self.lock_errors} of {self.requests} requests')
        return self.lock_errors / self.requests


def capture_add(old_programs, new_programs, upgrade):
    # With a thread per request, the server could not keep a database connection.
    old, new = Site(old_programs, "--nothreading"), Site(new_programs, "--nothreading")
    old.install()
    assert old.count_lock_errors("alone") == 0

    outboxd = InlineOutbox(DATABASE)
    assert "transaction_mode" in outboxd.cli("db", "init")
    outboxd.daemon.start()
    outboxd.capture_all(SKIPPED)
    lock_errors = [old.count_lock_errors("captured")]
    outboxd.assert_replicated()

    assert "submitted_for_moderation" in outboxd.columns("wagtailcore_revision")
    if upgrade == "maintenance":
        outboxd.cli("maintenance", "--", *new.manage, "migrate")
    else:
        run(*new.manage, "migrate")
        outboxd.await_repair()
    assert "submitted_for_moderation" not in outboxd.columns("wagtailcore_revision")
    run(*new.manage, "migrate", "--check")
    outboxd.assert_replicated()

    # The upgrade has dropped tables and added others.
    dropped = outboxd.captures().keys() - outboxd.tables()
    assert "wagtailsearch_query" in dropped
    for table in dropped:
        outboxd.cli("capture", "remove", table)
    outboxd.capture_all(SKIPPED)
    new.start()
    assert "Größe alone-0" in new.get("/search/?query=alone-0")
    new.server.stop()
    lock_errors.append(new.count_lock_errors("upgraded"))

    Path("cms/settings/local.py").write_text(SETTINGS + RECOMMENDED)
    assert new.count_lock_errors("recommended-settings") == 0
    outboxd.assert_replicated()
    outboxd.assert_healthy()
    # The daemon waits for a deferred transaction only for a limited time, which a request on a busy machine can exceed.
    assert max(lock_errors) < 0.05, lock_errors


def capture_from(programs, *upgrades):
    """The daemon starts before the site exists. Django keeps its defaults, and no request may fail."""
    site = Site(programs)
    outboxd = ExternalOutbox(site.database, SKIPPED)
    outboxd.daemon.start()
    site.install()
    site.start()
    site.work("installed")
    outboxd.assert_replicated()
    site.work("captured")
    for number, upgrade in enumerate(upgrades):
        site.server.stop()
        site = Site(upgrade)
        run(*site.manage, "migrate")
        site.start()
        site.work(f"upgrade-{number}")
    assert "Größe captured-0" in site.get("/search/?query=captured-0")
    assert "No changes detected" in run(*site.manage, "makemigrations", "--check").stdout
    outboxd.assert_replicated()
    assert "Größe captured-0" in {page["title"] for page in outboxd.reader.rows["wagtailcore_page"].values()}
    outboxd.assert_withheld(
        {"auth_user.password", "wagtailcore_apitoken.key_hash"},
        {"wagtailcore_apitoken.name", "wagtailcore_page.translation_key", "wagtailimages_image.file_hash"},
    )
    outboxd.assert_healthy()


def request_times(programs):
    compare_requests("Wagtail", lambda home: Site(programs, home=home), SKIPPED)


main(capture_add, capture_from, request_times)
