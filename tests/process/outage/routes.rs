//! Two subjects reach one stream by routes of different speed, so messages are stored and acked out of publish order.

use futures_util::StreamExt;
use outboxd_lab::application::{self, EventGenerator, NewEvent};

use super::assert_no_failed_attempts;
use crate::support::{World, await_published, s};

#[test]
fn each_row_records_its_own_sequence_when_messages_are_reordered() {
    const BACKLOG: usize = 600;
    const GROUP: usize = 30;
    // The server diverts orders to a subject outside the stream. The test forwards them, as a slow second route would.
    let world = World::with_server_config(r#"mappings { "events.order.>": "detour.>" }"#);
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    let (route, mut diverted, mut last) = client.block_on(async {
        let route = async_nats::connect(world.nats.url()).await.expect("connected");
        let diverted = route.subscribe("detour.>").await.expect("subscribed");
        let last = route.subscribe("events.last.>").await.expect("subscribed");
        route.request("nobody", "".into()).await.expect_err("a round trip after the subscriptions");
        (route, diverted, last)
    });
    let mut node = world.node("plant-a");
    node.set("relay.ack_wait", "20s").set("relay.lease", "1m");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("backlog", BACKLOG).take(BACKLOG)).expect("committed");
    node.start().expect("daemon starts");
    await_published(&node, BACKLOG, s(30));

    let mut group: Vec<NewEvent> = EventGenerator::new("group", GROUP).take(GROUP);
    for (index, kind) in [(3, "order"), (GROUP - 1, "last")] {
        group[index].aggregate_type = kind.into();
        group[index].event_type = format!("{kind}.created");
    }
    application.commit(&group).expect("committed");
    client.block_on(async {
        let both = tokio::time::timeout(s(30), async { diverted.next().await.zip(last.next().await) });
        let (order, _) = both.await.expect("in time").expect("both messages");
        let reply = order.reply.expect("a reply subject");
        let headers = order.headers.expect("headers");
        route.publish_with_reply_and_headers("events.routed", reply, headers, order.payload).await.expect("forwarded");
    });
    await_published(&node, BACKLOG + GROUP, s(30));

    let messages = client.messages("EVENTS").expect("readable");
    let stored: Vec<_> = messages.iter().map(|m| (m.sequence as i64, m.header("ce-id").to_owned())).collect();
    let position = |event: &NewEvent| stored.iter().position(|(_, id)| *id == event.event_id).expect("stored");
    assert!(position(&group[3]) > position(&group[4]), "the order was overtaken");
    let database = application::open(&node.database()).expect("open");
    let mut rows = database.prepare("SELECT stream_seq, event_id FROM outbox_events ORDER BY 1").expect("a query");
    let rows = rows.query_map([], |row| Ok((row.get(0)?, row.get(1)?))).expect("rows");
    let recorded: Vec<(i64, String)> = rows.map(|row| row.expect("a row")).collect();
    assert_eq!(recorded[BACKLOG..], stored[BACKLOG..]);
    assert_eq!(recorded[..BACKLOG], stored[..BACKLOG]);
    assert_no_failed_attempts(&node);
}
