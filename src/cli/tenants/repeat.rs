//! Runs a single-file command on every tenant, and merges the reports.

use std::collections::BTreeMap;

use serde_json::Value;

use super::groups::{self, Groups};
use super::{FileUse, Summary, TenantSet};
use crate::cli::context::Context;
use crate::cli::render::{self, escape_control};
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::control::protocol::to_json;
use crate::telemetry::humanize::{abridged, count};
use outboxd_store::suggestion::{Target, Tenants};
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::TenantName;

impl TenantSet {
    /// Runs `command` on each file. Text that several files have in common is printed once. With `json`, the result is
    /// one array of all files' objects, each with its `tenant`.
    pub(in crate::cli) fn repeat<R: Report + Send>(
        &self,
        label: &'static str,
        file_use: FileUse,
        json: bool,
        command: impl Fn(&Context) -> Result<R, CliError> + Sync,
    ) -> Result<Exit, CliError> {
        let render: fn(&R, &mut Output) = if json { R::json_notes } else { R::text };
        let [mut complete, mut incomplete] = [(); 2].map(|()| Merged::new(&self.pattern, render));
        let mut objects = Vec::new();
        let mut incomplete_count = 0;
        let mut summary = self.visit(label, file_use, command, |name, report| {
            if json {
                objects.extend(elements(to_json(&report)).into_iter().map(|object| (name.clone(), object)));
            }
            let is_complete = report.exit() == Exit::Ok;
            incomplete_count += usize::from(!is_complete);
            if is_complete { &mut complete } else { &mut incomplete }.add(name, report);
        });
        summary.incomplete = incomplete_count;
        let flags = if json { "--tenant" } else { "--tenant or --json" };
        let text = complete.describe(&summary, flags) + &incomplete.describe(&summary, flags);
        if json {
            print_as_note(&text);
            return summary.finish_json(objects, "done");
        }
        render::with_exit(render::text(&text), Exit::Ok)?;
        summary.finish("done")
    }

    /// Like [`repeat`](Self::repeat), for a step of a longer command, which returns its notes. Everything goes to
    /// standard error, and `done` says what was done, such as `prepared`.
    pub(in crate::cli) fn repeat_step(
        &self,
        label: &'static str,
        done: &str,
        file_use: FileUse,
        step: impl Fn(&Context) -> Result<Vec<String>, CliError> + Sync,
    ) -> Result<Exit, CliError> {
        let mut merged = Merged::new(&self.pattern, |notes: &Vec<String>, out| out.notes(notes));
        let summary = self.visit(label, file_use, step, |name, notes| merged.add(name, notes));
        print_as_note(&merged.describe(&summary, "--tenant"));
        summary.finish_after(Ok(Exit::Ok), done)
    }
}

fn print_as_note(text: &str) {
    if !text.is_empty() {
        render::stderr(text.trim_end());
    }
}

/// Returns the elements of an array, or else the value itself.
fn elements(value: Value) -> Vec<Value> {
    if let Value::Array(elements) = value { elements } else { vec![value] }
}

/// The reports of many tenants, grouped by their text for an unknown tenant.
struct Merged<'a, R> {
    pattern: &'a TenantPattern,
    render: fn(&R, &mut Output),
    groups: Groups<String>,
    /// One report of each group, with its tenant.
    reports: BTreeMap<String, (TenantName, R)>,
}

impl<'a, R> Merged<'a, R> {
    fn new(pattern: &'a TenantPattern, render: fn(&R, &mut Output)) -> Self {
        Self { pattern, render, groups: Groups::default(), reports: BTreeMap::new() }
    }

    fn add(&mut self, name: TenantName, report: R) {
        let text = text(self.render, &report, Tenants::Unknown);
        let text = groups::with_placeholder(&text, self.pattern, &name);
        self.reports.entry(text.clone()).or_insert((name.clone(), report));
        self.groups.add(text, name);
    }

    /// Returns each text below the names of the tenants that have it. `flags` are those that show the rarest texts.
    fn describe(self, summary: &Summary<'_>, flags: &str) -> String {
        let (common, others) = self.groups.most_common();
        let mut description = String::new();
        for (shared, names) in common.into_iter().filter(|(text, _)| !text.is_empty()) {
            let (name, report) = &self.reports[&shared];
            // Without `--tenant`, a command would also act on the tenants that the text is not about.
            let output = match names.len() {
                1 => text(self.render, report, Tenants::One(name.to_string())),
                all if all == summary.done + summary.failed.len() => {
                    groups::for_all(&text(self.render, report, Tenants::All), self.pattern, name)
                }
                _ => shared,
            };
            description += &format!("{}:\n", escape_control(&abridged(&names)));
            description.extend(output.lines().map(|line| format!("  {line}\n")));
        }
        if !others.is_empty() {
            let tenants = count(others.len() as u64, "tenant");
            let names = escape_control(&abridged(&others));
            description += &format!("other output for {tenants} ({names}) is only shown with {flags}\n");
        }
        description
    }
}

fn text<R>(render: fn(&R, &mut Output), report: &R, tenants: Tenants) -> String {
    let mut out = Output::default();
    Target::for_tenants(tenants).enter(|| render(report, &mut out));
    out.into_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_store::suggest;

    #[test]
    fn placeholder_is_not_mistaken_for_the_option_of_a_tenant() {
        let pattern = TenantPattern::parse("t/{tenant}.db".as_ref()).unwrap().unwrap();
        let render = |detail: &String, out: &mut Output| out.line(format!("{detail}; {}", suggest!(Audit)));
        let mut merged = Merged::new(&pattern, render);
        for name in ["N", "a", "b"] {
            let detail = suggest!(Resume).render(&Target::for_tenant(name));
            merged.add(name.into(), detail);
        }
        let mut summary = Summary::new(&pattern);
        summary.done = 4;
        let text = merged.describe(&summary, "--tenant");
        assert!(text.contains("  outboxd resume --tenant NAME; outboxd audit --tenant NAME\n"), "{text}");
        assert!(text.contains("N:\n  outboxd resume --tenant N; outboxd audit --tenant N\n"), "{text}");
    }

    #[test]
    fn command_for_one_file_keeps_its_option_in_the_text_of_all_tenants() {
        let pattern = TenantPattern::parse("t/{tenant}.db".as_ref()).unwrap().unwrap();
        let mut merged = Merged::new(&pattern, |detail: &String, out| out.line(detail));
        for name in ["a", "b"] {
            let detail = Target::for_tenant(name).enter(|| format!("{}; {}", suggest!(Audit), suggest!(Resume)));
            merged.add(name.into(), detail);
        }
        let mut summary = Summary::new(&pattern);
        summary.done = 2;
        assert_eq!(merged.describe(&summary, "--tenant"), "a, b:\n  outboxd audit --tenant NAME; outboxd resume\n");
    }
}
