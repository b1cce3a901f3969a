//! `outboxd config check` and `config show`. Neither opens the database or contacts the daemon.

use serde_json::{Value, json};

use crate::cli::{CliError, Exit, render};
use crate::config::{self, LoadOptions, LoadedConfig};
use crate::telemetry::humanize::count;

/// Runs `config check`. Prints each problem as `file:line:column: message` and exits with 78 if there are errors.
pub fn check(options: &LoadOptions) -> Result<Exit, CliError> {
    let Some(loaded) = load(options) else { return Ok(Exit::Config) };
    let warnings = match loaded.warnings.len() as u64 {
        0 => String::new(),
        number => format!(", {}", count(number, "warning")),
    };
    render::text(&format!("{}: ok{warnings}\n", loaded.display_path()))
}

/// Runs `config show`, which prints the effective values and their origins as TOML or JSON.
pub fn show(options: &LoadOptions, json: bool) -> Result<Exit, CliError> {
    let Some(loaded) = load(options) else { return Ok(Exit::Config) };
    if !json {
        return render::text(&listing_text(&loaded));
    }
    let shown = loaded.effective_values().into_iter();
    let rows = shown.map(|entry| json!({"key": entry.key, "value": json_value(&entry.value), "origin": entry.origin}));
    render::json(&rows.collect())
}

/// Loads the configuration as the daemon would, and prints errors and warnings to standard error.
fn load(options: &LoadOptions) -> Option<LoadedConfig> {
    // The lines have no prefix, so that editors can parse `file:line:column`.
    let loaded = config::load(options).inspect_err(|problems| render::stderr(&problems.to_string())).ok()?;
    for warning in &loaded.warnings {
        render::stderr(&format!("{}: warning: {}", warning.location, warning.message));
    }
    Some(loaded)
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
        let (text, path) = (listing_text(&loaded), loaded.path.clone());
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
