//! The inbox does not apply what it has passed over when a stream is refilled, or when its store or backup returns.

use futures_util::StreamExt;
use outboxd::config::{Config, Deliver};
use outboxd_event::jetstream::first_stored::{self, StreamLocation};
use serde_json::{Value, json};

use crate::consumer::fixture::*;

const APPLIED: &str = "SELECT event_id FROM effects ORDER BY n";

async fn request(feed: &TestStream, subject: &str, body: Value) -> Value {
    let response: Value = feed.js().await.request(subject.to_owned(), &body).await.unwrap();
    assert!(response.get("error").is_none(), "{response}");
    response
}

/// Publishes an event, and returns its location.
async fn publish(feed: &TestStream, event: &Event) -> StreamLocation {
    feed.publish(std::slice::from_ref(event)).await;
    let info = request(feed, "STREAM.INFO.EVENTS", json!({})).await;
    StreamLocation {
        stream_created: info["created"].as_str().unwrap().into(),
        stream_seq: info["state"]["last_seq"].as_u64().unwrap(),
        acked_at: outboxd_event::time::parse(info["state"]["last_ts"].as_str().unwrap()).unwrap(),
    }
}

async fn refill(feed: &TestStream, event: &Event, location: StreamLocation) {
    let mut headers = event.headers();
    headers.insert(first_stored::HEADER, first_stored::format(&[location]).as_str());
    feed.js().await.publish_with_headers(event.subject(), headers, event.body().into()).await.unwrap().await.unwrap();
}

/// Runs a hub until it has processed the stream up to `seq`.
async fn consume(db: &TestDatabase, config: &Config, seq: i64) {
    let hub = Hub::start(&db.path, config).await;
    eventually("pulling", true, || hub.is_connected()).await;
    eventually("the position", seq, || db.query_int("SELECT settled_seq FROM outboxd_inbox_position")).await;
    hub.stop().await;
}

/// Lets a hub pass two events without a handler, and publishes a third. Returns a configuration with a handler.
async fn pass_two_of_three(feed: &TestStream, db: &TestDatabase) -> Config {
    let config = hub_config(&feed.server.url());
    let mut without_handler = config.clone();
    without_handler.inbox.handler = vec![handler("order.*", RECORD_EFFECT)];
    feed.publish(&Event::many(1, 1, 2)).await;
    consume(db, &without_handler, 2).await;
    feed.publish(&Event::many(1, 3, 1)).await;
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refill_applies_only_the_events_after_the_beginning_of_deliver_new() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let mut config = hub_config(&feed.server.url());
    config.inbox.deliver = Deliver::New;
    let old = Event::new("a", 1);
    let old_location = publish(&feed, &old).await;
    consume(&db, &config, 1).await;
    let unread = Event::new("a", 2);
    let unread_location = publish(&feed, &unread).await;

    feed.delete_stream().await;
    feed.create_stream().await;
    refill(&feed, &old, old_location).await;
    refill(&feed, &unread, unread_location).await;
    consume(&db, &config, 2).await;
    assert_eq!(db.query_strings(APPLIED), ["e-a-2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_that_returns_is_continued_at_the_earlier_position() {
    let mut feed = TestStream::start().await;
    let db = TestDatabase::new();
    let config = pass_two_of_three(&feed, &db).await;
    let store = feed.dir.path().join("store");
    let aside = feed.dir.path().join("aside");
    feed.server.stop().unwrap();
    std::fs::rename(&store, &aside).unwrap();
    feed.server.restart().unwrap();
    feed.create_stream().await;
    feed.publish(&[Event::new("b", 1)]).await;
    consume(&db, &config, 1).await;

    feed.server.stop().unwrap();
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::rename(&aside, &store).unwrap();
    feed.server.restart().unwrap();
    consume(&db, &config, 3).await;
    assert_eq!(db.query_strings(APPLIED), ["e-b-1", "e-a0-3"]);
    assert_eq!(db.query_int("SELECT duplicates FROM outboxd_inbox_position"), 0, "nothing was read again");
}

/// Does what `nats stream backup` does. Returns the server's description of the stream, and the chunks.
async fn back_up(feed: &TestStream) -> (Value, Vec<bytes::Bytes>) {
    let client = feed.client().await;
    let mut messages = client.subscribe("backup").await.unwrap();
    client.flush().await.unwrap();
    let description = request(feed, "STREAM.SNAPSHOT.EVENTS", json!({ "deliver_subject": "backup" })).await;
    let mut chunks = Vec::new();
    while let Some(chunk) = messages.next().await.filter(|chunk| !chunk.payload.is_empty()) {
        if let Some(reply) = chunk.reply {
            client.publish(reply, "".into()).await.unwrap();
        }
        chunks.push(chunk.payload);
    }
    (json!({ "config": description["config"], "state": description["state"] }), chunks)
}

async fn restore(feed: &TestStream, (description, chunks): (Value, Vec<bytes::Bytes>)) {
    let response = request(feed, "STREAM.RESTORE.EVENTS", description).await;
    let subject = response["deliver_subject"].as_str().unwrap();
    let client = feed.client().await;
    for chunk in chunks.into_iter().chain([bytes::Bytes::new()]) {
        client.request(subject.to_owned(), chunk).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_backup_applies_only_what_was_not_passed() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let config = pass_two_of_three(&feed, &db).await;
    let backup = back_up(&feed).await;
    feed.delete_stream().await;
    restore(&feed, backup).await;
    consume(&db, &config, 3).await;
    assert_eq!(db.query_strings(APPLIED), ["e-a0-3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_without_the_last_seen_message_applies_only_new_events() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    feed.publish(&[Event::new("b", 1)]).await;
    let backup = back_up(&feed).await;
    let mut config = hub_config(&feed.server.url());
    config.inbox.handler = vec![handler("order.*", RECORD_EFFECT)];
    feed.publish(&[Event::new("b", 2)]).await;
    consume(&db, &config, 2).await;

    feed.delete_stream().await;
    restore(&feed, backup).await;
    feed.publish(&Event::many(1, 1, 2)).await;
    consume(&db, &hub_config(&feed.server.url()), 3).await;
    assert_eq!(db.query_strings(APPLIED), ["e-a0-1", "e-a0-2"]);
}
