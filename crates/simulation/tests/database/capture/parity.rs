//! Both kinds of capture give the same events.
//!
//! `PARITY_SEEDS=100..500` runs other seeds.

use std::collections::BTreeMap;

use outboxd_capture::{CaptureOptions, Image};
use serde_json::Value;

use super::kinds::{JOURNAL_MODES, KINDS};
use super::{TestDb, of};
use crate::table_copy::generator::Generator;

const IMAGES: [Image; 3] = [Image::After, Image::Both, Image::Key];

/// Rounds the reals. The kinds may write one with different digits, which serde_json does not parse exactly.
fn round_reals(value: &mut Value) {
    match value {
        Value::Number(number) if number.is_f64() => {
            *value = format!("real {:.13e}", number.as_f64().unwrap() + 0.0).into()
        }
        Value::Object(members) => members.values_mut().for_each(round_reals),
        _ => {}
    }
}

/// Returns the new events of each row, without their ids and times.
fn take_events(file: &TestDb) -> BTreeMap<String, Vec<Value>> {
    let mut rows = BTreeMap::<_, Vec<_>>::new();
    for payload in file.payloads() {
        let mut event: Value = serde_json::from_str(&payload).unwrap();
        for varying in ["event_id", "occurred_at"] {
            assert!(event[varying].take().is_string(), "{payload}");
        }
        round_reals(&mut event);
        rows.entry(format!("{} {}", event["aggregate_type"], event["aggregate_id"])).or_default().push(event);
    }
    file.clear_events();
    rows
}

/// If a row refers to itself and gets another key, the triggers of `capture add` report the cascade before the new key.
/// The reader knows better.
fn is_created_late(events: &[Value]) -> bool {
    let is = |event: &Value, suffix| event["event_type"].as_str().unwrap().ends_with(suffix);
    events.windows(2).any(|pair| is(&pair[0], ".updated") && is(&pair[1], ".created"))
}

/// With `skip_unchanged`, only an external capture skips a REPLACE that changes nothing. This removes such events,
/// and the versions that they have advanced. `known` is the row before them.
fn remove_repeats(events: &mut Vec<Value>, known: &mut Option<Value>) {
    events.retain_mut(|event| {
        event["aggregate_version"].take();
        let is_deletion = event["event_type"].as_str().unwrap().ends_with(".deleted");
        let row = if event["capture"]["image"] == "both" { &event["data"]["after"] } else { &event["data"] };
        let previous = std::mem::replace(known, if is_deletion { None } else { Some(row.clone()) });
        is_deletion || previous != *known
    });
}

/// Returns the number of events that were compared.
fn check(seed: u64) -> usize {
    let mut random = Generator::new(seed);
    println!("seed {seed}\n{}", random.schema());
    let journal_mode = JOURNAL_MODES[seed as usize % JOURNAL_MODES.len()];
    let mut files = KINDS.map(|kind| kind.file_in(journal_mode, &random.schema()));
    let mut skipping = Vec::new();
    for (index, table) in random.tables().iter().enumerate() {
        let mut options = CaptureOptions {
            aggregate_type: (random.below(2) == 0).then(|| format!("type{index}")),
            image: Some(IMAGES[random.below(IMAGES.len())]),
            skip_unchanged: Some(random.below(3) == 0),
            exclude: (random.below(3) == 0).then(|| vec!["w".into()]),
            ..of(table)
        };
        // The tables look alike, so `capture add` would withhold a column that another table excludes.
        options.include = options.exclude.is_none().then(|| vec!["w".into()]);
        println!("{options:?}");
        if options.skip_unchanged == Some(true) {
            skipping.push(Value::from(table.to_string()));
        }
        files.iter_mut().for_each(|file| file.capture(&options));
    }
    files[1].limit_batches(1 + random.below(20));
    let recursive = format!("PRAGMA recursive_triggers = {}", random.below(2));
    println!("{recursive};");
    files.iter().for_each(|file| file.run(&recursive));
    let mut count = 0;
    let mut known = [BTreeMap::new(), BTreeMap::new()];
    for _ in 0..8 {
        for _ in 0..10 {
            let sql = random.statement();
            println!("{sql};");
            let [inline, external] = files.each_ref().map(|file| file.conn.execute_batch(&sql));
            assert_eq!(external, inline);
        }
        let mut events = files.each_ref().map(take_events);
        let late = Vec::from_iter(events[0].iter().filter(|(_, all)| is_created_late(all)).map(|(row, _)| row.clone()));
        for (events, known) in events.iter_mut().zip(&mut known) {
            for (row, all) in events.iter_mut().filter(|(_, all)| skipping.contains(&all[0]["capture"]["table"])) {
                remove_repeats(all, known.entry(row.clone()).or_default());
            }
            events.retain(|_, all| !all.is_empty());
        }
        let [inline, external] = events;
        assert!(external.keys().eq(inline.keys()), "seed {seed}: {:?}, {:?}", external.keys(), inline.keys());
        for (row, expected) in &inline {
            assert_eq!(external[row].len(), expected.len(), "seed {seed}: {:#?}, {expected:#?}", external[row]);
            if late.contains(row) {
                continue;
            }
            for (external, inline) in external[row].iter().zip(expected) {
                assert_eq!(external.to_string(), inline.to_string(), "seed {seed}");
            }
        }
        count += inline.values().map(Vec::len).sum::<usize>();
    }
    count
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn both_kinds_give_the_same_events_for_any_schema_and_statements() {
    let seeds = std::env::var("PARITY_SEEDS").unwrap_or("0..6".into());
    let (first, end) = seeds.split_once("..").unwrap();
    let events: usize = (first.parse().unwrap()..end.parse().unwrap()).map(check).sum();
    assert!(events > 200, "only {events} events");
}

#[test]
fn both_kinds_write_the_same_text() {
    for image in IMAGES {
        let [inline, external] = KINDS.map(|kind| {
            let table = "CREATE TABLE \"a \"\"t\"\"\" (z, k BLOB, \"é\\\", n INT, PRIMARY KEY (n, k))";
            let file = kind.captured(table, &CaptureOptions { image: Some(image), ..of("a \"t\"") });
            file.run(
                "INSERT INTO \"a \"\"t\"\"\" VALUES (1.5, x'00ff', 'a' || char(0, 8, 10, 31, 127, 8232), 9007199254740992);
                 UPDATE \"a \"\"t\"\"\" SET z = x'ab'; DELETE FROM \"a \"\"t\"\"\"",
            );
            let without_id_and_time = |payload: String| {
                let event: Value = serde_json::from_str(&payload).unwrap();
                let [id, time] = ["event_id", "occurred_at"].map(|member| event[member].as_str().unwrap());
                payload.replace(id, "").replace(time, &time.replace(char::is_numeric, "0"))
            };
            Vec::from_iter(file.payloads().into_iter().map(without_id_and_time))
        });
        assert_eq!(inline.len(), 3);
        assert_eq!(external, inline);
    }
}
