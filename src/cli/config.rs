//! `outboxd config check` and `config show`. Neither contacts the daemon. `config check` reads a database only to
//! check a query or the SQL of a handler.

use std::path::Path;

use rusqlite::Connection;
use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit, capture, context};
use crate::config::{self, Apply, EffectiveValue, LoadOptions, LoadedConfig, Location, Problem};
use crate::telemetry::humanize::count;
use outboxd_admin::maintenance::lock;
use outboxd_inbox::handlers::sql;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::separate_wal;

/// The result of `config check`. The exit code is 78 if there are errors.
#[derive(Serialize)]
pub(super) struct ConfigCheck {
    valid: bool,
    /// `None` if the configuration is invalid.
    path: Option<String>,
    errors: Vec<Remark>,
    warnings: Vec<Remark>,
}

#[derive(Serialize)]
struct Remark {
    location: String,
    message: String,
}

fn remarks(problems: &[Problem]) -> Vec<Remark> {
    let remark =
        |problem: &Problem| Remark { location: problem.location.to_string(), message: problem.message.clone() };
    problems.iter().map(remark).collect()
}

/// The lines have no prefix, so that editors can parse `file:line:column`.
fn note_warnings(warnings: &[Remark], out: &mut Output) {
    out.notes(warnings.iter().map(|Remark { location, message }| format!("{location}: warning: {message}")));
}

/// Runs `config check`, which loads the configuration as the daemon would.
pub(super) fn check(options: &LoadOptions) -> ConfigCheck {
    match config::load(options) {
        Ok(loaded) => check_loaded(&loaded),
        Err(problems) => ConfigCheck { valid: false, path: None, errors: remarks(&problems.0), warnings: Vec::new() },
    }
}

/// Completes the check of a configuration that has loaded.
fn check_loaded(loaded: &LoadedConfig) -> ConfigCheck {
    let errors = remarks(&loaded.inbox_errors);
    let mut check = ConfigCheck { valid: true, path: None, errors, warnings: remarks(&loaded.warnings) };
    if let Err(error) = check.add_queries(loaded) {
        let message = format!("the queries were not checked: {}", chain(&error));
        check.warnings.push(Remark::at(loaded, "capture.database", message));
    }
    check.add_handlers(loaded);
    check.valid = check.errors.is_empty();
    check.path = check.valid.then(|| loaded.display_path());
    check
}

impl Remark {
    /// Returns a remark at the place where `key` is set.
    fn at(loaded: &LoadedConfig, key: &str, message: String) -> Self {
        let location = loaded.origins.get(key).cloned().unwrap_or(Location::Unknown);
        Self { location: location.to_string(), message }
    }
}

impl ConfigCheck {
    /// Writes the warnings, for a command that goes on after the check.
    pub(super) fn note_warnings(&self, out: &mut Output) {
        note_warnings(&self.warnings, out);
    }

    /// Adds an error for a query that the daemon would refuse, and a warning for an expensive query.
    fn add_queries(&mut self, loaded: &LoadedConfig) -> Result<(), StoreError> {
        let remark = |query: &str, message| Remark::at(loaded, &format!("capture.query[{query}].sql"), message);
        let check = capture::queries::check(&loaded.config)?;
        for refusal in &check.refusals {
            self.errors.push(remark(&refusal.aggregate_type, refusal.to_string()));
        }
        for warning in check.measure()? {
            self.warnings.push(remark(&warning.aggregate_type, warning.to_string()));
        }
        Ok(())
    }

    /// Adds an error for SQL with which the daemon refuses to start, and a warning for what the database still lacks.
    fn add_handlers(&mut self, loaded: &LoadedConfig) {
        let config = &loaded.config;
        let mut handlers = config.inboxes().flat_map(|inbox| &inbox.handler);
        if !handlers.any(|handler| handler.apply == Apply::Sql) {
            return;
        }
        let inboxes = config.inbox_settings(&config.source);
        let problems = match open_database(&config.database.path) {
            Ok(conn) => sql::check_inboxes(&conn, &inboxes),
            Err(error) => {
                let message = format!("the handlers were not checked against the tables: {}", chain(&error));
                self.warnings.push(Remark::at(loaded, "database.path", message));
                sql::check_without_database(&inboxes).unwrap_or_default()
            }
        };
        for found in problems {
            let location = loaded.display_path();
            if found.problem.is_transient() {
                let message = format!(
                    "{found}; until a migration or a correction solves this, the handler's events wait and a reload is \
                     rejected"
                );
                self.warnings.push(Remark { location, message });
            } else {
                self.errors.push(Remark { location, message: found.to_string() });
            }
        }
    }
}

/// Opens the database, unless that could disturb a maintenance or a program with a separate WAL.
pub(super) fn open_database(path: &Path) -> Result<Connection, StoreError> {
    lock::check(path)?;
    separate_wal::diagnose(path)?;
    direct::open(path)
}

