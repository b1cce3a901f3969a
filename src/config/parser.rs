//! The configuration parser. It reads TOML and overrides into a [`Config`] and collects every problem with its
//! location.
//!
//! Every key that is set has an entry in `locations`. A key with a rejected value keeps its default and is listed in
//! `invalid`, so that relations involving it are not checked.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};

use toml::Spanned;
use toml::de::{DeArray, DeTable, DeValue};

use crate::config::coerce::{describe_value, handler_text, list_item, parse_env_value, scalar, string};
use crate::config::keys::{self, Config, ENV_PREFIX, KEYS, Key, RESERVED_ENV_VARS, ValueKind};
use crate::config::load::LoadOptions;
use crate::config::paths::{self, PathOrigin, PathResolver};
use crate::config::problem::{Location, MAX_PROBLEMS, Problem, did_you_mean};
use crate::config::value::{Apply, Choice, Field, Handler, Value, months_warning, quoted};

const DATABASE_PATH: &str = "database.path";

/// How many syntax errors are shown for a file that has more than [`MAX_PROBLEMS`].
const WRONG_FILE_SAMPLE: usize = 3;

/// The configuration and the problems collected so far.
#[derive(Default)]
pub(super) struct ConfigParser {
    pub(super) config: Config,
    /// The absolute path of the file. Relative paths in the file resolve against its directory.
    pub(super) path: PathBuf,
    pub(super) problems: Vec<Problem>,
    pub(super) warnings: Vec<Problem>,
    pub(super) keys: KeyStates,
    /// The key states of each `[[inbox]]` table after the first.
    pub(super) extra_inbox_keys: Vec<KeyStates>,
    /// The value of `HOME`.
    home: Option<String>,
}

/// Where each key was set, and which values were rejected.
#[derive(Default)]
pub(super) struct KeyStates {
    pub(super) locations: BTreeMap<&'static str, Location>,
    pub(super) invalid: BTreeSet<&'static str>,
}

/// Where a value is being read from.
pub(super) enum ValueSource<'a> {
    File { path: &'a Path, text: &'a str },
    Variable(&'a str),
    Argument(&'static str),
}

impl ValueSource<'_> {
    pub(super) fn location(&self, span: Range<usize>) -> Location {
        match self {
            ValueSource::File { path, text } => {
                let before = text.get(..span.start).unwrap_or(text);
                let line_start = before.rfind('\n').map_or(0, |at| at + 1);
                Location::File {
                    path: path.to_path_buf(),
                    line: before.matches('\n').count() + 1,
                    column: before[line_start..].chars().count() + 1,
                }
            }
            ValueSource::Variable(name) => Location::Environment((*name).to_owned()),
            ValueSource::Argument(name) => Location::Argument(name),
        }
    }
}

impl ConfigParser {
    /// Creates a parser that starts from the defaults, for a file at `path`.
    pub(super) fn new(path: &Path, options: &LoadOptions) -> Self {
        let home = options.variable("HOME").map(str::to_owned);
        let mut reading = Self { path: path.to_path_buf(), home, ..Self::default() };
        reading.config.database.path = paths::resolve_against_file(path, &reading.config.database.path);
        reading
    }

