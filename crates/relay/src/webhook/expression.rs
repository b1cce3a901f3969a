//! Evaluates `filter`, `method`, `path` and `body`, which are SQL expressions with the parameters of inbox SQL handlers,
//! and `batch_body`, which has its own.
//!
//! Each expression has a private in-memory connection without tables, so it cannot read or change the application's
//! data and takes no locks. It is limited in time and in the size of its values.

use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use rusqlite::{CachedStatement, Connection, ErrorCode, ToSql};
use serde::de::IgnoredAny;

use crate::webhook::route::{Method, NOT_AN_ARRAY, PathSuffix};
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::quote;
use outboxd_event::wire::body::JSON;
use outboxd_store::sqlite::event_parameters::{parameter_problem, parameter_value};
use outboxd_store::sqlite::math;
use outboxd_store::sqlite::sql_text::tokens;

/// How long one evaluation may take.
pub const TIME_LIMIT: Duration = Duration::from_secs(1);

/// The maximum size of a parameter, an intermediate value or the result.
pub(crate) const VALUE_BYTES: usize = 16 * 1_024 * 1_024;

/// The number of VM instructions between clock checks. It is low, because one instruction can copy megabytes.
const INSTRUCTIONS: i32 = 100;

/// Checks an expression without evaluating it.
///
/// # Errors
/// The text is not a single valid expression, or it names a table or an unknown parameter.
pub fn check(sql: &str) -> Result<(), String> {
    Compiled::new(sql, Role::Value).map(drop)
}

/// Like [`check`], for a `batch_body`.
///
/// # Errors
/// As for [`check`], or the expression leaves out the events.
pub fn check_batch_body(sql: &str) -> Result<(), String> {
    let compiled = Compiled::new(sql, Role::Batch)?;
    if compiled.parameters.iter().any(|name| name == ":batch") {
        Ok(())
    } else {
        Err("it must use :batch, as in json_object('records', json(:batch))".into())
    }
}

/// Checks a `method`, which is a name or an expression.
///
/// # Errors
/// As for [`check`], or the result is invalid whatever the event.
pub fn check_method(text: &str) -> Result<(), String> {
    if text.trim().bytes().all(|byte| byte.is_ascii_alphabetic()) {
        return text.parse::<Method>().map(drop);
    }
    Compiled::new(text, Role::Value)?.check_constant(to_method)
}

/// Checks a `path`.
///
/// # Errors
/// As for [`check_method`].
pub fn check_path(sql: &str) -> Result<(), String> {
    if sql.trim_start().starts_with('/') && !sql.trim_start().starts_with("/*") {
        return Err(NOT_AN_ARRAY.into());
    }
    Compiled::new(sql, Role::Value)?.check_constant(to_path)
}

/// Returns why a `path` is unlikely to work for any event, judging by its result for a made-up one.
pub fn doubt_about_path(sql: &str) -> Option<&'static str> {
    let result = sample_result(sql)?;
    serde_json::from_slice::<Vec<IgnoredAny>>(&result).is_err().then_some(NOT_AN_ARRAY)
}

/// Like [`doubt_about_path`], for the `body` of a webhook with batches.
pub fn doubt_about_batch_item(sql: &str) -> Option<&'static str> {
    const NOT_JSON: &str = "with batches the result must be JSON, such as json_object('id', :aggregate_id)";
    let result = sample_result(sql)?;
    serde_json::from_slice::<IgnoredAny>(&result).is_err().then_some(NOT_JSON)
}

/// Evaluates an expression for an event without data. Returns `None` if it fails or gives NULL, as one that reads the
/// data may well do.
fn sample_result(sql: &str) -> Option<Vec<u8>> {
    let compiled = Compiled::new(&format!("CAST(({}) AS BLOB)", single_expression(sql).ok()?), Role::Value).ok()?;
    let mut statement = compiled.statement().ok()?;
    for (index, name) in (1usize..).zip(&compiled.parameters) {
        let value = match name.as_str() {
            ":event" | ":data" => "{}",
            ":aggregate_version" => "1",
            _ => "a",
        };
        statement.raw_bind_parameter(index, value).ok()?;
    }
    compiled.run(&mut statement, |value| Ok(value.as_blob().ok().map(Vec::from))).ok()?
}

