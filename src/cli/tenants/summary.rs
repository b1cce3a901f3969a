//! The end of a command that covers all tenants: the files that failed, the totals and the exit code.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::groups::{self, Groups};
use crate::cli::render::{self, escape_control};
use crate::cli::{CliError, Exit};
use crate::telemetry::humanize::{abridged, count};
use outboxd_store::suggest;
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::TenantName;

/// An object of the JSON for all tenants.
#[derive(Debug, Serialize)]
pub(in crate::cli) struct OfTenant<T> {
    pub(in crate::cli) tenant: String,
    #[serde(flatten)]
    pub(in crate::cli) object: T,
}

/// Why a file failed.
#[derive(Debug, Serialize)]
pub(in crate::cli) struct FileError {
    error: String,
}

/// What became of the tenants' files.
pub(in crate::cli) struct Summary<'a> {
    pattern: &'a TenantPattern,
    pub(in crate::cli) done: usize,
    /// How many of those that are done had an exit code other than 0.
    pub(in crate::cli) incomplete: usize,
    pub(in crate::cli) failed: BTreeMap<TenantName, CliError>,
    /// The files without our tables.
    pub(in crate::cli) skipped: BTreeSet<TenantName>,
}

impl<'a> Summary<'a> {
    pub(super) fn new(pattern: &'a TenantPattern) -> Self {
        Self { pattern, done: 0, incomplete: 0, failed: BTreeMap::new(), skipped: BTreeSet::new() }
    }

    /// Prints the errors and the totals, and returns the exit code. `verb` says what was done, such as `paused`.
    pub(in crate::cli) fn finish(&self, verb: &str) -> Result<Exit, CliError> {
        self.print_errors();
        render::with_exit(render::text(&format!("{}\n", self.totals(verb))), self.exit())
    }

    /// Like [`Self::finish`], but leaves standard output to the data that was `written` to it.
    pub(in crate::cli) fn finish_after(&self, written: Result<Exit, CliError>, verb: &str) -> Result<Exit, CliError> {
        self.print_errors();
        render::stderr(&self.totals(verb));
        render::with_exit(written, self.exit())
    }

    /// Like [`Self::finish_after`] for one JSON array of `objects` and the errors, by tenant.
    pub(in crate::cli) fn finish_json<T: Serialize>(
        &self,
        objects: Vec<(TenantName, T)>,
        verb: &str,
    ) -> Result<Exit, CliError> {
        #[derive(Serialize)]
        #[serde(untagged)]
        enum Entry<T> {
            Done(T),
            Failed(FileError),
        }
        let done = objects
            .into_iter()
            .map(|(name, object)| OfTenant { tenant: name.to_string(), object: Entry::Done(object) });
        let failed = self
            .errors()
            .into_iter()
            .map(|OfTenant { tenant, object }| OfTenant { tenant, object: Entry::Failed(object) });
        let mut entries = Vec::from_iter(done.chain(failed));
        entries.sort_by(|a, b| a.tenant.cmp(&b.tenant));
        self.finish_after(render::json(&entries), verb)
    }

    pub(in crate::cli) fn errors(&self) -> Vec<OfTenant<FileError>> {
        let entry = |(name, error): (&TenantName, &CliError)| OfTenant {
            tenant: name.to_string(),
            object: FileError { error: error.message.clone() },
        };
        self.failed.iter().map(entry).collect()
    }

    /// Returns 0 if every file succeeded and 3 if some did. If all failed in the same way, their code is kept.
    fn exit(&self) -> Exit {
        let mut exits = self.failed.values().map(|error| error.exit);
        match exits.next() {
            None if self.incomplete == 0 => Exit::Ok,
            Some(first) if self.done == 0 && exits.all(|exit| exit == first) => first,
            Some(_) if self.done == 0 => Exit::Failure,
            Some(_) | None => Exit::Partial,
        }
    }

    /// Returns a line such as `120 tenants: 117 paused, 2 failed, 1 skipped for lack of outboxd's tables (new)`.
    pub(in crate::cli) fn totals(&self, verb: &str) -> String {
        let total = self.done + self.failed.len() + self.skipped.len();
        if total == 0 {
            let init = suggest!(DbInit, "--tenant", "NAME");
            return format!("no file matches {}; create one with `{init}`", self.pattern);
        }
        let mut parts = vec![format!("{} {verb}", self.done - self.incomplete)];
        if self.incomplete > 0 {
            parts.push(format!("{} incomplete", self.incomplete));
        }
        if !self.failed.is_empty() {
            parts.push(format!("{} failed", self.failed.len()));
        }
        if !self.skipped.is_empty() {
            let names = escape_control(&abridged(&Vec::from_iter(self.skipped.iter().cloned())));
            parts.push(format!("{} skipped for lack of outboxd's tables ({names})", self.skipped.len()));
        }
        format!("{}: {}", count(total as u64, "tenant"), parts.join(", "))
    }

    fn print_errors(&self) {
        let mut errors = Groups::default();
        for (name, error) in &self.failed {
            errors.add(groups::with_placeholder(&error.to_string(), self.pattern, name), name.clone());
        }
        let (common, others) = errors.most_common();
        for (_, names) in common {
            let first = &names[0];
            let rest = &names[1..];
            let error = &self.failed[first];
            render::stderr(&format!("outboxd: tenant {}: {error}", escape_control(first)));
            if !rest.is_empty() {
                render::stderr(&format!("  the same for {}", groups::list(rest)));
            }
        }
        if !others.is_empty() {
            render::stderr(&format!("outboxd: other errors for {}; use --tenant to see one", groups::list(&others)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_says_whether_all_some_or_no_files_succeeded() {
        let pattern = TenantPattern::parse("t/{tenant}.db".as_ref()).unwrap().unwrap();
        let exit = |done, incomplete, failed: &[Exit]| {
            let failed = failed.iter().enumerate().map(|(n, exit)| (n.to_string().into(), CliError::new(*exit, "")));
            Summary { done, incomplete, failed: failed.collect(), ..Summary::new(&pattern) }.exit()
        };
        assert_eq!([exit(0, 0, &[]), exit(2, 0, &[])], [Exit::Ok; 2]);
        assert_eq!([exit(2, 1, &[]), exit(2, 0, &[Exit::Config])], [Exit::Partial; 2]);
        assert_eq!(exit(0, 0, &[Exit::Unavailable; 2]), Exit::Unavailable);
        assert_eq!(exit(0, 0, &[Exit::Unavailable, Exit::Config]), Exit::Failure);
    }
}
