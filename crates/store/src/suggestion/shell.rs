//! Quotes words for a POSIX shell.

/// Returns `word` as it is typed, with quotes only if it needs them.
///
/// Control characters are escaped, so that a name cannot manipulate the terminal on which the command is shown.
pub fn quote(word: &str) -> String {
    if !word.is_empty() && word.chars().all(|c| c.is_alphanumeric() || "/._-+,:@=%".contains(c)) {
        return word.to_owned();
    }
    if !word.contains(char::is_control) {
        return format!("'{}'", word.replace('\'', r"'\''"));
    }
    let escape = |c: char| match c {
        '\'' | '\\' => format!("\\{c}"),
        c if c.is_control() => c.to_string().bytes().map(|byte| format!("\\{byte:03o}")).collect(),
        c => c.to_string(),
    };
    format!("$'{}'", word.chars().map(escape).collect::<String>())
}

/// Returns an option with its value, such as `--tenant acme`.
pub fn option(name: &str, value: &str) -> String {
    // A separate word that starts with a hyphen would be read as another option.
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("{name}{separator}{}", quote(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_reads_back_the_word() {
        for word in ["plain/a.db", "", "it's $HOME `id`", "t/{tenant}.db", "~", "a\n'\\\u{1b}[2J\u{9b}ü"] {
            let quoted = quote(word);
            assert!(!quoted.contains(char::is_control), "{quoted}");
            let script = format!("printf %s {quoted}");
            let output = std::process::Command::new("bash").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), word);
        }
        assert_eq!(quote("pin,otp"), "pin,otp");
    }
}
