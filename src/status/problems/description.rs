//! The text of a problem for each view.
//!
//! A problem is worded once, and a constructor arranges the words for `status`, `doctor` and the list of tenants. A
//! view gets its own words only if it has something else to say.

use crate::telemetry::humanize::shortlist;

/// What the views say about a problem.
#[derive(Clone, Debug, Default)]
pub(in crate::status) struct Description {
    pub(super) headline: String,
    /// The cause, the consequence or the remedy.
    pub(super) detail: String,
    /// A long detail as a list, which `advice` follows.
    pub(super) items: Vec<String>,
    pub(super) advice: String,
    /// What `doctor` has found, and its fix. The defaults are the headline and the detail.
    pub(super) doctor: Option<(String, String)>,
    /// The line in the list of tenants. The default is the headline followed by the detail.
    pub(super) reason: Option<String>,
    /// The webhook concerned.
    pub(super) webhook: Option<String>,
}

impl Description {
    /// Describes a problem that the headline states completely. The `detail` says what to do or to expect.
    pub(super) fn new(headline: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { headline: headline.into(), detail: detail.into(), ..Self::default() }
    }

    /// Describes a problem with a `cause` that continues the headline. Every view shows the `fix`.
    pub(super) fn with_fix(headline: &str, cause: &str, fix: &str) -> Self {
        Self::new(headline, format!("{cause}; {fix}")).in_doctor(format!("{headline}: {cause}"), fix)
    }

    /// Describes a problem with a `report` that is understood without the headline. Only `doctor` adds the `fix`.
    pub(super) fn with_report(headline: &str, report: &str, fix: &str) -> Self {
        Self::new(headline, report).in_list(report).in_doctor(report, fix)
    }

    /// Describes a problem that concerns several `items`. Only the detail names all items of a long list.
    pub(super) fn listing(headline: &str, items: &[String], separator: &str, advice: &str) -> Self {
        let shown = shortlist(items.iter());
        Self::new(headline, format!("{}. {advice}", items.join(separator)))
            .in_doctor(format!("{headline}: {}", shown.join(separator)), advice)
            .with_items(shown, advice)
    }

    /// Lists a destination's `response` apart from the advice, because the response can be long.
    pub(super) fn with_response(headline: String, response: &str, advice: String) -> Self {
        Self::new(headline, format!("{advice} ({response})")).with_items(vec![response.into()], advice)
    }

    pub(super) fn with_items(self, items: Vec<String>, advice: impl Into<String>) -> Self {
        if items.is_empty() { self } else { Self { items, advice: advice.into(), ..self } }
    }

    pub(super) fn in_doctor(self, found: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { doctor: Some((found.into(), fix.into())), ..self }
    }

    pub(super) fn in_list(self, reason: impl Into<String>) -> Self {
        Self { reason: Some(reason.into()), ..self }
    }

    pub(super) fn of_webhook(self, name: &str) -> Self {
        Self { webhook: Some(name.into()), ..self }
    }

    /// Returns the line for the list of tenants.
    pub(in crate::status) fn into_reason(self) -> String {
        self.reason.unwrap_or_else(|| format!("{}: {}", self.headline, self.detail))
    }
}