    /// Reads the file's text and returns whether it is valid TOML.
    ///
    /// The parser recovers from syntax errors, so misspelled keys are reported along with them.
    pub(super) fn read_file(&mut self, text: &str) -> bool {
        let (path, text) = (self.path.clone(), &normalize_file(text));
        let source = ValueSource::File { path: &path, text };
        let (table, mut errors) = DeTable::parse_recoverable(text);
        self.read_table(&source, table.get_ref(), "");
        if errors.is_empty() {
            return true;
        }
        if errors.len() > MAX_PROBLEMS {
            let message = format!("{} syntax errors; check that this is the right file", errors.len());
            errors.sort_by_key(|error| error.span().map(|span| span.start));
            errors.truncate(WRONG_FILE_SAMPLE);
            self.problems = errors.iter().map(|error| syntax_problem(&source, text, error)).collect();
            self.problems.push(Problem { location: Location::WholeFile(path), message });
            return false;
        }
        let syntax: Vec<Problem> = errors.iter().map(|error| syntax_problem(&source, text, error)).collect();
        // Other problems on a line with a syntax error are artifacts of the recovery.
        let line = |place: &Location| if let Location::File { line, .. } = place { Some(*line) } else { None };
        let lines: BTreeSet<_> = syntax.iter().filter_map(|p| line(&p.location)).collect();
        self.problems.retain(|p| line(&p.location).is_none_or(|l| !lines.contains(&l)));
        self.problems.extend(syntax);
        false
    }

    /// Applies the environment variables and `--database`, which override the file.
    pub(super) fn read_overrides(&mut self, options: &LoadOptions) {
        self.read_environment(options);
        let Some(database) = &options.database else { return };
        let source = ValueSource::Argument("--database");
        let key = keys::find(DATABASE_PATH).expect("the key exists");
        match database.to_str() {
            Some(text) => self.read_key(&source, key, &string(text)),
            None => {
                self.config.database.path = std::path::absolute(database).unwrap_or_else(|_| database.clone());
                self.keys.locations.insert(key.path, source.location(0..0));
                self.keys.invalid.remove(key.path);
            }
        }
    }

    /// Applies the variables that have the `OUTBOXD_` prefix.
    fn read_environment(&mut self, options: &LoadOptions) {
        for (name, text) in options.variables() {
            if !name.starts_with(ENV_PREFIX) || RESERVED_ENV_VARS.contains(&name) {
                continue;
            }
            let source = ValueSource::Variable(name);
            let Some(key) = KEYS.iter().find(|key| key.env_var() == name) else {
                let known: Vec<String> = KEYS.iter().map(Key::env_var).collect();
                let hint = did_you_mean(name, known.iter().map(String::as_str).chain(RESERVED_ENV_VARS));
                self.warn(&source, 0..0, format!("ignored because it matches no configuration key{hint}"));
                continue;
            };
            if text.contains(char::REPLACEMENT_CHARACTER) {
                self.add_problem(&source, 0..0, "the value is not UTF-8".into());
                self.keys.invalid.insert(key.path);
                continue;
            }
            self.read_key(&source, key, &parse_env_value(&key.kind, text));
        }
    }

    fn read_table(&mut self, source: &ValueSource<'_>, table: &DeTable<'_>, prefix: &str) {
        // Visit the entries in file order, so that the first problems are the ones reported.
        let mut entries: Vec<_> = table.iter().collect();
        entries.sort_by_key(|(name, _)| name.span().start);
        for (name, value) in entries {
            let path =
                if prefix.is_empty() { name.get_ref().to_string() } else { format!("{prefix}.{}", name.get_ref()) };
            if let Some(key) = keys::find(&path) {
                self.read_key(source, key, value);
            } else if keys::tables().contains(&path.as_str()) {
                match value.get_ref() {
                    DeValue::Table(inner) => self.read_table(source, inner, &path),
                    DeValue::Array(items) if path == "inbox" => self.read_inboxes(source, items),
                    other => {
                        let message =
                            format!("{path} must be a table, written as [{path}], not {}", describe_value(other));
                        self.add_problem(source, value.span(), message);
                    }
                }
            } else if !self.is_full() {
                self.add_problem(source, name.span(), unknown_name(prefix, name.get_ref(), value.get_ref()));
            }
        }
    }

