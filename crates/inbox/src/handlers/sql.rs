//! The SQL handler, which runs statements from the configuration in the transaction of the dedupe record.
//!
//! The statements are checked against the schema at startup. They may use the [named
//! parameters](outboxd_store::sqlite::event_parameters), read any table, and modify the application's tables. They may also insert
//! into `outbox_events` or `outboxd_emit`, to publish a reply in the same transaction. Transaction control, DDL,
//! `ATTACH`, `PRAGMA` and writes to any other outboxd table are rejected.

mod mismatch;
mod replace;

use parking_lot::Mutex;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, Transaction};

use crate::handlers::enforcement::{Enforcement, EnforcementGuard};
use crate::handlers::{Handler, HandlerContext, HandlerError, with_advice};
use crate::types::{Disposition, HandlerAction, InboxSettings};
pub use mismatch::SqlProblemKind;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::quote;
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Step, StoreError, chain};
use outboxd_store::sqlite::event_parameters::{parameter_problem, parameter_value};
use outboxd_store::sqlite::sql_text::tokens;

/// An error in the SQL of a handler.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} of its sql: {message}")]
pub struct SqlProblem {
    /// The line within the handler's SQL, starting at 1.
    pub line: usize,
    pub message: String,
    pub kind: SqlProblemKind,
}

impl SqlProblem {
    fn invalid(line: usize, message: String) -> Self {
        Self { line, message, kind: SqlProblemKind::Invalid }
    }

    /// Returns whether a migration may cause or solve the problem. Events wait meanwhile.
    pub fn is_transient(&self) -> bool {
        self.kind != SqlProblemKind::Invalid
    }
}

/// One statement and the line on which it starts.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Statement {
    sql: String,
    line: usize,
}

/// Checks the statements against the schema without running them, and returns all problems.
///
/// This installs a temporary authorizer, so the caller must have exclusive use of `conn`.
pub fn check(conn: &Connection, sql: &str) -> Vec<SqlProblem> {
    let statements = split(sql);
    if statements.is_empty() {
        return vec![SqlProblem::invalid(1, "there is no statement".into())];
    }
    // Only running a statement makes a connection notice another one's migration. If the schema cannot be read, the
    // statements below say so.
    let _ = conn.execute_batch("SELECT 1 FROM sqlite_master LIMIT 1");
    statements.iter().filter_map(|statement| check_one(conn, statement).err()).collect()
}

/// Like [`check`], for a handler with this value of `foreign_keys`. Without them, a parent table need not exist.
/// With them, a `REPLACE` must not delete rows of a child table.
pub fn check_handler(conn: &Connection, sql: &str, foreign_keys: bool) -> Vec<SqlProblem> {
    let guard = EnforcementGuard::new(conn);
    if let Err(error) = guard.set(Enforcement { foreign_keys, ..Enforcement::FULL }) {
        return vec![SqlProblem::invalid(1, chain(&error))];
    }
    let problems = check(conn, sql);
    if !foreign_keys || !problems.is_empty() {
        return problems;
    }
    match replace::find_problem(conn, &split(sql)) {
        Ok(problem) => Vec::from_iter(problem),
        Err(error) => vec![SqlProblem::invalid(1, chain(&error))],
    }
}

/// A problem in the SQL of one of the configured handlers.
#[derive(Clone, Debug, thiserror::Error)]
#[error("inbox.handler {event_type:?}{}: {problem}", durable.as_ref().map(|name| format!(" of {name}")).unwrap_or_default())]
pub struct HandlerProblem {
    /// The handler's inbox, if there are several.
    pub durable: Option<String>,
    pub event_type: String,
    pub problem: SqlProblem,
}

/// Checks every SQL handler of `inboxes`. See [`check`].
pub fn check_inboxes(conn: &Connection, inboxes: &[InboxSettings]) -> Vec<HandlerProblem> {
    let mut problems = Vec::new();
    for inbox in inboxes {
        let durable = (inboxes.len() > 1).then(|| inbox.durable.clone());
        for (event_type, action) in &inbox.handlers {
            let HandlerAction::Sql { statements, foreign_keys } = action else { continue };
            for problem in check_handler(conn, statements, *foreign_keys) {
                problems.push(HandlerProblem { durable: durable.clone(), event_type: event_type.clone(), problem });
            }
        }
    }
    problems
}

