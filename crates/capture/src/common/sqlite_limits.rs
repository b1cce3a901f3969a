//! Keeps triggers within the limits of the oldest SQLite that an application may use, version 3.35.
//!
//! Before version 3.46, the stack of SQLite's parser has 100 entries. A trigger that overflows the stack makes the
//! whole schema unreadable for such a version, although the bundled SQLite accepts the trigger. Only the expressions of
//! unique indexes can nest that deeply, and such an index is left out of the search for conflicting rows. A long list
//! of conditions is split into groups instead, so that no condition is lost.

use rusqlite::Connection;
use rusqlite::limits::Limit;

use super::conflicts::UniqueConstraint;
use super::plan::{TriggerGenerator, TriggerPlan};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;

const STEP: &str = "check the triggers against the limits of older SQLite versions";

/// Less than 100, because some rules of the older grammars are longer.
const PARSER_DEPTH: i32 = 97;

/// SQLite allows a depth of 1,000. When SQLite compiles a trigger, it counts an expression again for each enclosing
/// subquery. In these triggers, an expression is counted up to five times.
const EXPRESSION_DEPTH: i32 = 180;

/// Each operand of a chain adds one to the depth of the expression.
const CHAIN_OPERANDS: usize = 100;

/// The maximum number of queries in a compound SELECT.
pub(crate) const COMPOUND_TERMS: usize = 500;

/// Joins conditions with AND or OR. A long chain is split into groups in parentheses.
pub(crate) fn chain(operands: &[String], operator: &str) -> String {
    let separator = format!(" {operator} ");
    if operands.len() <= CHAIN_OPERANDS {
        return operands.join(&separator);
    }
    let groups = operands.chunks(CHAIN_OPERANDS).map(|group| format!("({})", group.join(&separator)));
    chain(&Vec::from_iter(groups), operator)
}

/// Moves the `indexes` that are too deep for a trigger from the plan's constraints to its omitted indexes.
pub(crate) fn omit_deep_indexes(
    plan: &mut TriggerPlan,
    indexes: &[(String, UniqueConstraint)],
    generate: TriggerGenerator,
) -> Result<()> {
    let is_expression = |unique: &UniqueConstraint| matches!(unique, UniqueConstraint::Expression { .. });
    if !plan.uniques.iter().any(is_expression) || fits(plan, generate)? {
        return Ok(());
    }
    for (name, unique) in indexes.iter().filter(|(_, unique)| is_expression(unique)) {
        let alone = TriggerPlan { uniques: vec![unique.clone()], ..plan.clone() };
        if !fits(&alone, generate)? {
            plan.uniques.retain(|other| other != unique);
            plan.omitted_indexes.push(name.clone());
        }
    }
    Ok(())
}

/// Returns whether the triggers can be parsed under the limits. SQLite resolves no name in a trigger until the trigger
/// fires, so the test table does not need the real columns.
fn fits(plan: &TriggerPlan, generate: TriggerGenerator) -> Result<bool> {
    let conn = Connection::open_in_memory().step(STEP)?;
    conn.execute_batch(&format!("CREATE TABLE {} (x)", quote(&plan.table))).step(STEP)?;
    conn.set_limit(Limit::SQLITE_LIMIT_PARSER_DEPTH, PARSER_DEPTH).step(STEP)?;
    conn.set_limit(Limit::SQLITE_LIMIT_EXPR_DEPTH, EXPRESSION_DEPTH).step(STEP)?;
    let triggers = generate(plan);
    // Any other error is reported when the triggers are created.
    let mut errors = triggers.iter().filter_map(|(_, sql)| conn.prepare(sql).err());
    Ok(!errors.any(|error| exceeds_a_limit(&error)))
}

fn exceeds_a_limit(error: &rusqlite::Error) -> bool {
    let message = error.to_string();
    ["Recursion limit", "Expression tree is too large"].iter().any(|limit| message.starts_with(limit))
}
