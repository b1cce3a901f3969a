//! The commands that messages suggest.
//!
//! A suggested command must run as printed, so it needs the `--config`, `--database` and `--tenant` that its reader
//! uses. The code that writes a message rarely knows them. It builds a [`Suggestion`] with [`suggest!`](crate::suggest),
//! and the options come from the [`Target`] that is in effect when the suggestion is formatted. A target is entered at
//! the edge, like a tracing span: by the command line, by the control server, and by the code that works on a tenant.

mod command;
pub mod shell;
pub mod spelling;
mod target;

use std::fmt;

pub use command::Command;
use command::Reach;
pub use target::{Target, Tenants};

/// Builds a [`Suggestion`] from a [`Command`] and its arguments, each of which is one word for the shell.
///
/// ```
/// let retry = outboxd_store::suggest!(EventsRetry, "--webhook", "our crm", "--all");
/// assert_eq!(retry.to_string(), "outboxd events retry --webhook 'our crm' --all");
/// ```
#[doc(hidden)]
#[macro_export]
macro_rules! suggest {
    ($command:ident $(, $argument:expr)* $(,)?) => {
        $crate::suggestion::Suggestion::new($crate::suggestion::Command::$command)$(.arg(&$argument))*
    };
}

/// A command for an operator to run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Suggestion {
    command: Command,
    arguments: Vec<String>,
}

impl Suggestion {
    pub fn new(command: Command) -> Self {
        Self { command, arguments: Vec::new() }
    }

    /// Appends an argument, which is quoted when the command is formatted.
    #[must_use]
    pub fn arg(mut self, argument: &(impl fmt::Display + ?Sized)) -> Self {
        self.arguments.push(argument.to_string());
        self
    }

    /// Appends several arguments.
    #[must_use]
    pub fn args(self, arguments: impl IntoIterator<Item = impl fmt::Display>) -> Self {
        arguments.into_iter().fold(self, |suggestion, argument| suggestion.arg(&argument))
    }

    /// Returns the command line for `target`.
    pub fn render(&self, target: &Target) -> String {
        let has = |option: &str| self.arguments.iter().any(|argument| argument == option);
        // The tenants share a webhook's endpoint, so this form of the command covers them all.
        let retries_at_webhook = self.command == Command::EventsRetry && has("--webhook") && has("--all");
        let reach = if retries_at_webhook { Reach::AnyFiles } else { self.command.reach() };
        let tenant = match (&target.tenants, reach) {
            (Tenants::None, _) | (_, Reach::Nothing | Reach::Daemon) | (Tenants::All, Reach::AnyFiles) => None,
            (Tenants::One(name), _) => Some(name.as_str()),
            (Tenants::Unknown, _) | (Tenants::All, Reach::OneFile) => Some(Target::PLACEHOLDER),
        };
        // What follows `--` belongs to another program.
        let own = self.arguments.iter().position(|argument| argument == "--").unwrap_or(self.arguments.len());
        let (own, foreign) = self.arguments.split_at(own);
        let is_missing = |option: &str| reach != Reach::Nothing && !own.iter().any(|argument| argument == option);
        let files = [("--config", &target.config), ("--database", &target.database)];

        let mut words = vec!["outboxd".to_owned(), self.command.name().to_owned()];
        if let Some(name) = tenant
            && is_missing("--tenant")
        {
            words.push(shell::option("--tenant", name));
        }
        words.extend(own.iter().map(|argument| shell::quote(argument)));
        for (option, path) in files.into_iter().filter(|(option, _)| is_missing(option)) {
            words.extend(path.as_deref().map(|path| shell::option(option, path)));
        }
        words.extend(foreign.iter().map(|argument| shell::quote(argument)));
        words.join(" ")
    }
}

impl fmt::Display for Suggestion {
    /// Formats the command line for the [current](Target::current) target.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.render(&Target::current()))
    }
}

impl From<Suggestion> for String {
    fn from(suggestion: Suggestion) -> Self {
        suggestion.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(tenants: Tenants) -> Target {
        Target { tenants, ..Target::default() }
    }

    #[test]
    fn files_come_last_but_before_another_program() {
        let target =
            Target { config: Some("my shop.toml".into()), database: Some("-a.db".into()), ..Target::default() };
        let files = "--config 'my shop.toml' --database=-a.db";
        assert_eq!(suggest!(EventsRetry, "--all").render(&target), format!("outboxd events retry --all {files}"));
        assert_eq!(suggest!(Maintenance, "--", "true").render(&target), format!("outboxd maintenance {files} -- true"));
        assert_eq!(suggest!(Explain, "all").render(&target), "outboxd explain all");
        let explicit = suggest!(DbInit, "--database", "b.db").render(&target);
        assert_eq!(explicit, "outboxd db init --database b.db --config 'my shop.toml'");
    }

    #[test]
    fn tenant_is_named_where_the_command_takes_one() {
        let one = with(Tenants::One("-it's".into()));
        assert_eq!(suggest!(DbInit).render(&one), r"outboxd db init --tenant='-it'\''s'");
        assert_eq!(suggest!(Reload).render(&one), "outboxd reload");
        assert_eq!(suggest!(Resume).render(&with(Tenants::All)), "outboxd resume");
        assert_eq!(suggest!(Audit).render(&with(Tenants::All)), "outboxd audit --tenant NAME");
    }

    #[test]
    fn message_about_an_unknown_tenant_does_not_suggest_acting_on_all() {
        assert_eq!(suggest!(Resume).render(&with(Tenants::Unknown)), "outboxd resume --tenant NAME");
    }

    #[test]
    fn innermost_target_applies_until_its_scope_ends() {
        let resume = || suggest!(Resume).to_string();
        let lines = Target::for_tenant("a").enter(|| [Target::for_tenant("b").enter(resume), resume()]);
        assert_eq!(lines, ["outboxd resume --tenant b", "outboxd resume --tenant a"]);
        assert_eq!(resume(), "outboxd resume");
    }
}
