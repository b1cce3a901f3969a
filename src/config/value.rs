//! Configuration values: TOML formatting, duration and size parsing, and conversion to typed fields.
//!
//! The TOML that a [`Value`] displays parses back to the same value.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use crate::config::keys::{HANDLER_KEYS, Handler, Key};
use crate::config::rate::Rate;
use outboxd_capture::Image;
use outboxd_event::backoff::Jitter;
use outboxd_event::wire::body::BodyFormat;
use outboxd_inbox::types::{OnFailedPolicy, OwnEventsPolicy, UnmatchedPolicy};
use outboxd_relay::webhook::batch::BatchFormat;
use outboxd_relay::webhook::settings::MethodStatuses;
use outboxd_store::sqlite::connection::Synchronous;

/// The value of one key.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    Text(String),
    Bool(bool),
    Count(u64),
    Bytes(u64),
    Float(f64),
    Duration(Duration),
    List(Vec<String>),
    Durations(Vec<Duration>),
    Statuses(Vec<u16>),
    MethodStatuses(MethodStatuses),
    Rate(Rate),
    Handlers(Vec<Handler>),
}

impl fmt::Display for Value {
    /// Formats the value as TOML.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Text(text) => f.write_str(&quoted(text)),
            Value::Bool(flag) => write!(f, "{flag}"),
            Value::Count(n) => write!(f, "{n}"),
            Value::Bytes(n) => f.write_str(&format_size(*n)),
            Value::Float(x) => write!(f, "{x:?}"),
            Value::Duration(d) => write!(f, "\"{}\"", format_duration(*d)),
            Value::List(items) => {
                let items: Vec<String> = items.iter().map(|item| quoted(item)).collect();
                write!(f, "[{}]", items.join(", "))
            }
            Value::Durations(items) => Value::List(items.iter().copied().map(format_duration).collect()).fmt(f),
            Value::Statuses(items) | Value::MethodStatuses(MethodStatuses::AnyMethod(items)) => write!(f, "{items:?}"),
            Value::MethodStatuses(MethodStatuses::ByMethod(lists)) => {
                let pairs = Vec::from_iter(lists.iter().map(|(method, items)| format!("{method} = {items:?}")));
                write!(f, "{{ {} }}", pairs.join(", "))
            }
            Value::Rate(rate) => rate.fmt(f),
            Value::Handlers(handlers) => f.write_str(&Handler::to_toml(handlers, |_, value| value.to_string())),
        }
    }
}

impl Handler {
    /// Returns the keys that are set, with their values.
    pub(super) fn values(&self) -> Vec<(&'static Key<Self>, Value)> {
        let mut handler = self.clone();
        let values = HANDLER_KEYS.iter().map(|key| (key, (key.field)(&mut handler, 0).value()));
        values.filter(|(key, value)| Self::is_set(key, value)).collect()
    }

    /// Returns false for an empty text and for the default of a flag or a duration, which are valid with every kind of handler.
    pub(super) fn is_set(key: &Key<Self>, value: &Value) -> bool {
        match value {
            Value::Text(text) => !text.is_empty(),
            Value::Bool(_) | Value::Duration(_) => value.to_string() != key.default,
            _ => true,
        }
    }

    /// Formats handlers as a list of inline tables. `show` formats each value.
    pub(super) fn to_toml(handlers: &[Self], show: fn(&Key<Self>, &Value) -> String) -> String {
        let inline_table = |handler: &Self| {
            let pair = |(key, value): (&Key<Self>, Value)| format!("{} = {}", key.split().1, show(key, &value));
            format!("{{ {} }}", handler.values().into_iter().map(pair).collect::<Vec<_>>().join(", "))
        };
        format!("[{}]", handlers.iter().map(inline_table).collect::<Vec<_>>().join(", "))
    }
}

