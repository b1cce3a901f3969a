//! The commands that remove what `dev` has added, ready to paste into a shell.

use std::path::Path;

use crate::cli::render::escape_control;
use outboxd_core::maintenance::dev::Additions;

pub(super) fn instructions(database: &Path, directory: &Path, additions: &Additions) -> String {
    let file = shell_path(database);
    let mut commands = Vec::new();
    if additions.tables {
        commands.push(format!("outboxd db uninstall --database {file} --yes"));
    } else {
        // `webhook remove` needs a configuration that shows that the webhook is no longer in use.
        let kinds =
            [("capture remove", &additions.captures), ("webhook remove --config /dev/null", &additions.webhooks)];
        for (command, names) in kinds {
            let remove = |name: &String| format!("outboxd {command} --database {file} {}", shell_word(name));
            commands.extend(names.iter().map(remove));
        }
    }
    if additions.wal_mode {
        commands.push(format!("sqlite3 {file} 'PRAGMA journal_mode = DELETE'"));
    }
    commands.push(format!("rm -r {}", shell_path(directory)));
    let heading = "to undo what dev has added, stop it and run:\n".to_owned();
    commands.iter().fold(heading, |text, command| text + "  " + command + "\n")
}

/// Quotes a path, relative to the current directory if it is below it.
pub(super) fn shell_path(path: &Path) -> String {
    let relative = std::env::current_dir().ok().and_then(|here| path.strip_prefix(here).ok());
    let text = relative.filter(|path| !path.as_os_str().is_empty()).unwrap_or(path).to_string_lossy();
    if text.starts_with('-') { shell_word(&format!("./{text}")) } else { shell_word(&text) }
}

fn shell_word(text: &str) -> String {
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        return text.to_owned();
    }
    format!("'{}'", escape_control(text).replace('\'', r"'\''"))
}
