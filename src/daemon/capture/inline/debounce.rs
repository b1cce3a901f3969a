//! Decides when the captures are checked after the schema has changed.

use std::time::{Duration, Instant};

use outboxd_capture::inline::health::SchemaStamp;
use outboxd_tenants::inspect::SettledSchema;

/// How long the schema must be unchanged before it is checked. The steps of a migration are closer together than this.
const DEBOUNCE: Duration = Duration::from_secs(3);

/// A shorter [`DEBOUNCE`] for the schema found at startup, which usually follows a finished migration.
const DEBOUNCE_AT_START: Duration = Duration::from_secs(1);

/// The interval between checks of a schema that keeps changing.
const BUSY_INTERVAL: Duration = Duration::from_secs(5);

/// The state of a schema that is due for a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    /// It has stopped changing, so the migration is over.
    Settled,
    /// It keeps changing, so a migration may be halfway through.
    Busy,
}

#[derive(Debug, Default)]
pub(super) struct Debounce {
    stamp: Option<SchemaStamp>,
    /// `None` once the schema has been checked.
    deadlines: Option<Deadlines>,
}

#[derive(Debug)]
struct Deadlines {
    settled: Instant,
    busy: Instant,
}

impl Debounce {
    /// Continues the wait that the inspections of a tenant have begun.
    pub(super) fn resume(schema: SettledSchema, now: Instant) -> Self {
        let settled = now + DEBOUNCE.saturating_sub(schema.age);
        let busy = now + BUSY_INTERVAL.saturating_sub(schema.waited);
        Self { stamp: Some(schema.stamp), deadlines: Some(Deadlines { settled, busy }) }
    }

    /// Returns whether a check is due, given the current schema.
    pub(super) fn observe(&mut self, stamp: SchemaStamp, now: Instant) -> Option<Due> {
        let before = self.stamp.replace(stamp);
        if before != Some(stamp) {
            let settled = now + if before.is_some() { DEBOUNCE } else { DEBOUNCE_AT_START };
            let busy = self.deadlines.as_ref().map_or(now + BUSY_INTERVAL, |deadlines| deadlines.busy);
            self.deadlines = Some(Deadlines { settled, busy });
        }
        let deadlines = self.deadlines.as_mut()?;
        if now >= deadlines.settled {
            Some(Due::Settled)
        } else if now >= deadlines.busy {
            deadlines.busy = now + BUSY_INTERVAL;
            Some(Due::Busy)
        } else {
            None
        }
    }

    /// Records that a settled schema was checked, and what the check has made of it.
    pub(super) fn finish(&mut self, stamp: SchemaStamp) {
        *self = Self { stamp: Some(stamp), deadlines: None };
    }

    pub(super) fn is_finished(&self) -> bool {
        self.deadlines.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(version: u64) -> SchemaStamp {
        SchemaStamp { version: version.cast_signed(), records: Some(1) }
    }

    /// Returns the checks of the first minute. `schema` gives the schema in each second.
    fn checks(mut debounce: Debounce, start: Instant, schema: impl Fn(u64) -> SchemaStamp) -> Vec<(u64, Due)> {
        let check = |second| {
            let due = debounce.observe(schema(second), start + Duration::from_secs(second))?;
            if due == Due::Settled {
                debounce.finish(schema(second));
            }
            Some((second, due))
        };
        (0..60).filter_map(check).collect()
    }

    fn checks_after_start(schema: impl Fn(u64) -> SchemaStamp) -> Vec<(u64, Due)> {
        checks(Debounce::default(), Instant::now(), schema)
    }

    #[test]
    fn schema_is_checked_once_after_it_stops_changing() {
        let once = checks_after_start(|second| stamp(u64::from(second >= 10)));
        assert_eq!(once, [(1, Due::Settled), (13, Due::Settled)]);
        let two_steps = checks_after_start(|second| stamp(second.clamp(8, 12) / 2));
        assert_eq!(two_steps, [(1, Due::Settled), (15, Due::Settled)]);
    }

    #[test]
    fn schema_that_keeps_changing_is_checked_at_intervals() {
        let found = checks_after_start(|second| stamp(second.clamp(8, 24) / 2));
        assert_eq!(found, [(1, Due::Settled), (15, Due::Busy), (20, Due::Busy), (25, Due::Busy), (27, Due::Settled)]);
    }

    #[test]
    fn emptied_records_count_as_a_change() {
        let found = checks_after_start(|second| SchemaStamp { records: Some((second < 10).into()), ..stamp(1) });
        assert_eq!(found, [(1, Due::Settled), (13, Due::Settled)]);
    }

    #[test]
    fn time_that_a_tenant_has_waited_counts() {
        let first_check = |age, waited| {
            let age = Duration::from_secs(age);
            let waited = Duration::from_secs(waited);
            let now = Instant::now();
            checks(Debounce::resume(SettledSchema { stamp: stamp(1), age, waited }, now), now, |_| stamp(1))[0]
        };
        assert_eq!([first_check(3, 3), first_check(0, 10)], [(0, Due::Settled), (0, Due::Busy)]);
    }
}
