//! An instant as an operator types it: a date, a time, or how long ago.

use crate::cli::{CliError, verbs};
use outboxd_core::event::Millis;
use outboxd_core::time;

/// Parses a time in any form of [`time`], or a duration such as `2h` for that long before `now`.
///
/// # Errors
/// A usage error with these forms.
pub(super) fn instant(text: &str, now: Millis) -> Result<Millis, CliError> {
    let ago = || verbs::parse_duration(text).ok().and_then(|d| i64::try_from(d.as_millis()).ok());
    let at = time::parse(text).or_else(|| ago().map(|ago| now.saturating_sub(ago)));
    at.ok_or_else(|| {
        CliError::usage(format!("{text:?} is not a time")).fix(format!("give {}, or 2h for two hours ago", time::FORMS))
    })
}

/// Like [`instant`], for the inclusive end of a range: a date alone covers that whole day.
pub(super) fn end_of_range(text: &str, now: Millis) -> Result<Millis, CliError> {
    time::parse_end(text).map_or_else(|| instant(text, now), Ok)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Exit;

    #[test]
    fn dates_times_and_spans_are_understood_and_the_rest_is_told() {
        let of = |text| instant(text, 10_000_000).unwrap();
        assert_eq!(of("1970-01-02"), 86_400_000);
        assert_eq!(of("1970-01-01 01:00"), 3_600_000);
        assert_eq!(of("1970-01-01T01:00:00+01:00"), 0);
        assert_eq!(of("2h"), 10_000_000 - 7_200_000);
        assert_eq!(of("1791336000"), 1_791_336_000_000);
        assert_eq!(end_of_range("1970-01-02", 0).unwrap(), 2 * 86_400_000 - 1);
        assert_eq!(end_of_range("1970-01-02 00:00", 0).unwrap(), 86_400_000);
        assert_eq!(end_of_range("2h", 7_200_000).unwrap(), 0);
        for bad in ["", "yesterday", "1970-13-01", "-2h"] {
            assert_eq!(instant(bad, 0).unwrap_err().exit, Exit::Usage, "{bad}");
        }
    }
}
