//! Parses and formats timestamps. Nothing here reads a clock.
//!
//! Every entry point (SQL, HTTP, the command line, `db migrate`) accepts the same grammar, with optional white space
//! around it:
//!
//! ```text
//! time = date | date ("T" | " ") hh:mm[:ss[.f]] [" "] [zone] | unix
//! date = YYYY-MM-DD                                   midnight UTC
//! zone = Z | UTC | GMT | ±hh | ±hhmm | ±hh:mm         none means UTC
//!      | ±hhmm ABBREVIATION...                        Go's Time.String
//!      | (Z | ±hh:mm) "[" name "]"                    RFC 9557, Java's ZonedDateTime
//! unix = 9 to 11 digits of seconds[.f] | 13 digits of milliseconds[.f]
//! ```
//!
//! Numbers of other lengths are rejected because they are ambiguous: `20261007` and `202610070120` look like dates.
//!
//! The triggers in `schema/time_triggers.rs` implement the same grammar in SQL, and a property test keeps the two
//! equal. That is why this module does not use a date library: none has a grammar that SQLite 3.35 can evaluate as
//! well.

use std::borrow::Cow;

use crate::Millis;

/// Expands to [`FORMS`] as a literal, for `RAISE` in a trigger.
#[doc(hidden)]
#[macro_export]
macro_rules! forms {
    () => {
        "a time such as 2026-12-01 08:30:00 (UTC) or 2026-12-01T09:30:00+01:00, or Unix seconds or milliseconds"
    };
}
pub use forms;

/// Describes the accepted forms. Completes an error message such as "available_at must be ...".
pub const FORMS: &str = forms!();

/// The time of a state machine's step.
#[derive(Clone, Copy, Debug)]
pub struct Clocks {
    pub system: Millis,
    /// A clock that never jumps and is not negative.
    pub monotonic: Millis,
}

const DAY: Millis = 86_400_000;
/// 0000-01-01T00:00:00Z and 9999-12-31T23:59:59.999Z.
const RANGE: std::ops::RangeInclusive<Millis> = -62_167_219_200_000..=253_402_300_799_999;
const WHITESPACE: [char; 4] = [' ', '\t', '\n', '\r'];
const DATE_LEN: usize = "YYYY-MM-DD".len();
const MINUTE_LEN: usize = "YYYY-MM-DD hh:mm".len();
const SECOND_LEN: usize = "YYYY-MM-DD hh:mm:ss".len();
/// Digits of a fraction beyond nanoseconds are dropped.
const MAX_FRACTION: usize = 9;

/// Parses a time to Unix milliseconds, truncating its fraction. Returns `None` if the text is not in the grammar or the
/// date does not exist.
pub fn parse(text: &str) -> Option<Millis> {
    let time = Timestamp::parse(text)?;
    let digit = |i| time.fraction.as_bytes().get(i).map_or(0, |digit| i64::from(digit - b'0'));
    Some(time.seconds * 1_000 + digit(0) * 100 + digit(1) * 10 + digit(2))
}

/// Like [`parse`], but returns Unix nanoseconds, which end in the year 2262.
pub fn parse_nanos(text: &str) -> Option<i64> {
    let time = Timestamp::parse(text)?;
    let digit = |i| time.fraction.as_bytes().get(i).map_or(0, |digit| i64::from(digit - b'0'));
    let fraction = (0..9).fold(0, |nanos, i| nanos * 10 + digit(i));
    time.seconds.checked_mul(1_000_000_000)?.checked_add(fraction)
}

/// Converts a time to RFC 3339 in UTC, keeping the digits of its fraction.
pub fn to_rfc3339(text: &str) -> Option<String> {
    let time = Timestamp::parse(text)?;
    // The relay converts the stored form once per event.
    if time.is_stored_form {
        return Some([&text[..DATE_LEN], "T", &text[DATE_LEN + 1..], "Z"].concat());
    }
    Some(time.format('T', "Z"))
}

/// Converts a time to the stored form, `YYYY-MM-DD hh:mm:ss[.f]` in UTC, which compares correctly as text with SQLite's
/// `CURRENT_TIMESTAMP`.
pub fn normalize(text: &str) -> Option<String> {
    Some(Timestamp::parse(text)?.format(' ', ""))
}