/// The values of the parameters.
pub(super) struct Parameters<'a> {
    pub(super) event: InboundEvent<'a>,
    pub(super) tenant: Option<&'a str>,
}

/// A `filter`.
pub(super) struct Filter(Expression);

impl Filter {
    pub(super) fn new(sql: &str) -> Self {
        Self(Expression::new(sql, Role::Filter))
    }

    /// Returns whether the expression is true, as in a `WHERE` clause. NULL is not true.
    pub(super) fn matches(&self, event: &Parameters<'_>) -> Result<bool, String> {
        self.0.evaluate(event, |value| Ok(value == ValueRef::Integer(1))).map_err(|reason| format!("filter: {reason}"))
    }
}

/// A `method`.
pub(super) enum MethodTemplate {
    Fixed(Method),
    Computed(Box<Expression>),
}

impl MethodTemplate {
    pub(super) fn new(text: &str) -> Self {
        text.parse().map_or_else(|_| Self::Computed(Box::new(Expression::new(text, Role::Value))), Self::Fixed)
    }

    /// Calls `event` only for an expression, because it parses the payload.
    pub(super) fn render<'a>(&self, event: impl FnOnce() -> &'a Parameters<'a>) -> Result<Method, String> {
        match self {
            Self::Fixed(method) => Ok(*method),
            Self::Computed(sql) => sql.evaluate(event(), to_method).map_err(|reason| format!("method: {reason}")),
        }
    }
}

fn to_method(value: ValueRef<'_>) -> Result<Method, String> {
    value.as_str().unwrap_or_default().parse()
}

/// A `path`.
pub(super) struct PathTemplate(Expression);

impl PathTemplate {
    pub(super) fn new(sql: &str) -> Self {
        Self(Expression::new(sql, Role::Value))
    }

    pub(super) fn render(&self, event: &Parameters<'_>) -> Result<PathSuffix, String> {
        self.0.evaluate(event, to_path).map_err(|reason| format!("path: {reason}"))
    }
}

fn to_path(value: ValueRef<'_>) -> Result<PathSuffix, String> {
    PathSuffix::from_json(value.as_bytes().unwrap_or_default())
}

/// A `body`.
pub(super) struct BodyTemplate(Expression);

impl BodyTemplate {
    pub(super) fn new(sql: &str) -> Self {
        Self(Expression::new(sql, Role::Value))
    }

    /// Returns the content type and the body, or `None` for a DELETE without a body.
    pub(super) fn render(
        &self,
        event: &Parameters<'_>,
        method: Method,
    ) -> Result<Option<(&'static str, Bytes)>, String> {
        let convert = |value: ValueRef<'_>| match (value, method) {
            (ValueRef::Null, Method::Delete) => Ok(None),
            _ => to_body(value).map(Some),
        };
        self.0.evaluate(event, convert).map_err(|reason| format!("body: {reason}"))
    }
}

/// A `batch_body`.
pub(super) struct BatchTemplate(Expression);

/// The values of the parameters of a `batch_body`.
pub(super) struct BatchParameters<'a> {
    pub(super) batch: &'a str,
    pub(super) source: &'a str,
    pub(super) tenant: Option<&'a str>,
}

impl BatchParameters<'_> {
    fn problem(name: Option<&str>) -> Option<String> {
        match name {
            Some(":batch" | ":source" | ":tenant") => None,
            _ => Some(
                "a batch has only the parameters :batch, :source and :tenant; use the parameters of a single event in \
                 the body setting"
                    .into(),
            ),
        }
    }

    fn value(&self, name: &str) -> Option<&str> {
        match name {
            ":batch" => Some(self.batch),
            ":source" => Some(self.source),
            _ => self.tenant,
        }
    }
}

