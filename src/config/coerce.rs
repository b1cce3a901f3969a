//! Converts one TOML value to the [`Value`] of a key, accepting the spellings of [`normalize`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use toml::Spanned;
use toml::de::DeValue;

use crate::config::keys::{Attribute, ValueKind};
use crate::config::problem::did_you_mean;
use crate::config::rate::{Period, Rate};
use crate::config::value::{Field, Value, parse_duration, parse_size, quoted};
use crate::config::{endpoint_url, normalize};
use outboxd_relay::webhook::route::Method;
use outboxd_relay::webhook::settings::MethodStatuses;

/// Wraps text that did not come from the TOML parser.
pub(super) fn string(text: &str) -> Spanned<DeValue<'_>> {
    Spanned::new(0..text.len(), DeValue::String(Cow::Borrowed(text)))
}

/// Like [`string`], for the values of a repeated flag.
pub(super) fn list(texts: &[String]) -> Spanned<DeValue<'_>> {
    Spanned::new(0..0, DeValue::Array(texts.iter().map(|text| string(text)).collect()))
}

/// Reads an environment variable as a TOML value or, failing that, as bare text.
pub(super) fn parse_env_value<'a>(kind: &ValueKind, text: &'a str) -> Spanned<DeValue<'a>> {
    let unquoted = normalize::unquote(text.trim());
    match kind {
        // For these kinds, bare text is the value even if it looks like a number.
        ValueKind::Text { .. } | ValueKind::Path { .. } | ValueKind::Choice(_) | ValueKind::Duration { .. } => {
            let quoted = DeValue::parse(text.trim()).ok().filter(|value| value.get_ref().is_str());
            quoted.unwrap_or_else(|| string(text))
        }
        ValueKind::TextList { .. }
        | ValueKind::DurationList { .. }
        | ValueKind::StatusList { .. }
        | ValueKind::StatusesByMethod => {
            let takes_table = matches!(kind, ValueKind::StatusesByMethod);
            let is_list = |value: &DeValue<'_>| value.is_array() || takes_table && value.is_table();
            let list = DeValue::parse(unquoted).ok().filter(|value| is_list(value.get_ref()));
            let quoted = || DeValue::parse(text.trim()).ok().filter(|value| value.get_ref().is_str());
            list.or_else(quoted).unwrap_or_else(|| string(text))
        }
        ValueKind::Bool
        | ValueKind::Count { .. }
        | ValueKind::Size { .. }
        | ValueKind::Rate
        | ValueKind::Factor
        | ValueKind::Handlers => DeValue::parse(unquoted).unwrap_or_else(|_| string(unquoted)),
    }
}

/// Returns a field set to its key's default. A required key has none.
///
/// # Panics
/// Panics if the default is not a valid value. A test parses every default.
pub(super) fn default_field<T: Field + Default>(kind: &ValueKind, default: &str, attribute: Attribute) -> T {
    let mut field = T::default();
    let default = DeValue::parse(default).expect("defaults are valid TOML");
    match (kind, default.get_ref()) {
        _ if attribute == Attribute::Required => {}
        (ValueKind::Handlers, _) => {}
        (ValueKind::TextList { .. }, DeValue::Array(texts)) => {
            field
                .set(Value::List(texts.iter().filter_map(|text| text.get_ref().as_str()).map(str::to_owned).collect()));
        }
        (_, value) => field.set(scalar(kind, value).expect("defaults are valid values")),
    }
    field
}

