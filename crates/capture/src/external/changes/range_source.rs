//! The statements with which a read-only capture reads a range of rows or documents, and looks up an id.

use std::ops::ControlFlow;

use rusqlite::{Connection, params_from_iter};

use super::compare::{Chunk, ChunkEnd, STEP, Scanner, logged_output, row_by_key};
use super::documents::DocumentReader;
use super::rows::{Identity, RowComparer};
use crate::common::conflicts::UniqueConstraint;
use crate::common::cursor;
use crate::external::log::row::{self, Row};
use crate::external::query::evaluate::Evaluator;
use crate::external::store::comparison::{Comparison, Purpose};
use crate::external::store::{READ, Record, State, read_sets};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::range_order::{Bounds, Place, RangeOrder};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// Ids in one buffer. Each follows its length, which takes one byte, or [`IdList::LONG`] and four bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IdList(pub(crate) Vec<u8>);

impl IdList {
    const LONG: u8 = u8::MAX;

    pub(crate) fn push(&mut self, id: &[u8]) {
        if id.len() < usize::from(Self::LONG) {
            self.0.push(id.len() as u8);
        } else {
            self.0.push(Self::LONG);
            self.0.extend((id.len() as u32).to_le_bytes());
        }
        self.0.extend_from_slice(id);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let mut length = usize::from(*rest.split_off_first()?);
            if length == usize::from(Self::LONG) {
                length = u32::from_le_bytes(*rest.split_off(..size_of::<u32>())?.first_chunk()?) as usize;
            }
            rest.split_off(..length)
        })
    }
}

impl<'a> FromIterator<&'a [u8]> for IdList {
    fn from_iter<I: IntoIterator<Item = &'a [u8]>>(ids: I) -> Self {
        let mut list = Self::default();
        ids.into_iter().for_each(|id| list.push(id));
        list
    }
}

/// What a range has.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub(crate) ids: IdList,
    pub(crate) counts: Counts,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// The rows that have a hash of their own.
    pub(crate) hashed: u32,
    /// The rows of a table that cannot have events.
    pub(crate) without_key: u32,
    /// A row has no events because another row has its id. The row takes over the id once the other row is deleted.
    pub(crate) has_shared_id: bool,
}

impl std::ops::AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.hashed += other.hashed;
        self.without_key += other.without_key;
        self.has_shared_id |= other.has_shared_id;
    }
}

/// Compares the rows or the documents of several ranges, and fills one chunk with those that differ.
pub(crate) trait RangeComparer {
    /// Compares one row of [`RangeSource::read`], and returns what that has cost in rows.
    fn compare(&mut self, row: &rusqlite::Row<'_>) -> Result<usize>;

    /// Returns what has been compared since the last call.
    fn end_range(&mut self) -> Listing;

    fn is_full(&self) -> bool;

    /// Returns the number of rows that differ so far.
    fn findings(&self) -> usize;

    fn into_chunk(self: Box<Self>) -> Chunk;
}

struct TableComparer<'a> {
    rows: RowComparer<'a>,
    state: &'a State,
    listing: Listing,
    null_keys: i64,
}

impl RangeComparer for TableComparer<'_> {
    fn compare(&mut self, row: &rusqlite::Row<'_>) -> Result<usize> {
        let identity = self.rows.compare(row).step(STEP)?;
        let Listing { ids, counts } = &mut self.listing;
        match identity {
            Identity::Own => {
                ids.push(&self.rows.id);
                counts.hashed += 1;
            }
            Identity::Shadowed => {
                ids.push(&self.rows.id);
                counts.without_key += 1;
                counts.has_shared_id = true;
            }
            Identity::Missing => {
                counts.without_key += 1;
                self.null_keys += 1;
            }
        }
        Ok(1)
    }

    fn end_range(&mut self) -> Listing {
        std::mem::take(&mut self.listing)
    }

    fn is_full(&self) -> bool {
        self.rows.is_full()
    }

    fn findings(&self) -> usize {
        self.rows.chunk.rows.len()
    }

    fn into_chunk(self: Box<Self>) -> Chunk {
        let mut chunk = Chunk { end: ChunkEnd::Table { rows: None, without_key: self.null_keys }, ..self.rows.chunk };
        chunk.look_up_names(self.rows.application, self.state);
        chunk
    }
}

