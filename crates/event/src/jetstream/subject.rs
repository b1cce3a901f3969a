//! Subject templates, token escaping and wildcard filters.
//!
//! A subject is a sequence of tokens separated by dots. A [`SubjectTemplate`] consists of literal text and
//! placeholders. Each placeholder expands to one token, except `{event}` and `{event_type}`, whose dots separate
//! tokens.
//!
//! A token may contain printable ASCII other than `.`, `*`, `>` and `%`. Any other byte is written as `%XX` with
//! upper-case hex digits, and the empty string is written as `%-`. The encoding is reversible.
//!
//! `{tenant}` is the same for all events of a file, so [`SubjectTemplate::for_tenant`] replaces it before rendering.
//!
//! A rendered subject is always valid, has no wildcards, and is at most [`limits::SUBJECT_BYTES`] long. It starts with
//! a literal token, so it is never a `$` or `_INBOX` subject.

use std::collections::BTreeSet;
use std::fmt;

use crate::headers::percent_decode;
use crate::wire::escape::escape;
use crate::{PendingEvent, limits};

/// The values of a template's placeholders.
#[derive(Clone, Copy, Debug)]
pub struct SubjectFields<'a> {
    pub aggregate_type: &'a str,
    pub aggregate_id: &'a str,
    pub event_type: &'a str,
    pub event_id: &'a str,
    pub schema_version: i64,
    pub source: &'a str,
}

impl<'a> SubjectFields<'a> {
    /// Borrows the values from a pending event. `source` identifies this database.
    pub fn from_event(event: &'a PendingEvent, source: &'a str) -> Self {
        Self {
            aggregate_type: &event.key.kind,
            aggregate_id: &event.key.id,
            event_type: &event.event_type,
            event_id: &event.event_id,
            schema_version: event.schema_version,
            source,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Placeholder {
    AggregateType,
    AggregateId,
    Event,
    EventType,
    EventId,
    SchemaVersion,
    Source,
    Tenant,
}

impl Placeholder {
    const ALL: [(&'static str, Placeholder); 8] = [
        ("aggregate_type", Placeholder::AggregateType),
        ("aggregate_id", Placeholder::AggregateId),
        ("event", Placeholder::Event),
        ("event_type", Placeholder::EventType),
        ("event_id", Placeholder::EventId),
        ("schema_version", Placeholder::SchemaVersion),
        ("source", Placeholder::Source),
        ("tenant", Placeholder::Tenant),
    ];

    /// Returns whether the placeholder can expand to more than one token.
    fn keeps_dots(self) -> bool {
        matches!(self, Placeholder::Event | Placeholder::EventType)
    }
}

/// A piece of a template. Each dot between two tokens is a separate literal.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Literal(String),
    Field(Placeholder),
    /// `{tenant=NAME}`, with the name as an escaped token. It stands for a name that literal text cannot express.
    TenantName(String),
}

/// One token of a template.
struct Token {
    /// `None` if the token varies between events.
    text: Option<String>,
    /// Whether it can expand to several tokens.
    is_many: bool,
}

/// A validated subject template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubjectTemplate {
    text: String,
    parts: Vec<Part>,
}

/// An error returned by [`SubjectTemplate::parse`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TemplateError {
    #[error("the subject template is empty")]
    Empty,
    #[error("token {0} of the subject template is empty; remove the extra dot")]
    EmptyToken(usize),
    #[error("unclosed '{{' in the subject template")]
    Unclosed,
    #[error("unknown placeholder {{{name}}} (known: {known})", known = placeholder_names())]
    UnknownPlaceholder { name: String },
    #[error("{0:?} is not allowed in a subject template; use printable ASCII except space, '*', '>', '%' and '}}'")]
    Character(char),
    #[error("the first token must be literal text, so that streams can be bound to it")]
    FirstToken,
    #[error("the first token must not begin with '$' or be _INBOX, because NATS reserves those subjects")]
    Reserved,
    #[error("the literal text alone is longer than {} bytes", limits::SUBJECT_BYTES)]
    TooLong,
}

/// Returns the names of all placeholders in braces, for error messages.
pub(crate) fn placeholder_names() -> String {
    let names: Vec<String> = Placeholder::ALL.iter().map(|(name, _)| format!("{{{name}}}")).collect();
    names.join(" ")
}

/// The subject of an event is longer than [`limits::SUBJECT_BYTES`], so the event can never be published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the subject has {bytes} bytes, but the limit is {}; shorten the aggregate id or the event type",
    limits::SUBJECT_BYTES
)]
pub struct SubjectTooLong {
    pub bytes: usize,
}