/// Converts a value that is reported as a whole. The error is the text that follows "must be {description}".
pub(super) fn scalar(kind: &ValueKind, value: &DeValue<'_>) -> Result<Value, String> {
    let mismatch = || format!(", not {}", describe_value(value));
    match kind {
        // The errors below quote the value, and a misplaced URL may be a secret.
        ValueKind::Size { .. } | ValueKind::Duration { .. } | ValueKind::DurationList { .. } | ValueKind::Choice(_)
            if value.as_str().is_some_and(|text| text.contains("://")) =>
        {
            Err(mismatch())
        }
        ValueKind::Text { normalize, check, .. } => {
            text(value.as_str().ok_or_else(mismatch)?, *normalize, *check).map(Value::Text)
        }
        ValueKind::Path { .. } => value.as_str().map(|text| Value::Text(text.to_owned())).ok_or_else(mismatch),
        ValueKind::Bool => {
            let boolean = match value {
                DeValue::String(text) => normalize::boolean(text),
                DeValue::Integer(number) => normalize::boolean(number.as_str()),
                other => other.as_bool(),
            };
            boolean.map(Value::Bool).ok_or_else(mismatch)
        }
        ValueKind::Count { min, max } => {
            integer(value).filter(|n| (min..=max).contains(&n)).map(Value::Count).ok_or_else(mismatch)
        }
        ValueKind::Size { min } => {
            let size = match value.as_str() {
                Some(text) => parse_size(text).map_err(|reason| format!(": {reason}"))?,
                None => integer(value).filter(|n| i64::try_from(*n).is_ok()).ok_or_else(mismatch)?,
            };
            if size < *min { Err(mismatch()) } else { Ok(Value::Bytes(size)) }
        }
        ValueKind::Duration { allow_zero } => {
            let text = value.as_str().ok_or_else(mismatch)?;
            parse_duration(text, *allow_zero).map(Value::Duration).map_err(|reason| format!(": {reason}"))
        }
        ValueKind::DurationList { max_len } => {
            let texts = duration_texts(value)?;
            if texts.len() > *max_len {
                return Err(format!(", not {} of them", texts.len()));
            }
            let durations = texts.into_iter().map(|text| parse_duration(text, true));
            durations.collect::<Result<_, _>>().map(Value::Durations).map_err(|reason| format!(": {reason}"))
        }
        ValueKind::StatusList { min } => statuses(value, *min).map(Value::Statuses),
        ValueKind::StatusesByMethod => statuses_by_method(value).map(Value::MethodStatuses),
        ValueKind::Rate => {
            let rate = match integer(value) {
                Some(count) => Rate::new(count, Period::Second),
                None => value.as_str().and_then(Rate::parse),
            };
            rate.map(Value::Rate).ok_or_else(mismatch)
        }
        ValueKind::Factor => {
            let number = match value {
                DeValue::Float(float) => float.as_str().parse().ok(),
                DeValue::String(text) => text.trim().parse().ok(),
                other => integer(other).map(|n| n as f64),
            };
            number.filter(|x: &f64| x.is_finite() && *x >= 1.0).map(Value::Float).ok_or_else(mismatch)
        }
        ValueKind::Choice(names) => {
            let text = value.as_str().ok_or_else(mismatch)?;
            let names = names();
            let name = normalize::lowercase(text);
            if names.contains(&name.as_str()) {
                return Ok(Value::Text(name));
            }
            Err(format!(", not {}{}", quoted(text), did_you_mean(&name, names)))
        }
        ValueKind::TextList { min_len, normalize, check, .. } => {
            let texts = comma_list(value.as_str().ok_or_else(mismatch)?, *normalize, *check)?;
            if texts.len() < *min_len { Err(", not an empty list".into()) } else { Ok(Value::List(texts)) }
        }
        ValueKind::Handlers => Err(mismatch()),
    }
}

/// Returns the items of a list of durations, which is a TOML list or one comma-separated string.
pub(super) fn duration_texts<'a>(value: &'a DeValue<'_>) -> Result<Vec<&'a str>, String> {
    let text = |value: &'a DeValue<'_>| value.as_str().ok_or_else(|| format!(", not {}", describe_value(value)));
    match value {
        DeValue::Array(items) => items.iter().map(|item| text(item.get_ref())).collect(),
        other => text(other).map(normalize::split_list),
    }
}

