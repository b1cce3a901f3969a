//! Adds `--tenant` to the commands that messages suggest.
//!
//! Most messages are written for a single database, by code that knows nothing of tenants. Without the flag, a command
//! that they suggest would be refused, or would act on every tenant.

use std::sync::OnceLock;

use crate::control::status::shell_quote;

/// The commands that cover all tenants unless `--tenant` is given.
const FOR_ALL_TENANTS: &[&str] = &[
    "capture add",
    "capture backfill",
    "capture list",
    "capture refresh",
    "capture remove",
    "db check",
    "db init",
    "db migrate",
    "db prune",
    "doctor",
    "events list",
    "pause",
    "resume",
    "status",
    "verify",
];

/// The commands that need `--tenant`.
const FOR_ONE_TENANT: &[&str] = &[
    "audit",
    "db backup",
    "db new-source",
    "db restore",
    "db uninstall",
    "events discard",
    "events replay",
    "events retry",
    "events show",
    "events tail",
    "maintenance",
    "webhook remove",
];

/// The tenant that this process addresses, or `None` for all of them. Not set if there are no tenants.
static ADDRESSED: OnceLock<Option<String>> = OnceLock::new();

/// Records which tenant the command line addresses.
pub(super) fn address(tenant: Option<&str>) {
    ADDRESSED.get_or_init(|| tenant.map(str::to_owned));
}

/// Applies [`for_tenant`] with the tenant that the command line addresses.
pub(super) fn complete(text: &str) -> String {
    ADDRESSED.get().map_or_else(|| text.to_owned(), |tenant| for_tenant(text, tenant.as_deref()))
}

/// Adds the tenant to each command in `text` that names no database. Without a tenant, the commands that need one get
/// a placeholder.
pub(super) fn for_tenant(text: &str, tenant: Option<&str>) -> String {
    const PROGRAM: &str = "outboxd ";
    let commands = || FOR_ONE_TENANT.iter().chain(FOR_ALL_TENANTS.iter().filter(|_| tenant.is_some()));
    let (mut completed, mut copied) = (String::new(), 0);
    for (at, _) in text.match_indices(PROGRAM) {
        let (before, rest) = (&text[..at], &text[at + PROGRAM.len()..]);
        let line = rest.split(['`', '\n']).next().unwrap_or_default();
        let is_match = |command: &&&str| {
            line.strip_prefix(**command).is_some_and(|tail| !tail.starts_with(|c: char| c.is_alphanumeric()))
        };
        let is_command = before.is_empty() || before.ends_with('`') || before.ends_with(": ");
        let names_database = line.contains("--tenant") || line.contains("--database");
        if let Some(command) = commands().find(is_match).filter(|_| is_command && !names_database) {
            let end = at + PROGRAM.len() + command.len();
            completed += &format!("{} {}", &text[copied..end], flag(tenant.unwrap_or("NAME")));
            copied = end;
        }
    }
    completed + &text[copied..]
}

/// Returns `--tenant NAME` as it is typed in a shell.
pub(super) fn flag(tenant: &str) -> String {
    format!("--tenant{}{}", if tenant.starts_with('-') { '=' } else { ' ' }, shell_quote(tenant))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn suggested_commands_get_the_tenant_once() {
        let text = "see `outboxd events list --status failed`, then run `outboxd events retry ID` or `outboxd reload`";
        let completed = for_tenant(text, Some("acme"));
        assert_eq!(
            completed,
            "see `outboxd events list --tenant acme --status failed`, then run `outboxd events retry --tenant acme \
             ID` or `outboxd reload`"
        );
        assert_eq!(for_tenant(&completed, Some("other")), completed);
        assert_eq!(for_tenant("outboxd db init", Some("-it's")), r"outboxd db init --tenant='-it'\''s'");
        assert_eq!(for_tenant("the outboxd status page", Some("acme")), "the outboxd status page");
    }

    #[test]
    fn without_a_tenant_only_commands_that_need_one_change() {
        assert_eq!(
            for_tenant("run `outboxd resume`; `outboxd audit` shows who paused it", None),
            "run `outboxd resume`; `outboxd audit --tenant NAME` shows who paused it"
        );
    }

    #[test]
    fn listed_commands_exist() {
        let root = crate::cli::Cli::command();
        for command in FOR_ALL_TENANTS.iter().chain(FOR_ONE_TENANT) {
            assert!(
                command.split(' ').try_fold(&root, |parent, name| parent.find_subcommand(name)).is_some(),
                "{command}"
            );
        }
    }
}
