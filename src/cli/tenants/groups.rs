//! Groups the tenants that have the same result, so that the output for thousands of files fits on a screen.

use std::collections::BTreeMap;

use crate::cli::render::escape_control;
use outboxd_store::suggestion::{Command, Suggestion, Target, Tenants, shell};
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::TenantName;

/// The number of different results that are printed. JSON output has all of them.
const MAX_GROUPS: usize = 10;

/// The number of tenants that are named for one problem.
const MAX_NAMES: usize = 20;

/// Tenants by result.
pub(super) struct Groups<K>(BTreeMap<K, Vec<TenantName>>);

impl<K> Default for Groups<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord> Groups<K> {
    pub(super) fn add(&mut self, result: K, name: TenantName) {
        self.0.entry(result).or_default().push(name);
    }

    /// Returns the most common results, and the tenants that have any other. All names are sorted.
    pub(super) fn most_common(self) -> (Vec<(K, Vec<TenantName>)>, Vec<TenantName>) {
        let mut groups: Vec<(K, Vec<TenantName>)> = self.0.into_iter().collect();
        for (_, names) in &mut groups {
            names.sort();
        }
        groups.sort_by(|(_, a), (_, b)| b.len().cmp(&a.len()).then_with(|| a.cmp(b)));
        let others = groups.split_off(MAX_GROUPS.min(groups.len()));
        let mut others: Vec<TenantName> = others.into_iter().flat_map(|(_, names)| names).collect();
        others.sort();
        (groups, others)
    }
}

/// Makes one tenant's message apply to several, of which the reader chooses one. The tenant's path becomes the pattern,
/// and its `--tenant` gets the placeholder.
///
/// Errors, findings and the details of captures are formatted while the job runs, for one tenant. Only then is it known
/// which tenants have the same result, and a job that writes cannot run again for another target.
pub(super) fn with_placeholder(text: &str, pattern: &TenantPattern, name: &str) -> String {
    let option = |name| format!(" {}", shell::option("--tenant", name));
    let text = text.replace(&*pattern.path(name).to_string_lossy(), &pattern.to_string());
    text.replace(&option(name), &option(Target::PLACEHOLDER))
}

/// Makes one tenant's message apply to all tenants. Only a command for one file keeps `--tenant`, with the placeholder.
pub(super) fn for_all(text: &str, pattern: &TenantPattern, name: &str) -> String {
    let mut text = with_placeholder(text, pattern, name);
    for command in Command::ALL {
        // Without files, this is how each suggestion of the command begins.
        let render = |tenants| Suggestion::new(*command).render(&Target { tenants, ..Target::default() });
        text = text.replace(&render(Tenants::Unknown), &render(Tenants::All));
    }
    text
}

/// Lists tenants that have a problem, such as `a, b and 12 more`.
pub(in crate::cli) fn list(names: &[TenantName]) -> String {
    let shown = escape_control(&names[..MAX_NAMES.min(names.len())].join(", "));
    if names.len() > MAX_NAMES { format!("{shown} and {} more", names.len() - MAX_NAMES) } else { shown }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rare_results_are_left_out_but_their_tenants_are_kept() {
        let mut groups = Groups::default();
        (0..10_000).for_each(|n| groups.add(n.min(30), format!("t{n:04}").into()));
        let (common, others) = groups.most_common();
        assert_eq!((common.len(), common[0].0, common[0].1.len()), (MAX_GROUPS, 30, 9_970));
        assert_eq!(others.len(), 21);
        assert!(list(&others).starts_with("t0009, t0010, ") && list(&others).ends_with("t0028 and 1 more"));
    }
}
