//! Common conditions to wait for. A range says which counts end the wait: `3..` is at least three, and `3..=3` is
//! exactly three.

use std::fmt::Debug;
use std::ops::RangeBounds;
use std::time::Duration;

use outboxd_lab::application;
use outboxd_lab::nats_client::Client;
use outboxd_lab::node::Node;

use super::eventually;
use super::sql::Database;

/// Waits until `observe` returns `expected`.
pub fn await_eq<T, E>(what: &str, expected: E, timeout: Duration, mut observe: impl FnMut() -> T)
where
    T: PartialEq<E> + Debug,
    E: Debug,
{
    eventually(what, timeout, || match observe() {
        found if found == expected => Ok(()),
        found => Err(format!("{found:?} instead of {expected:?}")),
    });
}

/// Waits until `count` returns a value in `range`.
pub fn await_in<T, R>(what: &str, range: R, timeout: Duration, mut count: impl FnMut() -> T)
where
    T: PartialOrd + Debug,
    R: RangeBounds<T> + Debug,
{
    eventually(what, timeout, || match count() {
        found if range.contains(&found) => Ok(()),
        found => Err(format!("{found:?} instead of {range:?}")),
    });
}

/// Waits until `read` returns a text that contains `part`.
pub fn await_containing(part: &str, timeout: Duration, mut read: impl FnMut() -> String) {
    eventually(part, timeout, || match read() {
        text if text.contains(part) => Ok(()),
        text => Err(text),
    });
}

/// Waits until the daemon's log contains `part`.
pub fn await_log(node: &Node, part: &str, timeout: Duration) {
    await_containing(part, timeout, || node.log());
}

/// Waits until the number of outbox events with the given status is in `range`.
pub fn await_outbox(
    database: &(impl Database + ?Sized),
    status: &str,
    range: impl RangeBounds<i64> + Debug,
    timeout: Duration,
) {
    await_i64(database, &format!("SELECT count(*) FROM outbox_events WHERE status = '{status}'"), range, timeout);
}

/// Waits until the stream exists and the number of its messages is in `range`.
pub fn await_stored(client: &Client, range: impl RangeBounds<u64> + Debug, timeout: Duration) {
    eventually(&format!("{range:?} messages in the stream"), timeout, || match client.count("EVENTS") {
        Ok(count) if range.contains(&count) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Waits until a query succeeds and returns a number in `range`.
pub fn await_i64(
    database: &(impl Database + ?Sized),
    query: &str,
    range: impl RangeBounds<i64> + Debug,
    timeout: Duration,
) {
    eventually(query, timeout, || match application::query_i64(&database.file(), query) {
        Ok(found) if range.contains(&found) => Ok(()),
        other => Err(format!("{other:?} instead of {range:?}\n{}", database.daemon_log())),
    });
}

/// Waits until a query succeeds and returns `expected`.
pub fn await_string(database: &(impl Database + ?Sized), query: &str, expected: &str, timeout: Duration) {
    eventually(query, timeout, || match application::query_string(&database.file(), query) {
        Ok(found) if found == expected => Ok(()),
        other => Err(format!("{other:?} instead of {expected:?}\n{}", database.daemon_log())),
    });
}