/// Reads a list of HTTP statuses, which is a TOML list, one status, or one comma-separated string.
fn statuses(value: &DeValue<'_>, min: u16) -> Result<Vec<u16>, String> {
    let status = |item: &DeValue<'_>| match integer(item).and_then(|number| u16::try_from(number).ok()) {
        Some(status @ (429 | 503)) => {
            Err(format!(": {status} asks to try again later, so the request is always retried"))
        }
        Some(status) if (min..600).contains(&status) => Ok(status),
        _ => Err(format!(", not {}", describe_value(item))),
    };
    match value {
        DeValue::Array(items) => items.iter().map(|item| status(item.get_ref())).collect(),
        DeValue::String(list) if !list.contains("://") => {
            normalize::split_list(list).into_iter().map(|item| status(string(item).get_ref())).collect()
        }
        single => status(single).map(|status| vec![status]),
    }
}

fn statuses_by_method(value: &DeValue<'_>) -> Result<MethodStatuses, String> {
    const MIN: u16 = 200;
    let DeValue::Table(table) = value else { return statuses(value, MIN).map(MethodStatuses::AnyMethod) };
    let mut lists: BTreeMap<Method, Vec<u16>> = BTreeMap::new();
    for (name, list) in table {
        let method = name.get_ref().parse().map_err(|reason| format!(": {reason}, not {}", quoted(name.get_ref())))?;
        lists.entry(method).or_default().extend(statuses(list.get_ref(), MIN)?);
    }
    Ok(MethodStatuses::ByMethod(lists))
}

type Normalize = fn(&str) -> String;
type Check = fn(&str) -> Result<(), String>;

/// Normalizes and validates a string. The error is the text that follows "must be {description}".
fn text(text: &str, normalize: Normalize, check: Check) -> Result<String, String> {
    let text = normalize(text);
    check(&text).map(|()| text).map_err(|reason| format!(": {reason}"))
}

/// Reads a list that is written as one comma-separated string.
fn comma_list(list: &str, normalize: Normalize, check: Check) -> Result<Vec<String>, String> {
    let entries = normalize::split_list(list);
    // Check for credentials first. If a password contains a comma, another error could quote part of it.
    for entry in entries.iter().filter(|entry| entry.contains('@')) {
        text(entry, normalize, check)?;
    }
    // Subjects may contain brackets and quotes, so a malformed list would pass their check.
    let is_ipv6 = |rest: &str| rest.split_once(']').is_some_and(|(host, _)| host.parse::<Ipv6Addr>().is_ok());
    if list.contains('"') || list.trim().strip_prefix('[').is_some_and(|rest| !is_ipv6(rest)) {
        return Err(": it is neither a TOML list such as [\"a\", \"b\"] nor a plain list such as a,b".into());
    }
    entries.into_iter().map(|entry| text(entry, normalize, check)).collect()
}

/// Reads one item of a TOML list. It is split at commas only if it is not valid as a whole.
pub(super) fn list_item(item: &DeValue<'_>, normalize: Normalize, check: Check) -> Result<Vec<String>, String> {
    let item = item.as_str().ok_or_else(|| format!(", not {}", describe_value(item)))?;
    match text(item, normalize, check) {
        Err(_) if item.contains(',') && !normalize::split_list(item).is_empty() => comma_list(item, normalize, check),
        whole => whole.map(|text| vec![text]),
    }
}

/// Reads an integer, which a template may have quoted.
fn integer(value: &DeValue<'_>) -> Option<u64> {
    if let Some(text) = value.as_str() {
        return text.trim().parse().ok();
    }
    let integer = value.as_integer()?;
    u64::from_str_radix(integer.as_str(), integer.radix()).ok()
}

/// Describes a TOML value for an error message.
pub(super) fn describe_value(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) if text.contains("://") => format!("the URL {}", quoted(&endpoint_url::mask(text))),
        DeValue::String(text) => format!("the string {}", quoted(text)),
        DeValue::Integer(n) => n.to_string(),
        DeValue::Float(x) => x.to_string(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Datetime(time) => format!("the time {time}"),
        DeValue::Array(_) => "a list".into(),
        DeValue::Table(_) => "a table".into(),
    }
}
