"""An application calls `sync({alter: true})` at each start, which rebuilds every table once for each of its columns."""

import os
import shutil
from pathlib import Path

from harness import Client, Server, main, replace
from outbox import ExternalOutbox
from request_times import compare_requests

CUSTOMERS = 20


class Shop:
    def __init__(self, node_modules, home="."):
        self.node_modules, self.home = node_modules, Path(home).absolute()
        self.client, self.database = Client(), self.home / "shop.db"
        command = ["node", "app.js", str(self.client.port)]
        self.server = Server(self.home / "shop", command, lambda: self.client.answers("/customers"), cwd=self.home)

    def install(self):
        shutil.copytree(Path(__file__).with_suffix(""), self.home, dirs_exist_ok=True)
        os.symlink(self.node_modules, self.home / "node_modules")
        self.start()
        self.server.stop()

    def start(self):
        self.server.start()

    def restart(self):
        self.server.stop()
        self.start()

    def work(self, label):
        """Adds customers with one order each."""
        api = self.client.json
        for number in range(CUSTOMERS):
            values = {"email": f"{label}-{number}@example.invalid", "passwordHash": "secret"}
            customer = api("POST", "/customers", values)["id"]
            order = {"customerId": customer, "total": 0.1 + 0.2, "items": [{"name": "🐛"}], "coupon": label}
            api("DELETE", "/orders", {"id": api("POST", "/orders", order)["id"]})
            api("POST", "/orders", order)
            api("PATCH", "/customers", {"id": customer, "name": "Größe"})
            assert len(api("GET", "/customers")[0]["orders"]) == 1


def capture_from(node_modules):
    shop = Shop(node_modules)
    outboxd = ExternalOutbox(shop.database)
    outboxd.daemon.start()
    shop.install()
    shop.start()
    shop.work("first")
    outboxd.assert_replicated()
    shop.work("second")
    outboxd.assert_replicated()

    # The rebuilds send nothing, and a deletion right after them is found.
    known = len(outboxd.reader.events)
    shop.restart()
    shop.client.json("DELETE", "/customers", {"id": 1})
    outboxd.assert_replicated()
    events = [(event["event_type"], event["aggregate_id"]) for event in outboxd.reader.events[known:]]
    assert events == [("customers.deleted", "1")], events

    replace("app.js", "coupon: DataTypes.STRING,", 'state: { type: DataTypes.STRING, defaultValue: "new" },')
    shop.restart()
    shop.client.json("DELETE", "/customers", {"id": 2})
    shop.restart()
    shop.work("altered")
    outboxd.assert_replicated()

    rows = outboxd.reader.rows
    assert rows.keys() == {"customers", "orders"}, "a temporary table of a rebuild was captured"
    assert len(rows["customers"]) == 3 * CUSTOMERS - 2
    assert [order["state"] for order in rows["orders"].values()] == ["new"] * 3 * CUSTOMERS
    assert not any("passwordHash" in event["data"] for event in outboxd.reader.events)
    outboxd.assert_healthy()


def request_times(node_modules):
    compare_requests("Sequelize", lambda home: Shop(node_modules, home))


main(capture_from, request_times)
