"""What schemathesis cannot know by itself about the interface of outboxd."""

import json
import re
import uuid

import schemathesis


@schemathesis.serializer("application/x-ndjson")
def lines(ctx, value):
    """Any text is answered, each line by its own result; a list is one value a line."""
    if isinstance(value, bytes):
        return value
    if isinstance(value, str):
        return value.encode("utf-8", "replace")
    items = value if isinstance(value, list) else [value]
    return "".join(json.dumps(item) + "\n" for item in items).encode()


@schemathesis.deserializer("application/x-ndjson")
def results(ctx, response):
    return response.content.decode()


@schemathesis.hook
def before_load_schema(context, raw_schema):
    """The daemon has a single database, so a request with a tenant would get a 404 before anything else is checked."""
    tenant = {"$ref": "#/components/parameters/Tenant"}
    for item in raw_schema["paths"].values():
        for operation in item.values():
            if isinstance(operation, dict) and tenant in operation.get("parameters", []):
                operation["parameters"].remove(tenant)


@schemathesis.hook
def map_body(context, body):
    """JSON Schema takes 7.0 for an integer; as text it is none, and many parsers of consumers refuse it."""
    return whole(body)


@schemathesis.hook
def map_headers(context, headers):
    """A key that was used for another request is refused, as it should be; a legal one is made unique."""
    key = (headers or {}).get("Idempotency-Key")
    if isinstance(key, str) and re.fullmatch(r"[!#-~]{1,255}", key):
        headers["Idempotency-Key"] = uuid.uuid4().hex
    return headers


def whole(value):
    if isinstance(value, dict):
        return {name: whole(member) for name, member in value.items()}
    if isinstance(value, list):
        return [whole(item) for item in value]
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        return int(value)
    return value
