//! Runs a single-file command on every tenant, and merges what it prints.

use serde_json::Value;

use super::groups::{self, Groups};
use super::{FileUse, TenantSet};
use crate::cli::context::Context;
use crate::cli::render::{self, Recording, escape_control};
use crate::cli::{CliError, Exit};
use crate::telemetry::humanize::{abridged, count};
use outboxd_core::tenants::types::TenantName;

impl TenantSet {
    /// Runs `command` on each file. Text that several files have in common is printed once. If the command prints
    /// `json`, the result is one array of all files' objects, each with its `tenant`.
    pub(in crate::cli) fn repeat(
        &self,
        label: &'static str,
        file_use: FileUse,
        json: bool,
        command: impl Fn(&Context) -> Result<Exit, CliError> + Sync,
    ) -> Result<Exit, CliError> {
        let (mut complete, mut incomplete) = (Groups::default(), Groups::default());
        let (mut objects, mut incomplete_count) = (Vec::new(), 0);
        let mut summary = self.visit_recording(label, file_use, command, |name, exit, mut recording| {
            if json {
                objects.extend(tag_objects(&std::mem::take(&mut recording.stdout), &name));
            }
            let [stdout, stderr] =
                [&recording.stdout, &recording.stderr].map(|text| groups::generalize(text, &self.pattern, &name));
            incomplete_count += usize::from(exit != Exit::Ok);
            if exit == Exit::Ok { &mut complete } else { &mut incomplete }.add(Recording { stdout, stderr }, name);
        });
        summary.incomplete = incomplete_count;
        let text = self.describe(complete, json) + &self.describe(incomplete, json);
        if !json {
            render::with_exit(render::text(&text), Exit::Ok)?;
            return summary.finish("done");
        }
        if !text.is_empty() {
            render::stderr(text.trim_end());
        }
        objects.extend(summary.errors_json());
        objects.sort_by(|a, b| a["tenant"].as_str().cmp(&b["tenant"].as_str()));
        summary.finish_after(render::json(&Value::Array(objects)), "done")
    }

    /// Like [`repeat`](Self::repeat), for a step of a longer command. Everything goes to standard error, and `done` says
    /// what was done, such as `prepared`.
    pub(in crate::cli) fn repeat_step(
        &self,
        label: &'static str,
        done: &str,
        file_use: FileUse,
        step: impl Fn(&Context) -> Result<(), CliError> + Sync,
    ) -> Result<Exit, CliError> {
        let mut outputs = Groups::default();
        let summary = self.visit_recording(label, file_use, step, |name, (), recording| {
            let stderr = groups::generalize(&recording.stderr, &self.pattern, &name);
            outputs.add(Recording { stderr, ..recording }, name);
        });
        let text = self.describe(outputs, true);
        if !text.is_empty() {
            render::stderr(text.trim_end());
        }
        summary.finish_after(Ok(Exit::Ok), done)
    }

    /// Returns each output below the names of the tenants that have it.
    fn describe(&self, outputs: Groups<Recording>, json: bool) -> String {
        let (common, others) = outputs.most_common();
        let mut text = String::new();
        for (Recording { stdout, stderr }, names) in common {
            let output = stdout + &stderr;
            let output = match names.as_slice() {
                _ if output.is_empty() => continue,
                [name] => groups::specialize(&output, &self.pattern, name),
                _ => output,
            };
            text += &format!("{}:\n", escape_control(&abridged(&names)));
            text.extend(output.lines().map(|line| format!("  {line}\n")));
        }
        if !others.is_empty() {
            let flags = if json { "--tenant" } else { "--tenant or --json" };
            let (tenants, names) = (count(others.len() as u64, "tenant"), escape_control(&abridged(&others)));
            text += &format!("other output for {tenants} ({names}) is only shown with {flags}\n");
        }
        text
    }
}

/// Parses a JSON object or an array of objects, and adds the tenant to each.
fn tag_objects(output: &str, tenant: &TenantName) -> Vec<Value> {
    let mut objects = match serde_json::from_str(output) {
        Ok(Value::Array(objects)) => objects,
        other => Vec::from_iter(other),
    };
    for object in objects.iter_mut().filter_map(Value::as_object_mut) {
        object.insert("tenant".into(), (**tenant).into());
    }
    objects
}
