//! Convoys on real nats-servers: publishes share a reply subject, and each still gets its own answer.

use std::collections::BTreeSet;

use async_nats::jetstream::stream::{DiscardPolicy, RetentionPolicy};
use futures_util::StreamExt;
use tokio::runtime::Runtime;

use super::{Rig, SOON, Site, message, refusal, settings};
use outboxd::nats::Settings;
use outboxd::ports::{Message, Shipment};
use outboxd_core::head::Head;
use outboxd_core::relay::decide::{Class, Duplicate, Outcome};
use outboxd_lab::stream::Client;
use outboxd_lab::workdir::Workdir;
use outboxd_lab::{cluster, wait};

/// Messages that are acked first, so that the link is busy.
const BEFORE: usize = 600;

/// A broker, and a plain subscriber that sees the reply subjects of its publishes.
struct Watched {
    rig: Rig,
    client: Client,
    events: async_nats::Subscriber,
    runtime: Runtime,
    /// The ids of what was shipped, by ticket.
    ids: Vec<String>,
}

impl Watched {
    fn new(settings: &Settings) -> Self {
        let (runtime, url) = (Runtime::new().expect("a runtime"), &settings.nats.urls[0]);
        let events = runtime.block_on(async {
            let watcher = async_nats::connect(url).await.expect("connected");
            let events = watcher.subscribe("events.asset.*.*").await.expect("subscribed");
            // answered after the subscription is known
            let _ = watcher.request("nobody", "".into()).await;
            events
        });
        let client = Client::connect(url).expect("a client");
        Self { rig: Rig::up(settings.clone()), client, events, runtime, ids: Vec::new() }
    }

    /// Ships so many new events, and `odd` as the tenth of them. Answers how many reply subjects the new ones had.
    fn ship(&mut self, count: usize, odd: Option<Message>) -> usize {
        let new = |n| message(&format!("a{n}"), &uuid::Uuid::now_v7().to_string(), "{}");
        let mut messages: Vec<Message> = (0..count).map(new).collect();
        let mut unseen: BTreeSet<String> = messages.iter().map(|new| new.head.msg_id().to_owned()).collect();
        messages.splice(9..9, odd);
        let tickets = self.ids.len() as u64..;
        self.ids.extend(messages.iter().map(|message| message.head.msg_id().to_owned()));
        let shipments = tickets.zip(messages).map(|(ticket, message)| Shipment { ticket, messages: [message].into() });
        self.rig.ship_all(shipments.collect());
        let mut replies = BTreeSet::new();
        while !unseen.is_empty() {
            let next = self.runtime.block_on(async { tokio::time::timeout(SOON, self.events.next()).await });
            let event = next.expect("in time").expect("an event");
            if unseen.remove(event.headers.expect("headers").get("Nats-Msg-Id").expect("an id").as_str()) {
                replies.insert(event.reply);
            }
        }
        replies.len()
    }

    fn warm_up(&mut self) {
        self.ship(BEFORE, None);
        self.rig.await_reports(self.ids.len());
    }

    /// Each of these tickets is reported as stored where the stream has its message.
    fn assert_stored(&mut self, tickets: impl Iterator<Item = usize>) {
        let outcomes: Vec<_> = tickets.map(|ticket| (ticket, self.rig.outcome(ticket as u64))).collect();
        let stream = self.client.messages("EVENTS").expect("readable");
        for (ticket, outcome) in outcomes {
            let stands = stream.iter().find(|stored| stored.header("Nats-Msg-Id") == self.ids[ticket]);
            assert_eq!(Some(outcome), stands.map(|stands| super::stored(stands.sequence)), "ticket {ticket}");
        }
    }
}

/// The ticket of the odd message.
const ODD: usize = BEFORE + 9;

/// Ships so many events in convoys, of which the first has `odd` too. Where the machine was too slow for convoys, another connection
/// tries again, and `prepare` is called again before.
fn in_convoys(settings: &Settings, count: usize, odd: Option<Message>, prepare: impl Fn()) -> Watched {
    let tried = || {
        prepare();
        let mut watched = Watched::new(settings);
        watched.warm_up();
        let subjects = watched.ship(count, odd.clone());
        if subjects == count.div_ceil(64) { Ok(watched) } else { Err(format!("{subjects} reply subjects")) }
    };
    wait::until("convoys", SOON, tried).unwrap_or_else(|late| panic!("{late}"))
}

/// The same, and all but the odd one are stored.
fn beside(settings: &Settings, count: usize, odd: Message) -> Watched {
    let mut watched = in_convoys(settings, count, Some(odd), || ());
    watched.assert_stored((BEFORE..=BEFORE + count).filter(|ticket| *ticket != ODD));
    watched
}

