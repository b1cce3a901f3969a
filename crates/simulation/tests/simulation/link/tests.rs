//! Scripted runs, which measure how well the publisher uses its link.

use outboxd_event::Millis;

use super::super::faults::ActiveFault;
use super::super::plan::{PlannedCommit, PlannedEvent, RateSettings, SeedPlan};
use super::super::refusals::{FIRST_REFUSED, REFUSED_SUFFIX};
use super::super::simulator::{SimEvent, Simulator};
use super::{Disturbance, Link};

const ACK_WAIT: Millis = 5_000;

/// The aggregates of a backlog.
#[derive(Clone, Copy, Debug)]
enum Aggregates {
    One,
    /// The events belong to this many aggregates in turn.
    Several(u16),
    /// Each event has its own aggregate.
    Many,
    /// Each event has its own aggregate, whose subject gets no reply.
    Dropped,
}

/// Starts a daemon with the default settings.
fn start(link: Link, payload_bytes: usize) -> Simulator {
    let plan = SeedPlan {
        seed: 1,
        publishers: 1,
        batch: 512,
        lease: 30_000,
        ack_wait: ACK_WAIT,
        duplicate_window: 120_000,
        service_time: 0,
        link: Some(link),
        disturbances: Vec::new(),
        payload_bytes,
        hold: true,
        shuffles_inserts: false,
        rate_settings: RateSettings::ALL[0],
        commits: Vec::new(),
        faults: Vec::new(),
        refusals: None,
        only: None,
    };
    let mut world = Simulator::new(&plan);
    world.stream.ignored_aggregates.insert(REFUSED_SUFFIX.into());
    wait(&mut world, 3_000);
    world
}

fn write(world: &mut Simulator, aggregates: Aggregates, count: usize) {
    let aggregate = |number: usize| match aggregates {
        Aggregates::One => 0,
        Aggregates::Several(aggregates) => number as u16 % aggregates,
        Aggregates::Many => number as u16 % FIRST_REFUSED,
        Aggregates::Dropped => FIRST_REFUSED + number as u16,
    };
    let event = |number| PlannedEvent { aggregate: aggregate(number), delay: None, poison: None };
    world.write_events(&PlannedCommit { at: world.now, events: (0..count).map(event).collect(), rolls_back: false });
}

fn run_until(world: &mut Simulator, is_done: impl Fn(&Simulator) -> bool) {
    let deadline = world.now + 4_000_000;
    while !is_done(world) {
        assert!(world.step() && world.now < deadline, "{} events are stored", world.traffic.stored.len());
        assert!(world.oracle.violation.is_none(), "{:?}", world.oracle.violation);
    }
}

fn wait(world: &mut Simulator, time: Millis) {
    let end = world.now + time;
    // The clock advances only to the time of an event.
    world.schedule(time, SimEvent::ExternalCommit { daemon: 0 });
    run_until(world, |world| world.now >= end);
}

/// Writes events, and returns the time until the stream has them.
fn publish(world: &mut Simulator, aggregates: Aggregates, count: usize) -> Millis {
    let start = world.now;
    let total = world.traffic.stored.len() + count;
    write(world, aggregates, count);
    run_until(world, |world| world.traffic.stored.len() >= total);
    world.now - start
}

/// Writes an event, and checks that it is stored within the time limit.
fn assert_is_prompt(world: &mut Simulator, aggregate: u16, time_limit: Millis) {
    let id = world.write_event_for(aggregate);
    wait(world, time_limit);
    world.oracle.check_prompt(&id, time_limit);
    assert!(world.oracle.violation.is_none(), "{:?}: {:?}", world.link, world.oracle.violation);
}

/// Returns the percentage of the link that the stored events used, from the time at which the event at index `first`
/// was stored.
fn share_since(world: &Simulator, first: usize) -> i64 {
    let stored = &world.traffic.stored;
    let start = stored[first].0;
    let end = stored[stored.len() - 1].0;
    let bytes: usize = stored.iter().filter(|(at, _)| *at > start).map(|(_, bytes)| bytes).sum();
    let capacity = world.link.expect("a link").bytes_per_second * (end - start) / 1_000;
    100 * bytes as i64 / capacity
}