impl SubjectTemplate {
    /// Parses a template such as `events.{aggregate_type}.{aggregate_id}.{event}`.
    pub fn parse(text: &str) -> Result<Self, TemplateError> {
        if text.is_empty() {
            return Err(TemplateError::Empty);
        }
        let mut parts = Vec::new();
        for (index, token) in split_tokens(text).enumerate() {
            if token.is_empty() {
                return Err(TemplateError::EmptyToken(index + 1));
            }
            if index > 0 {
                parts.push(Part::Literal(".".into()));
            }
            parse_token(token, &mut parts)?;
            if index == 0 {
                match parts.as_slice() {
                    [Part::Literal(l)] if l.starts_with('$') || l == "_INBOX" => return Err(TemplateError::Reserved),
                    [Part::Literal(_)] => {}
                    _ => return Err(TemplateError::FirstToken),
                }
            }
        }
        let literal: usize = parts.iter().map(|p| if let Part::Literal(l) = p { l.len() } else { 0 }).sum();
        if literal > limits::SUBJECT_BYTES {
            return Err(TemplateError::TooLong);
        }
        Ok(Self { text: text.to_owned(), parts })
    }

    /// Returns the template with a tenant's name in place of `{tenant}`. Its text parses to the same template, so it
    /// can be recorded in the tenant's file and still yields the old subjects after the file has been renamed.
    pub fn for_tenant(&self, name: &str) -> Self {
        let mut escaped = String::new();
        escape(name, |byte| is_legal(byte) && !matches!(byte, b'{' | b'}'), &mut escaped);
        let with = |text: &str| Self::parse(&self.text.replace("{tenant}", text));
        with(&escaped)
            .or_else(|_| with(&format!("{{tenant={escaped}}}")))
            .expect("one placeholder was replaced by another")
    }

    /// Returns the narrowest filter that matches every subject of the database with this `source`.
    pub fn filter(&self, source: &str) -> String {
        self.filter_for(source, "", "")
    }

    /// Like [`Self::filter`], for the aggregates with this type and this ID. Either is empty to match any.
    pub fn filter_for(&self, source: &str, aggregate_type: &str, aggregate_id: &str) -> String {
        let mut tokens = Vec::new();
        for token in self.tokens(source, aggregate_type, aggregate_id) {
            if token.is_many {
                tokens.push(">".to_owned());
                break;
            }
            tokens.push(token.text.unwrap_or_else(|| "*".into()));
        }
        tokens.join(".")
    }

    /// Returns what is known about each token. An argument is empty if it is unknown.
    fn tokens(&self, source: &str, aggregate_type: &str, aggregate_id: &str) -> impl Iterator<Item = Token> {
        let [source_token, type_token, id_token] = [source, aggregate_type, aggregate_id].map(|text| {
            let mut token = String::new();
            encode_token(text, &mut token);
            token
        });
        self.parts.split(|part| matches!(part, Part::Literal(text) if text == ".")).map(move |parts| Token {
            text: parts
                .iter()
                .map(|part| match part {
                    Part::Literal(text) | Part::TenantName(text) => Some(text.as_str()),
                    Part::Field(Placeholder::Source) if !source.is_empty() => Some(source_token.as_str()),
                    Part::Field(Placeholder::AggregateType) if !aggregate_type.is_empty() => Some(type_token.as_str()),
                    Part::Field(Placeholder::AggregateId) if !aggregate_id.is_empty() => Some(id_token.as_str()),
                    Part::Field(_) => None,
                })
                .collect(),
            is_many: parts.iter().any(|part| matches!(part, Part::Field(field) if field.keeps_dots())),
        })
    }

