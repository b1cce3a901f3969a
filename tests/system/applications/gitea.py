"""Gitea starts, serves its API and restarts while all its tables are captured.

Gitea uses SQLite's shared cache, in which any commit of another process can fail a write at once (see
docs/compatibility.md). The requests that must succeed therefore run while the relay is paused.
"""

import base64
import json
import os
import pwd
import shutil
from pathlib import Path

from harness import Client, Outboxd, Server, connect, eventually, main, measure, run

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


def test(executable):
    home = Path.cwd()
    client = Client()
    user, account = unprivileged_account(home)
    # The other user may be unable to reach the installed file.
    gitea = [shutil.copy(executable, home), "--config", home / "app.ini"]
    Path("app.ini").write_text(CONFIG.format(user=user, home=home, port=client.port))
    shutil.chown("app.ini", user)
    options = {"env": {"PATH": os.environ["PATH"], "HOME": str(home), "USER": user}, **account}
    server = Server("gitea", [*gitea, "web"], lambda: client.answers("/api/healthz"), **options)

    run(*gitea, "migrate", **options)
    admin = ["--username", "editor", "--password", PASSWORD, "--email", "editor@example.invalid", "--admin"]
    run(*gitea, "admin", "user", "create", *admin, **options)
    token = run(*gitea, "admin", "user", "generate-access-token", "--username", "editor", "--raw", **options)
    client.headers["Authorization"] = f"token {token.stdout.split()[-1]}"
    server.start()
    with measure("Gitea alone", server, client, "gitea.db"):
        use(client, "before")
    server.stop()

    outboxd = Outboxd("gitea.db")
    # Unlike `db init`, the script also creates the webhook tables, which Gitea's ORM must be able to parse too.
    with connect("gitea.db") as connection:
        connection.executescript(outboxd.cli("db", "schema"))
    outboxd.daemon.start()
    outboxd.capture_all()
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


main(test)
