"""Synapse identifies many rows by unique columns that allow NULL, and some by nothing."""

import json
from pathlib import Path

from harness import Client, Server, main, run
from outbox import ExternalOutbox

API = "/_matrix/client/v3"
MESSAGES = 10

# These tables are skipped, because their key may be a secret.
SECRET_KEYS = {
    "e2e_room_keys",
    "login_tokens",
    "open_id_tokens",
    "registration_tokens",
    "sessions",
    "threepid_validation_session",
    "threepid_validation_token",
    "ui_auth_sessions",
    "ui_auth_sessions_credentials",
    "ui_auth_sessions_ips",
    "user_ips",
    "worker_read_write_locks",
}
SEARCH_INDEXES = {
    table + suffix
    for table in ("event_search", "user_directory_search")
    for suffix in ("", "_content", "_docsize", "_segdir", "_segments", "_stat")
}


class Synapse:
    def __init__(self, programs):
        self.client = Client()
        self.database = Path("homeserver.db").absolute()
        listener = {"port": self.client.port, "bind_addresses": ["127.0.0.1"], "type": "http"}
        unlimited = {"per_second": 1000, "burst_count": 1000}
        settings = {
            "server_name": "localhost",
            "report_stats": False,
            "listeners": [{**listener, "resources": [{"names": ["client"]}]}],
            "database": {"name": "sqlite3", "args": {"database": str(self.database)}},
            "signing_key_path": "signing.key",
            "macaroon_secret_key": "only for this test",
            "trusted_key_servers": [],
            "federation_domain_whitelist": [],
            "enable_registration": True,
            "enable_registration_without_verification": True,
            "bcrypt_rounds": 4,
            "rc_message": unlimited,
            "rc_registration": unlimited,
        }
        Path("homeserver.yaml").write_text(json.dumps(settings))
        command = [Path(programs) / "synapse_homeserver", "--config-path", "homeserver.yaml"]
        run(*command, "--generate-keys")
        self.server = Server("synapse", command, lambda: self.client.answers("/health"))

    def call(self, method, path, body):
        status, text = self.client.send(method, API + path, json.dumps(body).encode())
        assert status == 200, f"{path}: {status} {text}"
        return json.loads(text)

    def chat(self, name):
        account = {"username": name, "password": "a long passphrase", "auth": {"type": "m.login.dummy"}}
        self.client.headers = {}
        token = self.call("POST", "/register", account)["access_token"]
        self.client.headers = {"Authorization": f"Bearer {token}"}
        room = self.call("POST", "/createRoom", {"name": f"room of {name}"})["room_id"]
        for number in range(MESSAGES):
            self.call("PUT", f"/rooms/{room}/send/m.room.message/{number}", {"msgtype": "m.text", "body": "Größe"})
        self.call("POST", f"/rooms/{room}/leave", {})
        self.call("POST", "/logout", {})
        return token


def capture_from(programs):
    synapse = Synapse(programs)
    outboxd = ExternalOutbox(synapse.database, SECRET_KEYS | SEARCH_INDEXES)
    outboxd.daemon.start()
    synapse.server.start()
    tokens = [synapse.chat("ann")]
    outboxd.await_captures()
    tokens.append(synapse.chat("bob"))
    synapse.server.stop()
    outboxd.assert_replicated()
    assert len(outboxd.reader.rows["users"]) == 2
    published = json.dumps(outboxd.reader.events)
    assert not any(token in published for token in tokens)
    outboxd.assert_healthy()


main(capture_from)
