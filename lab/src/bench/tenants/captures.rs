//! What a wake costs if the files have many captured tables, whose triggers every new connection parses.

use serde_json::{Value, json};

use super::{Fleet, MIN_FILES};
use crate::LabError;
use crate::bench::{BenchContext, micros_per_event};
use crate::nats_client::Client;
use crate::tenants::Waker;

/// The size of a small application's schema.
const TABLES: usize = 40;

/// Such wakes are slow, and they vary little.
const MAX_WAKES: usize = 200;

/// The target for a wake with captures, as a multiple of one without.
const TARGET_RATIO: f64 = 6.0;

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let wakes = (ctx.options.wakes / 10).clamp(1, MAX_WAKES);
    ctx.heading_with_profile(&format!(
        "tenants: CPU time of {wakes} wakes, with {TABLES} captured tables and with none"
    ));
    let plain = cpu_ms_per_wake(ctx, 0, wakes)?;
    let captured = cpu_ms_per_wake(ctx, TABLES, wakes)?;
    ctx.row("no captures", &format!("{plain:.1} ms"), "per wake");
    ctx.row(&format!("{TABLES} captures"), &format!("{captured:.1} ms"), "per wake");
    // The clock of the CPU time has steps of 10 ms, so a few wakes can appear to be free.
    let ratio = (plain > 0.0).then(|| captured / plain);
    let shown = ratio.map_or("?".into(), |ratio| format!("{ratio:.1}x"));
    ctx.target_row("with / without", &shown, "at most 6x", ratio.is_some_and(|ratio| ratio <= TARGET_RATIO));
    Ok(json!({
        "tables": TABLES, "wakes": wakes, "cpu_ms_per_wake": captured, "baseline_cpu_ms_per_wake": plain, "ratio": ratio,
    }))
}

fn cpu_ms_per_wake(ctx: &BenchContext<'_>, tables: usize, wakes: usize) -> Result<f64, LabError> {
    let mut fleet = Fleet::with_captures(ctx, MIN_FILES, tables)?;
    fleet.start()?;
    let client = Client::connect(&fleet.fixture.nats.url())?;
    let mut waker = Waker::new(&fleet.tenants, &fleet.names, &client)?;
    // The first wake of a file also gives it a source.
    waker.wake(MIN_FILES)?;
    fleet.wait_until_idle()?;
    let before = fleet.fixture.node.cpu_seconds()?;
    waker.wake(wakes)?;
    fleet.wait_until_idle()?;
    Ok(micros_per_event(fleet.fixture.node.cpu_seconds()? - before, wakes) / 1e3)
}
