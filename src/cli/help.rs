//! The layout of `outboxd --help`, which groups the commands by task. clap can list them only under one heading.

use clap::Subcommand;
use clap::builder::Styles;

use super::args::Command;

const GROUPS: [(&str, &[&str]); 8] = [
    ("Start", &["run", "service", "dev", "config", "db"]),
    ("Monitor", &["status", "doctor", "dashboard", "audit", "explain"]),
    ("Deliver", &["capture", "events", "webhook", "pause", "resume", "verify"]),
    ("Receive and copy", &["inbox", "copy"]),
    ("Operate", &["reload", "maintenance", "tenants", "erase", "token"]),
    ("Try it", &["demo", "bench"]),
    ("Example application", &["asset"]),
    ("This program", &["version", "completions", "man"]),
];

/// Returns the template for [`clap::Command::help_template`].
pub(super) fn template() -> String {
    let commands = Command::augment_subcommands(clap::Command::new("outboxd"));
    let styles = Styles::default();
    let header = styles.get_header();
    let literal = styles.get_literal();
    let width = commands.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (title, names) in GROUPS {
        text += &format!("\n{header}{title}:{header:#}\n");
        for name in names {
            let about = commands.find_subcommand(name).and_then(clap::Command::get_about).cloned().unwrap_or_default();
            text += &format!("  {literal}{name:<width$}{literal:#}  {about}\n");
        }
    }
    text + &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    #[test]
    fn every_command_is_in_one_group() {
        let command = Cli::command();
        let mut all = Vec::from_iter(command.get_subcommands().map(clap::Command::get_name));
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.iter().copied()));
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }

    #[test]
    fn global_options_follow_those_of_a_subcommand() {
        let help = Cli::command().try_get_matches_from(["outboxd", "inbox", "retry", "--help"]).unwrap_err();
        let help = help.to_string();
        let (own, global) = help.split_once("Global options:").unwrap();
        for option in ["--config", "--database", "--tenant"] {
            assert!(global.contains(option) && !own.contains(option), "{help}");
        }
        assert!(own.contains("--matching"), "{help}");
    }

    #[test]
    fn every_line_fits_in_100_columns() {
        let help = Cli::command().render_help().to_string();
        assert_eq!(help.lines().find(|line| line.len() > 100), None);
    }
}
