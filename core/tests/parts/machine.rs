//! The publisher's machine by hand: real SQL on a real file, a clock that stands still, and a stream that the test plays.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outboxd_core::backoff::{Backoff, Jitter};
use outboxd_core::event::Millis;
use outboxd_core::message::Format;
use outboxd_core::outbox::lease::{self, Epoch};
use outboxd_core::outbox::mark::Mark;
use outboxd_core::outbox::rows;
use outboxd_core::relay::decide::{Class, Duplicate, Outcome, RetryRules};
use outboxd_core::relay::lanes::Ticket;
use outboxd_core::relay::machine::{Effect, Facts, Input, Machine};
use outboxd_core::relay::rules::{Crew, MaxRate, RelayRules};
use outboxd_core::relay::stream::{Found, Link, Report, Shipment, Topology, Whereabouts};
use outboxd_core::schema;
use outboxd_core::sqlite::connection::{self, Access};
use outboxd_core::sqlite::error::{Result, StoreError};
use outboxd_core::subject::Template;
use rusqlite::{Connection, Transaction, TransactionBehavior};

const T: Millis = 1_800_000_000_000;

const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
     schema_version, payload_json, created_at) VALUES (?1, 'asset', ?2, ?3, 'asset.made', 1, '{}', '2027-01-01 00:00:00')";

struct Bench {
    conn: Connection,
    machine: Machine,
    link: Link,
    now: Millis,
    /// By how much the clock was set back.
    set_back: Millis,
    last_ack: Millis,
    /// The application commits one more event of the first aggregate before each read: its last version.
    busy: Option<i64>,
    /// A commit is heard of during each read.
    wakes: bool,
    /// The writer is slow: renewals have no answer yet.
    holds_renewals: bool,
    /// The writer answers with this error.
    broken: Option<StoreError>,
    /// What the machine has asked of the stream, and everything that a caller must hear.
    shipped: Vec<Shipment>,
    last_words: Vec<Effect>,
    /// All effects so far, as text.
    trace: String,
    _dir: tempfile::TempDir,
}

fn up(generation: u64) -> Link {
    let topology = Topology {
        stream: "EVENTS".into(),
        created: "then".into(),
        last_seq: 0,
        atomic: false,
        max_batch: 1,
        max_message: 1 << 20,
        duplicate_window: Duration::from_secs(120),
        server_version: String::new(),
        replicas: 1,
    };
    Link::Up { generation, topology: Arc::new(topology), on_trial: None }
}

fn rules() -> Arc<RelayRules> {
    let s = Duration::from_secs;
    Arc::new(RelayRules {
        barrier: true,
        source: "test".into(),
        stream: "EVENTS".into(),
        template: Template::parse("events.{aggregate_id}").unwrap(),
        formerly: Vec::new(),
        format: Format::Envelope,
        ordered: true,
        hold: true,
        batch: 32,
        batch_bytes: 1 << 20,
        linger: Duration::ZERO,
        max_rate: MaxRate::default(),
        lease: s(30),
        ack_wait: s(5),
        retry: RetryRules {
            backoff: Backoff::new(s(1), 2.0, s(60), Jitter::None).unwrap(),
            max_attempts: 3,
            min_failing_for: s(300),
        },
    })
}