/// The result of looking up an id.
#[derive(Debug)]
pub(crate) enum Lookup {
    Found(Place),
    /// The id has no hash, or its deletion has been added to the chunk.
    Settled,
    /// The index has no such row. That proves nothing, because the application may have redefined the key's collation.
    Unconfirmed,
}

#[derive(Debug)]
pub(crate) enum RangeSource {
    Table(TableSource),
    Query(Evaluator),
}

#[derive(Debug)]
pub(crate) struct TableSource {
    scanner: Scanner,
    order: RangeOrder,
    output: String,
    /// The statement that selects the key which equals its parameters, followed by its place.
    locate: String,
}

impl TableSource {
    fn new(conn: &Connection, scanner: Scanner) -> Result<Self> {
        let plan = &scanner.plan;
        let rowid = if let Some(UniqueConstraint::Rowid(name)) = plan.uniques.first() { Some(*name) } else { None };
        let order = RangeOrder::of_storage(conn, &plan.table, rowid)?;
        let order = order.unwrap_or_else(|| RangeOrder::new(cursor::key_order(plan), cursor::rows_with_key(plan)));
        let locate = format!("SELECT {}, {} {}", plan.key_of("x").join(", "), order.place_columns(), row_by_key(plan));
        Ok(Self { output: logged_output(plan), locate, order, scanner })
    }
}

impl RangeSource {
    /// `record` must [be current](Record::is_current) in this snapshot.
    pub(crate) fn of(snapshot: &Connection, record: &Record) -> Result<Self> {
        match &record.query {
            Some(query) => Evaluator::of(snapshot, query).map(Self::Query),
            None => TableSource::new(snapshot, Scanner::of(snapshot, record)?).map(Self::Table),
        }
    }

    pub(crate) fn order(&self) -> &RangeOrder {
        match self {
            Self::Table(table) => &table.order,
            Self::Query(evaluator) => &evaluator.places.order,
        }
    }