    /// Reads the `[[inbox]]` tables. Keys always address the first inbox, so each later table is swapped into its place
    /// while it is read.
    fn read_inboxes(&mut self, source: &ValueSource<'_>, items: &DeArray<'_>) {
        for (index, item) in items.iter().enumerate() {
            let DeValue::Table(table) = item.get_ref() else {
                let message = format!(
                    "inbox must be a table, written as [inbox] or [[inbox]], not {}",
                    describe_value(item.get_ref())
                );
                self.add_problem(source, item.span(), message);
                continue;
            };
            if index == 0 {
                self.read_table(source, table, "inbox");
                continue;
            }
            let first = std::mem::take(&mut self.config.inbox);
            let marks = std::mem::take(&mut self.keys);
            self.read_table(source, table, "inbox");
            self.config.more_inboxes.push(std::mem::replace(&mut self.config.inbox, first));
            self.extra_inbox_keys.push(std::mem::replace(&mut self.keys, marks));
        }
    }

    fn read_key(&mut self, source: &ValueSource<'_>, key: &'static Key, value: &Spanned<DeValue<'_>>) {
        self.keys.locations.insert(key.path, source.location(value.span()));
        self.keys.invalid.remove(key.path);
        match self.convert(source, key, value) {
            Some(value) => (key.field)(&mut self.config).set(value),
            None => {
                self.keys.invalid.insert(key.path);
            }
        }
    }

