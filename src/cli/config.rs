//! `outboxd config check` and `config show`. Neither contacts the daemon, and only a declared query needs a database.

use serde::{Serialize, Serializer};
use serde_json::Value;

use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit, capture, context};
use crate::config::{self, EffectiveValue, LoadOptions, LoadedConfig, Location, Problem};
use crate::telemetry::humanize::count;
use outboxd_core::sqlite::error::chain;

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
        Ok(loaded) => check_queries(&loaded),
        Err(problems) => ConfigCheck { valid: false, path: None, errors: remarks(&problems.0), warnings: Vec::new() },
    }
}

/// Completes the check of a configuration that has loaded.
fn check_queries(loaded: &LoadedConfig) -> ConfigCheck {
    let remark = |key: &str, message: String| {
        let location = loaded.origins.get(key).cloned().unwrap_or(Location::Unknown);
        Remark { location: location.to_string(), message }
    };
    let mut errors = Vec::new();
    let mut warnings = remarks(&loaded.warnings);
    match capture::queries::refusals(&loaded.config) {
        Ok(refusals) => {
            for refusal in refusals {
                errors.push(remark(&format!("capture.query[{}].sql", refusal.aggregate_type), refusal.to_string()));
            }
        }
        Err(error) => {
            warnings.push(remark("capture.database", format!("the queries were not checked: {}", chain(&error))))
        }
    }
    let valid = errors.is_empty();
    ConfigCheck { valid, path: valid.then(|| loaded.display_path()), errors, warnings }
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
    fn values_keep_their_type_in_json() {
        assert_eq!(json_value("512"), serde_json::json!(512));
        assert_eq!(json_value("[\"a\", \"b\"]"), serde_json::json!(["a", "b"]));
        assert_eq!(json_value("\"2m\""), serde_json::json!("2m"));
    }
}