/// Quotes text as a TOML basic string.
pub(crate) fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            c if c.is_control() => out.push_str(&format!("\\u{:04X}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// Formats a duration exactly, in the largest unit that divides it, such as `90s`, `2m` or `7d`.
pub(crate) fn format_duration(duration: Duration) -> String {
    const UNITS: [(u128, &str); 7] = [
        (86_400_000_000_000, "d"),
        (3_600_000_000_000, "h"),
        (60_000_000_000, "m"),
        (1_000_000_000, "s"),
        (1_000_000, "ms"),
        (1_000, "us"),
        (1, "ns"),
    ];
    let nanos = duration.as_nanos();
    if nanos == 0 {
        return "0s".into();
    }
    let (unit, name) =
        UNITS.iter().find(|(unit, _)| nanos.is_multiple_of(*unit)).expect("every duration is a multiple of 1 ns");
    format!("{}{name}", nanos / unit)
}

/// The longest duration that a key accepts. Ten years cannot overflow a millisecond timestamp.
pub(crate) const MAX_DURATION: Duration = Duration::from_secs(10 * 366 * 86_400);

/// Splits a duration such as `1h 30m` into its units.
fn duration_units(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphabetic()).filter(|unit| !unit.is_empty())
}

/// Parses a duration of any length in humantime's form. Units are case-insensitive, except that `M` means months.
pub(crate) fn parse_any_duration(text: &str) -> Result<Duration, String> {
    let has_months = duration_units(text).any(|unit| unit == "M");
    if has_months && duration_units(text).any(|unit| unit != "M" && unit.contains(|c: char| c.is_ascii_uppercase())) {
        return Err(format!("M is ambiguous in {text:?}: write m for minutes, or months"));
    }
    let normalized = if has_months { text.trim().to_owned() } else { text.trim().to_ascii_lowercase() };
    humantime::parse_duration(&normalized).map_err(|e| format!("{text:?} is not a duration: {e}"))
}

/// Returns a warning if a duration uses `M`, which is easily mistaken for minutes.
pub(crate) fn months_warning(text: &str) -> Option<String> {
    let text = text.trim();
    duration_units(text).any(|unit| unit == "M").then(|| {
        let minutes = text.replace('M', "m");
        let months = text.replace('M', "months");
        format!("M in {text:?} means months; write {minutes:?} for minutes, or {months:?} to silence this warning")
    })
}

/// Parses the duration of a key, from one millisecond to [`MAX_DURATION`], or zero if that is allowed.
pub(crate) fn parse_duration(text: &str, allow_zero: bool) -> Result<Duration, String> {
    let duration = parse_any_duration(text)?;
    if duration.is_zero() && !allow_zero {
        return Err("it is zero".into());
    }
    if !duration.is_zero() && duration < Duration::from_millis(1) {
        return Err(format!("{text:?} is shorter than a millisecond"));
    }
    if duration > MAX_DURATION {
        return Err(format!("{text:?} is longer than ten years"));
    }
    Ok(duration)
}

const SIZES: [(u64, &str); 8] = [
    (1 << 40, "TiB"),
    (1 << 30, "GiB"),
    (1 << 20, "MiB"),
    (1 << 10, "KiB"),
    (1_000_000_000_000, "TB"),
    (1_000_000_000, "GB"),
    (1_000_000, "MB"),
    (1_000, "kB"),
];

/// Formats a size as TOML, in the largest binary unit that divides it or as plain bytes.
fn format_size(bytes: u64) -> String {
    match SIZES[..4].iter().find(|(unit, _)| bytes != 0 && bytes.is_multiple_of(*unit)) {
        Some((unit, name)) => format!("\"{}{name}\"", bytes / unit),
        None => bytes.to_string(),
    }
}

/// Parses a size such as `4096`, `4MiB`, `500 kB` or `1.5G`, rounded down to whole bytes.
///
/// Units are case-insensitive and their `B` is optional: `1G` is 1 GB and `1Gi` is 1 GiB.
pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    let invalid = || format!("{text:?} is not a size; use a number with B, kB, MB, GB, TB, KiB, MiB, GiB or TiB");
    let trimmed = text.trim();
    let (number, unit) = trimmed.split_at(trimmed.bytes().take_while(|b| b.is_ascii_digit() || *b == b'.').count());
    let prefix = unit.strip_suffix(['B', 'b']).unwrap_or(unit).trim_start();
    let factor = match SIZES.iter().find(|(_, name)| name.trim_end_matches('B').eq_ignore_ascii_case(prefix)) {
        Some((factor, _)) => *factor,
        // A fraction of a byte is more likely a thousands separator.
        None if prefix.is_empty() && !number.contains('.') => 1,
        None => return Err(invalid()),
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits: u128 = format!("{whole}{fraction}").parse().map_err(|_| invalid())?;
    let scale = u32::try_from(fraction.len()).ok().and_then(|places| 10u128.checked_pow(places)).ok_or_else(invalid)?;
    match digits.checked_mul(factor.into()).and_then(|scaled| i64::try_from(scaled / scale).ok()) {
        None => Err(format!("{text:?} is too large")),
        // Zero means "no limit" for some keys.
        Some(0) if digits > 0 => Err(format!("{text:?} is less than one byte")),
        Some(bytes) => Ok(bytes.unsigned_abs()),
    }
}

/// A configuration field that converts to and from a [`Value`].
///
/// `set` panics if the value does not match the field's type. A test sets the default of every key.
pub trait Field {
    fn set(&mut self, value: Value);
    fn value(&self) -> Value;
}

macro_rules! field {
    ($type:ty, $variant:ident, $value:ident => $put:expr, $this:ident => $get:expr) => {
        impl Field for $type {
            fn set(&mut self, value: Value) {
                match value {
                    Value::$variant($value) => *self = $put,
                    other => unreachable!("the key's kind does not match its field: {other:?}"),
                }
            }

            fn value(&self) -> Value {
                let $this = self;
                Value::$variant($get)
            }
        }
    };
}

field!(String, Text, v => v, this => this.clone());
field!(PathBuf, Text, v => v.into(), this => this.display().to_string());
field!(Option<PathBuf>, Text, v => (!v.is_empty()).then(|| v.into()),
    this => this.as_ref().map_or(String::new(), |p| p.display().to_string()));
field!(bool, Bool, v => v, this => *this);
field!(usize, Count, v => usize::try_from(v).unwrap_or(usize::MAX), this => *this as u64);
field!(u32, Count, v => u32::try_from(v).unwrap_or(u32::MAX), this => u64::from(*this));
field!(u64, Bytes, v => v, this => *this);
field!(f64, Float, v => v, this => *this);
field!(Duration, Duration, v => v, this => *this);
field!(Vec<String>, List, v => v, this => this.clone());
field!(Vec<Duration>, Durations, v => v, this => this.clone());
field!(Vec<u16>, Statuses, v => v, this => this.clone());
field!(MethodStatuses, MethodStatuses, v => v, this => this.clone());
field!(Rate, Rate, v => v, this => *this);
field!(Vec<Handler>, Handlers, v => v, this => this.clone());

/// An enum whose variants have names in the configuration file.
pub(crate) trait Choice: Sized + Copy + 'static {
    const CHOICES: &'static [(&'static str, Self)];
}

