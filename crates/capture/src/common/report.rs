//! What the commands of `outboxd capture` return.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::exclusion::Exclusion;
use super::fault::Difference;
use super::plan::Image;
use super::spec::CaptureSpec;

/// A capture as `capture list` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct CaptureInfo {
    pub table: String,
    #[serde(rename = "type")]
    pub aggregate_type: String,
    pub key: Vec<String>,
    pub image: Image,
    pub exclude: Vec<String>,
    pub inbound: bool,
    /// The allow-list, or empty.
    pub columns: Vec<String>,
    pub withheld: Vec<String>,
    /// The published columns in which secrets have been omitted from events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub withheld_values: Vec<String>,
    /// For a declared capture, the columns that its events have.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<String>,
    pub follow: bool,
    pub skip_unchanged: bool,
    pub by_name: bool,
    pub state: DriftState,
    /// What has drifted and what to do, or empty.
    pub detail: String,
    /// For an external capture, when the table was last compared with its events.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verified_at: Option<String>,
    /// Present for a query, whose `table` is its type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query: Option<QueryInfo>,
}

/// A captured query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, schemars::JsonSchema)]
pub struct QueryInfo {
    /// The declared SELECT.
    pub sql: String,
    /// The tables that the query reads.
    pub tables: Vec<String>,
}

impl CaptureInfo {
    /// `fault` says why the capture does not match its table.
    pub(crate) fn new(table: String, spec: CaptureSpec, fault: Option<String>) -> Self {
        let published = match (&spec.declared, spec.image) {
            (None, _) => Vec::new(),
            (Some(_), Image::Key) => spec.key.clone(),
            (Some(_), _) => spec.columns.iter().filter(|column| spec.publishes(column)).cloned().collect(),
        };
        Self {
            table,
            published,
            withheld_values: spec.partly_withheld().cloned().collect(),
            withheld: if spec.image == Image::Key { Vec::new() } else { spec.withheld },
            aggregate_type: spec.aggregate_type,
            key: spec.key,
            image: spec.image,
            exclude: spec.exclude,
            inbound: spec.inbound,
            columns: spec.allow_list.unwrap_or_default(),
            follow: spec.follow,
            skip_unchanged: spec.skip_unchanged,
            by_name: spec.by_name,
            state: if fault.is_some() { DriftState::Drift } else { DriftState::Ok },
            detail: fault.unwrap_or_default(),
            verified_at: None,
            query: None,
        }
    }
}

/// Whether a capture matches its table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DriftState {
    Ok,
    /// A refresh would change the events, or is not possible.
    Drift,
}

impl PartialEq<&str> for DriftState {
    fn eq(&self, other: &&str) -> bool {
        (*self == Self::Ok) == (*other == "ok")
    }
}

/// The result of adding, refreshing or removing a capture, or of a dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaptureResult {
    pub table: String,
    #[serde(rename = "type")]
    pub aggregate_type: String,
    pub state: CaptureState,
    pub detail: String,
    /// In a dry run, the statements that create the triggers and register the capture.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sql: Vec<String>,
    pub warnings: Vec<String>,
    /// Whether row changes may have produced no event, or an incomplete one.
    pub missed: bool,
    /// What has become of the earlier events, if columns were excluded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub excluded: Option<Exclusion>,
    /// What a refresh has resolved.
    #[serde(skip)]
    pub differences: Vec<Difference>,
    /// The columns that events carry from now on, for [`has_unsent_values`](crate::inline::has_unsent_values).
    #[serde(skip)]
    pub(crate) added: Vec<String>,
}

impl CaptureResult {
    pub(crate) fn new(table: &str, aggregate_type: &str, state: CaptureState, detail: String) -> Self {
        Self {
            table: table.into(),
            aggregate_type: aggregate_type.into(),
            state,
            detail,
            sql: Vec::new(),
            warnings: Vec::new(),
            missed: false,
            excluded: None,
            differences: Vec::new(),
            added: Vec::new(),
        }
    }

    /// Returns the result for a table that cannot be captured.
    pub fn skipped(table: &str, why: String) -> Self {
        Self::new(table, table, CaptureState::Skipped, why)
    }
}

/// What a command did with the capture of one table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CaptureState {
    Captured,
    Refreshed,
    Unchanged,
    Skipped,
    Removed,
}

impl fmt::Display for CaptureState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