impl Report for ConfigCheck {
    fn text(&self, out: &mut Output) {
        out.notes(self.errors.iter().map(|Remark { location, message }| format!("{location}: {message}")));
        note_warnings(&self.warnings, out);
        let warnings = match self.warnings.len() as u64 {
            0 => String::new(),
            number => format!(", {}", count(number, "warning")),
        };
        out.lines(self.path.iter().map(|path| format!("{path}: ok{warnings}")));
    }

    fn exit(&self) -> Exit {
        if self.valid { Exit::Ok } else { Exit::Config }
    }
}

/// The effective values and their origins. The text is TOML.
pub(super) struct ShownConfig(LoadedConfig);

/// Runs `config show`.
pub(super) fn show(options: &LoadOptions) -> Result<ShownConfig, CliError> {
    config::load(options).map(ShownConfig).map_err(|problems| context::report_problems(&problems))
}

impl Serialize for ShownConfig {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Entry {
            key: String,
            value: Value,
            origin: String,
        }
        let entry = |EffectiveValue { key, value, origin }| Entry { key, value: json_value(&value), origin };
        serializer.collect_seq(self.0.effective_values().into_iter().map(entry))
    }
}

impl Report for ShownConfig {
    fn text(&self, out: &mut Output) {
        self.json_notes(out);
        out.text(listing_text(&self.0));
    }

    fn json_notes(&self, out: &mut Output) {
        note_warnings(&remarks(&self.0.warnings), out);
    }
}

/// Formats the configuration as TOML, with each value's origin as a comment.
fn listing_text(loaded: &LoadedConfig) -> String {
    format!("# {}\n# digest {}\n{}", loaded.display_path(), loaded.digest, loaded.to_toml())
}

/// Converts a value from TOML text to JSON.
fn json_value(toml_text: &str) -> Value {
    toml_text.parse::<toml::Value>().ok().and_then(|value| serde_json::to_value(value).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> (tempfile::TempDir, LoadOptions) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        std::fs::write(&path, text).unwrap();
        (dir, LoadOptions { path: Some(path), ..LoadOptions::default() })
    }

    #[test]
    fn show_output_parses_to_the_same_configuration() {
        let (_dir, options) = file("[nats]\nuser = \"bob\"\npassword_file = \"pw\"\n[relay.backoff]\nfactor = 3\n");
        let loaded = config::load(&options).unwrap();
        let text = listing_text(&loaded);
        let path = loaded.path.clone();
        assert!(text.contains(&format!("factor = 3.0  # {}:5:10\n", path.display())), "{text}");
        assert!(text.contains("batch = 512  # default\n"), "{text}");
        assert!(text.contains("user = \"***\"") && !text.contains("bob"), "{text}");
        let again = config::parse(&path, &text, &[]).unwrap();
        let plan = config::diff(&loaded.config, &again.config);
        assert_eq!(
            plan.changed.iter().map(|c| c.key.as_str()).collect::<Vec<_>>(),
            ["nats.user"],
            "only the masked value differs"
        );
    }

    #[test]
    fn handler_that_stops_the_daemon_is_an_error_and_a_missing_table_or_database_is_a_warning() {
        // The numbers of errors and warnings, without and with the database.
        for (sql, expected) in [
            ("DELETE FROM assets WHERE asset_id = :aggregate_id", [(0, 1), (0, 0)]),
            ("DELETE FROM stock", [(0, 1), (0, 1)]),
            ("BEGIN; DELETE FROM assets; COMMIT", [(2, 1), (2, 0)]),
            ("DELETE assets", [(1, 1), (1, 0)]),
            ("DELETE FROM processed_events", [(1, 1), (1, 0)]),
            ("DELETE FROM assets WHERE asset_id = :id", [(0, 1), (1, 0)]),
        ] {
            let handler = format!("[[inbox.handler]]\nevent_type = '*'\napply = 'sql'\nsql = '{sql}'");
            let (dir, options) = file(&format!("database.path = 'app.db'\n[inbox]\nenabled = true\n{handler}"));
            let before = check(&options);
            assert!(!dir.path().join("app.db").exists());
            outboxd_setup::init(&dir.path().join("app.db"), "test", true).unwrap();
            let counts = [before, check(&options)].map(|check| (check.errors.len(), check.warnings.len()));
            assert_eq!(counts, expected, "{sql}");
        }
    }

    #[test]
    fn values_keep_their_type_in_json() {
        assert_eq!(json_value("512"), serde_json::json!(512));
        assert_eq!(json_value("[\"a\", \"b\"]"), serde_json::json!(["a", "b"]));
        assert_eq!(json_value("\"2m\""), serde_json::json!("2m"));
    }
}