/// Like [`check_inboxes`], but returns only the problems that no table of the application can solve.
pub fn check_without_database(inboxes: &[InboxSettings]) -> Result<Vec<HandlerProblem>, StoreError> {
    const STEP: &str = "check the SQL of the handlers";
    let conn = Connection::open_in_memory().step(STEP)?;
    conn.execute_batch(&schema::script()).step(STEP)?;
    let mut problems = check_inboxes(&conn, inboxes);
    problems.retain(|found| !found.problem.is_transient());
    Ok(problems)
}

fn check_one(conn: &Connection, statement: &Statement) -> Result<(), SqlProblem> {
    let invalid = |what: String| SqlProblem::invalid(statement.line, what);
    let is_dml = is_dml(&statement.sql);
    let (sender, denials) = std::sync::mpsc::channel();
    let hook = move |context: AuthContext<'_>| match denial_reason(&context, is_dml) {
        None => Authorization::Allow,
        Some(reason) => {
            // The receiver outlives the hook.
            let _ = sender.send(reason);
            Authorization::Deny
        }
    };
    let set = conn.authorizer(Some(hook));
    let prepared = set.and_then(|()| {
        let prepared = conn.prepare(&statement.sql)?;
        let names = (1..=prepared.parameter_count()).map(|i| prepared.parameter_name(i).map(str::to_owned));
        Ok(names.collect::<Vec<_>>())
    });
    let cleared = conn.authorizer(None::<fn(AuthContext<'_>) -> Authorization>);
    let names = match (prepared, denials.try_iter().last()) {
        (_, Some(reason)) => return Err(invalid(reason)),
        (Err(error), None) => return Err(describe(statement, &error)),
        // VACUUM does not call the authorizer.
        (Ok(_), None) if !is_dml => return Err(invalid(ONLY_DML.into())),
        (Ok(names), None) => names,
    };
    cleared.map_err(|e| invalid(e.to_string()))?;
    let unknown = names.iter().find_map(|name| parameter_problem(name.as_deref()));
    unknown.map_or(Ok(()), |what| Err(invalid(what)))
}

/// Describes the error of preparing a statement.
fn describe(statement: &Statement, error: &rusqlite::Error) -> SqlProblem {
    let kind = mismatch::classify(&statement.sql, error);
    let rusqlite::Error::SqlInputError { msg, offset, .. } = error else {
        return SqlProblem { line: statement.line, message: with_advice(&error.to_string()), kind };
    };
    let before = usize::try_from(*offset).ok().and_then(|at| statement.sql.get(..at)).unwrap_or("");
    SqlProblem { line: statement.line + before.matches('\n').count(), message: with_advice(msg), kind }
}

/// Returns whether the statements insert into the outbox, by themselves or through a trigger of the application.
///
/// This installs a temporary authorizer, as [`check`] does.
pub(crate) fn emits(conn: &Connection, sql: &str) -> bool {
    let (sender, inserts) = std::sync::mpsc::channel();
    let hook = move |context: AuthContext<'_>| {
        // The triggers of a capture are suppressed while a handler runs.
        let is_ours = context.accessor.is_some_and(|trigger| trigger.starts_with("outboxd_"));
        if matches!(context.action, AuthAction::Insert { table_name } if is_outbox(table_name) && !is_ours) {
            // The receiver outlives the hook.
            let _ = sender.send(());
        }
        Authorization::Allow
    };
    // A statement that cannot be prepared has still shown its target.
    let _ = conn.authorizer(Some(hook));
    split(sql).iter().for_each(|statement| drop(conn.prepare(&statement.sql)));
    let _ = conn.authorizer(None::<fn(AuthContext<'_>) -> Authorization>);
    inserts.try_recv().is_ok()
}

fn is_outbox(table: &str) -> bool {
    ["outbox_events", "outboxd_emit"].iter().any(|name| table.eq_ignore_ascii_case(name))
}

const ONLY_DML: &str = "only SELECT, INSERT, UPDATE and DELETE are allowed";

/// Returns whether the statement is a SELECT, INSERT, UPDATE or DELETE.
fn is_dml(sql: &str) -> bool {
    const KEYWORDS: [&str; 7] = ["select", "values", "with", "insert", "replace", "update", "delete"];
    tokens(sql).first().is_some_and(|first| KEYWORDS.iter().any(|keyword| first.text.eq_ignore_ascii_case(keyword)))
}

/// Returns why an action is not allowed, if it is not. Actions inside triggers and views are always allowed.
fn denial_reason(context: &AuthContext<'_>, is_dml: bool) -> Option<String> {
    if context.accessor.is_some() {
        return None;
    }
    let is_outboxd_table = |table: &str| {
        let table = table.to_ascii_lowercase();
        table.starts_with("outboxd_") || ["processed_events", "inbox_events", "outbox_events"].contains(&table.as_str())
    };
    let writes = |table: &str| format!("it writes {table}, which belongs to outboxd");
    match context.action {
        AuthAction::Select | AuthAction::Read { .. } | AuthAction::Recursive => None,
        AuthAction::Insert { table_name } if is_outbox(table_name) => None,
        AuthAction::Insert { table_name }
        | AuthAction::Delete { table_name }
        | AuthAction::Update { table_name, .. } => is_outboxd_table(table_name).then(|| writes(table_name)),
        AuthAction::Function { function_name } if function_name.eq_ignore_ascii_case("load_extension") => {
            Some("load_extension is not allowed".into())
        }
        AuthAction::Function { .. } => None,
        AuthAction::Transaction { .. } | AuthAction::Savepoint { .. } => Some(
            "it begins or ends a transaction, but handlers run inside the transaction that records the event".into(),
        ),
        // This comes from a virtual table: FTS4 and FTS5 run a PRAGMA when a statement first uses them.
        _ if is_dml => None,
        _ => Some(ONLY_DML.into()),
    }
}

/// Splits SQL into statements, ignoring semicolons in strings, quoted identifiers and comments.
fn split(sql: &str) -> Vec<Statement> {
    let mut statements = Vec::new();
    let mut start = 0;
    for part in tokens(sql).split_inclusive(|token| token.text == ";") {
        if let Some(last) = part.iter().rfind(|token| token.text != ";") {
            // Leading comments are part of the statement.
            let text = sql[start..last.end].trim_start();
            let line = 1 + sql[..last.end - text.len()].matches('\n').count();
            // SQLite would treat non-ASCII whitespace as part of an identifier.
            statements.push(Statement { sql: text.trim_end().to_owned(), line });
        }
        start = part.last().map_or(start, |token| token.end);
    }
    statements
}

/// A handler that runs a list of SQL statements.
pub(crate) struct SqlHandler {
    statements: Vec<Statement>,
    foreign_keys: bool,
    replace_check: Mutex<Option<ReplaceCheck>>,
}

/// The result of [`replace::find_problem`] for one version of the schema.
struct ReplaceCheck {
    schema_cookie: i64,
    problem: Option<SqlProblem>,
}

impl SqlHandler {
    pub(crate) fn new(sql: &str, foreign_keys: bool) -> Self {
        Self { statements: split(sql), foreign_keys, replace_check: Mutex::default() }
    }

    /// Returns the `REPLACE` that would harm a child table. SQLite would run it, so each migration needs a new check.
    fn harmful_replace(&self, conn: &Connection, schema_cookie: i64) -> Result<Option<SqlProblem>, HandlerError> {
        if !self.foreign_keys {
            return Ok(None);
        }
        let mut latest = self.replace_check.lock();
        if let Some(check) = latest.as_ref().filter(|check| check.schema_cookie == schema_cookie) {
            return Ok(check.problem.clone());
        }
        let problem = replace::find_problem(conn, &self.statements)?;
        *latest = Some(ReplaceCheck { schema_cookie, problem: problem.clone() });
        Ok(problem)
    }
}

impl Handler for SqlHandler {
    fn enforcement(&self) -> Enforcement {
        Enforcement { foreign_keys: self.foreign_keys, ..Enforcement::FULL }
    }

    fn apply(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        context: &HandlerContext<'_>,
    ) -> Result<Disposition, HandlerError> {
        if let Some(problem) = self.harmful_replace(tx, context.schema_cookie)? {
            return Err(HandlerError::Blocked(problem.message));
        }
        let before = tx.total_changes();
        let mut writes = false;
        let tenant = context.message.headers.tenant();
        for statement in &self.statements {
            let explain = |cause| explain(tx, statement, cause);
            let mut prepared = tx.prepare_cached(&statement.sql).map_err(explain)?;
            for index in 1..=prepared.parameter_count() {
                let name = prepared.parameter_name(index).unwrap_or_default().to_owned();
                let value = parameter_value(&name, event, tenant.as_deref()).map_err(HandlerError::Failed)?;
                prepared.raw_bind_parameter(index, value).map_err(explain)?;
            }
            writes |= !prepared.readonly();
            let mut rows = prepared.raw_query();
            while rows.next().map_err(explain)?.is_some() {}
        }
        Ok(if writes && tx.total_changes() == before { Disposition::Unchanged } else { Disposition::Applied })
    }
}

/// Classifies the error of a statement, and adds the remedy to a foreign key violation.
fn explain(conn: &Connection, statement: &Statement, cause: rusqlite::Error) -> HandlerError {
    const ADVICE: &str =
        "if the events of related rows can arrive in any order, set foreign_keys = false in the handler";
    if let Some(reason) = mismatch::cannot_prepare(conn, &statement.sql, &cause) {
        return HandlerError::Blocked(with_advice(&reason));
    }
    // The statement fits the schema, so the name comes from a value, as in the query of a full-text search.
    if let Some(message) = mismatch::logic_error(&cause).filter(|message| message.starts_with("no such column")) {
        return HandlerError::Failed(quote::failure("the handler", message));
    }
    let is_foreign_key = cause.sqlite_extended_error_code() == Some(rusqlite::ffi::SQLITE_CONSTRAINT_FOREIGNKEY);
    match StoreError::classify("run the SQL of a handler", cause).into() {
        HandlerError::Failed(reason) if is_foreign_key => HandlerError::Failed(format!("{reason}; {ADVICE}")),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(sql: &str) -> Vec<(String, usize)> {
        split(sql).into_iter().map(|s| (s.sql, s.line)).collect()
    }

    #[test]
    fn split_ignores_semicolons_in_strings_and_comments() {
        let sql = "INSERT INTO a VALUES (';', \"x;y\", [b;c], 'it''s;');\n-- none; here\n;;\n  /* ; */ DELETE FROM a\n";
        let actual = texts(sql);
        assert_eq!(actual.len(), 2, "{actual:?}");
        assert_eq!(actual[0], ("INSERT INTO a VALUES (';', \"x;y\", [b;c], 'it''s;')".into(), 1));
        assert_eq!(actual[1], ("/* ; */ DELETE FROM a".into(), 4));
        assert!(texts(" ; -- nothing\n").is_empty());
        assert_eq!(texts("SELECT 'open").len(), 1);
        assert_eq!(texts("SELECT 1 -- ü").len(), 1);
    }

    fn schema() -> Connection {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "CREATE TABLE stock (id TEXT PRIMARY KEY, n INTEGER);
             CREATE TABLE outbox_events (event_id, payload_json);
             CREATE TABLE processed_events (event_id TEXT PRIMARY KEY);
             CREATE TABLE outboxd_touched (id INTEGER PRIMARY KEY);
             CREATE TRIGGER answer AFTER DELETE ON stock BEGIN DELETE FROM processed_events; END;",
        )
        .unwrap();
        conn
    }

    fn problems(sql: &str) -> Vec<String> {
        check(&schema(), sql).into_iter().map(|p| p.to_string()).collect()
    }

    #[test]
    fn valid_statements_pass_without_being_run() {
        let conn = schema();
        let sql = "INSERT INTO stock VALUES (:aggregate_id, json_extract(:data, '$.n')) ON CONFLICT DO NOTHING;
                   UPDATE stock SET n = n + 1 WHERE id = :aggregate_id;
                   DELETE FROM stock WHERE n < 0;
                   WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE x < 3) SELECT max(x) FROM c;
                   INSERT INTO outbox_events (event_id, payload_json) VALUES (:event_id || '/reply', :event)";
        assert_eq!(check(&conn, sql), []);
        assert_eq!(conn.query_row("SELECT count(*) FROM stock", [], |r| r.get::<_, i64>(0)).unwrap(), 0);
        assert!(conn.execute("DELETE FROM processed_events", []).is_ok(), "the authorizer has been removed");
    }

    #[test]
    fn invalid_and_forbidden_statements_are_rejected_with_their_line() {
        for (sql, expected) in [
            ("SELECT 1;\nINSERT INTO nowhere VALUES (1)", "line 2 of its sql: no such table: nowhere"),
            ("SELECT 1;\n\nUPDATE stock\nSET n = m", "line 4 of its sql: no such column: m"),
            ("DELETE FROM stock WHERE id = :id", "line 1 of its sql: there is no parameter :id; use one of :event_id"),
            ("DELETE FROM stock WHERE id = ?", "parameters must be named"),
            ("DELETE FROM stock WHERE id = ?1", "there is no parameter ?1"),
            ("DELETE FROM processed_events", "it writes processed_events, which belongs to outboxd"),
            ("INSERT INTO processed_events VALUES ('x')", "it writes processed_events"),
            ("UPDATE OUTBOX_EVENTS SET event_id = 1", "belongs to outboxd"),
            ("INSERT INTO outboxd_touched VALUES (1)", "it writes outboxd_touched"),
            ("COMMIT", "it begins or ends a transaction"),
            ("SAVEPOINT x", "it begins or ends a transaction"),
            ("DROP TABLE stock", "only SELECT, INSERT, UPDATE and DELETE"),
            ("CREATE TABLE x (a)", "only SELECT, INSERT, UPDATE and DELETE"),
            ("PRAGMA synchronous = off", "only SELECT, INSERT, UPDATE and DELETE"),
            ("VACUUM", "only SELECT, INSERT, UPDATE and DELETE"),
            ("ATTACH 'x' AS y", "only SELECT, INSERT, UPDATE and DELETE"),
            ("SELECT load_extension('x')", "load_extension"),
            ("INSERT INTO stock", "incomplete input"),
            ("  ", "there is no statement"),
        ] {
            let actual = problems(sql);
            assert!(actual.len() == 1 && actual[0].contains(expected), "{sql:?}: {actual:?}");
        }
    }

    #[test]
    fn only_problems_that_depend_on_the_schema_are_transient() {
        use SqlProblemKind::{Invalid, Mismatch, Missing};
        let conn = schema();
        conn.execute_batch(
            "CREATE TABLE other (id, total AS (1)); CREATE VIEW shelf AS SELECT id FROM stock;
             CREATE TABLE logged (id); CREATE TRIGGER log AFTER INSERT ON logged BEGIN INSERT INTO stock VALUES (1); END",
        )
        .unwrap();
        for (sql, kind) in [
            ("INSERT INTO nowhere VALUES (1)", Missing),
            ("INSERT INTO stock (absent) VALUES (1)", Missing),
            ("INSERT INTO stock VALUES (1)", Mismatch),
            ("INSERT INTO stock (id) SELECT * FROM other", Mismatch),
            ("INSERT INTO stock (n) VALUES (1) ON CONFLICT (n) DO NOTHING", Mismatch),
            ("INSERT INTO other (total) VALUES (1)", Mismatch),
            ("INSERT INTO logged (id) VALUES (1)", Mismatch),
            ("DELETE FROM shelf", Mismatch),
            ("DELETE FROM stock INDEXED BY absent", Mismatch),
            ("SELECT id FROM stock, other", Mismatch),
            ("INSERT INTO stock (id) VALUES (1", Invalid),
            ("INSERT INTO nowhere VALUES (1) WHERE", Invalid),
            ("DELETE FROM stock WHERE id = 'open", Invalid),
            ("INSERT INTO stock (id, n) VALUES (1)", Invalid),
            ("UPDATE stock SET n = substr(id)", Invalid),
            ("UPDATE stock SET n = 1 WHERE count(*) > 1", Invalid),
            ("SELECT (SELECT 1, 2)", Invalid),
        ] {
            let problems = check(&conn, sql);
            assert_eq!(Vec::from_iter(problems.iter().map(|problem| problem.kind)), [kind], "{sql}: {problems:?}");
        }
    }

    #[test]
    fn check_sees_the_migration_of_another_connection() {
        let dir = tempfile::tempdir().unwrap();
        let [daemon, application] = [(); 2].map(|()| Connection::open(dir.path().join("app.db")).unwrap());
        application.execute_batch("CREATE TABLE log (a)").unwrap();
        let counts =
            || ["INSERT INTO log VALUES (1)", "INSERT INTO log VALUES (1, 2)"].map(|sql| check(&daemon, sql).len());
        assert_eq!(counts(), [0, 1]);
        application.execute_batch("ALTER TABLE log ADD COLUMN b").unwrap();
        assert_eq!(counts(), [1, 0]);
    }

    #[test]
    fn constraint_violation_is_a_failure_whatever_its_text() {
        let conn = schema();
        let trigger = "CREATE TRIGGER guard BEFORE INSERT ON stock BEGIN SELECT RAISE(ABORT, 'no such table'); END";
        conn.execute_batch(trigger).unwrap();
        let statement = &split("INSERT INTO stock (id) VALUES (1)")[0];
        let cause = conn.execute(&statement.sql, []).unwrap_err();
        assert!(matches!(explain(&conn, statement, cause), HandlerError::Failed(_)));
    }

    #[test]
    fn parent_table_is_needed_only_with_foreign_keys() {
        let conn = schema();
        conn.execute_batch("PRAGMA foreign_keys = ON; CREATE TABLE child (id REFERENCES absent)").unwrap();
        let count = |foreign_keys| check_handler(&conn, "INSERT INTO child VALUES (1)", foreign_keys).len();
        assert_eq!([count(false), count(true)], [0, 1]);
    }

    #[test]
    fn all_problems_are_reported_at_once() {
        assert_eq!(problems("DELETE FROM nowhere;\nDELETE FROM elsewhere;").len(), 2);
    }
}
