//! The configuration of a daemon that serves one file per tenant, which `{tenant}` in `database.path` selects.

use std::path::Path;

use crate::config::keys::Config;
use crate::config::load::exists;
use outboxd_tenants::pattern::{PLACEHOLDER, TenantPattern};

/// The default of `relay.subject` if `database.path` is a pattern.
pub(super) const DEFAULT_SUBJECT: &str = "events.{tenant}.{aggregate_type}.{aggregate_id}.{event}";

impl Config {
    /// Returns the pattern of the tenants' files, or `None` if this is the configuration of a single file. That
    /// includes the result of [`Self::for_tenant`].
    pub fn tenant_pattern(&self) -> Option<TenantPattern> {
        if self.tenant.is_some() {
            return None;
        }
        // An invalid pattern is rejected when the configuration is loaded.
        TenantPattern::parse(&self.database.path).ok().flatten()
    }

    /// Returns the configuration of one tenant's file, which works like that of a single file. The name must have
    /// passed [`TenantPattern::check_name`].
    ///
    /// # Panics
    /// Panics if there is no [pattern](Self::tenant_pattern).
    pub fn for_tenant(&self, name: &str) -> Config {
        let pattern = self.tenant_pattern().expect("only a configuration with a pattern has tenants");
        self.for_tenant_in(&pattern, name)
    }

    /// Like [`Self::for_tenant`], with `pattern` in place of the configured one.
    pub(crate) fn for_tenant_in(&self, pattern: &TenantPattern, name: &str) -> Config {
        let mut config = self.clone();
        config.pattern_path = Some(pattern.path(PLACEHOLDER));
        config.database.path = pattern.path(name);
        config.relay.subject = self.relay.template().for_tenant(name).to_string();
        config.tenant = Some(name.into());
        config
    }

    /// Returns `database.path` as it was configured, which identifies the daemon. For a tenant, that is the pattern.
    pub fn configured_path(&self) -> &Path {
        self.pattern_path.as_deref().unwrap_or(&self.database.path)
    }
}

/// Returns whether the file exists or, for a pattern, the directory of the tenants.
pub(super) fn is_present(path: &Path) -> bool {
    TenantPattern::parse(path).ok().flatten().map_or_else(|| exists(path), |pattern| exists(pattern.root()))
}

/// Rejects an invalid pattern, and a path that was probably meant to be a pattern. Existing names are taken literally.
pub(super) fn check_path(path: &Path) -> Result<(), String> {
    let existing = path.ancestors().find(|ancestor| exists(ancestor)).unwrap_or(Path::new(""));
    let missing = path.strip_prefix(existing).unwrap_or(path).to_string_lossy();
    if let Some(wrong) = misspelled_placeholder(&missing) {
        return Err(format!(
            "{wrong} is not a placeholder; to serve one file per tenant, write {}",
            existing.join(missing.replace(wrong, PLACEHOLDER)).display()
        ));
    }
    TenantPattern::parse(path).map(drop)
}

/// Finds a glob's `*`, or a name in braces other than the placeholder, with the `$` or `#` of a template language.
fn misspelled_placeholder(text: &str) -> Option<&str> {
    let mut from = 0;
    while let Some(start) = text[from..].find(['{', '*']).map(|at| from + at) {
        let component = text[start..].split('/').next().unwrap_or_default();
        if component.starts_with('*') {
            return Some(&component[..component.len() - component.trim_start_matches('*').len()]);
        }
        let Some((_, tail)) = component.split_once('}') else {
            return component.starts_with("{tenant").then_some("{tenant");
        };
        from = start + component.len() - tail.trim_start_matches('}').len();
        let found = &text[text[..start].trim_end_matches(['$', '#']).len()..from];
        // Digits in braces are more likely a GUID.
        let is_name = !found.contains(|c: char| c.is_ascii_digit());
        if found != PLACEHOLDER && is_name {
            return Some(found);
        }
    }
    None
}