/// Publishes backlogs of small and of large events, each with this many events, and checks the share of the link once
/// the window has opened.
fn assert_link_is_used(link: Link, [small_events, large_events]: [usize; 2]) {
    for (payload_bytes, count) in [(300, small_events), (2_000, large_events)] {
        for (aggregates, min_share) in [(Aggregates::One, 50), (Aggregates::Many, 70)] {
            let mut world = start(link, payload_bytes);
            publish(&mut world, aggregates, count);
            let share = share_since(&world, count / 4);
            assert!(share >= min_share, "{aggregates:?}, {payload_bytes} bytes: {share} %");
            assert_eq!(world.traffic.timeouts, 0, "{aggregates:?}, {payload_bytes} bytes");
        }
    }
}

#[test]
fn backlog_uses_lte_m() {
    assert_link_is_used(Link::LTE_M, [300, 100]);
}

#[test]
fn backlog_uses_weak_4g() {
    assert_link_is_used(Link::WEAK_4G, [1_000, 500]);
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn backlog_uses_a_satellite() {
    assert_link_is_used(Link::SATELLITE, [6_000, 2_500]);
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn backlog_uses_broadband() {
    assert_link_is_used(Link::BROADBAND, [3_000, 1_500]);
}

#[test]
fn backlogs_of_a_few_aggregates_share_a_slow_link() {
    let mut world = start(Link::LTE_M, 300);
    publish(&mut world, Aggregates::Several(3), 450);
    let share = share_since(&world, 50);
    assert!(share >= 70, "{share} %");
    assert_eq!(world.traffic.timeouts, 0);
}

#[test]
fn event_does_not_wait_for_the_backlog_of_another_aggregate() {
    let mut world = start(Link::LTE_M, 300);
    write(&mut world, Aggregates::One, 300);
    wait(&mut world, 3_000);
    assert_is_prompt(&mut world, 1, ACK_WAIT);
}

#[test]
fn window_follows_a_link_that_becomes_slow() {
    for (aggregates, min_share) in [(Aggregates::One, 50), (Aggregates::Many, 70)] {
        let mut world = start(Link::WEAK_4G, 2_000);
        publish(&mut world, aggregates, 200);
        wait(&mut world, 1_000);
        world.link = Some(Link::LTE_M);
        // The first window still has the size for the faster link, and takes 15 s.
        let time = publish(&mut world, aggregates, 200);
        let share = share_since(&world, 320);
        assert!(time < 60_000, "{aggregates:?}: {time} ms");
        assert!(share >= min_share, "{aggregates:?}: {share} %");
        assert!(world.traffic.timeouts <= 1, "{aggregates:?}: {} timeouts", world.traffic.timeouts);
    }
}

#[test]
fn dropped_requests_do_not_block_other_aggregates() {
    for link in [Link::BROADBAND, Link::LTE_M] {
        let mut world = start(link, 300);
        // These fill the first window several times, and take 12 s to cross LTE-M.
        write(&mut world, Aggregates::Dropped, 200);
        let first = publish(&mut world, Aggregates::One, 1);
        assert!(first < 4 * ACK_WAIT, "{link:?}: {first} ms");
        // On LTE-M that event was acked too late, so its aggregate is parked too.
        for aggregate in 1..=10 {
            wait(&mut world, 1_700);
            assert_is_prompt(&mut world, aggregate, 2_000);
        }
    }
}

#[test]
fn burst_after_an_idle_hour_is_as_fast_as_the_one_before() {
    let link = Link { bytes_per_second: 100_000_000, round_trip: 200 };
    for aggregates in [Aggregates::One, Aggregates::Many] {
        let mut world = start(link, 300);
        publish(&mut world, aggregates, 500);
        // The first read after a pause is a short one. It is the second wake-up that finds the outbox empty.
        wait(&mut world, 1_000);
        wait(&mut world, 1_000);
        let warm = publish(&mut world, aggregates, 500);
        wait(&mut world, 3_600_000);
        let after_idle = publish(&mut world, aggregates, 500);
        assert!(after_idle < warm + link.round_trip / 2, "{aggregates:?}: {warm} ms, then {after_idle} ms");
    }
}

#[test]
fn backlog_of_one_aggregate_uses_the_link_after_a_crash() {
    let mut world = start(Link::LTE_M, 2_000);
    write(&mut world, Aggregates::One, 400);
    run_until(&mut world, |world| world.traffic.stored.len() >= 20);
    world.crash(0);
    run_until(&mut world, |world| world.traffic.stored.len() >= 400);
    let share = share_since(&world, 100);
    assert!(share >= 50, "{share} %");
}

#[test]
fn request_that_arrives_after_the_lookup_is_not_stored_twice() {
    let mut world = start(Link::LTE_M, 300);
    world.trace = Some(Vec::new());
    write(&mut world, Aggregates::One, 100);
    run_until(&mut world, |world| !world.traffic.stored.is_empty());
    // After this time the first ack has returned, and the next batch is on the link.
    wait(&mut world, 500);
    let connection = world.daemons[0].connection.number;
    world.late_arrivals.insert(connection, Some(world.now + 4_000));
    world.crash(0);
    world.disconnect(0);
    wait(&mut world, 120_000);
    assert_eq!(world.traffic.stored.len(), 100);
    let has_rejected_batch = world.trace.iter().flatten().any(|line| line.contains("BatchRejected"));
    assert!(has_rejected_batch, "the request did not arrive between the lookup and the next batch");
}

#[test]
fn event_that_crashes_the_daemon_is_singled_out_of_a_backlog() {
    let mut world = start(Link::SATELLITE, 300);
    world.faults.persistent.push(ActiveFault::CrashEvent { id: "e100".into(), aggregate: "a0".into() });
    write(&mut world, Aggregates::One, 200);
    run_until(&mut world, |world| world.traffic.stored.len() >= 99);
    let crashes = world.daemons.iter().filter(|daemon| !daemon.is_alive).count();
    assert!(crashes <= 4, "{crashes} crashes");
}

/// Kills a daemon on LTE-M that has stored 20 of 100 events, and keeps it down while others publish 30 events a second.
fn crash_beside_foreign_traffic(duplicate_window: Millis, downtime: Millis) -> Simulator {
    let mut world = start(Link::LTE_M, 300);
    world.stream.duplicate_window = duplicate_window;
    world.disturb(Disturbance::ForeignTraffic(30));
    wait(&mut world, 31_000);
    write(&mut world, Aggregates::Several(5), 100);
    run_until(&mut world, |world| world.traffic.stored.len() >= 20);
    world.crash(0);
    run_until(&mut world, |world| world.daemons.len() > 1);
    world.daemons[1].frozen_until = Some(world.now + downtime);
    wait(&mut world, downtime);
    world
}

/// Returns the time until the stream has all events. The oracle checks that it has each only once.
fn finish(world: &mut Simulator) -> Millis {
    let start = world.now;
    run_until(world, |world| world.traffic.stored.len() >= 100);
    world.now - start
}

#[test]
fn lookup_is_skipped_within_the_duplicate_window() {
    let mut world = crash_beside_foreign_traffic(120_000, 20_000);
    let time = finish(&mut world);
    assert!(time < 30_000 && world.traffic.scanned == 0, "{time} ms, {:?} scanned", world.traffic.scanned);
}

#[test]
fn lookup_is_not_skipped_after_the_duplicate_window_was_raised() {
    let mut world = crash_beside_foreign_traffic(10_000, 20_000);
    world.disturb(Disturbance::RaisedWindow(0));
    finish(&mut world);
    assert!(world.traffic.scanned >= 600, "{}", world.traffic.scanned);
}

#[test]
fn lookup_ends_although_others_publish_faster_and_the_link_is_reset() {
    for is_reset in [false, true] {
        let mut world = crash_beside_foreign_traffic(30_000, 60_000);
        if is_reset {
            world.disturb(Disturbance::Resets(30_000));
        }
        let time = finish(&mut world);
        // The outage and one window after it have 2,700 messages, which take 220 s.
        assert!(time < 600_000 && world.traffic.scanned < 6_000, "{time} ms, {} scanned", world.traffic.scanned);
    }
}
