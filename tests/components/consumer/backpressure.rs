//! When too many events are waiting in the database, the inbox leaves further messages in the stream.

use crate::consumer::fixture::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_waiting_table_pauses_consumption_but_not_shutdown() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let full =
        "INSERT INTO outboxd_inbox_waiting (inbox, failures, reason, stream, stream_seq, subject, payload, bytes)
        VALUES ('', 0, 'no such column', 'EVENTS', 1, 'events.a', x'', 1 << 40)";
    db.conn().execute_batch(full).unwrap();
    let config = hub_config(&feed.server.url());
    for _ in 0..2 {
        let hub = Hub::start(&db.path, &config).await;
        let problem = || hub.status.snapshot().inboxes.first().map(|inbox| inbox.trouble.clone()).unwrap_or_default();
        eventually("the reported problem", true, || problem().contains("nothing more is taken from the stream")).await;
        assert!(hub.status.snapshot().inboxes[0].full);
        feed.publish(&Event::many(5, 1, 1)).await;
        eventually("pulling", true, || hub.is_connected()).await;
        wait_for_delivery(&feed, 5).await;
        assert_eq!(db.effects(), 0);
        hub.stop().await;
    }
    let hub = Hub::start(&db.path, &config).await;
    wait_for_delivery(&feed, 5).await;
    db.conn().execute_batch("DELETE FROM outboxd_inbox_waiting").unwrap();
    eventually("effects", 5, || db.effects()).await;
    assert!(!hub.status.snapshot().inboxes[0].full);
    feed.await_idle().await;
    hub.stop().await;
}

/// Waits until at least `expected` messages are delivered and unacked.
async fn wait_for_delivery(feed: &TestStream, expected: usize) {
    let deadline = std::time::Instant::now() + TIMEOUT;
    while feed.consumer().await.is_none_or(|info| info.num_ack_pending < expected) {
        assert!(std::time::Instant::now() < deadline, "{:?}", feed.consumer().await);
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}