    /// Converts the value of a key. Records the problems and returns `None` if it is invalid.
    fn convert(&mut self, source: &ValueSource<'_>, key: &Key, value: &Spanned<DeValue<'_>>) -> Option<Value> {
        let inner = value.get_ref();
        let converted = match (&key.kind, inner) {
            (ValueKind::TextList { min_len, .. }, DeValue::Array(items)) if items.len() < *min_len => {
                Err(", not an empty list".into())
            }
            (ValueKind::TextList { normalize, check, .. }, DeValue::Array(items)) => {
                let convert = |item: &Spanned<DeValue<'_>>| {
                    let texts = list_item(item.get_ref(), *normalize, *check);
                    texts.inspect_err(|reason| self.reject_value(source, item.span(), key, reason)).ok()
                };
                let items: Vec<_> = items.iter().map(convert).collect();
                return items.into_iter().collect::<Option<Vec<_>>>().map(|items| Value::List(items.concat()));
            }
            (ValueKind::Handlers, DeValue::Array(items)) => {
                let handlers: Vec<_> = items.iter().map(|item| self.read_handler(source, item)).collect();
                return handlers.into_iter().collect::<Option<Vec<_>>>().map(Value::Handlers);
            }
            (ValueKind::Path { required: false }, DeValue::String(text)) if paths::clean(text).is_empty() => {
                Ok(Value::Text(String::new()))
            }
            (ValueKind::Path { .. }, DeValue::String(text)) => {
                let path = self.resolve(source, value.span(), key.path, text);
                path.map(|path| Value::Text(path.display().to_string())).map_err(|reason| format!(": {reason}"))
            }
            (ValueKind::Duration { .. }, DeValue::String(text)) => {
                if let Some(warning) = months_warning(text) {
                    self.warn(source, value.span(), format!("{}: {warning}", key.path));
                }
                scalar(&key.kind, inner)
            }
            _ => scalar(&key.kind, inner),
        };
        converted.inspect_err(|reason| self.reject_value(source, value.span(), key, reason)).ok()
    }

    /// Resolves the path that is the value of `key`.
    fn resolve(
        &mut self,
        source: &ValueSource<'_>,
        span: Range<usize>,
        key: &str,
        text: &str,
    ) -> Result<PathBuf, String> {
        let origin = match source {
            ValueSource::File { path, .. } => PathOrigin::File(path),
            ValueSource::Variable(_) => PathOrigin::Environment(&self.path),
            ValueSource::Argument(_) => PathOrigin::Argument,
        };
        let resolver = PathResolver { origin, home: self.home.as_deref() };
        let resolved = if key == DATABASE_PATH { resolver.database(text) } else { resolver.file(text) }?;
        if let Some(warning) = resolved.warning {
            self.warn(source, span, format!("{key}: {warning}"));
        }
        Ok(resolved.path)
    }

    /// Reads one `[[inbox.handler]]` table.
    fn read_handler(&mut self, source: &ValueSource<'_>, item: &Spanned<DeValue<'_>>) -> Option<Handler> {
        const NAMES: [&str; 5] = ["event_type", "apply", "sql", "url", "secret_file"];
        /// Keys that are required by one kind of handler and not allowed in the others.
        const REQUIRED_KEYS: [(Apply, &str, &str); 3] = [
            (Apply::Sql, "sql", "statements in sql"),
            (Apply::Http, "url", "url, the application's endpoint"),
            (
                Apply::Http,
                "secret_file",
                "secret_file; create one with `echo whsec_$(head -c 32 /dev/urandom | base64) > outbox.secret`",
            ),
        ];
        if self.is_full() {
            return None;
        }
        let before = self.problems.len();
        let DeValue::Table(table) = item.get_ref() else {
            let message = format!("inbox.handler must be {}", ValueKind::Handlers.describe());
            self.add_problem(source, item.span(), message);
            return None;
        };
        let mut texts = HashMap::new();
        for (key, value) in table.iter() {
            let name: &str = key.get_ref();
            if !NAMES.contains(&name) {
                self.add_problem(source, key.span(), unknown_key(name, "in [[inbox.handler]]", &NAMES));
                continue;
            }
            match handler_text(name, value.get_ref()) {
                Ok(text) => {
                    texts.insert(name, (text, value.span()));
                }
                Err(reason) => self.add_problem(source, value.span(), format!("inbox.handler.{name} must be {reason}")),
            }
        }
        for required in &NAMES[..2] {
            if !table.contains_key(*required) {
                self.add_problem(source, item.span(), format!("this [[inbox.handler]] is missing {required}"));
            }
        }
        let (event_type, (apply, apply_span)) = (texts.remove("event_type"), texts.remove("apply")?);
        let (_, apply) = *Apply::CHOICES.iter().find(|(name, _)| *name == apply)?;
        texts.retain(|_, (text, _)| !text.trim().is_empty());
        // A key with an invalid value has been reported already, so it is not also reported as missing.
        let is_valid = self.problems.len() == before;
        for (required_by, name, needed) in REQUIRED_KEYS {
            match texts.get(name) {
                None if required_by == apply && is_valid => {
                    self.add_problem(source, apply_span.clone(), format!("apply = {} needs {needed}", apply.value()));
                }
                Some((_, span)) if required_by != apply => {
                    let (required_by, apply) = (required_by.value(), apply.value());
                    let message = format!("{name} is only valid with apply = {required_by}, but apply is {apply}");
                    self.add_problem(source, span.clone(), message);
                }
                Some(_) | None => {}
            }
        }
        if self.problems.len() > before {
            return None;
        }
        let secret_file = match texts.remove("secret_file") {
            None => PathBuf::new(),
            Some((text, span)) => {
                let path = self.resolve(source, span.clone(), "inbox.handler.secret_file", &text);
                path.map_err(|reason| self.add_problem(source, span, format!("inbox.handler.secret_file: {reason}")))
                    .ok()?
            }
        };
        let mut text = |name: &str| texts.remove(name).map(|(text, _)| text).unwrap_or_default();
        Some(Handler { event_type: event_type?.0, apply, sql: text("sql"), url: text("url"), secret_file })
    }

    fn reject_value(&mut self, source: &ValueSource<'_>, span: Range<usize>, key: &Key, reason: &str) {
        self.add_problem(source, span, format!("{} must be {}{reason}", key.path, key.kind.describe()));
    }

    fn add_problem(&mut self, source: &ValueSource<'_>, span: Range<usize>, message: String) {
        if !self.is_full() {
            self.problems.push(Problem { location: source.location(span), message });
        }
    }

    fn warn(&mut self, source: &ValueSource<'_>, span: Range<usize>, message: String) {
        self.warnings.push(Problem { location: source.location(span), message });
    }

    /// Returns whether there are more problems than will be reported. Locating one takes a pass over the file.
    fn is_full(&self) -> bool {
        self.problems.len() > MAX_PROBLEMS
    }
}

