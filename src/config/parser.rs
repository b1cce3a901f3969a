//! The configuration parser. It reads TOML into a [`Config`] and collects every problem with its location.
//!
//! Every key that is set has an entry in `locations`. A key with a rejected value keeps its default and is listed in
//! `invalid`, so that relations involving it are not checked.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::config::coerce::{describe_value, duration_texts, list_item, scalar};
use crate::config::inherited::Inherited;
use crate::config::keys::{self, Attribute, Config, HANDLER_KEYS, Handler, KEYS, Key, ValueKind};
use crate::config::load::LoadOptions;
use crate::config::paths::{self, PathOrigin, PathResolver};
use crate::config::problem::{Location, MAX_PROBLEMS, Problem, did_you_mean};
use crate::config::tables::{RepeatedTable, shorthand};
use crate::config::value::{Apply, Field, Value, months_warning, quoted};
use outboxd_store::suggestion::spelling::nearest;

pub(super) const DATABASE_PATH: &str = "database.path";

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
    pub(super) is_nats_implicitly_disabled: bool,
    /// The value of `HOME`.
    pub(super) home: Option<String>,
    /// The service whose variables and flags are being read.
    pub(super) service: Option<Arc<Inherited>>,
}

/// Where each key was set, and which values were rejected. A key is identified by its path and the index of its table.
#[derive(Default)]
pub(super) struct KeyStates {
    /// Also has the start of each repeated table, under the table's name.
    pub(super) locations: BTreeMap<(&'static str, usize), Location>,
    pub(super) invalid: BTreeSet<(&'static str, usize)>,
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
        let path = self.path.clone();
        let text = &normalize_file(text);
        let source = ValueSource::File { path: &path, text };
        let (table, mut errors) = DeTable::parse_recoverable(text);
        self.read_table(&source, table.get_ref(), "", 0);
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

    /// Reads the table at the path `prefix`. `index` selects the repeated table that it is or lies in.
    fn read_table(&mut self, source: &ValueSource<'_>, table: &DeTable<'_>, prefix: &str, index: usize) {
        // Visit the entries in file order, so that the first problems are the ones reported.
        let mut entries: Vec<_> = table.iter().collect();
        entries.sort_by_key(|(name, _)| name.span().start);
        for (name, value) in entries {
            let path =
                if prefix.is_empty() { name.get_ref().to_string() } else { format!("{prefix}.{}", name.get_ref()) };
            // A quoted name such as "webhook.url" could address a table that does not exist.
            let is_reachable = RepeatedTable::of(&path).is_none_or(|table| index < (table.len)(&self.config));
            if is_reachable && let Some(key) = keys::find(&path) {
                self.read_key(source, key, index, value);
            } else if let Some(repeated) = RepeatedTable::of(&path).filter(|table| table.name == path) {
                self.read_repeated(source, repeated, value);
            } else if is_reachable && keys::tables().contains(&path.as_str()) {
                match (value.get_ref(), shorthand(&path)) {
                    (DeValue::Table(inner), _) => self.read_table(source, inner, &path, index),
                    (_, Some(key)) => self.read_key(source, key, index, value),
                    (other, None) => {
                        let message =
                            format!("{path} must be a table, written as [{path}], not {}", describe_value(other));
                        self.add_problem(source, value.span(), message);
                    }
                }
            } else if keys::IGNORED_KEYS.contains(&path.as_str()) {
                self.warn(source, name.span(), format!("{path} has no effect; remove it"));
            } else if !self.is_full() {
                self.add_problem(source, name.span(), unknown_name(prefix, name.get_ref(), value.get_ref()));
            }
        }
    }

    /// Reads a single `[name]` table or all `[[name]]` tables.
    fn read_repeated(&mut self, source: &ValueSource<'_>, repeated: &RepeatedTable, value: &Spanned<DeValue<'_>>) {
        let name = repeated.name;
        let items = value.get_ref().as_array().map_or(std::slice::from_ref(value), |items| &items[..]);
        let mut index = 0;
        for item in items {
            let DeValue::Table(table) = item.get_ref() else {
                let found = describe_value(item.get_ref());
                let message = format!("{name} must be a table, written as [{name}] or [[{name}]], not {found}");
                self.add_problem(source, item.span(), message);
                continue;
            };
            if !self.open_table(source, item.span(), repeated, index) {
                return;
            }
            self.read_table(source, table, name, index);
            index += 1;
        }
    }

    /// Starts the table at `index`, which exists or is the next one. Returns `false` if there are too many.
    pub(super) fn open_table(
        &mut self,
        source: &ValueSource<'_>,
        span: Range<usize>,
        repeated: &RepeatedTable,
        index: usize,
    ) -> bool {
        let RepeatedTable { name, max, len, push, .. } = *repeated;
        if index >= max {
            let message = format!("there are more than {max} [[{name}]] tables, which is the limit; remove some");
            self.add_problem(source, span, message);
            return false;
        }
        if index == len(&self.config) {
            push(&mut self.config);
        }
        self.keys.locations.insert((name, index), source.location(span));
        true
    }

    pub(super) fn read_key(
        &mut self,
        source: &ValueSource<'_>,
        key: &'static Key,
        index: usize,
        value: &Spanned<DeValue<'_>>,
    ) {
        self.keys.locations.insert((key.path, index), source.location(value.span()));
        self.keys.invalid.remove(&(key.path, index));
        match self.convert(source, key, value) {
            Some(value) => (key.field)(&mut self.config, index).set(value),
            None => {
                self.keys.invalid.insert((key.path, index));
            }
        }
    }

    /// Converts the value of a key. Records the problems and returns `None` if it is invalid.
    fn convert<T>(&mut self, source: &ValueSource<'_>, key: &Key<T>, value: &Spanned<DeValue<'_>>) -> Option<Value> {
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
            (ValueKind::Duration { .. } | ValueKind::DurationList { .. }, _) => {
                if let Some(warning) = duration_texts(inner).into_iter().flatten().find_map(months_warning) {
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
        let directory = self.service.as_ref().map(|service| service.directory.as_path());
        let resolver = PathResolver { origin, home: self.home.as_deref(), directory };
        let is_database = [DATABASE_PATH, "capture.database"].contains(&key);
        let resolved = if is_database { resolver.database(text) } else { resolver.file(text) }?;
        if !is_database {
            paths::reject_inline_secret(text, &resolved.path)?;
        }
        if let Some(warning) = resolved.warning {
            self.warn(source, span, format!("{key}: {warning}"));
        }
        Ok(resolved.path)
    }

    /// Reads one `[[inbox.handler]]` table.
    fn read_handler(&mut self, source: &ValueSource<'_>, item: &Spanned<DeValue<'_>>) -> Option<Handler> {
        /// The keys that one kind of handler requires, and how an error asks for them.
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
        let names: Vec<&str> = HANDLER_KEYS.iter().map(|key| key.split().1).collect();
        for name in table.keys().filter(|name| !names.contains(&name.get_ref().as_ref())) {
            self.add_problem(source, name.span(), unknown_key(name.get_ref(), "in [[inbox.handler]]", &names));
        }
        // The positions of the values that are valid and not empty.
        let mut handler = Handler::default();
        let mut spans = HashMap::new();
        for (key, name) in HANDLER_KEYS.iter().zip(names) {
            let Some(written) = table.get(name) else {
                if key.attribute == Attribute::Required {
                    self.add_problem(source, item.span(), format!("this [[inbox.handler]] is missing {name}"));
                }
                continue;
            };
            if let Some(value) = self.convert(source, key, written).filter(|value| Handler::is_set(key, value)) {
                (key.field)(&mut handler, 0).set(value);
                spans.insert(name, written.span());
            }
        }
        let apply = handler.apply;
        let apply_span = spans.remove("apply")?;
        // A key with an invalid value has been reported already, so it is not also reported as missing.
        if self.problems.len() == before {
            for (_, _, needed) in REQUIRED_KEYS.iter().filter(|(by, name, _)| *by == apply && !spans.contains_key(name))
            {
                self.add_problem(source, apply_span.clone(), format!("apply = {} needs {needed}", apply.value()));
            }
            if handler.cert_file.is_some() != handler.key_file.is_some() && apply == Apply::Http {
                let span = spans.get("cert_file").or(spans.get("key_file")).cloned().unwrap_or(apply_span);
                self.add_problem(source, span, "cert_file and key_file must be set together".into());
            }
        }
        for (name, span) in spans.into_iter().filter(|(name, _)| *name != "event_type") {
            let valid_for = match name {
                "sql" | "foreign_keys" => Apply::Sql,
                "table" | "source_column" | "triggers" | "add_columns" => Apply::Table,
                _ => Apply::Http,
            };
            if valid_for != apply {
                let valid_for = valid_for.value();
                let apply = apply.value();
                let message = format!("{name} is only valid with apply = {valid_for}, but apply is {apply}");
                self.add_problem(source, span, message);
            }
        }
        (self.problems.len() == before).then_some(handler)
    }

    fn reject_value<T>(&mut self, source: &ValueSource<'_>, span: Range<usize>, key: &Key<T>, reason: &str) {
        self.add_problem(source, span, format!("{} must be {}{reason}", key.path, key.kind.describe()));
    }

    pub(super) fn add_problem(&mut self, source: &ValueSource<'_>, span: Range<usize>, message: String) {
        if !self.is_full() {
            self.problems.push(Problem { location: source.location(span), message });
        }
    }

    pub(super) fn warn(&mut self, source: &ValueSource<'_>, span: Range<usize>, message: String) {
        self.warnings.push(Problem { location: source.location(span), message });
    }

    /// Returns whether there are more problems than will be reported. Locating one takes a pass over the file.
    fn is_full(&self) -> bool {
        self.problems.len() > MAX_PROBLEMS
    }
}

/// Removes a byte order mark, converts line endings to LF and lowercases the values `True` and `False`.
fn normalize_file(text: &str) -> String {
    let mut text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    if !text.contains('\n') {
        text = text.replace('\r', "\n");
    }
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
    let here: Vec<&str> = KEYS.iter().map(Key::split).filter(|(t, _)| *t == table).map(|(_, n)| n).collect();
    let first = value.as_array().and_then(|items| items.first()).map_or(value, Spanned::get_ref);
    if first.is_table() && file_key(name, &here).is_none() {
        let path = if table.is_empty() { name.to_owned() } else { format!("{table}.{name}") };
        let known: Vec<&str> = keys::tables().into_iter().filter(|t| !t.is_empty()).collect();
        let hint = did_you_mean(&path, known.iter().copied());
        return format!("unknown table [{path}]{hint} (known tables: {})", known.join(", "));
    }
    let elsewhere: Vec<String> = KEYS
        .iter()
        .map(Key::split)
        .filter(|(t, n)| *n == name && *t != table)
        .map(|(t, _)| if t.is_empty() { "the top level".into() } else { format!("[{t}]") })
        .collect();
    let place = if table.is_empty() { "at the top level".to_owned() } else { format!("in [{table}]") };
    // `exclude` looks like a misspelled `include`, but means the opposite.
    let may_be_misspelled = name != "exclude" && nearest(name, here.iter().copied()).is_some();
    if !elsewhere.is_empty() && !may_be_misspelled {
        return format!("unknown key \"{name}\" {place}; it belongs in {}", elsewhere.join(" or "));
    }
    let nested = keys::tables().into_iter().filter_map(|other| other.strip_prefix(table)?.strip_prefix('.'));
    unknown_key(name, &place, &Vec::from_iter(here.into_iter().chain(nested)))
}

/// Returns the key that takes the value of `name` from a file, such as `secret_file` for `secret`.
fn file_key<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    known.iter().copied().find(|key| key.strip_suffix("_file") == Some(name))
}

fn unknown_key(name: &str, place: &str, known: &[&str]) -> String {
    let hint = match file_key(name, known) {
        Some(key) => format!("; put the value in a file and set {key} to its path"),
        None => did_you_mean(name, known.iter().copied()),
    };
    format!("unknown key \"{name}\" {place}{hint} (known keys: {})", known.join(", "))
}

/// Converts a TOML syntax error to a problem, quoting the offending text if it is short and cannot be part of a secret.
fn syntax_problem(source: &ValueSource<'_>, text: &str, error: &toml::de::Error) -> Problem {
    let span = error.span().unwrap_or(0..0);
    let cause = text.get(span.clone()).filter(|t| !t.trim().is_empty() && t.len() <= 40 && !t.contains('\n'));
    let line = line_at(text, span.start).unwrap_or_default();
    let may_hold_secret = ["://", "url", "proxy", "secret", "headers"].iter().any(|word| line.contains(word));
    let cause = match cause {
        Some(cause) if !may_hold_secret => format!(" at {}", quoted(cause)),
        _ => String::new(),
    };
    let hint = syntax_hint(text, line).map_or(String::new(), |hint| format!("; {hint}"));
    Problem { location: source.location(span), message: format!("not valid TOML: {}{cause}{hint}", error.message()) }
}

fn line_at(text: &str, offset: usize) -> Option<&str> {
    let line_start = text.get(..offset)?.rfind('\n').map_or(0, |newline| newline + 1);
    text[line_start..].lines().next()
}

/// Names a likely cause of the syntax error in `line` that is hard to see in the parser's message.
fn syntax_hint(text: &str, line: &str) -> Option<&'static str> {
    if text.trim_start().starts_with('{') {
        Some("the file looks like JSON")
    } else if line.starts_with("```") {
        Some("the line is a Markdown code fence; remove it")
    } else if line.contains(['\u{a0}', '\u{200b}', '\u{202f}', '\u{3000}', '\u{feff}']) {
        Some("the line contains a no-break or invisible space; retype it")
    } else {
        line.contains(['“', '”', '„', '‘', '’']).then_some("the line contains typographic quotes; use \"")
    }
}
