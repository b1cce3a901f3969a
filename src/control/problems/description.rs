//! The text of a problem for each view.

/// What the views say about a problem. `doctor` and the list of tenants use the words of `status` by default.
#[derive(Clone, Debug, Default)]
pub(in crate::control) struct Description {
    pub(super) headline: String,
    /// The cause, the consequence or the remedy.
    pub(super) detail: String,
    /// A long detail as a list, which `advice` follows.
    pub(super) items: Vec<String>,
    pub(super) advice: String,
    /// What `doctor` has found, and its fix.
    pub(super) doctor: Option<(String, String)>,
    /// The line in the list of tenants.
    pub(super) reason: Option<String>,
    /// The webhook concerned.
    pub(super) webhook: Option<String>,
}

impl Description {
    pub(super) fn new(headline: impl Into<String>, detail: impl Into<String>) -> Self {
        Self { headline: headline.into(), detail: detail.into(), ..Self::default() }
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
    pub(in crate::control) fn into_reason(self) -> String {
        self.reason.unwrap_or_else(|| format!("{}: {}", self.headline, self.detail))
    }
}
