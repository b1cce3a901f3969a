//! The demo's final check, which compares the committed events with the stream and with the effects at node b.

use std::time::Duration;

use crate::application::{self, NewEvent};
use crate::demo::acts::{STREAM, Scene};
use crate::demo::stage::Stage;
use crate::proof::Proof;
use crate::{Trouble, ensure, wait};

impl Scene {
    /// Sends a last event, stops the daemons and prints the summary table. Returns whether all checks passed.
    pub(super) fn close(&mut self, console: &mut Stage) -> Result<bool, Trouble> {
        console.act("Verification");
        let inbox_duplicates = self.b.status()?["inbox"]["duplicates"].as_u64().unwrap_or(0);
        console.step("sending a last event and stopping the daemons", || {
            self.commit(&[NewEvent::asset("last-evt-1", "last", 1, "Last")])?;
            self.rest()?;
            let timeout = Duration::from_secs(30);
            let (a, b) = (self.a.stop(timeout)?, self.b.stop(timeout)?);
            ensure(a.success() && b.success(), || format!("the daemons did not stop cleanly on SIGTERM ({a}, {b})"))?;
            Ok("a last event was delivered; both daemons exited with code 0 on SIGTERM")
        })?;
        wait::interrupted()?;

        let messages = self.client()?.messages(STREAM)?;
        let report = Proof::of(&self.ledger, &messages);
        let steady: Vec<_> = messages.into_iter().filter(|m| m.header("ce-id").starts_with("steady-")).collect();
        let steady = Proof::of(&self.ledger, &steady);
        let (a, b) = (self.a.database(), self.b.database());
        let published = application::count(&a, "published")?;
        let applied =
            application::number(&b, "SELECT count(*) FROM (SELECT DISTINCT asset_id, version FROM demo_effects)")?;
        let effects = application::number(&b, "SELECT count(*) FROM demo_effects")?;
        const DIGEST: &str = "SELECT count(*) || ' ' || coalesce(group_concat(asset_id || ' ' || name || ' ' || version, \
                              char(10)), '') FROM (SELECT * FROM assets ORDER BY asset_id)";
        let same = application::text(&a, DIGEST)? == application::text(&b, DIGEST)?;
        let assets = application::number(&b, "SELECT count(*) FROM assets")?;

        let expected = report.committed as i64;
        let suppressed = (self.caught + inbox_duplicates) as i64;
        let all = |n: i64| (n.to_string(), Some(n == expected));
        let any = |n: i64| (n.to_string(), Some(n > 0));
        let none = |n: usize| (n.to_string(), Some(n == 0));
        let rows: Vec<Row> = vec![
            ("committed", any(expected), "events written at plant-a"),
            ("published", all(published), "marked in the outbox with their stream sequence"),
            ("in the stream", all(report.stored as i64), "read back and compared byte by byte"),
            ("applied once", all(applied), "at plant-b"),
            ("lost", none(report.lost.len()), ""),
            ("out of order", none(report.out_of_order.len()), "per aggregate, in the stream"),
            ("stored twice", none(report.twice.len()), ""),
            ("applied twice", none((effects - applied).max(0) as usize), ""),
            ("altered or unknown", none(report.altered.len() + report.unissued.len()), ""),
            ("identical assets", (assets.to_string(), Some(same)), "both databases compared row by row"),
            ("kill -9", (self.kills.to_string(), None), ""),
            ("duplicates stopped", any(suppressed), "stored but not yet recorded at a kill, or redelivered"),
            ("commit to stream, p50", (millis(steady.latency(0.50)), None), "at 200 transactions per second"),
            ("commit to stream, p95", (millis(steady.latency(0.95)), None), ""),
        ];
        console.line("");
        for (name, (value, passed), note) in &rows {
            console.row(name, value, *passed, note);
        }
        if !report.holds() {
            console.quote(&report.to_string());
        }
        Ok(report.holds() && rows.iter().all(|(_, (_, passed), _)| *passed != Some(false)))
    }
}

/// A name, a value with the result of its check (`None` if informational), and a note.
type Row = (&'static str, (String, Option<bool>), &'static str);

fn millis(d: Duration) -> String {
    format!("{:.2} ms", d.as_secs_f64() * 1_000.0)
}
