//! Describes the problems of a read-only capture.

use super::description::Description;
use crate::telemetry::humanize::duration;
use crate::telemetry::shared_status::CaptureLog;
use outboxd_core::capture::external::admin::read_only;

fn describe(headline: &str, what: &str, fix: &str) -> Description {
    let both = format!("{what}; {fix}");
    Description::new(headline, &both).in_list(both).in_doctor(what, fix)
}

pub(super) fn describe_delay(seconds: f64, log: &CaptureLog) -> Description {
    let cause = if log.has_rollback_journal {
        "the application uses a rollback journal, and its tables are large or it hardly pauses between its commits"
    } else {
        "many rows have to be compared, as after a restart or a large change"
    };
    let what = format!("changes wait for up to {}, because {cause}", duration(seconds));
    describe("The read-only capture is slow", &what, log.delay_remedy())
}

pub(super) fn describe_unused_triggers() -> Description {
    let what = "the capture is read-only, but the application's file still has triggers and a growing change log";
    describe("Unused triggers fill the application's file", what, &read_only::removal_advice())
}

pub(super) fn describe_ignored_events() -> Description {
    let what = "outboxd_emit has rows, which a read-only capture neither delivers nor deletes";
    let fix = "to deliver the rows, remove capture.read_only or --read-only; otherwise delete the rows";
    describe("Custom events are not delivered", what, fix)
}
