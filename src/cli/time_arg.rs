//! Parses time arguments, which are a date, a timestamp or an age.

use crate::cli::{CliError, args};
use outboxd_event::{Millis, time};

/// Parses a time in any format of [`time`], or a duration such as `2h`, which means that long before `now`.
///
/// # Errors
/// Returns a usage error that lists the accepted formats.
pub(super) fn parse_time(text: &str, now: Millis) -> Result<Millis, CliError> {
    let ago = || args::parse_duration(text).ok().and_then(|d| i64::try_from(d.as_millis()).ok());
    let at = time::parse(text).or_else(|| ago().map(|ago| now.saturating_sub(ago)));
    at.ok_or_else(|| {
        CliError::usage(format!("{text:?} is not a time")).fix(format!("use {}, or 2h for two hours ago", time::FORMS))
    })
}

/// Like [`parse_time`], for the inclusive end of a range. A date alone covers that whole day.
pub(super) fn parse_range_end(text: &str, now: Millis) -> Result<Millis, CliError> {
    time::parse_end(text).map_or_else(|| parse_time(text, now), Ok)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Exit;

    #[test]
    fn dates_timestamps_and_ages_are_parsed() {
        let parse = |text| parse_time(text, 10_000_000).unwrap();
        assert_eq!(parse("1970-01-02"), 86_400_000);
        assert_eq!(parse("1970-01-01 01:00"), 3_600_000);
        assert_eq!(parse("1970-01-01T01:00:00+01:00"), 0);
        assert_eq!(parse("2h"), 10_000_000 - 7_200_000);
        assert_eq!(parse("1791336000"), 1_791_336_000_000);
        assert_eq!(parse_range_end("1970-01-02", 0).unwrap(), 2 * 86_400_000 - 1);
        assert_eq!(parse_range_end("1970-01-02 00:00", 0).unwrap(), 86_400_000);
        assert_eq!(parse_range_end("2h", 7_200_000).unwrap(), 0);
        for bad in ["", "yesterday", "1970-13-01", "-2h"] {
            assert_eq!(parse_time(bad, 0).unwrap_err().exit, Exit::Usage, "{bad}");
        }
    }
}