fn fate_of(settings: &Settings, odd: Message) -> Outcome {
    beside(settings, 20, odd).rig.outcome(ODD as u64)
}

fn to_subject(subject: &str) -> Message {
    Message { head: Head::new(subject, "s:odd", 0), ..message("", "", "{}") }
}

#[test]
fn publishes_share_a_reply_subject_and_each_is_reported_with_its_own_sequence() {
    let site = Site::new();
    in_convoys(&site.settings(), 100, None, || ()).assert_stored(0..BEFORE + 100);
}

/// In a cluster a refusal and the ack of a duplicate overtake the acks before them.
#[test]
fn a_refusal_a_duplicate_and_a_collision_in_a_convoy_meet_their_own_message() {
    let dir = Workdir::new("convoys").expect("a folder");
    let servers = cluster::start(dir.path()).expect("a cluster");
    let (settings, client) = (settings(&servers[0].url()), Client::connect(&servers[0].url()).expect("a client"));
    let made = client.create_stream("EVENTS", &["events.>"], |c| (c.num_replicas, c.max_message_size) = (3, 1_024));
    made.expect("a stream");
    let known = Rig::up(settings.clone()).send(1, message("odd", "known", "{}"));
    let Outcome::Stored { stream_seq, .. } = known else { panic!("{known:?}") };

    let too_large = fate_of(&settings, message("odd", "large", &"x".repeat(2_000)));
    assert_eq!((refusal(&too_large).0, refusal(&too_large).1), (Class::Row, 10_054));
    let same = fate_of(&settings, message("odd", "known", "{}"));
    assert_eq!(same, Outcome::Stored { stream_seq, duplicate: Duplicate::Same });
    let other = fate_of(&settings, message("odd", "known", "[1]"));
    assert!(matches!(other, Outcome::Collision { stream_seq: at, .. } if at == stream_seq), "{other:?}");
}

#[test]
fn a_subject_without_a_stream_is_refused_alone_and_then_no_convoys_are_made() {
    let site = Site::new();
    let mut watched = beside(&site.settings(), 20, to_subject("elsewhere"));
    let outcome = watched.rig.outcome(ODD as u64);
    assert_eq!((refusal(&outcome).0, refusal(&outcome).1), (Class::Subject, 503));
    watched.warm_up();
    assert_eq!(watched.ship(100, None), 100);
}

#[test]
fn a_message_without_an_answer_takes_no_ack_of_its_convoy_and_the_others_go_on() {
    let site = Site::new();
    let _mute = site.client().listen("elsewhere").expect("subscribed");
    let mut watched = beside(&site.settings(), 20, to_subject("elsewhere"));
    assert_eq!(watched.rig.outcomes().get(&(ODD as u64)), None);
}

#[test]
fn a_forbidden_subject_in_a_convoy_is_refused_alone() {
    let site = Site::with(
        "authorization { users: [ { user: app, password: pw, permissions: { publish: { deny: secret } } } ] }\n\
         no_auth_user: app",
    );
    let mut watched = beside(&site.settings(), 20, to_subject("secret"));
    assert_eq!(refusal(&watched.rig.outcome(ODD as u64)).0, Class::Subject);
}

#[test]
fn a_stream_that_fills_up_within_a_convoy_leaves_no_message_in_doubt() {
    let site = Site::new();
    site.make_stream(|config| config.discard = DiscardPolicy::New);
    let client = site.client();
    let mut watched = in_convoys(&site.settings(), 60, None, || {
        let most = client.count("EVENTS").expect("readable") as usize + BEFORE + 30;
        client.change_stream("EVENTS", |config| config.max_messages = most as i64).expect("changed");
    });
    watched.assert_stored(BEFORE..BEFORE + 30);
    for ticket in BEFORE + 30..BEFORE + 60 {
        assert_eq!(refusal(&watched.rig.outcome(ticket as u64)).0, Class::Outage);
    }
}

#[test]
fn a_stream_that_may_not_keep_a_message_for_reading_back_gets_no_convoys() {
    for (retention, of_a_subject) in [(RetentionPolicy::WorkQueue, 0), (RetentionPolicy::Limits, 1)] {
        let site = Site::new();
        site.make_stream(|config| (config.retention, config.max_messages_per_subject) = (retention, of_a_subject));
        let mut watched = Watched::new(&site.settings());
        watched.warm_up();
        assert_eq!(watched.ship(100, None), 100);
    }
}