/// Like [`parse`], for the inclusive end of a range: a date without a time of day means the last millisecond of that
/// day.
pub fn parse_end(text: &str) -> Option<Millis> {
    let trimmed = text.trim_matches(WHITESPACE);
    let is_date = trimmed.len() == DATE_LEN && date(trimmed.as_bytes()).is_some();
    parse(text).map(|at| if is_date { at + DAY - 1 } else { at })
}

/// A parsed time.
struct Timestamp<'a> {
    /// Whole Unix seconds.
    seconds: i64,
    /// The digits after the decimal point.
    fraction: Cow<'a, str>,
    /// The text was already what [`normalize`] returns.
    is_stored_form: bool,
}

impl<'a> Timestamp<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        let trimmed = text.trim_matches(WHITESPACE);
        let mut time = Self::civil(trimmed).or_else(|| Self::unix(trimmed))?;
        time.is_stored_form &= trimmed.len() == text.len();
        RANGE.contains(&(time.seconds * 1_000)).then_some(time)
    }

    fn civil(text: &'a str) -> Option<Self> {
        let b = text.as_bytes();
        let midnight = date(b)? * 86_400;
        if b.len() == DATE_LEN {
            return Some(Self { seconds: midnight, fraction: "".into(), is_stored_form: false });
        }
        let hour = two_digits(b, 11)?;
        let minute = two_digits(b, 14)?;
        if !matches!(b[DATE_LEN], b' ' | b'T' | b't') || b[13] != b':' || hour > 23 || minute > 59 {
            return None;
        }
        let (second, fraction, zone) = match b.get(MINUTE_LEN) {
            Some(b':') => {
                let second = two_digits(b, MINUTE_LEN + 1).filter(|second| *second <= 59)?;
                let (fraction, zone) = split_fraction(&text[SECOND_LEN..])?;
                (Some(second), fraction, zone)
            }
            _ => (None, "", &text[MINUTE_LEN..]),
        };
        let offset = offset_minutes(zone.trim_start_matches(' ').as_bytes())?;
        Some(Self {
            seconds: midnight + (hour * 60 + minute - offset) * 60 + second.unwrap_or(0),
            fraction: fraction[..fraction.len().min(MAX_FRACTION)].into(),
            is_stored_form: b[DATE_LEN] == b' '
                && second.is_some()
                && zone.is_empty()
                && fraction.len() <= MAX_FRACTION,
        })
    }

    fn unix(text: &'a str) -> Option<Self> {
        let (whole, rest) = split_digits(text);
        let (fraction, "") = split_fraction(rest)? else { return None };
        let (seconds, fraction) = match whole.parse::<i64>().ok()? {
            seconds @ 100_000_000..=99_999_999_999 => (seconds, fraction[..fraction.len().min(MAX_FRACTION)].into()),
            millis @ 1_000_000_000_000..=9_999_999_999_999 => (millis / 1_000, format!("{:03}", millis % 1_000).into()),
            _ => return None,
        };
        Some(Self { seconds, fraction, is_stored_form: false })
    }

    fn format(&self, separator: char, zone: &str) -> String {
        let point = if self.fraction.is_empty() { "" } else { "." };
        [&render(self.seconds * 1_000, separator, "")[..SECOND_LEN], point, &self.fraction, zone].concat()
    }
}

/// Parses the `YYYY-MM-DD` at the start of `b` to days since 1970-01-01.
fn date(b: &[u8]) -> Option<i64> {
    let year = two_digits(b, 0)? * 100 + two_digits(b, 2)?;
    let month = two_digits(b, 5)?;
    let day = two_digits(b, 8)?;
    let days = days_from_civil(year, month, day);
    let is_in_every_year =
        matches!((month, day), (2, 1..=28) | (1 | 3..=12, 1..=30) | (1 | 3 | 5 | 7 | 8 | 10 | 12, 31));
    // A date that does not exist converts back to a different one.
    let exists = is_in_every_year || civil_from_days(days) == (year, month, day);
    (b[4] == b'-' && b[7] == b'-' && exists).then_some(days)
}

fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// Splits an optional `.123` off the start of the text. A point without digits is an error.
fn split_fraction(text: &str) -> Option<(&str, &str)> {
    let Some(rest) = text.strip_prefix('.') else { return Some(("", text)) };
    Some(split_digits(rest)).filter(|(digits, _)| !digits.is_empty())
}

/// Formats a time in the stored form: UTC with milliseconds, which compares correctly as text with SQLite's
/// `CURRENT_TIMESTAMP`. Times outside the years 0000 to 9999 are clamped.
pub fn format_stored(millis: Millis) -> String {
    render(millis, ' ', "")
}

