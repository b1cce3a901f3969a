//! Sums up the verification of the tables in another file, for `status` and `doctor`.

use crate::telemetry::humanize::{abridged, count};
use outboxd_capture::external::admin::report::ExternalCaptures;

/// Says since when the tables have been verified, and what that has found. Returns `None` until one has been.
pub(in crate::cli) fn describe_verification(captures: &ExternalCaptures) -> Option<String> {
    let tables = &captures.verified;
    let times = Vec::from_iter(tables.iter().filter_map(|table| table.verified_at.as_ref()));
    let oldest = times.iter().min()?;
    let all = captures.describe_count();
    let verified = if times.len() == tables.len() { all } else { format!("{} of {all}", times.len()) };
    let mut text = format!("{verified} at {oldest}");
    if times.iter().any(|time| time != oldest) {
        text += " or later";
    }
    let missed = tables.iter().filter(|table| table.unlogged > 0);
    let names = Vec::from_iter(missed.clone().map(|table| &table.table));
    if !names.is_empty() {
        let changes = count(missed.map(|table| table.unlogged).sum(), "change");
        text += &format!("; found and sent {changes} to {} that fired no trigger", abridged(&names));
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_capture::external::admin::report::TableVerification;

    fn describe(tables: &[TableVerification]) -> Option<String> {
        describe_verification(&ExternalCaptures {
            tables: tables.len() as u64,
            verified: tables.into(),
            ..Default::default()
        })
    }

    #[test]
    fn summary_has_the_oldest_time_and_the_unlogged_changes() {
        let table = |name: &str, at: Option<&str>, unlogged| TableVerification {
            table: name.into(),
            verified_at: at.map(String::from),
            unlogged,
            ..TableVerification::default()
        };
        assert_eq!(describe(&[table("a", None, 0)]), None);
        assert_eq!(describe(&[table("a", Some("T1"), 0)]).unwrap(), "1 table at T1");
        assert_eq!(
            describe(&[table("a", Some("T2"), 2), table("b", Some("T1"), 0), table("c", None, 0)]).unwrap(),
            "2 of 3 tables at T1 or later; found and sent 2 changes to a that fired no trigger"
        );
    }
}