fn write<T>(
    conn: &mut Connection,
    broken: Option<&StoreError>,
    job: impl FnOnce(&Transaction<'_>) -> Result<T>,
) -> Result<T> {
    if let Some(error) = broken {
        return Err(error.clone());
    }
    let tx = conn.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
    let value = job(&tx)?;
    tx.commit().unwrap();
    Ok(value)
}

impl Bench {
    /// With one event for each of so many aggregates.
    fn new(events: usize) -> Self {
        Self::under(rules(), events)
    }

    fn under(rules: Arc<RelayRules>, events: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        schema::init(&path, "test", false).unwrap();
        let mut conn = connection::open(&path, Access::Write, &connection::Settings::default()).unwrap().conn;
        let epoch: Epoch = write(&mut conn, None, |tx| lease::take_over(tx, false)).unwrap();
        for event in 1..=events {
            let id = format!("e{event}");
            conn.execute(INSERT, (&id, &id, 1)).unwrap();
        }
        let machine =
            Machine::new(0, Crew { publishers: 1, batches: 1 }, epoch, Mark::of(&conn).unwrap(), rules, false);
        Self {
            conn,
            machine,
            link: up(1),
            now: T,
            set_back: 0,
            last_ack: 0,
            busy: None,
            wakes: false,
            holds_renewals: false,
            broken: None,
            shipped: Vec::new(),
            last_words: Vec::new(),
            trace: String::new(),
            _dir: dir,
        }
    }

    /// Tells the machine, and performs what it asks of the database until nothing is left. Answers how many writes that took.
    fn hear(&mut self, input: Input) -> usize {
        let (mut inputs, mut effects, mut reads, mut writes) = (VecDeque::from([input]), Vec::new(), 0, 0);
        while let Some(input) = inputs.pop_front() {
            let Self { now, set_back, last_ack, .. } = *self;
            let steady = now + set_back;
            let facts = Facts { now, steady, link: &self.link, last_ack, brief: None, traced: false };
            self.machine.step(input, &facts, &mut || 0.5, &mut effects);
            for effect in effects.drain(..) {
                self.trace += &format!("{effect:?}\n");
                let (conn, broken) = (&mut self.conn, self.broken.as_ref());
                if matches!(effect, Effect::Read(_) | Effect::Take(_)) {
                    reads += 1;
                    assert!(reads < 100, "it reads on and on");
                    inputs.extend(self.wakes.then_some(Input::Wake));
                    if let Some(version) = &mut self.busy {
                        *version += 1;
                        conn.execute(INSERT, (format!("e1-{version}"), "e1", *version)).unwrap();
                    }
                }
                let answer = match effect {
                    Effect::Read(job) => {
                        inputs.push_back(Input::Read(job.run(conn)));
                        continue;
                    }
                    Effect::Take(job) => Input::Taken(write(conn, broken, |tx| job.run(tx))),
                    Effect::Join(job) => {
                        inputs.push_back(Input::Taken(job.run(conn)));
                        continue;
                    }
                    Effect::Lease(job) => Input::Leased(write(conn, broken, |tx| job.run(tx))),
                    Effect::Renew(_) if self.holds_renewals => continue,
                    Effect::Renew(job) => Input::Renewed(write(conn, broken, |tx| job.run(tx))),
                    Effect::Settle(job) => Input::Settled(write(conn, broken, |tx| job.run(tx))),
                    Effect::Identify(seq) => Input::Identified(rows::read_key(conn, seq)),
                    Effect::Release(job) => Input::Released(write(conn, broken, |tx| job.run(tx))),
                    Effect::Ship { shipments, .. } => {
                        self.shipped.extend(shipments);
                        continue;
                    }
                    Effect::Acked(at) => {
                        self.last_ack = self.last_ack.max(at);
                        continue;
                    }
                    Effect::SetBack(at) => {
                        self.last_ack = self.last_ack.min(at);
                        continue;
                    }
                    Effect::WakeAt(_) | Effect::Tell(_) | Effect::LookAtStream => continue,
                    other => {
                        self.last_words.push(other);
                        continue;
                    }
                };
                writes += 1;
                assert!(writes < 100, "it asks the database again and again: {answer:?}");
                inputs.push_back(answer);
            }
        }
        writes
    }

    /// The stream answers for everything that is under way.
    fn answer(&mut self, outcome: impl Fn(u64) -> Outcome) -> usize {
        let report = |(shipment, seq): (Shipment, u64)| Report {
            ticket: shipment.ticket,
            outcome: outcome(seq),
            stream: "EVENTS".into(),
        };
        let reports = std::mem::take(&mut self.shipped).into_iter().zip(1..).map(report).collect();
        self.hear(Input::Reports(reports))
    }

    /// The look that the machine has asked for.
    fn take_look(&mut self) -> Option<Vec<(Ticket, usize)>> {
        let is_look = |effect: &Effect| matches!(effect, Effect::LookUp { .. });
        let at = self.last_words.iter().position(is_look)?;
        if let Effect::LookUp { asked, .. } = self.last_words.remove(at) { Some(asked) } else { None }
    }

    fn count(&self, rows: &str) -> i64 {
        self.conn.query_row(&format!("SELECT count(*) FROM {rows}"), [], |row| row.get(0)).unwrap()
    }
}

fn stored(stream_seq: u64) -> Outcome {
    Outcome::Stored { stream_seq, duplicate: Duplicate::No }
}

fn no_ack(_: u64) -> Outcome {
    Outcome::Unknown { detail: "no ack".into() }
}

fn refused(_: u64) -> Outcome {
    Outcome::Refused { class: Class::Subject, code: 503, detail: "no responders".into() }
}

#[test]
fn events_go_out_and_are_settled_together() {
    let mut bench = Bench::new(20);
    bench.hear(Input::Wake);
    assert_eq!((bench.shipped.len(), bench.count("outboxd_leases")), (20, 1));
    assert_eq!(bench.answer(stored), 1, "one transaction for all");
    assert_eq!(bench.count("outbox_events WHERE status = 'published' AND stream_seq = seq"), 20);
    assert_eq!(bench.count("outboxd_leases"), 0);
}

#[test]
fn nothing_is_done_any_more_once_another_owner_has_the_relay() {
    let mut bench = Bench::new(3);
    bench.hear(Input::Wake);
    write(&mut bench.conn, None, |tx| lease::take_over(tx, true)).unwrap();
    let unanswered = bench.shipped.pop();
    assert!(unanswered.is_some() && bench.machine.awaits_stream());
    bench.answer(stored);
    assert!(matches!(bench.last_words.as_slice(), [Effect::Lost]), "{:?}", bench.last_words);
    let before = bench.trace.len();
    for input in [Input::Wake, Input::Tick, Input::Pause(false), Input::Adopt(rules())] {
        bench.hear(input);
    }
    assert_eq!(&bench.trace[before..], "");
    assert!(!bench.machine.awaits_stream(), "nobody waits for an answer that would change nothing");
    bench.hear(Input::Drain);
    assert!(matches!(bench.last_words.as_slice(), [Effect::Lost, Effect::Drained]), "{:?}", bench.last_words);
}

#[test]
fn a_publisher_that_has_read_nothing_yet_tells_a_restored_outbox_from_its_own() {
    let mut bench = Bench::new(3);
    // SQLite counts a restore in place as a change of the schema; the copy may have the epoch of this publisher again
    let version: i64 = bench.conn.query_row("PRAGMA schema_version", [], |row| row.get(0)).unwrap();
    bench.conn.pragma_update(None, "schema_version", version + 1).unwrap();
    bench.hear(Input::Wake);
    assert!(matches!(bench.last_words.as_slice(), [Effect::Lost]), "{:?}", bench.last_words);
    assert_eq!((bench.shipped.len(), bench.count("outboxd_leases")), (0, 0));
}

#[test]
fn a_drain_waits_for_the_last_report_and_remembers_what_may_be_stored() {
    let mut bench = Bench::new(3);
    bench.hear(Input::Wake);
    bench.hear(Input::Drain);
    assert!(bench.last_words.is_empty(), "{:?}", bench.last_words);
    bench.answer(|seq| if seq == 1 { stored(seq) } else { no_ack(seq) });
    assert!(matches!(bench.last_words.as_slice(), [Effect::Drained]), "{:?}", bench.last_words);
    assert_eq!((bench.count("outboxd_leases"), bench.count("outboxd_suspects")), (0, 2));
}

#[test]
fn a_drain_is_answered_although_the_relay_is_lost_meanwhile() {
    let mut bench = Bench::new(3);
    bench.hear(Input::Wake);
    bench.hear(Input::Drain);
    write(&mut bench.conn, None, |tx| lease::take_over(tx, true)).unwrap();
    bench.answer(stored);
    assert!(matches!(bench.last_words.as_slice(), [Effect::Drained, Effect::Lost]), "{:?}", bench.last_words);
}

#[test]
fn in_a_pause_and_in_an_outage_nothing_is_in_hand() {
    for away in [Link::Down { since: T, reason: "test".into() }, up(1)] {
        let mut bench = Bench::new(40);
        bench.hear(Input::Wake);
        let is_pause = away == bench.link;
        bench.link = away;
        bench.hear(if is_pause { Input::Pause(true) } else { Input::Wake });
        bench.answer(|_| Outcome::NotSent);
        assert_eq!((bench.count("outboxd_leases"), bench.shipped.len()), (0, 0));
        bench.link = up(2);
        bench.hear(Input::Pause(false));
        bench.hear(Input::Wake);
        while !bench.shipped.is_empty() {
            bench.answer(stored);
        }
        assert_eq!(bench.count("outbox_events WHERE status = 'published'"), 40);
    }
}

#[test]
fn the_same_inputs_have_the_same_effects() {
    let play = || {
        let mut bench = Bench::new(100);
        bench.hear(Input::Wake);
        bench.answer(|seq| if seq % 3 == 0 { refused(seq) } else { no_ack(seq) });
        bench.now += 70_000;
        bench.hear(Input::Tick);
        // many rows of unknown fate are in hand when the link is lost
        bench.link = up(2);
        bench.hear(Input::Wake);
        bench.link = Link::Down { since: T, reason: "test".into() };
        bench.answer(no_ack);
        bench.trace
    };
    let (first, second) = (play(), play());
    let differs = first.lines().zip(second.lines()).find(|(a, b)| a != b);
    assert!(first.len() == second.len() && differs.is_none(), "{differs:?}");
}

#[test]
fn a_frozen_publisher_sends_nothing_under_a_lease_that_ran_out_although_the_clock_was_set_back() {
    let mut bench = Bench::new(1);
    bench.conn.execute(INSERT, ("behind it", "e1", 2)).unwrap();
    bench.hear(Input::Wake);
    assert_eq!(bench.shipped.len(), 1);
    // a minute later, by a clock that was set back by a minute
    bench.set_back = 60_000;
    write(&mut bench.conn, None, |tx| lease::take_over(tx, true)).unwrap();
    bench.answer(stored);
    assert!(bench.shipped.is_empty(), "another owner has it: {:?}", bench.shipped);
}

#[test]
fn a_publisher_that_was_frozen_during_a_renewal_sends_nothing_before_its_answer() {
    let mut bench = Bench::new(1);
    bench.conn.execute(INSERT, ("behind it", "e1", 2)).unwrap();
    bench.hear(Input::Wake);
    bench.holds_renewals = true;
    bench.now += 16_000;
    bench.hear(Input::Tick);
    bench.now += 60_000;
    bench.answer(stored);
    assert!(bench.shipped.is_empty(), "the lease has run out: {:?}", bench.shipped);
}

#[test]
fn a_renewal_that_fails_is_tried_again_after_a_pause() {
    let mut bench = Bench::new(1);
    bench.hear(Input::Wake);
    bench.broken = Some(StoreError::Crashed("test".into()));
    bench.now += 16_000;
    assert_eq!(bench.hear(Input::Tick), 1);
    assert_eq!(bench.hear(Input::Tick), 0, "the pause is not over");
    bench.broken = None;
    bench.now += 250;
    assert_eq!(bench.hear(Input::Tick), 1);
    assert_eq!(bench.count(&format!("outboxd_leases WHERE expires_at = {}", bench.now + 30_000)), 1);
}

#[test]
fn a_stalled_publisher_finds_a_probe_however_much_the_application_commits() {
    let mut bench = Bench::new(3);
    bench.hear(Input::Wake);
    bench.answer(no_ack);
    bench.busy = Some(1);
    for _ in 0..3 {
        bench.now += 250;
        bench.hear(Input::Wake);
    }
    let looks = bench.last_words.iter().filter(|effect| matches!(effect, Effect::LookUp { .. })).count();
    assert!(looks > 0, "nothing is tried: {:?}", bench.last_words);
}

#[test]
fn what_was_for_the_connection_before_goes_out_over_the_next_at_once() {
    let mut bench = Bench::new(2);
    bench.hear(Input::Wake);
    bench.link = up(2);
    bench.hear(Input::Wake);
    bench.answer(|_| Outcome::NotSent);
    assert_eq!(bench.shipped.len(), 2);
}

#[test]
fn a_row_that_the_database_refused_is_read_again_though_nobody_commits_and_order_does_not_matter() {
    let mut bench = Bench::under(Arc::new(RelayRules { ordered: false, ..(*rules()).clone() }), 1);
    let refuse = "CREATE TEMP TRIGGER no BEFORE UPDATE OF status ON outbox_events BEGIN SELECT RAISE(ABORT, 'no'); END";
    bench.conn.execute_batch(refuse).unwrap();
    bench.hear(Input::Wake);
    bench.answer(stored);
    bench.conn.execute_batch("DROP TRIGGER no").unwrap();
    bench.now += 60_000;
    bench.hear(Input::Tick);
    assert!(bench.take_look().is_some(), "{}", bench.trace);
}

#[test]
fn what_was_missing_is_looked_for_again_where_another_connection_may_lead_to_another_stream() {
    let mut bench = Bench::new(1);
    bench.hear(Input::Wake);
    bench.answer(no_ack);
    let found = |asked| Input::Found(asked, Ok(Found { stream: "EVENTS".into(), places: vec![Whereabouts::Missing] }));
    let mut asked = None;
    while asked.is_none() {
        bench.now += 250;
        bench.hear(Input::Tick);
        asked = bench.take_look();
    }
    bench.link = up(2);
    bench.hear(found(asked.unwrap()));
    assert!(bench.shipped.is_empty(), "the answer came over the connection before");
    let asked = bench.take_look().expect("another look");
    bench.hear(found(asked));
    assert_eq!(bench.shipped.len(), 1);
    bench.answer(|_| Outcome::Refused { class: Class::Counted, code: 500, detail: "test".into() });
    assert_eq!(bench.count("outboxd_suspects"), 1, "the stream of before may have it");
}

#[test]
fn new_events_wait_for_company_and_go_out_together() {
    let mut bench = Bench::new(1);
    bench.hear(Input::Adopt(Arc::new(RelayRules { linger: Duration::from_millis(100), ..(*rules()).clone() })));
    assert_eq!(bench.shipped.len(), 1, "what was there before waits for nobody");
    bench.answer(stored);
    for (event, at) in [("second", T), ("third", T + 99)] {
        bench.now = at;
        bench.conn.execute(INSERT, (event, event, 1)).unwrap();
        bench.hear(Input::Wake);
        assert!(bench.shipped.is_empty(), "{event}: {:?}", bench.shipped);
        assert!(bench.trace.ends_with(&format!("WakeAt({})\n", T + 100)), "{event}");
    }
    bench.now = T + 100;
    bench.hear(Input::Tick);
    assert_eq!((bench.shipped.len(), bench.count("outboxd_leases")), (2, 1));
}

/// Events that come one by one: three were sent, and the last two have joined the lease of the first.
fn trickle() -> Bench {
    let mut bench = Bench::new(1);
    bench.hear(Input::Wake);
    bench.answer(stored);
    for (event, writes) in [("second", 1), ("third", 0), ("fourth", 0)] {
        bench.now += 20;
        bench.conn.execute(INSERT, (event, event, 1)).unwrap();
        assert_eq!((bench.hear(Input::Wake), bench.shipped.len()), (writes, 1), "{event}");
        assert_eq!(bench.answer(stored), 0, "{event} is settled later");
    }
    assert_eq!((bench.count("outbox_events WHERE status = 'pending'"), bench.count("outboxd_leases")), (3, 1));
    bench
}

#[test]
fn events_that_come_one_by_one_are_sent_without_a_write_and_settled_together() {
    let mut bench = trickle();
    assert!(bench.trace.ends_with(&format!("WakeAt({})\n", T + 210)), "{}", bench.trace);
    bench.now = T + 210;
    assert_eq!(bench.hear(Input::Tick), 1);
    assert_eq!((bench.count("outbox_events WHERE status = 'pending'"), bench.count("outboxd_leases")), (0, 0));
}

#[test]
fn while_events_come_one_by_one_two_transactions_a_second_are_enough() {
    let mut bench = trickle();
    let mut writes = 0;
    for event in 0..100 {
        bench.now += 20;
        let id = format!("steady{event}");
        bench.conn.execute(INSERT, (&id, &id, 1)).unwrap();
        writes += bench.hear(Input::Wake);
        assert_eq!(bench.shipped.len(), 1, "{id} goes out at once");
        writes += bench.answer(stored);
    }
    assert_eq!(writes, 8, "four times in two seconds a settlement and a lease, which the writer commits together");
}

#[test]
fn what_joined_a_lease_is_given_back_in_a_pause_and_looked_for_after_a_crash() {
    let mut bench = trickle();
    bench.conn.execute(INSERT, ("fifth", "fifth", 1)).unwrap();
    let a_minute_later = INSERT.replace("2027-01-01 00:00:00", "2027-01-15 08:01:00");
    bench.conn.execute(&a_minute_later, ("sixth", "sixth", 1)).unwrap();
    write(&mut bench.conn, None, |tx| lease::take_over(tx, true)).unwrap();
    assert_eq!(bench.count("outboxd_suspects WHERE crashes = 1"), 4, "nobody knows which of them were sent");
    assert_eq!(bench.count("outboxd_suspects WHERE seq = 6"), 0, "it came when the lease was over");
    bench.hear(Input::Wake);
    assert!(bench.shipped.is_empty() && matches!(bench.last_words.as_slice(), [Effect::Lost]));

    let mut bench = trickle();
    assert_eq!(bench.hear(Input::Pause(true)), 1);
    assert_eq!((bench.count("outbox_events WHERE status = 'pending'"), bench.count("outboxd_leases")), (0, 0));
}

#[test]
fn a_backlog_lingers_for_nobody_and_a_shorter_time_holds_at_once() {
    let mut bench = Bench::new(100);
    let linger = |linger| Input::Adopt(Arc::new(RelayRules { linger, ..(*rules()).clone() }));
    // while it reads it hears of more
    bench.wakes = true;
    bench.hear(linger(Duration::from_secs(3_600)));
    let mut sent = 0;
    while !bench.shipped.is_empty() {
        sent += bench.shipped.len();
        bench.answer(stored);
    }
    assert_eq!(sent, 100);
    bench.wakes = false;
    bench.conn.execute(INSERT, ("new", "new", 1)).unwrap();
    bench.hear(Input::Wake);
    assert!(bench.shipped.is_empty());
    bench.hear(linger(Duration::ZERO));
    assert_eq!(bench.shipped.len(), 1);
}

#[test]
fn a_rate_holds_back_what_it_does_not_allow_and_leases_little_of_it() {
    let mut bench = Bench::new(100);
    let max_rate = MaxRate { events: 10, bytes: 0 };
    bench.hear(Input::Adopt(Arc::new(RelayRules { max_rate, ..(*rules()).clone() })));
    let mut sent = 0;
    for _ in 0..500 {
        sent += bench.shipped.len();
        bench.answer(stored);
        bench.now += 10;
        bench.hear(Input::Tick);
    }
    assert!((50..=52).contains(&sent), "{sent} in five seconds");
    let leased = "SELECT coalesce(group_concat(seqs), '') FROM outboxd_leases";
    let leased: String = bench.conn.query_row(leased, [], |row| row.get(0)).unwrap();
    assert!(lease::parse_ranges(&leased).len() <= 40, "an operator can discard none of these: {leased}");
    // whoever lifts the limit need not wait for what was held back
    bench.hear(Input::Adopt(rules()));
    assert!(bench.shipped.len() > 2, "{:?}", bench.shipped);
}

#[test]
fn a_settlement_waits_for_no_lease_once_all_of_a_backlog_is_leased() {
    for (events, follows) in [(1_000, "follows: Lease"), (50, "follows: Nothing")] {
        let mut bench = Bench::under(Arc::new(RelayRules { batch: 100, ..(*rules()).clone() }), events);
        bench.hear(Input::Wake);
        // the others are still in flight
        bench.shipped.truncate(40);
        bench.answer(stored);
        assert!(bench.trace.contains(follows), "{events} events: not `{follows}`");
    }
}