/// Returns the names of a [`Choice`] in declaration order.
pub(crate) fn names<T: Choice>() -> Vec<&'static str> {
    T::CHOICES.iter().map(|(name, _)| *name).collect()
}

macro_rules! choices {
    ($($type:ident { $($variant:ident = $name:literal),+ })+) => {$(
        impl Choice for $type {
            const CHOICES: &'static [(&'static str, Self)] = &[$(($name, $type::$variant)),+];
        }

        field!($type, Text,
            v => $type::CHOICES.iter().find(|(name, _)| *name == v).expect("the name was checked against the list").1,
            this => match this { $($type::$variant => $name.to_owned()),+ });
    )+};
}

choices! {
    Image { After = "after", Both = "both", Key = "key" }
    Synchronous { Full = "full", Normal = "normal" }
    BodyFormat { Envelope = "envelope", CloudEvents = "cloudevents" }
    BatchFormat { Array = "array", Ndjson = "ndjson" }
    Jitter { Full = "full", None = "none" }
    OwnEventsPolicy { Skip = "skip", Apply = "apply" }
    OnFailedPolicy { Auto = "auto", Hold = "hold", Skip = "skip" }
    UnmatchedPolicy { Skip = "skip", Store = "store", Dead = "dead" }
}

/// Declares enums that exist only for the configuration and implements [`Choice`] for them.
macro_rules! own_choices {
    ($($type:ident { $first:ident = $first_name:literal, $($variant:ident = $name:literal),+ })+) => {
        $(
            #[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
            pub enum $type {
                #[default]
                $first,
                $($variant,)+
            }
        )+

        choices! { $($type { $first = $first_name, $($variant = $name),+ })+ }
    };
}

