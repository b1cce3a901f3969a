"""PocketBase adds, renames, changes and deletes fields while all tables are captured."""

from harness import Client, Server, main, measure, run
from outbox import InlineOutbox

DATABASE = "pb_data/data.db"
EMAIL, PASSWORD = "editor@example.invalid", "correct-horse-1"


class Collection:
    def __init__(self, client, **definition):
        self.client = client
        self.path = f"/api/collections/{client.json('POST', '/api/collections', definition)['id']}"

    def update(self, **changes):
        self.client.json("PATCH", self.path, changes)

    def fields(self):
        return self.client.json("GET", self.path)["fields"]

    def add_field(self, **field):
        self.update(fields=[*self.fields(), field])

    def change_field(self, current_name, **changes):
        self.update(fields=[field | changes if field["name"] == current_name else field for field in self.fields()])

    def delete_field(self, name):
        self.update(fields=[field for field in self.fields() if field["name"] != name])

    def records(self):
        return self.client.json("GET", f"{self.path}/records?perPage=1000")["items"]

    def write(self, **values):
        """Creates two records, updates the first and deletes the second. Returns the first."""
        kept, deleted = (self.client.json("POST", f"{self.path}/records", {})["id"] for _ in range(2))
        self.client.json("DELETE", f"{self.path}/records/{deleted}")
        record = self.client.json("PATCH", f"{self.path}/records/{kept}", values)
        assert values.items() <= record.items(), record
        return record


def capture_add(executable):
    client = Client()
    pocketbase = [executable, "--dir", "pb_data"]
    # Without a superuser, `serve` would open a browser.
    run(*pocketbase, "superuser", "create", EMAIL, PASSWORD)
    command = [*pocketbase, "serve", "--http", f"127.0.0.1:{client.port}"]
    server = Server("pocketbase", command, lambda: client.answers("/api/health"))
    server.start()
    login = {"identity": EMAIL, "password": PASSWORD}
    session = client.json("POST", "/api/collections/_superusers/auth-with-password", login)
    client.headers["Authorization"] = session["token"]
    fields = [
        {"name": "title", "type": "text"},
        {"name": "price", "type": "number"},
        {"name": "slug", "type": "text"},
        {"name": "tag", "type": "select", "values": ["red", "green"], "maxSelect": 1},
    ]
    posts = Collection(client, name="posts", fields=fields)
    prices = Collection(client, name="prices", type="view", viewQuery="SELECT id, price FROM posts")

    def load(prefix):
        for number in range(50):
            posts.write(title=f"Größe {number}", price=19.99, slug=f"{prefix}-{number}", tag="red")

    with measure("PocketBase alone", server, client, DATABASE):
        load("before")
    outboxd = InlineOutbox(DATABASE)
    outboxd.cli("db", "init")
    outboxd.daemon.start()
    outboxd.capture_all()
    with measure("PocketBase, all tables captured", server, client, DATABASE):
        load("captured")
    outboxd.assert_replicated()

    def check(**values):
        """Writes before and after the daemon has followed the change, and compares the reader's copy."""
        posts.write(**values)
        outboxd.await_captures()
        posts.write(**values)
        outboxd.await_repair()
        outboxd.assert_replicated()
        assert len(prices.records()) == len(posts.records())

    posts.add_field(name="note", type="text")
    check(note="added")
    posts.change_field("title", name="heading")
    check(heading="renamed")
    # Each of these two renames the column, adds a new one, copies the values and drops the old one.
    posts.change_field("tag", maxSelect=2)
    assert posts.records()[0]["tag"] == ["red"]
    check(tag=["red", "green"])
    posts.change_field("tag", maxSelect=1)
    check(tag="green")
    posts.update(indexes=["CREATE UNIQUE INDEX posts_slug ON posts (slug) WHERE slug != ''"])
    check(price=1.5)
    posts.update(indexes=[], fields=[field for field in posts.fields() if field["name"] != "slug"])
    check(price=2.5)

    # Several changes without a pause, so that the daemon cannot follow in between.
    posts.add_field(name="color", type="select", values=["red", "green"], maxSelect=1)
    posts.change_field("color", name="colors", maxSelect=2)
    posts.change_field("note", name="remark")
    posts.delete_field("remark")
    check(colors=["red", "green"])
    assert set(outboxd.columns("posts")) == {"id", "heading", "price", "tag", "colors"}

    server.stop()
    server.start()
    posts.write(heading="restarted")
    outboxd.assert_replicated()
    outboxd.assert_healthy()


main(capture_add)
