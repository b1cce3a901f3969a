//! The version base, above which every counter continues after a restore that has lost unknown versions.
//!
//! The restored file does not know the aggregates that were created after the backup, so raising its counters would
//! miss them. A raised counter would also tell an erasure that its row has had a later event. Two triggers on
//! `outboxd_versions` therefore lift a counter above the base when it is next used. Other databases do not have them.

use rusqlite::{Connection, Transaction};

use crate::schema::ddl::VERSION_BASE_TRIGGERS;
use crate::schema::{self, meta};
use crate::sqlite::error::{Result, Step};

const STEP: &str = "create the triggers of the version base";

/// Returns the base, which is 0 in most databases.
pub fn read(conn: &Connection) -> Result<i64> {
    Ok(meta::VERSION_BASE.get(conn)?.unwrap_or(0))
}

/// Makes every version that outboxd assigns from now on higher than `base`.
pub fn raise(tx: &Transaction<'_>, base: i64) -> Result<()> {
    if base > read(tx)? {
        meta::VERSION_BASE.set(tx, base)?;
    }
    install_triggers(tx)
}

/// Creates the triggers if there is a base, and they are missing or outdated.
pub fn install_triggers(tx: &Transaction<'_>) -> Result<()> {
    let base = read(tx)?;
    if base <= 0 || schema::stored_sql(tx, "outboxd_versions")?.is_none() {
        return Ok(());
    }
    let [on_insert, on_update] = VERSION_BASE_TRIGGERS;
    let triggers = [(on_insert, "INSERT", ""), (on_update, "UPDATE OF version", " AND NEW.version > OLD.version")];
    for (name, operation, condition) in triggers {
        let sql = format!(
            "CREATE TRIGGER {name} AFTER {operation} ON outboxd_versions
WHEN NEW.version <= {base}{condition}
BEGIN
    UPDATE outboxd_versions SET version = {base} + 1
    WHERE aggregate_type = NEW.aggregate_type AND aggregate_id = NEW.aggregate_id;
END"
        );
        if schema::stored_sql(tx, name)?.is_none_or(|(_, stored)| stored != sql) {
            tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {name}; {sql}")).step(STEP)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::versions;

    #[test]
    fn known_and_new_aggregates_continue_above_the_base() {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        schema::create(&tx, "test").unwrap();
        let next = |id| versions::next(&tx, "order", id).unwrap();
        assert_eq!(next("known"), 1);
        raise(&tx, 100).unwrap();
        assert_eq!(["known", "new", "known"].map(next), [101, 101, 102]);
    }
}
