"""Sends and reads CloudEvents with both interfaces of the official SDK. Usage: FUNCTION ARGUMENT..."""

import asyncio
import json
import sqlite3
import sys
import urllib.request

from cloudevents.core.bindings import http as new
from cloudevents.core.v1.event import CloudEvent as NewEvent
from cloudevents.v1 import conversion as old
from cloudevents.v1.http import CloudEvent as OldEvent
from cloudevents.v1.http import from_http as old_from_http

import nats

# The data that the producer gives to the SDK, and the JSON that a handler must receive.
DATA = {
    "object": ({"total": 99, "name": "Größe"}, {"total": 99, "name": "Größe"}),
    "bytes": (b'{"total": 99}', {"total": 99}),
    "own-id": ({"event_id": "concert-7", "seat": 4}, {"event_id": "concert-7", "seat": 4}),
    "own-type": ({"event_type": "concert", "data": 1}, {"event_type": "concert", "data": 1}),
}


def messages():
    """Yields headers and body for each kind of data, interface and content mode."""
    for kind, (data, _) in DATA.items():
        for mode in ("binary", "structured"):
            attributes = {"type": f"ticket.{kind}", "source": "https://tickets.example/box-office"}
            yield getattr(old, f"to_{mode}")(OldEvent({**attributes, "id": f"old-{mode}-{kind}"}, data))
            event = NewEvent({**attributes, "id": f"new-{mode}-{kind}"}, data)
            message = getattr(new, f"to_{mode}_event")(event)
            yield message.headers, message.body


def send(url, headers, body):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(urllib.request.Request(url, body, headers), timeout=20) as response:
        return response.status


def post(url):
    # The second round builds the events again, so the SDK gives them a new time.
    for wanted in (201, 200):
        for headers, body in messages():
            assert send(url, headers, body) == wanted, (headers, body)


def post_one(url):
    attributes = {"id": "t1", "type": "ticket.sold", "source": "plant-a", "subject": "7"}
    message = new.to_structured_event(NewEvent(attributes, {"total": 99}))
    assert send(url, message.headers, message.body) == 201


async def publish(url):
    connection = await nats.connect(url)
    for headers, body in messages():
        await connection.jetstream().publish("events.ticket", body, headers=headers)
    await connection.close()


def check_received(database):
    rows = sqlite3.connect(database).execute("SELECT event_id, event_type, data FROM received").fetchall()
    assert len({event_id for event_id, _, _ in rows}) == 4 * len(DATA), rows
    for event_id, event_type, data in rows:
        assert json.loads(data) == DATA[event_type.removeprefix("ticket.")][1], (event_id, data)


async def read(url, relay_format):
    connection = await nats.connect(url)
    stored = await connection.jetstream().get_msg("EVENTS", 1)
    await connection.close()
    message = new.HTTPMessage(dict(stored.headers), stored.data)

    detected = new.from_http_event(message)
    if relay_format == "cloudevents":
        # The newer interface sees the ce-* headers and takes the whole structured event for the data.
        assert detected.get_data()["specversion"] == "1.0"
        detected = new.from_structured_event(message)
    assert (detected.get_id(), detected.get_source(), detected.get_type()) == ("t1", "plant-a", "ticket.sold")
    assert detected.get_data()["data"] == {"total": 99}

    event = old_from_http(message.headers, message.body)
    assert (event["id"], event["source"], event["type"]) == ("t1", "plant-a", "ticket.sold")
    assert event.data["data"] == {"total": 99}, event.data


if __name__ == "__main__":
    result = globals()[sys.argv[1]](*sys.argv[2:])
    if asyncio.iscoroutine(result):
        asyncio.run(result)
