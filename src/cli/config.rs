//! `outboxd config`: check, show. They work offline and touch nothing but the file that they read.

use serde_json::{Value, json};

use crate::cli::{CliError, Exit, render};
use crate::config::{self, LoadOptions, Loaded};
use crate::telemetry::words::count;

/// `config check`: every problem, one a line as `file:line:column: message`, and 78; or the warnings and 0.
pub fn check(options: &LoadOptions) -> Result<Exit, CliError> {
    let Some(loaded) = load(options) else { return Ok(Exit::Config) };
    let warnings = match loaded.warnings.len() as u64 {
        0 => String::new(),
        number => format!(", {}", count(number, "warning")),
    };
    render::text(&format!("{}: ok{warnings}\n", loaded.file()))
}

/// `config show`: the effective values as TOML with their origin, or with `--json` as key, value, origin.
pub fn show(options: &LoadOptions, json: bool) -> Result<Exit, CliError> {
    let Some(loaded) = load(options) else { return Ok(Exit::Config) };
    if !json {
        return render::text(&listing_text(&loaded));
    }
    let shown = loaded.shown().into_iter();
    let rows = shown.map(|one| json!({"key": one.key, "value": json_value(&one.value), "origin": one.origin}));
    render::json(&rows.collect())
}

/// Loads as the daemon would; complains about problems and warnings on standard error.
fn load(options: &LoadOptions) -> Option<Loaded> {
    // bare lines, so that an editor can follow file:line:column
    let loaded = config::load(options).inspect_err(|problems| render::complain(&problems.to_string())).ok()?;
    for warning in &loaded.warnings {
        render::complain(&format!("{}: warning: {}", warning.place, warning.message));
    }
    Some(loaded)
}

/// A TOML file again, with the origin of each value as a comment.
fn listing_text(loaded: &Loaded) -> String {
    let mut text = format!("# {}\n# digest {}\n", loaded.file(), loaded.digest);
    let mut table = String::new();
    for shown in loaded.shown() {
        let (here, name) = shown.key.rsplit_once('.').unwrap_or(("", &shown.key));
        if here != table {
            // several inboxes are a list of tables
            let is_list = here.starts_with("inbox") && !loaded.config.more_inboxes.is_empty();
            text.push_str(&if is_list { "\n[[inbox]]\n".to_owned() } else { format!("\n[{here}]\n") });
            here.clone_into(&mut table);
        }
        text.push_str(&format!("{name} = {}  # {}\n", shown.value, shown.origin));
    }
    text
}

/// A value that was printed as TOML, as JSON.
fn json_value(toml_text: &str) -> Value {
    toml_text.parse::<toml::Value>().ok().and_then(|value| serde_json::to_value(value).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> (tempfile::TempDir, LoadOptions) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.toml");
        std::fs::write(&path, text).unwrap();
        (folder, LoadOptions { path: Some(path), ..LoadOptions::default() })
    }

    #[test]
    fn what_show_prints_is_a_file_that_means_the_same() {
        let (_folder, options) = file("[nats]\nuser = \"bob\"\npassword_file = \"pw\"\n[relay.backoff]\nfactor = 3\n");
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
            "only what is masked differs"
        );
    }

    #[test]
    fn values_keep_their_type_in_json() {
        assert_eq!(json_value("512"), serde_json::json!(512));
        assert_eq!(json_value("[\"a\", \"b\"]"), serde_json::json!(["a", "b"]));
        assert_eq!(json_value("\"2m\""), serde_json::json!("2m"));
    }
}
