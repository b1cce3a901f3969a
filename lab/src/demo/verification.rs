//! The demo's final check, which compares the committed events with the stream, the effects at node b and the
//! requests to the webhook.

use std::time::Duration;

use crate::application::{self, NewEvent};
use crate::checker::DeliveryReport;
use crate::demo::console::Console;
use crate::demo::scenarios::{Demo, STREAM};
use crate::demo::webhook::WebhookOutcome;
use crate::{LabError, ensure, wait};

impl Demo {
    /// Sends a last event, stops the daemons and prints the summary table. Returns whether all checks passed.
    pub(super) fn verify(&mut self, console: &mut Console, webhook: &WebhookOutcome) -> Result<bool, LabError> {
        console.section("Verification");
        let inbox_duplicates = self.b.status()?["inbox"]["duplicates"].as_u64().unwrap_or(0);
        console.step("sending a last event and stopping the daemons", || {
            self.commit(&[NewEvent::asset("last-evt-1", "last", 1, "Last")])?;
            self.wait_until_delivered()?;
            let timeout = Duration::from_secs(30);
            let a = self.a.stop(timeout)?;
            let b = self.b.stop(timeout)?;
            ensure(a.success() && b.success(), || format!("the daemons did not stop cleanly on SIGTERM ({a}, {b})"))?;
            Ok("a last event was delivered; both daemons exited with code 0 on SIGTERM")
        })?;
        wait::check_interrupted()?;

        let messages = self.client()?.messages(STREAM)?;
        let report = DeliveryReport::check(&self.expected, &messages);
        let steady: Vec<_> = messages.into_iter().filter(|m| m.header("ce-id").starts_with("steady-")).collect();
        let steady = DeliveryReport::check(&self.expected, &steady);
        let a = self.a.database();
        let b = self.b.database();
        let published = application::count_by_status(&a, "published")?;
        let applied =
            application::query_i64(&b, "SELECT count(*) FROM (SELECT DISTINCT asset_id, version FROM demo_effects)")?;
        let effects = application::query_i64(&b, "SELECT count(*) FROM demo_effects")?;
        const DIGEST: &str = "SELECT count(*) || ' ' || coalesce(group_concat(asset_id || ' ' || name || ' ' || version, \
                              char(10)), '') FROM (SELECT * FROM assets ORDER BY asset_id)";
        let same = application::query_string(&a, DIGEST)? == application::query_string(&b, DIGEST)?;
        let assets = application::query_i64(&b, "SELECT count(*) FROM assets")?;

        let expected = report.committed as i64;
        let suppressed = (self.unrecorded + inbox_duplicates) as i64;
        let all = |n: i64| (n.to_string(), Some(n == expected));
        let any = |n: i64| (n.to_string(), Some(n > 0));
        let none = |n: usize| (n.to_string(), Some(n == 0));
        let posted = (webhook.report.stored.to_string(), Some(webhook.report.passed()));
        let signed = (webhook.signed.to_string(), Some(webhook.signed == webhook.requests));
        let rows: Vec<SummaryRow> = vec![
            ("committed", any(expected), "events written at plant-a"),
            ("published", all(published), "marked in the outbox with their stream sequence"),
            ("in the stream", all(report.stored as i64), "read back and compared byte by byte"),
            ("applied once", all(applied), "at plant-b"),
            ("lost", none(report.lost.len()), ""),
            ("out of order", none(report.out_of_order.len()), "per aggregate, in the stream"),
            ("stored twice", none(report.duplicated.len()), ""),
            ("applied twice", none((effects - applied).max(0) as usize), ""),
            ("altered or unknown", none(report.altered.len() + report.unexpected.len()), ""),
            ("identical assets", (assets.to_string(), Some(same)), "both databases compared row by row"),
            ("delivered to the webhook", posted, "every event of plant-c, unaltered and in order"),
            ("valid signatures", signed, "every request, including repeats and rejections"),
            ("kill -9", ((self.kills + webhook.kills).to_string(), None), ""),
            ("duplicates stopped", any(suppressed), "stored but not yet recorded at a kill, or redelivered"),
            ("commit to stream, p50", (millis(steady.latency(0.50)), None), "at 200 transactions per second"),
            ("commit to stream, p95", (millis(steady.latency(0.95)), None), ""),
        ];
        console.line("");
        for (name, (value, passed), note) in &rows {
            console.row(name, value, *passed, note);
        }
        for failed in [&report, &webhook.report].into_iter().filter(|report| !report.passed()) {
            console.quote(&failed.to_string());
        }
        Ok(report.passed() && rows.iter().all(|(_, (_, passed), _)| *passed != Some(false)))
    }
}

/// A name, a value with the result of its check (`None` if informational), and a note.
type SummaryRow = (&'static str, (String, Option<bool>), &'static str);

fn millis(d: Duration) -> String {
    format!("{:.2} ms", d.as_secs_f64() * 1_000.0)
}