    /// Renders the subject of an event. Allocates only once if nothing needs escaping.
    pub fn render(&self, fields: &SubjectFields<'_>) -> Result<String, SubjectTooLong> {
        let mut out = String::with_capacity(
            self.text.len() + fields.aggregate_type.len() + fields.aggregate_id.len() + fields.event_type.len(),
        );
        for part in &self.parts {
            match part {
                Part::Literal(text) | Part::TenantName(text) => out.push_str(text),
                Part::Field(Placeholder::AggregateType) => encode_token(fields.aggregate_type, &mut out),
                Part::Field(Placeholder::AggregateId) => encode_token(fields.aggregate_id, &mut out),
                Part::Field(Placeholder::Event) => {
                    encode_tokens(short_type(fields.event_type, fields.aggregate_type), &mut out)
                }
                Part::Field(Placeholder::EventType) => encode_tokens(fields.event_type, &mut out),
                Part::Field(Placeholder::EventId) => encode_token(fields.event_id, &mut out),
                Part::Field(Placeholder::SchemaVersion) => {
                    out.push_str(itoa::Buffer::new().format(fields.schema_version))
                }
                Part::Field(Placeholder::Source) => encode_token(fields.source, &mut out),
                Part::Field(Placeholder::Tenant) => out.push_str(EMPTY),
            }
        }
        if out.len() > limits::SUBJECT_BYTES {
            return Err(SubjectTooLong { bytes: out.len() });
        }
        Ok(out)
    }

    /// Returns whether every subject that this template can render matches at least one of a stream's `subjects`.
    ///
    /// A placeholder is treated as a token that equals no literal in `subjects`. That is the worst case, because a
    /// filter that matches such a token matches any token. `{source}` expands to `source`, unless that is empty, which
    /// means that the source of the database is unknown.
    pub fn covered_by<S: AsRef<str>>(&self, subjects: &[S], source: &str) -> bool {
        let filters: Vec<Vec<&str>> = subjects.iter().map(|s| s.as_ref().split('.').collect()).collect();
        let start: MatchStates = (0..filters.len()).map(|i| (i, 0)).collect();
        // Holds one set of filter states for each way in which the tokens so far can expand.
        let mut reached = BTreeSet::from([start]);
        for Token { text, is_many } in self.tokens(source, "", "") {
            let mut open: Vec<MatchStates> =
                reached.iter().map(|states| step(states, text.as_deref(), &filters)).collect();
            reached.clear();
            while let Some(states) = open.pop() {
                // The placeholder may expand to more tokens, so keep stepping until no new state appears.
                if is_many && !reached.contains(&states) {
                    open.push(step(&states, None, &filters));
                }
                reached.insert(states);
            }
        }
        reached.iter().all(|states| states.iter().any(|&(subject, at)| at == filters[subject].len()))
    }

    /// Returns the original text of the template.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for SubjectTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Returns the event type without its `{aggregate_type}.` prefix.
pub(crate) fn short_type<'a>(event_type: &'a str, aggregate_type: &str) -> &'a str {
    event_type.strip_prefix(aggregate_type).and_then(|rest| rest.strip_prefix('.')).unwrap_or(event_type)
}

