//! Injects a [`Bug`] into the reader on this thread.

use std::cell::Cell;

use rusqlite::Connection;

use super::super::bug::Bug;
use super::super::missing::Stage;
use crate::external::changes::compare::Chunk;
use crate::external::changes::range_source::Lookup;
use crate::external::log::row::Row;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

thread_local! {
    pub(super) static INJECTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

impl Bug {
    pub(in super::super) fn is_injected(self) -> bool {
        INJECTED.get() == Some(self)
    }
}

pub(in super::super) fn without_overflow(snapshot: &Connection, mut pages: Vec<u32>) -> Vec<u32> {
    const OVERFLOW: &str = "SELECT pageno FROM dbstat WHERE pagetype = 'overflow'";
    if Bug::Overflow.is_injected() {
        let overflow: Vec<u32> = snapshot.fetch_all(OVERFLOW, [], |row| row.get(0)).unwrap();
        pages.retain(|page| !overflow.contains(page));
    }
    pages
}

pub(in super::super) fn deleted_if_moved(lookup: Lookup, stage: Option<Stage>, id: &[u8], chunk: &mut Chunk) -> Lookup {
    if !Bug::Moved.is_injected() || stage.is_none() || !matches!(lookup, Lookup::Found(_)) {
        return lookup;
    }
    let key = vec![OwnedValue::text(id); chunk.layout.key_len()];
    chunk.gone.push((chunk.layout.clone(), Row::with_hash(id.into(), 0, key)));
    Lookup::Settled
}