own_choices! {
    Checkpoint { Passive = "passive", Truncate = "truncate", Off = "off" }
    Watch { Auto = "auto", Poll = "poll" }
    Manage { Create = "create", Check = "check", Off = "off" }
    Ordering { Aggregate = "aggregate", None = "none" }
    OnFailed { Hold = "hold", Skip = "skip" }
    Deliver { All = "all", New = "new" }
    Apply { Assets = "assets", Store = "store", Sql = "sql", Table = "table", Http = "http" }
    LogFormat { Auto = "auto", Text = "text", Json = "json", Journald = "journald" }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_are_formatted_in_the_largest_exact_unit() {
        let cases = [
            (0, "0s"),
            (200, "200ms"),
            (1_500, "1500ms"),
            (30_000, "30s"),
            (90_000, "90s"),
            (120_000, "2m"),
            (7 * 86_400_000, "7d"),
            (365 * 86_400_000, "365d"),
        ];
        for (millis, text) in cases {
            assert_eq!(format_duration(Duration::from_millis(millis)), text);
            assert_eq!(parse_duration(text, true), Ok(Duration::from_millis(millis)));
        }
    }

    #[test]
    fn invalid_duration_is_quoted_in_the_error() {
        for text in ["", "5", "5 parsecs", "-1s", "1us", "11years", "0s"] {
            let error = parse_duration(text, false).unwrap_err();
            assert!(error.contains(text) || error == "it is zero", "{error}");
        }
        assert_eq!(parse_duration("0s", true), Ok(Duration::ZERO));
    }

    #[test]
    fn sizes_are_numbers_with_a_unit() {
        let cases = [
            ("0", 0),
            ("64B", 64),
            ("4MiB", 4 << 20),
            ("4 mib", 4 << 20),
            ("500kB", 500_000),
            ("500KB", 500_000),
            ("2GB", 2_000_000_000),
            ("1TiB", 1 << 40),
            ("4M", 4_000_000),
            (" 4Mi ", 4 << 20),
            ("1.5MiB", 3 << 19),
            ("1.1GB", 1_100_000_000),
            ("1.1KiB", 1_126),
        ];
        for (text, bytes) in cases {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "1.500", "1,5GB", "1.2.3GB", "0.0001kB", "-1", "4Mib5", "4MiB 5", "99999999TiB", "1e3"]
        {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn formatted_values_round_trip(
            text in any::<String>(), millis in 0u64..=MAX_DURATION.as_millis() as u64, n in 0u64..1 << 63,
        ) {
            let table: toml::Table = toml::from_str(&format!(
                "text = {}\nduration = {}\nsize = {}\nlist = {}\n",
                Value::Text(text.clone()), Value::Duration(Duration::from_millis(millis)), Value::Bytes(n),
                Value::List(vec![text.clone(), "x".into()]),
            )).unwrap();
            prop_assert_eq!(table["text"].as_str(), Some(text.as_str()));
            prop_assert_eq!(table["list"][0].as_str(), Some(text.as_str()));
            let duration = parse_duration(table["duration"].as_str().unwrap(), true);
            prop_assert_eq!(duration, Ok(Duration::from_millis(millis)));
            let size = match &table["size"] {
                toml::Value::Integer(plain) => Ok(*plain as u64),
                unit => parse_size(unit.as_str().unwrap()),
            };
            prop_assert_eq!(size, Ok(n));
        }
    }
}
