//! The interior pages of a table with a rowid (sqlite.org/fileformat.html, section 1.6). Pure.
//!
//! Such a page holds no row, and only leads each search to one of its children. When a child is split, the searches
//! that went to the other children still go there. An interior page of an index holds entries, so it is not parsed.

use std::collections::HashSet;

use super::pages::PageNumber;

const TABLE_INTERIOR: u8 = 5;
const CELL_COUNT_OFFSET: usize = 3;
const CONTENT_START_OFFSET: usize = 5;
const RIGHT_CHILD_OFFSET: usize = 8;
const HEADER_BYTES: usize = 12;

/// The children of a page in ascending order, each with the highest rowid that leads to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Branches(Box<[(PageNumber, i64)]>);

impl Branches {
    /// Returns `None` for any other kind of page, and for a damaged page.
    pub(super) fn parse(page: &[u8]) -> Option<Self> {
        if page.first() != Some(&TABLE_INTERIOR) {
            return None;
        }
        let offset_at = |at: usize| Some(usize::from(u16::from_be_bytes(*page.get(at..)?.first_chunk()?)));
        let child_at = |at: usize| Some(PageNumber::from_be_bytes(*page.get(at..)?.first_chunk()?));
        let cells = offset_at(CELL_COUNT_OFFSET)?;
        let content_start = offset_at(CONTENT_START_OFFSET)?;
        if cells == 0 || content_start < HEADER_BYTES + 2 * cells {
            return None;
        }
        let mut branches = Vec::with_capacity(cells + 1);
        for index in 0..cells {
            let cell = offset_at(HEADER_BYTES + 2 * index).filter(|cell| *cell >= content_start)?;
            branches.push((child_at(cell)?, varint(page.get(cell + size_of::<PageNumber>()..)?)?));
        }
        branches.push((child_at(RIGHT_CHILD_OFFSET)?, i64::MAX));
        branches.is_sorted_by(|(_, a), (_, b)| a < b).then(|| Self(branches.into()))
    }

    /// Returns each child with the rowids that lead to it: those after the first number, up to the second number.
    fn routes(&self) -> impl Iterator<Item = (PageNumber, Option<i64>, i64)> {
        let lower_bounds = std::iter::once(None).chain(self.0.iter().map(|(_, highest)| Some(*highest)));
        self.0.iter().zip(lower_bounds).map(|((child, highest), after)| (*child, after, *highest))
    }

    /// Returns the children to which other rowids lead in the `later` state of the page, or none at all.
    pub fn rerouted_children(&self, later: &Self) -> Vec<PageNumber> {
        let unchanged: HashSet<_> = later.routes().collect();
        self.routes().filter(|route| !unchanged.contains(route)).map(|(child, ..)| child).collect()
    }
}

/// Decodes a variable-length integer, whose ninth byte has eight bits.
fn varint(bytes: &[u8]) -> Option<i64> {
    let mut value = 0;
    for (index, byte) in bytes.iter().enumerate() {
        if index == 8 {
            return Some(value << 8 | i64::from(*byte));
        }
        value = value << 7 | i64::from(byte & 0x7f);
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;
    use crate::sqlite::statements::CachedStatements;

    #[test]
    fn exactly_the_interior_pages_of_tables_are_parsed_and_lead_to_every_rowid() {
        const SETUP: &str = "PRAGMA page_size = 512; PRAGMA auto_vacuum = FULL;
            CREATE TABLE t (id INTEGER PRIMARY KEY, body); CREATE INDEX i ON t (substr(body, 1, 9));
            WITH n (i) AS (SELECT -300 UNION ALL SELECT i + 1 FROM n LIMIT 600)
            INSERT INTO t SELECT i * i * i * i * i * i * i, printf('%.*c', 400 + i % 2 * 900, char(5)) FROM n";
        const INTERIOR: &str = "SELECT pageno FROM dbstat WHERE name = 't' AND pagetype = 'internal' ORDER BY 1";
        let file = tempfile::NamedTempFile::new().unwrap();
        let conn = Connection::open(file.path()).unwrap();
        conn.execute_batch(SETUP).unwrap();
        let numbers = |sql| conn.fetch_all(sql, [], |row| row.get::<_, i64>(0)).unwrap();
        let bytes = std::fs::read(file.path()).unwrap();
        let pages = (1..).zip(bytes.chunks(512));
        let (interior, parsed): (Vec<i64>, Vec<Branches>) =
            pages.filter_map(|(number, page)| Some((number, Branches::parse(page)?))).unzip();
        assert_eq!(interior, numbers(INTERIOR));

        let ids = numbers("SELECT id FROM t");
        let leaves = numbers("SELECT pageno FROM dbstat WHERE name = 't' AND pagetype = 'leaf'");
        let branches = Vec::from_iter(parsed.iter().flat_map(|branches| branches.0.iter()));
        assert_eq!(branches.len(), leaves.len() + interior.len() - 1);
        assert!(branches.iter().all(|(_, highest)| *highest == i64::MAX || ids.contains(highest)));
        assert!(branches.iter().any(|(_, highest)| *highest < -(1 << 56)));
    }

    #[test]
    fn split_reroutes_only_the_child_that_was_split() {
        let before = Branches([(2, 10), (3, 20), (4, i64::MAX)].into());
        let rerouted = |after: &[(PageNumber, i64)]| before.rerouted_children(&Branches(after.into()));
        assert_eq!(rerouted(&[(2, 10), (3, 15), (5, 20), (4, i64::MAX)]), [3]);
        assert_eq!(rerouted(&[(2, 10), (5, 15), (3, 20), (4, i64::MAX)]), [3]);
        assert_eq!(rerouted(&[(2, 10), (3, 20), (4, 30), (5, i64::MAX)]), [4]);
        assert_eq!(rerouted(&[(2, 20), (4, i64::MAX)]), [2, 3]);
    }
}