/// Formats a time as RFC 3339 in UTC, such as `2026-10-07T01:20:00.250Z`.
pub fn rfc3339(millis: Millis) -> String {
    render(millis, 'T', "Z")
}

fn render(millis: Millis, separator: char, zone: &str) -> String {
    let millis = millis.clamp(*RANGE.start(), *RANGE.end());
    let days = millis.div_euclid(DAY);
    let rest = millis.rem_euclid(DAY);
    let (year, month, day) = civil_from_days(days);
    let hour = rest / 3_600_000;
    let minute = rest / 60_000 % 60;
    let second = rest / 1_000 % 60;
    let milli = rest % 1_000;
    // A capture renders two times per event, and `format!` is slow at padding numbers.
    let mut text = String::with_capacity(SECOND_LEN + ".000".len() + zone.len());
    push_digits::<4>(year, &mut text);
    for (before, number) in [('-', month), ('-', day), (separator, hour), (':', minute), (':', second)] {
        text.push(before);
        push_digits::<2>(number, &mut text);
    }
    text.push('.');
    push_digits::<3>(milli, &mut text);
    text + zone
}

/// Appends the last `WIDTH` digits of a number that is not negative.
fn push_digits<const WIDTH: u32>(number: i64, text: &mut String) {
    for place in (0..WIDTH).rev() {
        let digit = number.unsigned_abs() / 10_u64.pow(place) % 10;
        text.push(char::from(b'0' + digit as u8));
    }
}

/// Parses a zone to minutes east of UTC. A name after a numeric offset is ignored.
fn offset_minutes(zone: &[u8]) -> Option<i64> {
    let minutes = match zone {
        b"" | b"Z" | b"z" | b"UTC" | b"GMT" | [b'Z', b'[', .., b']'] => return Some(0),
        [_, _, _] => 0,
        [_, _, _, _, _] | [_, _, _, _, _, b' ', b'A'..=b'Z' | b'+' | b'-', ..] => two_digits(zone, 3)?,
        [_, _, _, b':', _, _] | [_, _, _, b':', _, _, b'[', .., b']'] => two_digits(zone, 4)?,
        _ => return None,
    };
    let hours = two_digits(zone, 1)?;
    // SQLite reads offsets up to 14:59.
    if hours > 14 || minutes > 59 {
        return None;
    }
    match zone[0] {
        b'+' => Some(hours * 60 + minutes),
        b'-' => Some(-(hours * 60 + minutes)),
        _ => None,
    }
}

fn two_digits(b: &[u8], at: usize) -> Option<i64> {
    match b.get(at..at + 2)? {
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => Some(i64::from(tens - b'0') * 10 + i64::from(ones - b'0')),
        _ => None,
    }
}

/// Days since 1970-01-01 of the proleptic Gregorian calendar (Howard Hinnant, chrono-compatible date algorithms).
fn days_from_civil(year: i64, month: i64, day: i64) -> i64 {
    let y = if month <= 2 { year - 1 } else { year };
    let era = y.div_euclid(400);
    let yoe = y.rem_euclid(400);
    let doy = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    era * 146_097 + yoe * 365 + yoe / 4 - yoe / 100 + doy - 719_468
}