impl BatchTemplate {
    pub(super) fn new(sql: &str) -> Self {
        Self(Expression::new(sql, Role::Batch))
    }

    /// Returns the content type and the body.
    pub(super) fn render(&self, batch: &BatchParameters<'_>) -> Result<(&'static str, Bytes), String> {
        let rendered = self.0.evaluate_with(|name| Ok(batch.value(name)), to_body);
        rendered.map_err(|reason| format!("batch_body: {reason}"))
    }
}

fn to_body(value: ValueRef<'_>) -> Result<(&'static str, Bytes), String> {
    match value {
        // Sending nothing would lose the event without a trace, and is almost always the result of a missing member.
        ValueRef::Null => Err("the result is NULL. Note that || returns NULL if either side is missing; use \
             coalesce() or concat(), or leave the event out with filter"
            .into()),
        ValueRef::Integer(number) => Ok((JSON, number.to_string().into())),
        ValueRef::Real(number) => match serde_json::Number::from_f64(number) {
            Some(number) => Ok((JSON, number.to_string().into())),
            None => Err("the result is an infinite number, which JSON cannot represent".into()),
        },
        ValueRef::Text(bytes) => {
            let text = std::str::from_utf8(bytes)
                .map_err(|_| "the result is text that is not valid UTF-8; cast it to BLOB to send it as it is")?;
            let is_json = serde_json::from_str::<IgnoredAny>(text).is_ok();
            Ok((if is_json { JSON } else { "text/plain; charset=utf-8" }, Bytes::copy_from_slice(bytes)))
        }
        ValueRef::Blob(bytes) => Ok(("application/octet-stream", Bytes::copy_from_slice(bytes))),
    }
}

#[derive(Clone, Copy)]
enum Role {
    Filter,
    Value,
    Batch,
}

/// An expression that is compiled on first use, so that a failure to do so is reported for the event.
pub(super) struct Expression {
    sql: String,
    role: Role,
    compiled: Mutex<Option<Compiled>>,
}

impl Expression {
    fn new(sql: &str, role: Role) -> Self {
        Self { sql: sql.to_owned(), role, compiled: Mutex::new(None) }
    }

