//! The syntax of unit files and of the files in `EnvironmentFile=`, as systemd.syntax(7) and systemd.exec(5) define it.
//!
//! Neither is the syntax of a shell or of a dotenv library. For example, an environment file expands no variables, and
//! its unquoted values may contain spaces and `#`.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

/// Environment variables by name.
pub(super) type Variables = BTreeMap<String, String>;

/// Returns the keys and values in the `[Service]` sections of a unit file or a drop-in.
pub(super) fn service_settings(text: &str) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    let mut is_service = false;
    for line in logical_lines(text) {
        if line.starts_with('[') {
            is_service = line == "[Service]";
        } else if let Some((key, value)) = line.split_once('=')
            && is_service
        {
            settings.push((key.trim().to_owned(), value.trim().to_owned()));
        }
    }
    settings
}

/// Removes the comments, and joins each line that ends with a backslash to the next one.
fn logical_lines(text: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut current = String::new();
    let text = text.trim_start_matches('\u{feff}');
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        current += line;
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        if backslashes % 2 == 1 {
            current.pop();
            current.push(' ');
        } else {
            lines.push(std::mem::take(&mut current).trim().to_owned());
        }
    }
    lines.push(current.trim().to_owned());
    lines
}

/// Splits a value into words, and removes the quotes and escapes.
pub(super) fn words(value: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word: Option<Vec<u8>> = None;
    let mut quote = None;
    let mut characters = value.chars();
    while let Some(character) = characters.next() {
        if quote.is_none() && character.is_ascii_whitespace() {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        match character {
            '\\' => word.extend(unescape(&mut characters)),
            '"' | '\'' if quote.is_none() => quote = Some(character),
            _ if quote == Some(character) => quote = None,
            _ => word.extend(character.to_string().bytes()),
        }
    }
    words.extend(word);
    words.iter().map(|bytes| String::from_utf8_lossy(bytes).into_owned()).collect()
}

/// Reads what follows a backslash. An unknown escape is kept as it is.
fn unescape(characters: &mut Chars<'_>) -> Vec<u8> {
    let rest = characters.as_str();
    let hexadecimal = rest.strip_prefix('x').and_then(|digits| u8::from_str_radix(digits.get(..2)?, 16).ok());
    let octal = rest.get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok());
    if let Some(byte) = hexadecimal.or(octal) {
        characters.nth(2);
        return vec![byte];
    }
    let byte = match rest.bytes().next() {
        Some(b'n') => b'\n',
        Some(b'r') => b'\r',
        Some(b't') => b'\t',
        Some(b's') => b' ',
        Some(literal @ (b'\\' | b'"' | b'\'')) => literal,
        _ => return vec![b'\\'],
    };
    characters.next();
    vec![byte]
}

/// Replaces specifiers such as `%i`. Returns `None` if `value_of` does not know one of them.
pub(super) fn expand_specifiers(text: &str, value_of: impl Fn(char) -> Option<String>) -> Option<String> {
    let mut expanded = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character != '%' {
            expanded.push(character);
            continue;
        }
        match characters.next() {
            None | Some('%') => expanded.push('%'),
            Some(specifier) if specifier.is_ascii_alphanumeric() => expanded += &value_of(specifier)?,
            Some(other) => expanded.extend(['%', other]),
        }
    }
    Some(expanded)
}

