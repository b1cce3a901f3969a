"""Gitea starts, serves its API and restarts while all its tables are captured."""

import base64
import json
import os
import pwd
import shutil
from pathlib import Path

from harness import Client, Server, connect, eventually, main, measure, run
from outbox import ExternalOutbox, InlineOutbox
from request_times import compare_requests

# Everything that would contact another host is off. The database settings are the defaults.
CONFIG = """
RUN_USER = {user}
WORK_PATH = {home}
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
DOMAIN = 127.0.0.1
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = sqlite3
PATH = {home}/gitea.db
[security]
INSTALL_LOCK = true
PASSWORD_CHECK_PWN = false
[picture]
DISABLE_GRAVATAR = true
ENABLE_FEDERATED_AVATAR = false
[openid]
ENABLE_OPENID_SIGNIN = false
[mailer]
ENABLED = false
[mirror]
ENABLED = false
[cron.update_checker]
ENABLED = false
[log]
LEVEL = Warn
"""

PASSWORD = "correct-horse-1"
# These tables are skipped, because their key may be a secret.
SECRET_KEYS = ["auth_token", "session"]


def unprivileged_account(home):
    """Returns a user name and subprocess options. Gitea does not run as root, so root runs it as `nobody`."""
    if os.geteuid() != 0:
        return pwd.getpwuid(os.geteuid()).pw_name, {}
    nobody = pwd.getpwnam("nobody")
    os.chown(home, nobody.pw_uid, nobody.pw_gid)
    return nobody.pw_name, {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


def use(client, name):
    """Works in a new repository, and deletes part of the work."""

    def api(method, path, **body):
        return client.json(method, f"/api/v1{path}", body or None)

    api("POST", "/orgs", username=name)
    api("POST", f"/orgs/{name}/repos", name="code", auto_init=True)
    repo = f"/repos/{name}/code"
    label = api("POST", f"{repo}/labels", name="bug", color="#ee0701")["id"]
    milestone = api("POST", f"{repo}/milestones", title="1.0")["id"]
    for number in range(1, 11):
        api("POST", f"{repo}/issues", title=f"Größe {number}", body='a "b"\n🐛', labels=[label], milestone=milestone)
        comment = api("POST", f"{repo}/issues/{number}/comments", body="Confirmed")["id"]
        api("PATCH", f"{repo}/issues/comments/{comment}", body="Confirmed twice")
        api("POST", f"{repo}/issues/{number}/reactions", content="+1")
        if number % 2 == 0:
            api("PATCH", f"{repo}/issues/{number}", state="closed")
    api("DELETE", f"{repo}/issues/1")
    api("DELETE", f"{repo}/labels/{label}")
    api("PUT", f"/user/starred/{name}/code")
    api("PUT", f"{repo}/topics", topics=["sqlite", name])
    api("POST", f"{repo}/contents/notes.txt", content=base64.b64encode(b"notes").decode(), new_branch="notes")
    api("POST", f"{repo}/pulls", title="Add notes", head="notes", base="main")
    api("POST", f"{repo}/releases", tag_name="v1", target_commitish="main")
    assert [issue["number"] for issue in api("GET", f"{repo}/issues?type=issues")] == [9, 7, 5, 3]


def comment_with_retries(client, text):
    """Adds a comment, and repeats the request only if the database was locked."""

    def attempt():
        path = "/api/v1/repos/captured/code/issues/3/comments"
        status, response = client.send("POST", path, json.dumps({"body": text}).encode())
        assert "database is locked" not in response, response
        return status, response

    status, response = eventually(attempt)
    assert status == 201, response


def assert_retention_started(outboxd):
    """Retention writes once, shortly after the daemon has started, even during a pause."""
    assert outboxd.query("SELECT 1 FROM outboxd_meta WHERE key = 'started_at_ms'")


class Gitea:
    """An installation in the directory `home`."""

    def __init__(self, executable, home):
        home = Path(home).absolute()
        self.client, self.database = Client(), home / "gitea.db"
        user, account = unprivileged_account(home)
        # The other user may be unable to reach the installed file.
        self.command = [shutil.copy(executable, home), "--config", home / "app.ini"]
        (home / "app.ini").write_text(CONFIG.format(user=user, home=home, port=self.client.port))
        shutil.chown(home / "app.ini", user)
        self.options = {"env": {"PATH": os.environ["PATH"], "HOME": str(home), "USER": user}, "cwd": home, **account}
        web = [*self.command, "web"]
        self.server = Server(home / "gitea", web, lambda: self.client.answers("/api/healthz"), **self.options)

    def cli(self, *arguments):
        return run(*self.command, *arguments, **self.options).stdout

    def install(self):
        self.cli("migrate")
        admin = ["--username", "editor", "--password", PASSWORD, "--email", "editor@example.invalid", "--admin"]
        self.cli("admin", "user", "create", *admin)
        token = self.cli("admin", "user", "generate-access-token", "--username", "editor", "--raw")
        self.client.headers["Authorization"] = f"token {token.split()[-1]}"

    def start(self):
        self.server.start()

    def work(self, label):
        use(self.client, label)


def capture_add(executable):
    """Gitea uses SQLite's shared cache, in which any commit of another process can fail a write at once (see
    docs/compatibility.md). The requests that must succeed therefore run while the relay is paused.
    """
    gitea = Gitea(executable, ".")
    server, client = gitea.server, gitea.client
    gitea.install()
    server.start()
    with measure("Gitea alone", server, client, "gitea.db"):
        use(client, "before")
    server.stop()

    outboxd = InlineOutbox("gitea.db")
    # Unlike `db init`, the script also creates the webhook tables, which Gitea's ORM must be able to parse too.
    with connect("gitea.db") as connection:
        connection.executescript(outboxd.cli("db", "schema"))
    outboxd.daemon.start()
    outboxd.capture_all(SECRET_KEYS)
    outboxd.assert_replicated()
    outboxd.cli("pause")
    eventually(lambda: assert_retention_started(outboxd))
    server.start()
    with measure("Gitea, all tables captured, relay paused", server, client, "gitea.db"):
        use(client, "captured")

    server.stop()
    server.start()
    use(client, "restarted")
    client.json("DELETE", "/api/v1/repos/before/code")
    assert "database is locked" not in server.log(), server.log()

    outboxd.cli("resume")
    for number in range(20):
        comment_with_retries(client, f"Beside the relay {number}")
    outboxd.assert_replicated()
    assert len(outboxd.reader.rows["issue"]) == 20
    comments = {row["content"] for row in outboxd.reader.rows["comment"].values()}
    assert comments >= {f"Beside the relay {number}" for number in range(20)}
    outboxd.assert_healthy()
    for text in ["database table is locked", "outboxd:"]:
        assert text not in server.log(), server.log()


def capture_from(executable):
    """The relay runs throughout, and no request is repeated."""
    gitea = Gitea(executable, ".")
    gitea.install()
    gitea.start()
    gitea.work("before")
    # On a busy machine, installing the triggers can take longer than the half second that Gitea waits for a lock.
    gitea.server.stop()
    outboxd = ExternalOutbox(gitea.database, SECRET_KEYS)
    outboxd.daemon.start()
    outboxd.await_captures()
    gitea.start()
    gitea.work("captured")

    gitea.server.stop()
    gitea.start()
    gitea.work("restarted")
    gitea.client.json("DELETE", "/api/v1/repos/before/code")
    outboxd.assert_replicated()
    assert len(outboxd.reader.rows["issue"]) == 20
    assert [skipped["table"] for skipped in outboxd.status()["capture"]["skipped"]] == SECRET_KEYS
    outboxd.assert_withheld(
        {"user.passwd", "oauth2_authorization_code.code_challenge", "push_mirror.remote_address"},
        {"commit_status.context_hash", "public_key.content", "webauthn_credential.public_key", "user.login_name"},
    )
    assert "is locked" not in gitea.server.log(), gitea.server.log()

    gitea.server.stop()
    report = gitea.cli("doctor", "check", "--run", "check-db-version", "--run", "check-db-consistency")
    assert "All done (checks: 2)" in report and "[E]" not in report and "outboxd_" not in report, report
    # This command rebuilds the table.
    gitea.cli("doctor", "recreate-table", "issue")
    gitea.start()
    gitea.client.json("DELETE", "/api/v1/repos/captured/code/issues/3")
    outboxd.assert_replicated()
    assert len(outboxd.reader.rows["issue"]) == 19
    outboxd.assert_healthy()


def request_times(executable):
    compare_requests("Gitea", lambda home: Gitea(executable, home), SECRET_KEYS)


main(capture_add, capture_from, request_times)