    fn evaluate<T>(
        &self,
        event: &Parameters<'_>,
        convert: impl FnOnce(ValueRef<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        self.evaluate_with(|name| parameter_value(name, &event.event, event.tenant), convert)
    }

    fn evaluate_with<V: ToSql, T>(
        &self,
        parameter: impl Fn(&str) -> Result<V, String>,
        convert: impl FnOnce(ValueRef<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        let mut slot = self.compiled.lock();
        let compiled = match &mut *slot {
            Some(compiled) => compiled,
            empty => empty.insert(Compiled::new(&self.sql, self.role)?),
        };
        let mut statement = compiled.statement()?;
        for (index, name) in (1usize..).zip(&compiled.parameters) {
            statement.raw_bind_parameter(index, parameter(name)?).map_err(describe)?;
        }
        compiled.run(&mut statement, convert)
    }
}

/// A connection whose statement cache holds the query for an expression.
struct Compiled {
    conn: Connection,
    query: String,
    parameters: Vec<String>,
}

impl Compiled {
    fn new(sql: &str, role: Role) -> Result<Self, String> {
        let expression = single_expression(sql)?;
        let query = match role {
            Role::Filter => format!("SELECT ({expression}) IS TRUE"),
            Role::Value | Role::Batch => format!("SELECT ({expression})"),
        };
        let conn = open().map_err(describe)?;
        let statement = conn.prepare_cached(&query).map_err(|error| with_advice(describe(error)))?;
        let names = (1..=statement.parameter_count()).map(|index| statement.parameter_name(index));
        let problem = match role {
            Role::Filter | Role::Value => parameter_problem,
            Role::Batch => BatchParameters::problem,
        };
        let checked = |name: Option<&str>| problem(name).map_or(Ok(name.unwrap_or_default().into()), Err);
        let parameters = names.map(checked).collect::<Result<_, _>>()?;
        drop(statement);
        Ok(Self { conn, query, parameters })
    }

    fn statement(&self) -> Result<CachedStatement<'_>, String> {
        self.conn.prepare_cached(&self.query).map_err(describe)
    }

    fn run<T>(
        &self,
        statement: &mut CachedStatement<'_>,
        convert: impl FnOnce(ValueRef<'_>) -> Result<T, String>,
    ) -> Result<T, String> {
        let deadline = Instant::now() + TIME_LIMIT;
        self.conn.progress_handler(INSTRUCTIONS, Some(move || Instant::now() > deadline)).map_err(describe)?;
        let mut rows = statement.raw_query();
        let row = rows.next().map_err(describe_failure)?.ok_or("there is no result")?;
        convert(row.get_ref(0).map_err(describe)?)
    }

    /// Checks the result of an expression that has no parameters.
    fn check_constant<T>(&self, convert: impl FnOnce(ValueRef<'_>) -> Result<T, String>) -> Result<(), String> {
        if self.parameters.is_empty() { self.run(&mut self.statement()?, convert).map(drop) } else { Ok(()) }
    }
}

fn open() -> rusqlite::Result<Connection> {
    let conn = Connection::open_in_memory()?;
    math::register(&conn)?;
    conn.set_limit(Limit::SQLITE_LIMIT_LENGTH, VALUE_BYTES as i32)?;
    conn.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
    // SQLite would otherwise read a misspelled "name" as a string.
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
    Ok(conn)
}

/// Returns the text without trailing comments and semicolons, provided that it cannot escape from parentheses around
/// it. Everything that SQLite accepts between them is then an expression or a subquery.
fn single_expression(sql: &str) -> Result<&str, String> {
    let tokens = tokens(sql);
    let last = tokens.iter().rposition(|token| token.text != ";").ok_or("there is no expression")?;
    let mut depth = 0usize;
    for token in &tokens[..=last] {
        match token.text {
            ";" => return Err("only one expression is allowed; remove the semicolon and what follows it".into()),
            "(" => depth += 1,
            ")" => depth = depth.checked_sub(1).ok_or("there is a ) without a matching (")?,
            text if text.starts_with('\'') && text.matches('\'').count() % 2 == 1 => {
                return Err("a string has no closing quote".into());
            }
            _ => {}
        }
    }
    if depth > 0 { Err("there is a ( without a matching )".into()) } else { Ok(&sql[..tokens[last].end]) }
}

fn describe(error: rusqlite::Error) -> String {
    match (error.sqlite_error_code(), error) {
        (_, rusqlite::Error::SqlInputError { msg, .. }) => msg,
        (Some(ErrorCode::OperationInterrupted), _) => {
            format!("the expression ran for more than {} s; simplify it", TIME_LIMIT.as_secs())
        }
        (Some(ErrorCode::TooBig), _) => format!("a value exceeds the limit of {} MiB", VALUE_BYTES >> 20),
        (_, other) => other.to_string(),
    }
}

/// Describes an error of a running expression, whose message may contain a value of the event.
fn describe_failure(error: rusqlite::Error) -> String {
    let is_limit = matches!(error.sqlite_error_code(), Some(ErrorCode::OperationInterrupted | ErrorCode::TooBig));
    let message = describe(error);
    if !is_limit && quote::may_have_value(&message) { quote::failure("the expression", message) } else { message }
}

fn with_advice(message: String) -> String {
    if message.starts_with("no such table") {
        format!(
            "{message}; an expression cannot read tables, so put the value into the event, for example with a [[capture.query]] \
             as in docs/capture/queries.md"
        )
    } else if message.starts_with("no such column") {
        format!("{message}; write text in single quotes, and a member of the event as json_extract(:data, '$.name')")
    } else {
        message
    }
}
