//! A number of requests per second, minute or hour, as in `max_rate = "30/min"`.

use std::fmt;
use std::time::Duration;

/// The most requests per period.
pub(super) const MAX_COUNT: u32 = 1_000_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Period {
    #[default]
    Second,
    Minute,
    Hour,
}

impl Period {
    fn parse(name: &str) -> Option<Self> {
        match name.trim().to_ascii_lowercase().as_str() {
            "s" | "sec" | "second" => Some(Self::Second),
            "m" | "min" | "minute" => Some(Self::Minute),
            "h" | "hour" => Some(Self::Hour),
            _ => None,
        }
    }

    pub(super) fn duration(self) -> Duration {
        Duration::from_secs(match self {
            Self::Second => 1,
            Self::Minute => 60,
            Self::Hour => 3_600,
        })
    }
}

/// A count of zero means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rate {
    pub count: u32,
    pub period: Period,
}

impl Rate {
    pub(super) fn new(count: u64, period: Period) -> Option<Self> {
        let count = u32::try_from(count).ok().filter(|count| *count <= MAX_COUNT)?;
        Some(Self { count, period })
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (count, period) = text.split_once('/')?;
        Self::new(count.trim().parse().ok()?, Period::parse(period)?)
    }
}

impl fmt::Display for Rate {
    /// Formats the rate as TOML.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.period {
            Period::Second => write!(f, "{}", self.count),
            Period::Minute => write!(f, "\"{}/min\"", self.count),
            Period::Hour => write!(f, "\"{}/h\"", self.count),
        }
    }
}
