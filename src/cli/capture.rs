//! `outboxd capture`: which business tables are captured. The list reads the file; a change goes through the daemon where
//! one runs.

pub mod backfill;
mod verbs;

use std::path::Path;

use serde_json::Value;

use crate::admin::protocol::Request;
use crate::cli::context::Context;
use crate::cli::render::{self, Listing, visible};
use crate::cli::verbs::Change;
use crate::cli::{CliError, Exit, control, db};
use backfill::Tables;
use outboxd_core::capture;
use outboxd_core::sqlite::direct;
pub(super) use verbs::CaptureVerb;

pub(super) fn dispatch(context: &Context, verb: CaptureVerb) -> Result<Exit, CliError> {
    match verb {
        CaptureVerb::Add { table, options, change: Change { dry_run, json } } => {
            let request = Request::CaptureAdd { definition: options.definition(table), dry_run, skip_refused: false };
            change(context, &request, dry_run, json.json)
        }
        CaptureVerb::List { json } => list(context.database(), json.json),
        CaptureVerb::Refresh { tables, json } => change(context, &Request::CaptureRefresh { tables }, false, json.json),
        CaptureVerb::Backfill { table, all, missed: _, kind, change: Change { dry_run, json } } => match table {
            Some(table) => backfill::one(context, &table, kind, dry_run, json.json),
            None => backfill::many(context, if all { Tables::All } else { Tables::Missed }, kind, dry_run, json.json),
        },
        CaptureVerb::Remove { table, forget_versions, change: Change { dry_run, json } } => {
            change(context, &Request::CaptureRemove { table, forget_versions, dry_run }, dry_run, json.json)
        }
    }
}

/// `capture list`: exit 0, also where something drifted.
pub fn list(database: &Path, as_json: bool) -> Result<Exit, CliError> {
    let columns = ["table", "type", "key", "image", "exclude", "inbound", "state", "detail"];
    render::list(&Listing::of(&columns, &direct::read(database, capture::list)?), as_json)
}

/// `capture add`, `refresh`, `remove`; a dry run of `add` prints the triggers as a script.
pub fn change(context: &Context, request: &Request, dry_run: bool, as_json: bool) -> Result<Exit, CliError> {
    let (exit, result) = control::change(context, request)?;
    if as_json {
        render::json(&result)?;
    } else {
        let mut text = text(&result, dry_run);
        if matches!(request, Request::CaptureAdd { .. }) && !dry_run {
            text.push_str(&db::migration_tools(context.database())?);
        }
        render::text(&text)?;
    }
    Ok(exit)
}

fn text(result: &Value, dry_run: bool) -> String {
    let mut text = String::new();
    for done in result.as_array().into_iter().flatten() {
        let field = |name: &str| visible(done[name].as_str().unwrap_or_default());
        let scripts: Vec<&str> = done["sql"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        // a script stays one that can be played
        let mark = if scripts.is_empty() { "" } else { "-- " };
        let would = if dry_run { "would be " } else { "" };
        text.push_str(&match &*field("state") {
            // the table itself stays
            "removed" => format!("{}: capture {would}removed", field("table")),
            state => format!("{mark}{}: {would}{state} as {}", field("table"), field("type")),
        });
        if done["detail"].as_str().is_some_and(|detail| !detail.is_empty()) {
            text.push_str(&format!("; {}", field("detail")));
        }
        text.push('\n');
        for script in scripts {
            text.push_str(&format!("{script};\n"));
        }
    }
    if text.is_empty() { "nothing is captured\n".into() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn what_was_done_is_one_line_and_a_dry_run_a_script() {
        let done = json!([{"table": "orders", "type": "order", "state": "captured", "detail": ""}]);
        assert_eq!(text(&done, false), "orders: captured as order\n");
        let dry =
            json!([{"table": "o", "type": "o", "state": "captured", "detail": "why", "sql": ["CREATE TRIGGER x"]}]);
        assert_eq!(text(&dry, true), "-- o: would be captured as o; why\nCREATE TRIGGER x;\n");
        assert_eq!(text(&json!([]), false), "nothing is captured\n");
    }
}
