//! What one round of verification costs the daemon, and an application that commits five times a second.

use std::time::{Duration, Instant};

use outboxd_capture::external::admin::report::ExternalCaptures;
use serde_json::{Value, json};

use super::comparison::select_all;
use super::{CapturedApplication, VALUES, create_table, summary};
use crate::bench::drain::DRAIN_TIMEOUT;
use crate::bench::report::format_thousands;
use crate::bench::{BenchContext, median};
use crate::{LabError, application, cannot, ensure, wait};

/// It is long enough for the reader to find a pause in rollback mode.
const COMMIT_INTERVAL: Duration = Duration::from_millis(200);

/// One round. Times are in seconds.
#[derive(Default)]
struct Round {
    length: f64,
    cpu: f64,
    /// The time of each commit before the round, and during it.
    commits_before: Vec<f64>,
    commits_during: Vec<f64>,
}

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    Ok(json!({ "wal": measure_in(ctx, "WAL")?, "rollback": measure_in(ctx, "DELETE")? }))
}

fn measure_in(ctx: &BenchContext<'_>, journal_mode: &str) -> Result<Value, LabError> {
    let rows = ctx.options.pending.max(1);
    ctx.heading(&format!("capture: verifying {} rows, journal_mode = {journal_mode}", format_thousands(rows as f64)));
    let setup = format!(
        "{} CREATE TABLE visits (n);
        WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
        INSERT INTO orders SELECT i, {VALUES} FROM n",
        create_table("orders")
    );
    let mut captured = CapturedApplication::declare(ctx, &setup, &["orders"])?;
    captured.execute(&format!("PRAGMA journal_mode = {journal_mode}"))?;
    let select = select_all(&captured.database)?;
    captured.fixture.node.start()?;
    captured.wait_until_compared(1)?;
    let Round { length, cpu, commits_before, commits_during } = run_round(&mut captured)?;
    captured.fixture.node.stop_cleanly()?;

    let longest = |commits: &[f64]| commits.iter().copied().fold(0.0, f64::max) * 1e3;
    let describe = |commits: &[f64]| format!("{:.1} / {:.1} ms", median(commits) * 1e3, longest(commits));
    ctx.row("daemon CPU", &format!("{cpu:.2} s, {:.1}x", cpu / select), "of a SELECT *");
    ctx.row("length of the round", &format!("{length:.1} s"), "the next waits nine times as long");
    ctx.row("commit before the round", &describe(&commits_before), "median / longest");
    ctx.row("commit during the round", &describe(&commits_during), "median / longest");
    Ok(json!({
        "rows": rows, "seconds": length, "cpu_seconds": cpu, "cpu_ratio_to_select": cpu / select,
        "median_commit_ms": { "before": median(&commits_before) * 1e3, "during": median(&commits_during) * 1e3 },
        "longest_commit_ms": { "before": longest(&commits_before), "during": longest(&commits_during) },
    }))
}

/// Writes to a table that is not captured, until the daemon has verified the other one.
fn run_round(captured: &mut CapturedApplication) -> Result<Round, LabError> {
    let conn = application::open(&captured.database)?;
    // A sync would hide the wait for a lock.
    conn.pragma_update(None, "synchronous", "OFF").map_err(cannot("set synchronous"))?;
    let outbox = application::open(&captured.fixture.node.database())?;
    let verified_at = |captures: &ExternalCaptures| captures.verified.first().and_then(|it| it.verified_at.clone());
    let previous = verified_at(&summary(&outbox)?);
    let mut round = Round::default();
    let mut began_at = Instant::now();
    let mut cpu_before = captured.fixture.node.cpu_seconds()?;
    loop {
        wait::check_interrupted()?;
        ensure(began_at.elapsed() < DRAIN_TIMEOUT, || "the verification does not end")?;
        std::thread::sleep(COMMIT_INTERVAL);
        let start = Instant::now();
        conn.execute_batch("INSERT INTO visits VALUES (1)").map_err(cannot("write to the application's file"))?;
        let commit = start.elapsed().as_secs_f64();
        let captures = summary(&outbox)?;
        let cpu = captured.fixture.node.cpu_seconds()?;
        let has_ended = verified_at(&captures) != previous;
        if captures.comparing.is_empty() && !has_ended {
            round.commits_before.push(commit);
            began_at = Instant::now();
            cpu_before = cpu;
            continue;
        }
        round.commits_during.push(commit);
        if has_ended {
            return Ok(Round { length: began_at.elapsed().as_secs_f64(), cpu: cpu - cpu_before, ..round });
        }
    }
}
