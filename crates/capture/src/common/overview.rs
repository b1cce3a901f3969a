//! What the dashboard shows of each capture: the state of every column, drift and the backfill. Reads only.

use schemars::JsonSchema;
use serde::Serialize;

use super::backfill::BackfillPosition;
use super::plan::Image;
use super::report::QueryInfo;
use super::secrets::rows::Evidence;
use super::secrets::{extends, may_be_secret, related, settings};
use super::spec::{CaptureSpec, contains};

/// A captured table or query.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct CaptureOverview {
    pub table: String,
    /// The aggregate type.
    #[serde(rename = "type")]
    pub aggregate_type: String,
    pub image: Image,
    pub columns: Vec<CapturedColumn>,
    pub drift: Option<CaptureDrift>,
    /// Whether changes may have had no event, or an incomplete one, since the last backfill.
    pub missed: bool,
    pub backfill: BackfillPosition,
    /// Present for a query, whose `table` is its type.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub query: Option<QueryInfo>,
}

/// A column of a captured table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct CapturedColumn {
    pub name: String,
    pub state: ColumnState,
    /// Set if the column is withheld.
    pub reason: Option<WithheldReason>,
}

/// Whether events carry a column, or why they do not.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ColumnState {
    Key,
    Published,
    /// Left out by `--exclude`, `--columns` or `--image key`.
    Excluded,
    /// May hold a secret, and waits for the operator's decision.
    Withheld,
    /// Added to a table that is captured with `--no-follow`, and waits for a refresh.
    Pending,
}

/// Why a column is withheld. The reason is derived from the names of the column and its table, unless a secret was
/// found in a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum WithheldReason {
    SecretName,
    /// A value has had the form of a private key or a password hash.
    SecretValue,
    ResemblesExcluded,
    /// The column may hold the values of another column, which is excluded or withheld.
    ReplacesHidden,
}

/// A difference between a capture and its table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct CaptureDrift {
    pub detail: String,
    /// Whether `capture refresh` resolves the difference. Otherwise `detail` says what to do.
    #[serde(skip)]
    pub is_refreshable: bool,
}

pub(crate) fn columns(table: &str, spec: &CaptureSpec) -> Vec<CapturedColumn> {
    spec.rowid_key().into_iter().chain(&spec.columns).map(|name| column(table, spec, name)).collect()
}

fn column(table: &str, spec: &CaptureSpec, name: &str) -> CapturedColumn {
    let state = if contains(&spec.key, name) {
        ColumnState::Key
    } else if spec.image == Image::Key {
        ColumnState::Excluded
    } else if contains(&spec.withheld, name) {
        ColumnState::Withheld
    } else if contains(&spec.pending, name) {
        ColumnState::Pending
    } else if spec.publishes(name) {
        ColumnState::Published
    } else {
        ColumnState::Excluded
    };
    let reason = (state == ColumnState::Withheld).then(|| withheld_reason(table, spec, name));
    CapturedColumn { name: name.to_owned(), state, reason }
}

fn withheld_reason(table: &str, spec: &CaptureSpec, name: &str) -> WithheldReason {
    let may_be_secret_setting = spec.has_rules_for_rows() && settings::is_value_column(name);
    let evidence = spec.secrets.get(name);
    let has_secret_name = may_be_secret(table, name) || related::has_salt(name, &spec.columns);
    if evidence == Some(&Evidence::Value) {
        WithheldReason::SecretValue
    } else if has_secret_name || may_be_secret_setting || evidence.is_some() {
        WithheldReason::SecretName
    } else if spec.exclude.iter().chain(&spec.retired).any(|excluded| extends(name, excluded)) {
        WithheldReason::ResemblesExcluded
    } else {
        WithheldReason::ReplacesHidden
    }
}
