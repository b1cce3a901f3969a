// Adds up sales from the events of orders, each event once, however often it is delivered.
//
//	go mod init sales && go get github.com/mattn/go-sqlite3 github.com/nats-io/nats.go
//	go run sales.go sales.db nats://127.0.0.1:4222
package main

import (
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"time"

	_ "github.com/mattn/go-sqlite3"
	"github.com/nats-io/nats.go"
)

// Sale is the data of an order.placed event. A nil field was missing from the payload.
type Sale struct {
	Customer *string `json:"customer"`
	Cents    *int64  `json:"cents"`
}

// parseSale returns false for any other message. A payload can be anything, so the headers identify the event.
func parseSale(message *nats.Msg) (Sale, bool) {
	if message.Header.Get("ce-type") != "order.placed" || message.Header.Get("ce-id") == "" {
		return Sale{}, false
	}
	var envelope struct {
		Data Sale `json:"data"`
	}
	err := json.Unmarshal(message.Data, &envelope)
	return envelope.Data, err == nil && envelope.Data.Customer != nil && envelope.Data.Cents != nil
}

func connect(path string) (*sql.DB, error) {
	// _synchronous=FULL: what is acked must not be taken back by a power cut
	const settings = "?_journal_mode=WAL&_txlock=immediate&_synchronous=FULL&_busy_timeout=30000"
	db, err := sql.Open("sqlite3", "file:"+path+settings)
	if err != nil {
		return nil, err
	}
	_, err = db.Exec(`CREATE TABLE IF NOT EXISTS processed_events (event_id TEXT PRIMARY KEY) WITHOUT ROWID;
		CREATE TABLE IF NOT EXISTS sales (customer TEXT PRIMARY KEY, cents INTEGER NOT NULL)`)
	return db, err
}

// apply records the event's identity and adds the sale in one transaction. It returns whether the event was new.
func apply(db *sql.DB, identity string, sale Sale) (bool, error) {
	tx, err := db.Begin()
	if err != nil {
		return false, err
	}
	defer tx.Rollback() // does nothing after a commit
	remembered, err := tx.Exec("INSERT INTO processed_events (event_id) VALUES (?) ON CONFLICT DO NOTHING", identity)
	if err != nil {
		return false, err
	}
	if added, err := remembered.RowsAffected(); err != nil || added == 0 {
		return false, err
	}
	const add = `INSERT INTO sales (customer, cents) VALUES (?, ?)
		ON CONFLICT (customer) DO UPDATE SET cents = cents + excluded.cents`
	if _, err := tx.Exec(add, *sale.Customer, *sale.Cents); err != nil {
		return false, err
	}
	return true, tx.Commit()
}

// handle applies a message if it is a sale, and then acknowledges it.
func handle(db *sql.DB, message *nats.Msg) error {
	header := message.Header.Get
	outcome := "skipped"
	if sale, ok := parseSale(message); ok {
		isNew, err := apply(db, header("ce-source")+":"+header("ce-id"), sale)
		if err != nil {
			return err
		}
		outcome = "known"
		if isNew {
			outcome = "applied"
		}
	}
	fmt.Println(header("ce-type"), header("Outboxd-Aggregate-Id"), outcome)
	return message.Ack() // After a crash before this line, the event is delivered again and is known.
}

func consume(path, url string) error {
	db, err := connect(path)
	if err != nil {
		return err
	}
	connection, err := nats.Connect(url, nats.MaxReconnects(-1)) // the default gives up after two minutes
	if err != nil {
		return err
	}
	js, err := connection.JetStream()
	if err != nil {
		return err
	}
	orders, err := js.PullSubscribe("events.order.>", "sales-go", nats.BindStream("EVENTS"))
	if err != nil {
		return err
	}
	for {
		messages, err := orders.Fetch(100)
		if errors.Is(err, nats.ErrBadSubscription) {
			return err
		} else if err != nil && !errors.Is(err, nats.ErrTimeout) {
			log.Print(err) // The server is restarting, for example.
			time.Sleep(time.Second)
		}
		for _, message := range messages {
			if err := handle(db, message); err != nil {
				return err
			}
		}
	}
}

func main() {
	url := nats.DefaultURL
	if len(os.Args) > 2 {
		url = os.Args[2]
	}
	log.Fatal(consume(os.Args[1], url))
}
