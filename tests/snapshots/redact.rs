//! Removes what differs between runs and hosts from a command's output, by the rules in `redactions.txt`.

use std::path::Path;

pub(crate) struct Redactions {
    home: String,
    /// Patterns and their replacements, in the order in which they apply.
    replacements: Vec<(String, String)>,
    /// The names of `doctor`'s checks that are left out.
    omitted_checks: Vec<String>,
}

impl Redactions {
    pub(crate) fn load(home: &Path) -> Self {
        let rules = std::fs::read_to_string(Path::new(crate::DIRECTORY).join("redactions.txt")).expect("read rules");
        Self::parse(&home.display().to_string(), &rules)
    }

    fn parse(home: &str, rules: &str) -> Self {
        let mut redactions = Self { home: home.to_owned(), replacements: Vec::new(), omitted_checks: Vec::new() };
        for rule in rules.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            match (rule.strip_prefix("omit "), rule.split_once(" => ")) {
                (Some(check), _) => redactions.omitted_checks.push(check.to_owned()),
                (_, Some((pattern, text))) => {
                    redactions.replacements.push((pattern.to_owned(), text.replace("<spaces>", "  ")))
                }
                _ => panic!("invalid rule: {rule}"),
            }
        }
        redactions
    }

    pub(crate) fn apply(&self, output: &str) -> String {
        let mut output = output.replace(&self.home, "[DIR]").replace(env!("CARGO_PKG_VERSION"), "[VERSION]");
        for check in &self.omitted_checks {
            output = without_json_finding(&without_text_finding(&output, check), check);
        }
        self.replacements.iter().fold(output, |output, (pattern, text)| replace(&output, pattern, text))
    }
}

/// Removes each line that has a level and the name `check`, and the indented lines below it.
fn without_text_finding(output: &str, check: &str) -> String {
    let mut is_omitted = false;
    let is_kept = |line: &&str| {
        if !line.starts_with(' ') {
            let mut columns = line.trim_end().split("  ").map(str::trim).filter(|column| !column.is_empty());
            is_omitted = columns.nth(1) == Some(check);
        }
        !is_omitted
    };
    output.split_inclusive('\n').filter(is_kept).collect()
}

/// Removes each object with the name `check` from an indented JSON array.
fn without_json_finding(output: &str, check: &str) -> String {
    let field = format!("\"check\": \"{check}\"");
    output.split_inclusive("\n  {\n").filter(|object| !object.contains(&field)).collect()
}

/// Replaces each match of `pattern` that neither starts nor ends inside a word.
fn replace(text: &str, pattern: &str, replacement: &str) -> String {
    let is_word = char::is_alphanumeric;
    let mut replaced = String::new();
    let mut rest = text;
    while let Some(next) = rest.chars().next() {
        let is_inside_word = is_word(next) && replaced.ends_with(is_word);
        let after = if is_inside_word { None } else { strip_pattern(rest, pattern) };
        match after.filter(|after| !(after.starts_with(is_word) && rest[..rest.len() - after.len()].ends_with(is_word)))
        {
            Some(after) => {
                replaced.push_str(replacement);
                rest = after;
            }
            None => {
                replaced.push(next);
                rest = &rest[next.len_utf8()..];
            }
        }
    }
    replaced
}

/// Returns what follows `pattern`, if `text` starts with it. Placeholders are greedy and do not backtrack.
fn strip_pattern<'a>(text: &'a str, pattern: &str) -> Option<&'a str> {
    let Some((literal, pattern)) = pattern.split_once('<') else { return text.strip_prefix(pattern) };
    let text = text.strip_prefix(literal)?;
    let (placeholder, pattern) = pattern.split_once('>').expect("the end of the placeholder");
    let strip_run =
        |text: &'a str, is_part: fn(char) -> bool| text.strip_prefix(is_part).map(|t| t.trim_start_matches(is_part));
    let strip_digits = |text| strip_run(text, |c| c.is_ascii_digit());
    let rest = match placeholder {
        "n" => strip_digits(text).map(|rest| rest.strip_prefix('.').and_then(strip_digits).unwrap_or(rest)),
        "hex" => strip_run(text, |c| c.is_ascii_hexdigit()),
        "word" => strip_run(text, |c| c.is_alphanumeric() || "-_.".contains(c)),
        "spaces" => strip_run(text, |c| c == ' '),
        _ => panic!("unknown placeholder: {placeholder}"),
    };
    strip_pattern(rest?, pattern)
}

#[test]
fn patterns_match_whole_words() {
    let redactions = Redactions::parse("/home", "<n>s => [DURATION]");
    assert_eq!(redactions.apply("/home/a: 1.5s, 20s. k8s 3sec"), "[DIR]/a: [DURATION], [DURATION]. k8s 3sec");
}

#[test]
fn omitted_check_takes_its_advice_with_it() {
    let redactions = Redactions::parse("/home", "omit disk");
    let text = "warn  disk   full\n      what to do: delete\nok    disks  fine\n";
    assert_eq!(redactions.apply(text), "ok    disks  fine\n");
    let json = |checks: &[&str]| {
        format!("{:#}", serde_json::Value::from_iter(checks.iter().map(|check| serde_json::json!({"check": check}))))
    };
    assert_eq!(redactions.apply(&json(&["a", "disk", "b"])), json(&["a", "b"]));
}
