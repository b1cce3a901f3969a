//! Makes SQLite overwrite deleted content with zeros, which it otherwise leaves in the file.

use rusqlite::Connection;

use crate::sqlite::error::{Result, Step};

/// Runs `work` with `PRAGMA secure_delete` on. Copies that earlier writes have left in free space are not affected.
pub fn with<T>(conn: &Connection, work: impl FnOnce() -> Result<T>) -> Result<T> {
    let pragma = |sql| conn.query_row(sql, [], |row| row.get::<_, bool>(0)).step("set PRAGMA secure_delete");
    if pragma("PRAGMA secure_delete")? {
        return work();
    }
    pragma("PRAGMA secure_delete = ON")?;
    let result = work();
    pragma("PRAGMA secure_delete = OFF")?;
    result
}