/// Removes a byte order mark, converts CRLF to LF and lowercases the values `True` and `False`.
fn normalize_file(text: &str) -> String {
    let mut text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    // Only the parser can tell such a value from a part of a string, a comment or a key.
    let errors = DeTable::parse_recoverable(&text).1;
    for error in errors.iter().filter(|error| error.message().contains("boolean")) {
        if let Some(word) = error.span().and_then(|span| text.get_mut(span))
            && (word.eq_ignore_ascii_case("true") || word.eq_ignore_ascii_case("false"))
        {
            word.make_ascii_lowercase();
        }
    }
    text
}

/// Returns the message for an unknown key or table, with a suggestion if there is one.
fn unknown_name(table: &str, name: &str, value: &DeValue<'_>) -> String {
    if value.is_table() {
        let path = if table.is_empty() { name.to_owned() } else { format!("{table}.{name}") };
        let known: Vec<&str> = keys::tables().into_iter().filter(|t| !t.is_empty()).collect();
        let hint = did_you_mean(&path, known.iter().copied());
        return format!("unknown table [{path}]{hint} (known tables: {})", known.join(", "));
    }
    let here: Vec<&str> = KEYS.iter().map(Key::split).filter(|(t, _)| *t == table).map(|(_, n)| n).collect();
    let elsewhere: Vec<String> = KEYS
        .iter()
        .map(Key::split)
        .filter(|(t, n)| *n == name && *t != table)
        .map(|(t, _)| if t.is_empty() { "the top level".into() } else { format!("[{t}]") })
        .collect();
    let place = if table.is_empty() { "at the top level".to_owned() } else { format!("in [{table}]") };
    if !elsewhere.is_empty() && crate::config::problem::nearest(name, here.iter().copied()).is_none() {
        return format!("unknown key \"{name}\" {place}; it belongs in {}", elsewhere.join(" or "));
    }
    unknown_key(name, &place, &here)
}

fn unknown_key(name: &str, place: &str, known: &[&str]) -> String {
    let hint = did_you_mean(name, known.iter().copied());
    format!("unknown key \"{name}\" {place}{hint} (known keys: {})", known.join(", "))
}

/// Converts a TOML syntax error to a problem, quoting the offending text if it is short.
fn syntax_problem(source: &ValueSource<'_>, text: &str, error: &toml::de::Error) -> Problem {
    let span = error.span().unwrap_or(0..0);
    let cause = text.get(span.clone()).filter(|t| !t.trim().is_empty() && t.len() <= 40 && !t.contains('\n'));
    let cause = cause.map_or(String::new(), |t| format!(" at {}", quoted(t)));
    let hint = syntax_hint(text, span.start).map_or(String::new(), |hint| format!("; {hint}"));
    Problem { location: source.location(span), message: format!("not valid TOML: {}{cause}{hint}", error.message()) }
}

/// Names a likely cause of the syntax error at `offset` that is hard to see in the parser's message.
fn syntax_hint(text: &str, offset: usize) -> Option<&'static str> {
    let line_start = text.get(..offset)?.rfind('\n').map_or(0, |newline| newline + 1);
    let line = text[line_start..].lines().next()?;
    if text.trim_start().starts_with('{') {
        Some("the file looks like JSON")
    } else if line.contains(['\u{a0}', '\u{200b}', '\u{202f}', '\u{3000}', '\u{feff}']) {
        Some("the line contains a no-break or invisible space; retype it")
    } else {
        line.contains(['“', '”', '„', '‘', '’']).then_some("the line contains typographic quotes; use \"")
    }
}
