//! The inbox neither stalls nor skips messages after permission changes, a rolled-back stream or oversized messages.

use std::path::Path;
use std::time::Duration;

use crate::proxy::Proxy;
use outboxd::config::Config;

use crate::consumer::fixture::*;

/// Returns a server configuration in which `feed` may do anything and `hub` may publish to all subjects except
/// `denied`.
fn users(denied: &[&str]) -> String {
    let denied: Vec<String> = denied.iter().map(|subject| format!("{subject:?}")).collect();
    format!(
        "authorization {{ users = [ {{ user: feed, password: f }},
           {{ user: hub, password: h, permissions: {{ publish: {{ deny: [{}] }} }} }} ] }}\nno_auth_user: feed",
        denied.join(", ")
    )
}

fn config_with_login(feed: &TestStream) -> Config {
    let mut config = hub_config(&feed.server.url());
    let password = feed.dir.path().join("password");
    std::fs::write(&password, "h").unwrap();
    config.nats.user = "hub".into();
    config.nats.password_file = Some(password);
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
async fn revoked_permission_is_reported_and_loses_no_events() {
    let mut feed = TestStream::start_with(&users(&[])).await;
    let db = TestDatabase::new();
    let proxy = Proxy::start(feed.server.port());
    let mut config = config_with_login(&feed);
    config.nats.urls = vec![proxy.url()];
    let hub = Hub::start(&db.path, &config).await;
    feed.publish(&Event::many(5, 1, 1)).await;
    eventually("effects", 5, || db.effects()).await;

    feed.server.reconfigure(&users(&["$JS.API.CONSUMER.MSG.NEXT.>"])).unwrap();
    eventually("disconnected", false, || hub.is_connected()).await;
    eventually("the reason", true, || {
        hub.reason().ends_with("may not publish to $JS.API.CONSUMER.MSG.NEXT.EVENTS.hub")
    })
    .await;
    feed.publish(&Event::many(5, 2, 1)).await;
    // The status must not flap back to connected during the next attempt, which has ended once another one starts.
    let attempts = proxy.accepted() + 2;
    eventually("two more attempts", true, || {
        assert!(!hub.is_connected(), "{}", hub.reason());
        proxy.accepted() >= attempts
    })
    .await;
    feed.server.reconfigure(&users(&[])).unwrap();
    eventually_within("effects", Duration::from_secs(40), 10, || db.effects()).await;
    eventually("the status", (true, String::new()), || (hub.is_connected(), hub.reason())).await;
    feed.await_idle().await;
    hub.stop().await;
}

/// After a lost connection the inbox reads the stream to find unparsable messages. It must continue if that is denied.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_without_permission_to_read_messages() {
    let mut feed = TestStream::start_with(&users(&["$JS.API.STREAM.MSG.GET.>"])).await;
    let db = TestDatabase::new();
    let hub = Hub::start(&db.path, &config_with_login(&feed)).await;
    for round in 1..=2 {
        feed.publish(&Event::many(5, round, 1)).await;
        eventually("effects", 5 * round, || db.effects()).await;
        feed.server.kill().unwrap();
        feed.server.restart().unwrap();
    }
    feed.publish(&Event::many(5, 3, 1)).await;
    eventually("effects", 15, || db.effects()).await;
    hub.stop().await;
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let (path, to) = entry.map(|e| (e.path(), to.join(e.file_name()))).unwrap();
        if path.is_dir() { copy_dir(&path, &to) } else { std::fs::copy(&path, &to).map(drop).unwrap() }
    }
}

/// After a power failure or a restore from backup, the server has the same stream but reuses sequences that the inbox
/// has already processed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_with_reused_sequences_are_not_skipped() {
    let mut feed = TestStream::start().await;
    let db = TestDatabase::new();
    let store = feed.dir.path().join("store");
    let backup = feed.dir.path().join("backup");
    feed.publish(&Event::many(5, 1, 2)).await;
    feed.server.stop().unwrap();
    copy_dir(&store, &backup);
    feed.server.restart().unwrap();
    feed.publish(&Event::many(5, 3, 2)).await;
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    eventually("effects", 20, || db.effects()).await;
    feed.await_idle().await;
    hub.stop().await;

    feed.server.kill().unwrap();
    std::fs::remove_dir_all(&store).unwrap();
    copy_dir(&backup, &store);
    feed.server.restart().unwrap();
    // These get sequences 11 to 40, and the inbox has already processed up to 20.
    feed.publish(&Event::many(5, 5, 6)).await;
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    eventually("effects", 50, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    assert_eq!(db.query_int("SELECT settled_seq FROM outboxd_inbox_position"), 40);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_above_a_lowered_max_payload_does_not_block_the_stream() {
    let mut feed = TestStream::start_with("max_payload: 16MB").await;
    let db = TestDatabase::new();
    let mut giant = Event::new("a", 1);
    giant.data = format!("{:?}", "x".repeat(12 << 20));
    feed.publish(&[giant, Event::new("a", 2)]).await;
    feed.server.stop().unwrap();
    feed.server.set_extra("");
    feed.server.restart().unwrap();
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    eventually("effects", 2, || db.effects()).await;
    feed.await_idle().await;
    hub.stop().await;
}