fn civil_from_days(days: i64) -> (i64, i64, i64) {
    let z = days + 719_468;
    let era = z.div_euclid(146_097);
    let doe = z.rem_euclid(146_097);
    let yoe = (doe - doe / 1_460 + doe / 36_524 - doe / 146_096) / 365;
    let doy = doe - (365 * yoe + yoe / 4 - yoe / 100);
    let mp = (5 * doy + 2) / 153;
    let month = if mp < 10 { mp + 3 } else { mp - 9 };
    let year = yoe + era * 400 + i64::from(month <= 2);
    (year, month, doy - (153 * mp + 2) / 5 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn nanoseconds_are_kept() {
        assert_eq!(parse_nanos("2026-10-07T01:20:00.123456789Z"), Some(1_791_336_000_123_456_789));
        assert_eq!(parse_nanos("2026-10-07T01:20:00.5Z"), Some(1_791_336_000_500_000_000));
        assert_eq!(parse_nanos("9999-01-01T00:00:00Z"), None);
    }

    #[test]
    fn documented_forms_are_parsed() {
        let expected = 1_791_336_000_000; // 2026-10-07T01:20:00Z
        for form in [
            "2026-10-07 01:20",
            "2026-10-07T01:20",
            "2026-10-07 01:20:00",
            "2026-10-07T01:20:00Z",
            "2026-10-07 01:20Z",
            "2026-10-07 01:20:00.000",
            "2026-10-07T01:20:00.0009999Z",
            "2026-10-07T10:20:00+09:00",
            "2026-10-06 21:50:00.0-03:30",
            "2026-10-07t01:20:00z",
            " 2026-10-07 01:20\r\n",
            // Python's isoformat and %z, Sequelize, PostgreSQL, Ruby
            "2026-10-07T01:20:00.000000+00:00",
            "2026-10-07T10:20:00+0900",
            "2026-10-07 01:20:00.000 +00:00",
            "2026-10-07 03:20:00+02",
            "2026-10-07 01:20:00 UTC",
            // Go's Time.String, also with a monotonic reading, and Java's ZonedDateTime
            "2026-10-07 01:20:00 +0000 UTC",
            "2026-10-06 22:20:00 -0300 -03",
            "2026-10-07 06:50:00.000000123 +0530 IST m=+0.001234567",
            "2026-10-07T03:20+02:00[Europe/Paris]",
            "2026-10-07T01:20Z[UTC]",
            // Unix times, also as SQLite stores a bound double in a TEXT column
            "1791336000",
            "1791336000.0",
            "1791336000000",
            "1791336000000.0",
        ] {
            assert_eq!(parse(form), Some(expected), "{form}");
        }
        for form in ["2026-10-07 01:20:00.25", "1791336000.25", "1791336000250"] {
            assert_eq!(parse(form), Some(expected + 250), "{form}");
        }
        assert_eq!(parse("2026-10-07"), Some(expected - 80 * 60_000));
    }

    #[test]
    fn other_forms_are_rejected() {
        for form in [
            "",
            "now",
            "2026-10-07T",
            "2026-10-07 01",
            "01:20:00",
            "2026-10-07 1:20",
            "2026-10-7 01:20",
            "2026-10-07  01:20",
            "2026-10-07 01:20:00.",
            "2026-10-07 01:20:",
            "2026-10-07 24:00",
            "2026-10-07 01:60",
            "2026-10-07 01:20:60",
            "2026-02-29 00:00",
            "2026-13-01 00:00",
            "2026-00-01 00:00",
            "2026-01-00 00:00",
            "2026-04-31 00:00",
            "2026-10-07 01:20+9:00",
            "2026-10-07 01:20+15:00",
            "2026-10-07 01:20+01:60",
            "2461320.5",
            "0",
            "20261007",
            "202610070120",
            "20261007012000",
            "-1791336000",
            "1791336000.",
            "1791336000+02:00",
            "2026-10-07 01:20:00 CET",
            "2026-10-07 01:20 PM",
            "2026-10-07 01:20 +10 minutes",
            "2026-10-07 01:20 +1000 seconds",
            "2026-10-07 01:20:00,5",
            "20261007T012000Z",
            "-2026-10-07 01:20",
            "9999-12-31 23:59-01:00",
            "0000-01-01 00:00+01:00",
            "２026-10-07 01:20",
        ] {
            assert_eq!(parse(form), None, "{form:?}");
        }
    }

    #[test]
    fn stored_form_sorts_with_current_timestamp() {
        assert_eq!(format_stored(1_791_336_000_250), "2026-10-07 01:20:00.250");
        assert!(format_stored(1_791_336_000_250).as_str() > "2026-10-07 01:20:00");
        assert_eq!(rfc3339(1_791_336_000_250), "2026-10-07T01:20:00.250Z");
        assert_eq!(format_stored(1), "1970-01-01 00:00:00.001");
        assert_eq!(format_stored(i64::MAX), "9999-12-31 23:59:59.999");
        assert_eq!(format_stored(i64::MIN), "0000-01-01 00:00:00.000");
    }

    #[test]
    fn times_are_converted_to_utc() {
        let cases = [
            ("2026-10-07 01:20:00", "2026-10-07T01:20:00Z"),
            ("2026-10-07 01:20:00.125", "2026-10-07T01:20:00.125Z"),
            ("2026-10-07T01:20:00Z", "2026-10-07T01:20:00Z"),
            ("2026-10-07T01:20", "2026-10-07T01:20:00Z"),
            ("2026-10-07 01:20Z", "2026-10-07T01:20:00Z"),
            ("2026-10-07T01:20:00+09:00", "2026-10-06T16:20:00Z"),
            ("2026-12-31 23:30:59.5-00:45", "2027-01-01T00:15:59.5Z"),
            ("2024-02-29 00:00:00", "2024-02-29T00:00:00Z"),
            ("2024-03-01T00:00+00:01", "2024-02-29T23:59:00Z"),
            ("2026-10-07 01:20:00\n", "2026-10-07T01:20:00Z"),
            ("2026-10-07", "2026-10-07T00:00:00Z"),
            ("1791336000.123456", "2026-10-07T01:20:00.123456Z"),
            ("1791336000005", "2026-10-07T01:20:00.005Z"),
            ("2026-01-01 00:00:00.1234567890123", "2026-01-01T00:00:00.123456789Z"),
        ];
        for (stored, expected) in cases {
            assert_eq!(to_rfc3339(stored).as_deref(), Some(expected), "{stored}");
            assert_eq!(normalize(stored), Some(expected.replace('T', " ").replace('Z', "")), "{stored}");
        }
    }

    #[test]
    fn invalid_times_are_not_converted() {
        let cases = [
            "",
            "now",
            "2026-10-07x01:20:00",
            "2026-13-07 01:20:00",
            "2026-02-29 01:20:00",
            "2100-02-29 01:20:00",
            "2026-10-07 24:00:00",
            "2026-10-07 01:60:00",
            "2026-10-07 01:20:60",
            "2026-10-07 01:20:00.",
            "2026-10-07 01:20:0",
            "2026-10-07 01:20:00+9:00",
            "2026-10-07 01:20:00+24:00",
            "2026-10-07 01:20:00+09:00x",
            "+026-10-07 01:20:00",
            "0000-01-01 00:00:00+01:00",
            "2026-10-07 01:20:００",
        ];
        for text in cases {
            assert_eq!(to_rfc3339(text), None, "{text:?}");
        }
    }

    proptest! {
        #[test]
        fn formatted_time_round_trips(millis in RANGE) {
            prop_assert_eq!(parse(&format_stored(millis)), Some(millis));
            prop_assert_eq!(parse(&rfc3339(millis)), Some(millis));
        }

        #[test]
        // jiff's range ends a day before the end of 9999-12-31.
        fn formatting_agrees_with_jiff(millis in *RANGE.start()..*RANGE.end() - 2 * DAY) {
            let stamp = jiff::Timestamp::from_millisecond(millis).unwrap();
            let expected = stamp.strftime("%Y-%m-%dT%H:%M:%S.%3fZ").to_string();
            prop_assert_eq!(rfc3339(millis), expected);
        }

        #[test]
        fn dates_agree_with_jiff(y in 0i16..=9998, m in 0i8..=13, d in 0i8..=32, h in 0i8..=24, min in 0i8..=60, s in 0i8..=60, oh in 0i64..=15, om in 0i64..=60, east: bool) {
            let sign = if east { '+' } else { '-' };
            let form = format!("{y:04}-{m:02}-{d:02}T{h:02}:{min:02}:{s:02}{sign}{oh:02}:{om:02}");
            let expected = jiff::civil::DateTime::new(y, m, d, h, min, s, 0).ok().and_then(|dt| {
                if oh > 14 || om > 59 {
                    return None;
                }
                let east_s = (oh * 60 + om) * 60 * if east { 1 } else { -1 };
                let millis = jiff::tz::TimeZone::UTC.to_timestamp(dt).ok()?.as_millisecond() - east_s * 1000;
                RANGE.contains(&millis).then_some(millis)
            });
            prop_assert_eq!(parse(&form), expected, "{}", form);
        }

        #[test]
        fn arbitrary_text_does_not_panic(text in "\\PC{0,40}") {
            let _ = parse(&text);
        }

        #[test]
        fn time_like_text_does_not_panic(text in "[0-9TZ:. +-]{0,30}") {
            let _ = parse(&text);
        }

        #[test]
        fn conversion_to_utc_is_idempotent(text in "[0-9]{4}[-x][0-9]{2}-[0-9]{2}[ Tü][0-9:.+Zü-]{0,16}") {
            if let Some(utc) = to_rfc3339(&text) {
                let again = to_rfc3339(&utc);
                prop_assert_eq!(again, Some(utc));
            }
        }
    }
}