/// Replaces the variables in one word of a command line. `$NAME` as a whole word becomes any number of words.
pub(super) fn expand_variables(word: &str, variables: &Variables) -> Vec<String> {
    let value_of = |name: &str| variables.get(name).map_or("", String::as_str);
    if let Some(name) = word.strip_prefix('$').filter(|name| !name.starts_with(['{', '$'])) {
        return words(value_of(name));
    }
    let mut expanded = String::new();
    let mut rest = word;
    while let Some((before, after)) = rest.split_once('$') {
        expanded += before;
        if let Some((name, tail)) = after.strip_prefix('{').and_then(|inner| inner.split_once('}')) {
            expanded += value_of(name);
            rest = tail;
        } else {
            expanded.push('$');
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    vec![expanded + rest]
}

/// Parses an environment file. Like systemd, it ignores a line such as `export A=b`, whose name is invalid.
pub(super) fn environment_file(text: &str) -> Variables {
    let mut variables = Variables::new();
    let mut characters = text.chars().peekable();
    while characters.peek().is_some() {
        let name = take_until(&mut characters, |c| c == '=' || is_line_end(c));
        let name = name.trim_ascii();
        if name.starts_with(['#', ';']) {
            take_until(&mut characters, is_line_end);
        } else if characters.next() == Some('=') {
            let value = file_value(&mut characters);
            if name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
                variables.insert(name.to_owned(), value);
            }
        }
    }
    variables
}

/// Reads a value up to the end of its last line. Quotes count only before the first unquoted character.
fn file_value(characters: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    loop {
        take_until(characters, |c| c != ' ' && c != '\t');
        match characters.next_if(|c| matches!(c, '"' | '\'')) {
            Some('"') => value += &double_quoted(characters),
            Some(quote) => {
                value += &take_until(characters, |c| c == quote);
                characters.next();
            }
            None => return value + &unquoted(characters),
        }
    }
}

fn double_quoted(characters: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    loop {
        value += &take_until(characters, |c| c == '"' || c == '\\');
        if characters.next() != Some('\\') {
            return value;
        }
        match characters.next() {
            Some('\n') | None => {}
            Some(literal @ ('"' | '\\' | '`' | '$')) => value.push(literal),
            Some(other) => value.extend(['\\', other]),
        }
    }
}

fn unquoted(characters: &mut Peekable<Chars<'_>>) -> String {
    let mut value = String::new();
    loop {
        let part = take_until(characters, |c| c == '\\' || is_line_end(c));
        if characters.next() != Some('\\') {
            return value + part.trim_ascii_end();
        }
        value += &part;
        value.extend(characters.next().filter(|c| !is_line_end(*c)));
    }
}

fn take_until(characters: &mut Peekable<Chars<'_>>, is_end: impl Fn(char) -> bool) -> String {
    std::iter::from_fn(|| characters.next_if(|c| !is_end(*c))).collect()
}

fn is_line_end(character: char) -> bool {
    character == '\n' || character == '\r'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_service_section_counts_and_lines_can_be_continued() {
        let text = "\u{feff}[Service]\r\n User = b \r\n#User=c\r\nExecStart=a\\\r\n# no\r\n b\r\n[Install]\r\nUser=d";
        let expected = [("User".to_owned(), "b".to_owned()), ("ExecStart".into(), "a  b".into())];
        assert_eq!(service_settings(text), expected);
    }

    #[test]
    fn words_lose_their_quotes_and_escapes() {
        let value = r#" A="b c"  'it"s' "" d\x41\101\s\"\\ \xc3\xa9 \d #e"#;
        assert_eq!(words(value), ["A=b c", "it\"s", "", "dAA \"\\", "é", "\\d", "#e"]);
    }

    #[test]
    fn unknown_specifier_makes_the_whole_value_unknown() {
        let expand = |text| expand_specifiers(text, |specifier| (specifier == 'i').then(|| "blog".into()));
        assert_eq!(expand("/srv/%i/100%%i/5%/%").as_deref(), Some("/srv/blog/100%i/5%/%"));
        assert_eq!(expand("/srv/%b"), None);
    }

    #[test]
    fn only_a_variable_without_braces_is_split_into_words() {
        let variables = Variables::from([("A".into(), "--database 'a b'".into())]);
        assert_eq!(expand_variables("$A", &variables), ["--database", "a b"]);
        assert_eq!(expand_variables("x${A}${B}$${A}$A", &variables), ["x--database 'a b'${A}$A"]);
        assert_eq!(expand_variables("$B", &variables), [""; 0]);
    }

    #[test]
    fn environment_file_is_not_a_shell_script() {
        let text =
            "# it's=\"a\n;B=1\r\n A = b c # $D \r\nexport E=1\nno value\nF='x\nG=y' \"\\\"\\n\"z\"\nH=a\\\nb\\ \nI=";
        let expected = [("A", "b c # $D"), ("F", "x\nG=y\"\\nz\""), ("H", "ab "), ("I", "")];
        assert_eq!(environment_file(text), Variables::from(expected.map(|(name, value)| (name.into(), value.into()))));
    }
}
