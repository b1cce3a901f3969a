#!/bin/sh
# Orders and their events, each in one SQLite transaction, with the sqlite3 command.
#
#   sh orders.sh app.db        # a file that `outboxd db init` has prepared
set -eu
db=$1

# -bail: without it sqlite3 goes on after an error, and COMMIT keeps what was done before and after it.
# .timeout: without it another writer's transaction is an error, at once.
sql() { sqlite3 -batch -bail -cmd '.timeout 30000' "$db"; }

# A value as SQL: it may hold quotes.
quote() { printf "'%s'" "$(printf %s "$1" | sed "s/'/''/g")"; }

# outboxd_emit is a view that takes an event in short: it makes the id, counts the version and writes the envelope.
place() { # ID CUSTOMER CENTS
  sql <<END
BEGIN IMMEDIATE;
INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
  VALUES ('order', $(quote "$1"), 'order.placed', json_object('customer', $(quote "$2"), 'cents', $3));
INSERT INTO orders (order_id, customer, cents, state, version) VALUES ($(quote "$1"), $(quote "$2"), $3, 'placed', 1);
COMMIT;
END
}

# Ships the order as it was read, at VERSION; prints how many rows that changed.
ship() { # ID VERSION
  sql <<END
BEGIN IMMEDIATE;
UPDATE orders SET state = 'shipped', version = version + 1 WHERE order_id = $(quote "$1") AND version = $2;
SELECT changes();
INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
  SELECT 'order', $(quote "$1"), 'order.shipped', json_object('carrier', 'DHL') WHERE changes() = 1;
COMMIT;
END
}

sql <<END
CREATE TABLE IF NOT EXISTS orders (order_id TEXT PRIMARY KEY, customer TEXT NOT NULL,
  cents INTEGER NOT NULL CHECK (cents > 0), state TEXT NOT NULL, version INTEGER NOT NULL);
END
order=sh-$(od -An -N4 -tx4 /dev/urandom | tr -d ' ')

place "$order" "Ann O'Hara" 1250
[ "$(ship "$order" 1)" = 1 ]
echo "sent: order.placed and order.shipped of $order"

if ! error=$(place "$order-free" Ann 0 2>&1); then
  echo "rolled back: $error; neither the order nor its event exists"
fi

if [ "$(ship "$order" 1)" = 0 ]; then
  echo "conflict: order $order is not at version 1 any more; nothing was written"
fi
