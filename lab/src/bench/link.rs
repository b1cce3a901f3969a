//! Measures the share of a slow link that the backlog of a sender or an inbox uses.
//!
//! Only the messages of completed events count, so resends, lookups and idle time all lower the share.

mod case;
mod profiles;
mod usage;
mod wire_size;

use serde_json::{Value, json};

use crate::LabError;
use crate::bench::drain::percent;
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{BenchContext, PAYLOAD_BYTES, rate};

use case::Case;
pub use profiles::{Backlog, LinkProfile};
use usage::Usage;

const PAYLOAD_SIZES: [usize; 2] = [PAYLOAD_BYTES, 2_000];

pub(super) fn link(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let mut result = json!({});
    for &backlog in &ctx.options.backlogs {
        for payload_bytes in PAYLOAD_SIZES {
            let size = format_thousands(payload_bytes as f64);
            ctx.heading(&format!("link: {}, events of {size} bytes", backlog.description()));
            let usages = measure_links(ctx, backlog, payload_bytes)?;
            let key = format!("payload_{payload_bytes}_bytes");
            result[backlog.name()][key] = report(ctx, backlog, &usages);
        }
    }
    Ok(result)
}

/// Prepares a backlog for each link, and then measures all links at once.
fn measure_links(ctx: &BenchContext<'_>, backlog: Backlog, payload_bytes: usize) -> Result<Vec<Usage>, LabError> {
    let mut cases = Vec::new();
    for &profile in &ctx.options.links {
        cases.push(Case::prepare(ctx, backlog, payload_bytes, profile)?);
    }
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for case in &mut cases {
            threads.push(scope.spawn(|| case.measure()));
        }
        threads.into_iter().map(|thread| thread.join().expect("no panic")).collect()
    })
}

fn report(ctx: &BenchContext<'_>, backlog: Backlog, usages: &[Usage]) -> Value {
    let mut result = json!({});
    for usage in usages {
        let profile = usage.profile;
        let events_per_second = rate(usage.events, usage.elapsed);
        let note = format!("{}; all traffic {}", format_rate(events_per_second), percent(usage.traffic_share()));
        ctx.row(profile.title, &percent(usage.share()), &note);
        result[profile.name] = json!({
            "line_bytes_per_second": profile.line.bytes_per_second,
            "round_trip_ms": profile.line.round_trip.as_millis(),
            "seconds": usage.elapsed.as_secs_f64(),
            "events": usage.events,
            "events_per_second": events_per_second,
            "message_bytes": usage.message_bytes,
            "share": usage.share(),
            "traffic_share": usage.traffic_share(),
        });
    }
    let lowest = usages.iter().map(Usage::share).fold(f64::INFINITY, f64::min);
    let target = backlog.target_share();
    ctx.target_row("lowest share", &percent(lowest), &format!("at least {}", percent(target)), lowest >= target);
    result
}
