// Orders and their events, each in one SQLite transaction, with database/sql and mattn/go-sqlite3.
//
//	go mod init shop && go get github.com/mattn/go-sqlite3
//	go run orders.go app.db        # a file that `outboxd db init` has prepared
package main

import (
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	_ "github.com/mattn/go-sqlite3"
)

func connect(path string) (*sql.DB, error) {
	// _txlock=immediate: a transaction waits for its turn to write. The default is DEFERRED: one that reads first and writes
	// then fails at once beside another writer. _synchronous=FULL: with NORMAL a power cut can take back the last commits.
	db, err := sql.Open("sqlite3", "file:"+path+"?mode=rw&_txlock=immediate&_synchronous=FULL&_busy_timeout=30000")
	if err != nil {
		return nil, err
	}
	_, err = db.Exec(`CREATE TABLE IF NOT EXISTS orders (order_id TEXT PRIMARY KEY, customer TEXT NOT NULL,
		cents INTEGER NOT NULL CHECK (cents > 0), state TEXT NOT NULL, version INTEGER NOT NULL)`)
	return db, err
}

// transaction commits everything that work does, or nothing of it.
func transaction(db *sql.DB, work func(*sql.Tx) error) error {
	tx, err := db.Begin()
	if err != nil {
		return err
	}
	defer tx.Rollback() // does nothing after a commit
	if err := work(tx); err != nil {
		return err
	}
	return tx.Commit()
}

// Event is the envelope that receivers read.
type Event struct {
	ID               string `json:"event_id"`
	Type             string `json:"event_type"`
	SchemaVersion    int    `json:"schema_version"`
	AggregateType    string `json:"aggregate_type"`
	AggregateID      string `json:"aggregate_id"`
	AggregateVersion int    `json:"aggregate_version"`
	OccurredAt       string `json:"occurred_at"`
	Data             any    `json:"data"`
}

// emit inserts an event of an order into the outbox, in the transaction that is open.
func emit(tx *sql.Tx, order string, version int, eventType string, data any) error {
	now := time.Now().UTC().Format("2006-01-02T15:04:05.000Z")
	event := Event{randomHex(16), eventType, 1, "order", order, version, now, data}
	payload, err := json.Marshal(event)
	if err != nil {
		return err
	}
	_, err = tx.Exec(`INSERT INTO outbox_events
		(event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
		VALUES (?, ?, ?, ?, ?, ?, ?)`, event.ID, event.AggregateType, event.AggregateID, event.AggregateVersion, event.Type,
		event.SchemaVersion, string(payload)) // a string: []byte would become a BLOB
	return err
}

var (
	errConflict = errors.New("somebody else has changed the order since it was read")
	errRefused  = errors.New("the bank refuses the refund")
)

func place(db *sql.DB, order, customer string, cents int) error {
	return transaction(db, func(tx *sql.Tx) error {
		const place = "INSERT INTO orders (order_id, customer, cents, state, version) VALUES (?, ?, ?, 'placed', 1)"
		if _, err := tx.Exec(place, order, customer, cents); err != nil {
			return err
		}
		return emit(tx, order, 1, "order.placed", map[string]any{"customer": customer, "cents": cents})
	})
}

// ship ships the order as it was read, at version.
func ship(db *sql.DB, order string, version int) error {
	return transaction(db, func(tx *sql.Tx) error {
		const update = "UPDATE orders SET state = 'shipped', version = version + 1 WHERE order_id = ? AND version = ?"
		result, err := tx.Exec(update, order, version)
		if err != nil {
			return err
		}
		if changed, err := result.RowsAffected(); err != nil {
			return err
		} else if changed == 0 {
			return errConflict
		}
		return emit(tx, order, version+1, "order.shipped", map[string]any{"carrier": "DHL"})
	})
}

func cancel(db *sql.DB, order string) error {
	return transaction(db, func(tx *sql.Tx) error {
		if _, err := tx.Exec("UPDATE orders SET state = 'cancelled', version = 3 WHERE order_id = ?", order); err != nil {
			return err
		}
		if err := emit(tx, order, 3, "order.cancelled", map[string]any{"cents": 1250}); err != nil {
			return err
		}
		return errRefused
	})
}

func main() {
	db, err := connect(os.Args[1])
	check(err)
	defer db.Close()
	order := "go-" + randomHex(4)

	check(place(db, order, "Ann", 1250))
	check(ship(db, order, 1))
	fmt.Printf("sent: order.placed and order.shipped of %s\n", order)

	if err := cancel(db, order); errors.Is(err, errRefused) {
		fmt.Printf("rolled back: %v; neither the change nor its event exists\n", err)
	} else {
		log.Fatal(err)
	}

	if err := ship(db, order, 1); errors.Is(err, errConflict) {
		fmt.Printf("conflict: order %s is not at version 1 any more; nothing was written\n", order)
	} else {
		log.Fatal(err)
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func randomHex(bytes int) string {
	id := make([]byte, bytes)
	_, err := rand.Read(id)
	check(err)
	return fmt.Sprintf("%x", id)
}
