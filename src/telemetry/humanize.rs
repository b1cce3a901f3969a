//! Human-readable formatting of sizes, durations and counts.

pub(crate) use outboxd_event::text::{count, count_with};
use outboxd_event::{Millis, time};

/// Formats a size, for example `1.5 MiB`.
pub(crate) fn bytes(count: u64) -> String {
    const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
    let mut value = count as f64;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    if unit == 0 { format!("{count} B") } else { format!("{value:.1} {}", UNITS[unit]) }
}

/// Formats files with their sizes, for example `app.db (1.5 MiB), app.db-wal (8.0 KiB)`.
pub(crate) fn file_sizes(files: &[(String, u64)]) -> String {
    Vec::from_iter(files.iter().map(|(path, size)| format!("{path} ({})", bytes(*size)))).join(", ")
}

/// Formats a time that may be unknown.
pub(crate) fn format_time(at: Option<Millis>) -> String {
    at.map_or("an unknown time".into(), time::rfc3339)
}

/// Formats a duration with at most two units, for example `250ms`, `12s`, `3m 20s`, `2h 5m` or `4d 1h`.
pub(crate) fn duration(seconds: f64) -> String {
    if !seconds.is_finite() || seconds < 0.0 {
        return "0s".into();
    }
    if seconds < 1.0 {
        return format!("{}ms", (seconds * 1000.0).round() as u64);
    }
    let whole = seconds as u64;
    let days = whole / 86_400;
    let hours = whole / 3_600 % 24;
    let minutes = whole / 60 % 60;
    let rest = whole % 60;
    let two = |a: u64, a_unit: &str, b: u64, b_unit: &str| {
        if b == 0 { format!("{a}{a_unit}") } else { format!("{a}{a_unit} {b}{b_unit}") }
    };
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{rest}s"),
        (0, 0, m) => two(m, "m", rest, "s"),
        (0, h, m) => two(h, "h", m, "m"),
        (d, h, _) => two(d, "d", h, "h"),
    }
}

/// Formats up to three names and counts the rest, for example `a, b, c and 37 more`.
pub(crate) fn abridged(names: &[impl AsRef<str>]) -> String {
    const SHOWN: usize = 3;
    let shown = names.iter().take(SHOWN).map(AsRef::as_ref).collect::<Vec<_>>().join(", ");
    if names.len() > SHOWN { format!("{shown} and {} more", names.len() - SHOWN) } else { shown }
}

/// Returns up to five lines, followed by one that counts the rest.
pub(crate) fn shortlist(lines: impl Iterator<Item = impl Into<String>>) -> Vec<String> {
    const SHOWN: usize = 5;
    let mut lines = lines.fuse();
    let mut shown: Vec<String> = lines.by_ref().take(SHOWN).map(Into::into).collect();
    let rest = lines.count();
    if rest > 0 {
        shown.push(format!("and {rest} more"));
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_sizes_are_formatted() {
        let durations: Vec<String> =
            [0.0, 0.25, 12.9, 60.0, 200.0, 7_500.0, 349_200.0, f64::NAN, -1.0].map(duration).into();
        assert_eq!(durations, ["0ms", "250ms", "12s", "1m", "3m 20s", "2h 5m", "4d 1h", "0s", "0s"]);
        assert_eq!([0, 1023, 1536, 5 << 30].map(bytes), ["0 B", "1023 B", "1.5 KiB", "5.0 GiB"]);
    }
}