/// Splits at dots outside braces, so that an unknown placeholder such as `{a.b}` is reported in full.
fn split_tokens(text: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0usize;
    text.split(move |c| {
        match c {
            '{' => depth += 1,
            '}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        c == '.' && depth == 0
    })
}

/// Appends the parts of one token.
fn parse_token(token: &str, parts: &mut Vec<Part>) -> Result<(), TemplateError> {
    let mut rest = token;
    while !rest.is_empty() {
        if let Some(after) = rest.strip_prefix('{') {
            let (name, tail) = after.split_once('}').ok_or(TemplateError::Unclosed)?;
            let unknown = || TemplateError::UnknownPlaceholder { name: name.to_owned() };
            parts.push(parse_placeholder(name).ok_or_else(unknown)?);
            rest = tail;
        } else {
            let end = rest.find('{').unwrap_or(rest.len());
            let (literal, tail) = rest.split_at(end);
            if let Some(bad) = literal.chars().find(|&c| c == '}' || !u8::try_from(c).is_ok_and(is_legal)) {
                return Err(TemplateError::Character(bad));
            }
            parts.push(Part::Literal(literal.to_owned()));
            rest = tail;
        }
    }
    Ok(())
}

/// Parses the text between the braces of a placeholder.
fn parse_placeholder(name: &str) -> Option<Part> {
    // Recorded templates are separated by white space.
    if let Some(escaped) = name.strip_prefix("tenant=").filter(|text| text.bytes().all(|b| b.is_ascii_graphic())) {
        let mut token = String::new();
        encode_token(&percent_decode(escaped)?, &mut token);
        return Some(Part::TenantName(token));
    }
    Placeholder::ALL.iter().find(|(known, _)| *known == name).map(|(_, field)| Part::Field(*field))
}

/// The filters that still match, as pairs of the filter's index and the number of its tokens consumed.
type MatchStates = BTreeSet<(usize, usize)>;

/// Advances the states by one token. `None` represents a token that equals no literal.
fn step(states: &MatchStates, token: Option<&str>, filters: &[Vec<&str>]) -> MatchStates {
    let mut next = MatchStates::new();
    for &(subject, at) in states {
        let filter = &filters[subject];
        match filter.get(at) {
            Some(&">") => next.insert((subject, filter.len())),
            Some(&"*") => next.insert((subject, at + 1)),
            Some(&literal) if token == Some(literal) => next.insert((subject, at + 1)),
            None if filter.last() == Some(&">") => next.insert((subject, at)),
            Some(_) | None => false,
        };
    }
    next
}

/// Returns whether a byte can appear in a token without escaping.
fn is_legal(byte: u8) -> bool {
    byte.is_ascii_graphic() && !matches!(byte, b'.' | b'*' | b'>' | b'%')
}

/// The encoding of the empty string. It is unambiguous because `-` is not a hex digit.
const EMPTY: &str = "%-";

/// Appends `text` as a single escaped token.
pub fn encode_token(text: &str, out: &mut String) {
    if text.is_empty() {
        return out.push_str(EMPTY);
    }
    escape(text, is_legal, out);
}

/// Appends `text`, treating its dots as separators and escaping each token.
fn encode_tokens(text: &str, out: &mut String) {
    for (index, token) in text.split('.').enumerate() {
        if index > 0 {
            out.push('.');
        }
        encode_token(token, out);
    }
}

/// The reason a subject or filter is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubjectError {
    #[error("a subject must not be empty")]
    Empty,
    #[error("a subject must not have an empty token")]
    EmptyToken,
    #[error("a subject must not contain whitespace or control characters")]
    Whitespace,
    #[error("'*' must be a token of its own")]
    MisplacedStar,
    #[error("'>' must be the last token")]
    MisplacedFullWildcard,
    #[error("the subject is longer than {} bytes", limits::SUBJECT_BYTES)]
    TooLong,
}

/// Validates a subject that may contain wildcards, such as a stream subject or a consumer filter.
///
/// This is stricter than the server, which treats `a*` as a literal token. That is almost certainly a mistake.
pub fn check_filter(subject: &str) -> Result<(), SubjectError> {
    if subject.is_empty() {
        return Err(SubjectError::Empty);
    }
    if subject.len() > limits::SUBJECT_BYTES {
        return Err(SubjectError::TooLong);
    }
    if subject.chars().any(|c| c.is_whitespace() || c.is_control()) {
        return Err(SubjectError::Whitespace);
    }
    let mut tokens = subject.split('.').peekable();
    while let Some(token) = tokens.next() {
        match token {
            "" => return Err(SubjectError::EmptyToken),
            ">" if tokens.peek().is_some() => return Err(SubjectError::MisplacedFullWildcard),
            ">" | "*" => {}
            _ if token.contains('*') => return Err(SubjectError::MisplacedStar),
            _ if token.contains('>') => return Err(SubjectError::MisplacedFullWildcard),
            _ => {}
        }
    }
    Ok(())
}

/// Returns whether `filter` matches `subject`. Both must be valid. Wildcards in `subject` are treated as literals.
pub fn matches(filter: &str, subject: &str) -> bool {
    let mut patterns = filter.split('.');
    let mut tokens = subject.split('.');
    loop {
        match (patterns.next(), tokens.next()) {
            (Some(">"), Some(_)) | (None, None) => return true,
            (Some("*"), Some(_)) => {}
            (Some(a), Some(b)) if a == b => {}
            _ => return false,
        }
    }
}

/// Returns whether one of the `filters` matches every subject that `other` matches.
pub fn covers(filters: &[String], other: &str) -> bool {
    // A `>` in `other` stands for several tokens, but `matches` treats it as one.
    filters.iter().any(|filter| matches(filter, other) && (filter.ends_with('>') || !other.ends_with('>')))
}

/// Returns whether some subject matches both filters. The server rejects such a pair within one stream or consumer.
pub fn overlap(one: &str, other: &str) -> bool {
    let mut left = one.split('.');
    let mut right = other.split('.');
    loop {
        match (left.next(), right.next()) {
            (Some(">"), Some(_)) | (Some(_), Some(">")) | (None, None) => return true,
            (Some("*"), Some(_)) | (Some(_), Some("*")) => {}
            (Some(a), Some(b)) if a == b => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests;
