//! What the keys and values of a file show without being interpreted: whom it is meant for, and whether it has changed.

use toml::de::{DeTable, DeValue};

use crate::config::keys::{self, KEYS};
use outboxd_event::fnv1a;
use outboxd_store::suggestion::spelling::nearest;

/// The tables that few other programs have. Names such as `database` and `log` prove nothing.
const DISTINCTIVE_TABLES: [&str; 7] = ["nats", "relay", "stream", "webhook", "inbox", "retention", "tenants"];

/// Whom a file is meant for, judging by its keys. A misspelled key counts as outboxd's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Author {
    Outboxd,
    /// The file has keys of both kinds.
    Unclear,
    OtherProgram,
}

pub(super) fn author(text: &str) -> Author {
    let values = flatten(text);
    let is_ours = |path: &str| {
        let (table, name) = path.rsplit_once('.').unwrap_or(("", path));
        // Whole paths would be similar merely because they share a long table name.
        let is_similar = |known: &str| {
            let (known_table, known_name) = known.rsplit_once('.').unwrap_or(("", known));
            nearest(name, [known_name]).is_some() && nearest(table, [known_table]).is_some()
        };
        KEYS.iter().map(|key| key.path).chain(keys::IGNORED_KEYS).chain(keys::tables()).any(is_similar)
    };
    let is_distinctive = |path: &str| nearest(path.split('.').next().unwrap_or(path), DISTINCTIVE_TABLES).is_some();
    let foreign = values.iter().filter(|(path, _)| !is_ours(path) && !is_distinctive(path)).count();
    if values.iter().all(|(path, _)| is_ours(path)) {
        Author::Outboxd
    } else if 2 * foreign <= values.len() || values.iter().any(|(path, _)| is_ours(path) && is_distinctive(path)) {
        Author::Unclear
    } else {
        Author::OtherProgram
    }
}

/// Returns a hash of the file's keys and values as 16 hex digits. Comments and the order of keys do not affect it.
pub(super) fn digest(text: &str) -> String {
    let lines: String = flatten(text).iter().map(|(path, value)| format!("{path} = {value}\n")).collect();
    format!("{:016x}", fnv1a(lines.bytes()))
}

/// Returns the dotted path and the text of every value that can be read.
fn flatten(text: &str) -> Vec<(String, &str)> {
    fn visit<'a>(path: &str, value: &toml::Spanned<DeValue<'_>>, text: &'a str, found: &mut Vec<(String, &'a str)>) {
        match value.get_ref() {
            DeValue::Table(table) => visit_table(path, table, text, found),
            DeValue::Array(items) if !items.is_empty() => items.iter().for_each(|item| visit(path, item, text, found)),
            _ => found.push((path.to_owned(), text.get(value.span()).unwrap_or_default())),
        }
    }

    fn visit_table<'a>(prefix: &str, table: &DeTable<'_>, text: &'a str, found: &mut Vec<(String, &'a str)>) {
        let mut entries = Vec::from_iter(table.iter());
        entries.sort_by(|(a, _), (b, _)| a.get_ref().cmp(b.get_ref()));
        for (name, value) in entries {
            let separator = if prefix.is_empty() { "" } else { "." };
            visit(&format!("{prefix}{separator}{}", name.get_ref()), value, text, found);
        }
    }

    let mut found = Vec::new();
    visit_table("", DeTable::parse_recoverable(text).0.get_ref(), text, &mut found);
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_foreign_only_if_most_of_its_keys_are() {
        for (text, expected) in [
            ("title = 'Shop'\n[server]\nport = 3000", Author::OtherProgram),
            ("[database]\nurl = 'x'\npool = 5\n[log]\nlevel = 'info'", Author::OtherProgram),
            ("title = 'Shop'\ntheme = 'dark'\n[nats]\nhostname = 'x'", Author::OtherProgram),
            ("title = 'Shop'\ntheme = 'dark'\n[relay]\nbatch = 3", Author::Unclear),
            ("[relay]\nspeed = 3", Author::Unclear),
            ("[database]\npath = 'a.db'\n[server]\nport = 3000", Author::Unclear),
            ("[realy]\nbatchh = 3", Author::Outboxd),
            ("[databse]\npath = 'a.db'", Author::Outboxd),
            ("[relay", Author::Outboxd),
            ("", Author::Outboxd),
        ] {
            assert_eq!(author(text), expected, "{text}");
        }
    }

    #[test]
    fn digest_depends_only_on_keys_and_values() {
        let original = digest("[relay]\nbatch = 3\nlease = '5s'");
        assert_eq!(digest("# tuned\n[relay]\nlease = '5s'\n\nbatch   = 3"), original);
        assert_ne!(digest("[relay]\nbatch = 4\nlease = '5s'"), original);
    }
}
