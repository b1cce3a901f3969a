//! Adapts the advice in messages about a database to the file of a tenant.

/// Adds `--tenant` to each command that `message` suggests, since the command would otherwise apply to all files.
pub fn for_tenant(message: &str, name: &str) -> String {
    let is_plain = !name.starts_with('-') && name.chars().all(|c| c.is_alphanumeric() || "._-@+".contains(c));
    let option =
        if is_plain { format!(" --tenant {name}") } else { format!(" --tenant='{}'", name.replace('\'', "'\\''")) };
    let mut parts = message.split("`outboxd ");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        text += "`outboxd ";
        match part.split_once('`') {
            // `maintenance` is named as the cause of an error, not as a remedy.
            Some((command, rest)) if command != "maintenance" && !command.contains("--tenant") => {
                text.extend([command, &option, "`", rest]);
            }
            _ => text += part,
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggested_commands_name_the_tenant() {
        let message = "closed for `outboxd maintenance`; run `outboxd db check` or `chmod`, then `outboxd db init`";
        let expected = "closed for `outboxd maintenance`; run `outboxd db check --tenant a` or `chmod`, then \
                        `outboxd db init --tenant a`";
        assert_eq!(for_tenant(message, "a"), expected);
        assert_eq!(for_tenant(expected, "a"), expected);
        assert_eq!(for_tenant("`outboxd status`", "o'neil & co"), "`outboxd status --tenant='o'\\''neil & co'`");
    }
}
