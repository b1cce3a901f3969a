//! The links and the backlogs that the benchmark combines.

use crate::bench::AGGREGATES;
use crate::link::Line;

/// A link that the benchmark imitates.
#[derive(Clone, Copy, Debug)]
pub struct LinkProfile {
    /// The key in the JSON output.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) line: Line,
}

impl LinkProfile {
    /// See [`Line::BROADBAND`].
    pub const BROADBAND: Self = Self { name: "broadband", title: "broadband", line: Line::BROADBAND };
    /// See [`Line::WEAK_4G`].
    pub const WEAK_4G: Self = Self { name: "weak_4g", title: "weak 4G", line: Line::WEAK_4G };
    /// See [`Line::LTE_M`].
    pub const LTE_M: Self = Self { name: "lte_m", title: "LTE-M", line: Line::LTE_M };
    /// See [`Line::SATELLITE`].
    pub const SATELLITE: Self = Self { name: "satellite", title: "satellite", line: Line::SATELLITE };
}

/// The events that wait to cross a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backlog {
    /// A sender's events of many aggregates.
    Sender,
    /// A sender's events of a single aggregate.
    OneAggregate,
    /// A stream that an inbox has not read yet.
    Inbox,
}

impl Backlog {
    /// Returns the key in the JSON output.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Sender => "sender",
            Self::OneAggregate => "one_aggregate",
            Self::Inbox => "inbox",
        }
    }

    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Sender => "a sender's backlog of many aggregates",
            Self::OneAggregate => "a sender's backlog of one aggregate",
            Self::Inbox => "an inbox's backlog",
        }
    }

    pub(super) fn aggregates(self) -> usize {
        match self {
            Self::Sender | Self::Inbox => AGGREGATES,
            Self::OneAggregate => 1,
        }
    }

    pub(super) fn target_share(self) -> f64 {
        match self {
            Self::Sender | Self::Inbox => 0.70,
            Self::OneAggregate => 0.50,
        }
    }
}
