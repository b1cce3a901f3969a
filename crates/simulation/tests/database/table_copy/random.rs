//! For any schema, statements, order across rows and batch boundaries, the copy ends equal to its source.
//!
//! `COPY_SEEDS=100..500` runs other seeds.

use std::collections::{BTreeMap, VecDeque};

use outboxd_capture::{CaptureOptions, Image};
use outboxd_event::inbound::identity::identify;
use outboxd_event::jetstream::inbound::InboundMessage;
use rusqlite::ErrorCode;

use super::generator::Generator;
use super::{Receiver, Site};

/// Interleaves the events at random, keeping only the order within each aggregate.
pub(super) fn shuffle(random: &mut Generator, events: Vec<InboundMessage>) -> Vec<InboundMessage> {
    let mut aggregates: BTreeMap<String, VecDeque<InboundMessage>> = BTreeMap::new();
    for message in events {
        let name = identify(&message).map(|event| format!("{:?}", (event.aggregate_type, event.aggregate_id))).unwrap();
        aggregates.entry(name).or_default().push_back(message);
    }
    let mut queues = Vec::from_iter(aggregates.into_values());
    let mut shuffled = Vec::new();
    while !queues.is_empty() {
        // Long runs put the last state of one row beside the first state of another.
        let index = random.below(queues.len());
        let longest = [1, 3, 50][random.below(3)];
        let count = (1 + random.below(longest)).min(queues[index].len());
        shuffled.extend(queues[index].drain(..count));
        queues.retain(|queue| !queue.is_empty());
    }
    shuffled
}

fn run_statements(random: &mut Generator, source: &Site, count: usize) {
    for _ in 0..count {
        let sql = random.statement();
        println!("{sql};");
        if let Err(error) = source.conn.execute_batch(&sql) {
            assert_eq!(error.sqlite_error_code(), Some(ErrorCode::ConstraintViolation), "{sql}: {error}");
        }
    }
}

/// Returns how often a batch left a row displaced.
fn check(seed: u64) -> usize {
    let mut random = Generator::new(seed);
    println!("seed {seed}\n{}", random.schema());
    let mut source = Site::new("site", &random.schema());
    let mut copy = Receiver::new(&random.schema());
    run_statements(&mut random, &source, 30);
    for (index, table) in random.tables().iter().enumerate() {
        let options = CaptureOptions {
            aggregate_type: (random.below(2) == 0).then(|| format!("type{index}")),
            image: (random.below(3) == 0).then_some(Image::Both),
            skip_unchanged: Some(random.below(3) == 0),
            ..CaptureOptions::default()
        };
        source.capture(table, options);
    }
    run_statements(&mut random, &source, 10);
    random.tables().iter().for_each(|table| source.backfill(table));
    let mut displacements = 0;
    for _ in 0..3 {
        run_statements(&mut random, &source, 25);
        let mut events = shuffle(&mut random, source.change(""));
        while !events.is_empty() {
            let size = (1 + random.below(12)).min(events.len());
            copy.apply(&Vec::from_iter(events.drain(..size)));
            displacements += usize::from(!copy.problems().is_empty());
            if random.below(3) == 0 {
                copy.retry();
            }
        }
        copy.retry();
        random.tables().iter().for_each(|table| copy.assert_equals(&source, table));
    }
    displacements
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn copy_converges_for_any_schema_and_any_order_across_rows() {
    let seeds = std::env::var("COPY_SEEDS").unwrap_or("0..16".into());
    let (first, end) = seeds.split_once("..").unwrap();
    let displacements: usize = (first.parse().unwrap()..end.parse().unwrap()).map(check).sum();
    assert!(displacements > 10, "only {displacements} batches had a unique conflict");
}