    /// Begins a chunk. `full_rows` is the row limit of a chunk that has not been shortened.
    pub(crate) fn comparer<'a>(
        &'a self,
        application: &'a Connection,
        own: &'a Connection,
        state: &'a State,
        capture: i64,
        full_rows: usize,
    ) -> Result<Box<dyn RangeComparer + 'a>> {
        match self {
            Self::Table(table) => {
                let comparison = Comparison::begin(Purpose::Verification, None);
                let chunk = Chunk::of(state, capture)?;
                let rows = RowComparer::new(&table.scanner, application, own, &comparison, chunk).step(STEP)?;
                Ok(Box::new(TableComparer { rows, state, listing: Listing::default(), null_keys: 0 }))
            }
            Self::Query(evaluator) => {
                let reader = DocumentReader::new(evaluator, application, own, state, capture, full_rows)?;
                Ok(Box::new(reader.for_ranges(full_rows)))
            }
        }
    }

    /// Reads the rows that a [`RangeComparer`] takes. `visit` must break within `max_rows`. See [`RangeOrder::read`].
    pub(crate) fn read(
        &self,
        application: &Connection,
        bounds: Bounds<'_>,
        max_rows: usize,
        visit: impl FnMut(&rusqlite::Row<'_>) -> Result<ControlFlow<()>>,
    ) -> Result<Option<Place>> {
        match self {
            Self::Table(table) => table.order.read(application, &table.output, bounds, Some(max_rows), visit),
            Self::Query(evaluator) => self.order().read(application, &evaluator.keys.output, bounds, None, visit),
        }
    }

    /// Like [`Self::read`], from a place to the end of the table. `visit` gets the id of each row that has a key. This
    /// relies on no index.
    pub(crate) fn read_ids(
        &self,
        application: &Connection,
        after: &[OwnedValue],
        max_rows: usize,
        mut visit: impl FnMut(Option<&[u8]>, &rusqlite::Row<'_>) -> ControlFlow<()>,
    ) -> Result<Option<Place>> {
        let Self::Table(TableSource { scanner, order, .. }) = self else { return Ok(None) };
        let key = scanner.plan.key_of("x");
        let mut id = Vec::new();
        order.read(application, &key.join(", "), Bounds { after, last: &[] }, Some(max_rows), |row| {
            let has_id = row::write_id((0..key.len()).map(|index| row.get_ref_unwrap(index)), &mut id);
            Ok(visit(has_id.then_some(&id), row))
        })
    }

    /// Looks up an id by the key that is stored with its hash or its fault. If that key is gone, adds the deletion or
    /// the end of the fault to `chunk`. An id `is_confirmed` once [`Self::read_ids`] has not found it in the table.
    pub(crate) fn look_up(
        &self,
        application: &Connection,
        own: &Connection,
        state: &State,
        (id, is_confirmed): (&[u8], bool),
        chunk: &mut Chunk,
    ) -> Result<Lookup> {
        const STORED: &str = "SELECT key, layout FROM outboxd_log_rows WHERE capture = ?1 AND id = ?2";
        let stored: Option<(Vec<u8>, i64)> =
            own.fetch_optional(STORED, (chunk.capture, row::text(id)), |row| row.try_into()).step(READ)?;
        let mut place = None;
        if let Some((key, layout)) = stored {
            let key = row::decode_key(id, &key).unwrap_or_default();
            place = self.locate(application, &key, id)?;
            if place.is_none() {
                if !is_confirmed && matches!(self, Self::Table(table) if !table.scanner.plan.has_binary_key()) {
                    return Ok(Lookup::Unconfirmed);
                }
                let layout = state.layouts.get(&layout).unwrap_or(&chunk.layout).clone();
                chunk.gone.push((layout, Row::with_hash(id.into(), 0, key)));
            }
        }
        if matches!(self, Self::Query(_))
            && let Some((key, _)) = read_sets::fault(own, chunk.capture, id)?
        {
            match self.locate(application, &key.0, id)? {
                Some(found) => place = place.or(Some(found)),
                None => chunk.evaluations.faults.push((key, None)),
            }
        }
        Ok(place.map_or(Lookup::Settled, Lookup::Found))
    }

    /// Returns the place of the row with this key and id.
    fn locate(&self, application: &Connection, key: &[OwnedValue], id: &[u8]) -> Result<Option<Place>> {
        let (sql, key_len) = match self {
            Self::Table(table) => (&table.locate, table.scanner.plan.key.len()),
            Self::Query(evaluator) => (&evaluator.places.locate, evaluator.layout.key_len()),
        };
        // The key may be from before a migration, which may also have changed the types of its columns.
        if key.len() != key_len {
            return Ok(None);
        }
        let mut statement = application.prepare_cached(sql).step(STEP)?;
        let mut rows = statement.query(params_from_iter(key)).step(STEP)?;
        let mut found_id = Vec::new();
        while let Some(found) = rows.next().step(STEP)? {
            if row::write_id((0..key_len).map(|index| found.get_ref_unwrap(index)), &mut found_id) && found_id == id {
                return Ok(Some(self.order().place_of(found)));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_keeps_ids_of_any_length() {
        let ids = [1, 254, 255, 70_000, 0, 3].map(|length| vec![u8::MAX; length]);
        let list = IdList::from_iter(ids.iter().map(Vec::as_slice));
        assert_eq!(Vec::from_iter(list.iter()), ids);
    }
}
