//! The commands that remove what `dev` has added, ready to paste into a shell.

use std::path::Path;

use outboxd_admin::dev::Additions;
use outboxd_store::suggest;
use outboxd_store::suggestion::shell;

pub(super) fn instructions(database: &Path, directory: &Path, additions: &Additions) -> String {
    let file = relative(database);
    let mut commands = Vec::new();
    if additions.tables {
        commands.push(suggest!(DbUninstall, "--database", file, "--yes").to_string());
    } else {
        let remove_capture = |name| suggest!(CaptureRemove, "--database", file, name).to_string();
        commands.extend(additions.captures.iter().map(remove_capture));
        // `webhook remove` needs a configuration that shows that the webhook is no longer in use.
        let remove_webhook =
            |name| suggest!(WebhookRemove, "--config", "/dev/null", "--database", file, name).to_string();
        commands.extend(additions.webhooks.iter().map(remove_webhook));
    }
    if additions.wal_mode {
        commands.push(format!("sqlite3 {} 'PRAGMA journal_mode = DELETE'", shell_path(database)));
    }
    commands.push(format!("rm -r {}", shell_path(directory)));
    let heading = "to undo what dev has added, stop it and run:\n".to_owned();
    commands.iter().fold(heading, |text, command| text + "  " + command + "\n")
}

/// Quotes a [`relative`] path.
pub(super) fn shell_path(path: &Path) -> String {
    shell::quote(&relative(path))
}

/// Returns a path as an argument, relative to the current directory if it is below it.
pub(super) fn relative(path: &Path) -> String {
    let relative = std::env::current_dir().ok().and_then(|here| path.strip_prefix(here).ok());
    let text = relative.filter(|path| !path.as_os_str().is_empty()).unwrap_or(path).to_string_lossy();
    if text.starts_with('-') { format!("./{text}") } else { text.into_owned() }
}
