//! The history of subject templates. An in-doubt event may be stored in the stream under any of them.
//!
//! The templates are one value in `outboxd_meta`, newest first. They are separated by spaces, which a template cannot
//! contain.

use rusqlite::{Connection, Transaction};

use crate::schema::meta;
use crate::sqlite::error::Result;
use outboxd_event::limits;

/// Returns the recorded templates, newest first.
pub fn read(conn: &Connection) -> Result<Vec<String>> {
    let stored = meta::SUBJECTS.get(conn)?.unwrap_or_default();
    Ok(stored.split_whitespace().map(str::to_owned).collect())
}

/// Records `template` as the current one, and returns all recorded templates.
pub fn record(tx: &Transaction<'_>, template: &str) -> Result<Vec<String>> {
    let mut all = read(tx)?;
    if all.first().is_none_or(|latest| latest != template) {
        all.retain(|one| one != template);
        all.insert(0, template.to_owned());
        all.truncate(limits::SUBJECT_TEMPLATES);
        meta::SUBJECTS.set(tx, &all.join(" "))?;
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_templates_are_kept_without_duplicates() {
        let mut conn = Connection::open_in_memory().unwrap();
        conn.execute_batch("CREATE TABLE outboxd_meta (key TEXT PRIMARY KEY, value)").unwrap();
        let tx = conn.transaction().unwrap();
        assert_eq!(read(&tx).unwrap(), [""; 0]);
        for template in ["events.{event}", "events.v2.{event}", "events.{event}"] {
            record(&tx, template).unwrap();
        }
        assert_eq!(read(&tx).unwrap(), ["events.{event}", "events.v2.{event}"]);
        for n in 0..20 {
            let stored = record(&tx, &format!("events.{n}")).unwrap();
            assert!(stored[0] == format!("events.{n}") && stored.len() <= limits::SUBJECT_TEMPLATES, "{stored:?}");
        }
    }
}
