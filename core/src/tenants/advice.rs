//! Adds `--tenant` to the commands that messages suggest.
//!
//! Most messages are written for a single database, by code that knows nothing of tenants. Without the option, a
//! command that they suggest would be refused, or would act on every tenant.

/// The commands that cover all tenants unless `--tenant` is given.
pub const FOR_ALL_TENANTS: &[&str] = &[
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
    "maintenance",
    "pause",
    "resume",
    "status",
    "verify",
];

/// The commands that need `--tenant`.
pub const FOR_ONE_TENANT: &[&str] = &[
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
    "webhook remove",
];

/// Adds the tenant to each command in `message` that names no database.
pub fn for_tenant(message: &str, name: &str) -> String {
    insert(message, &[FOR_ONE_TENANT, FOR_ALL_TENANTS].concat(), &option(name))
}

/// Adds a placeholder to the commands that need a tenant, in a message that concerns several.
pub fn for_any_tenant(message: &str) -> String {
    insert(message, FOR_ONE_TENANT, &option("NAME"))
}

/// Returns `--tenant NAME` as it is typed in a shell.
pub fn option(name: &str) -> String {
    // A separate word that starts with a hyphen would be read as an option.
    let separator = if name.starts_with('-') { '=' } else { ' ' };
    if name.chars().all(|c| c.is_alphanumeric() || "._-@+".contains(c)) {
        return format!("--tenant{separator}{name}");
    }
    format!("--tenant{separator}'{}'", name.replace('\'', r"'\''"))
}

/// Inserts `option` after the name of each of these commands.
fn insert(message: &str, commands: &[&str], option: &str) -> String {
    const PROGRAM: &str = "outboxd ";
    let (mut completed, mut copied) = (String::new(), 0);
    for (at, _) in message.match_indices(PROGRAM) {
        let (before, rest) = (&message[..at], &message[at + PROGRAM.len()..]);
        let line = rest.split(['`', '\n']).next().unwrap_or_default();
        let is_match = |command: &&&str| {
            line.strip_prefix(**command).is_some_and(|tail| !tail.starts_with(|c: char| c.is_alphanumeric()))
        };
        // Without arguments, `maintenance` is named as the cause of an error, not as a remedy.
        let is_advice = (before.is_empty() || before.ends_with('`') || before.ends_with(": ")) && line != "maintenance";
        let names_database = line.contains("--tenant") || line.contains("--database");
        if let Some(command) = commands.iter().find(is_match).filter(|_| is_advice && !names_database) {
            let end = at + PROGRAM.len() + command.len();
            completed.extend([&message[copied..end], " ", option]);
            copied = end;
        }
    }
    completed + &message[copied..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_commands_get_the_tenant_once() {
        let message = "closed for `outboxd maintenance`; run `outboxd events retry ID`, `chmod` or `outboxd reload`";
        let expected = message.replace("retry", "retry --tenant a");
        assert_eq!(for_tenant(message, "a"), expected);
        assert_eq!(for_tenant(&expected, "other"), expected);
        assert_eq!(for_tenant("outboxd db init", "-it's"), r"outboxd db init --tenant='-it'\''s'");
        assert_eq!(for_tenant("the outboxd status page", "a"), "the outboxd status page");
    }

    #[test]
    fn without_a_tenant_only_commands_that_need_one_change() {
        assert_eq!(
            for_any_tenant("run `outboxd resume`; `outboxd audit` shows who paused it"),
            "run `outboxd resume`; `outboxd audit --tenant NAME` shows who paused it"
        );
    }
}
