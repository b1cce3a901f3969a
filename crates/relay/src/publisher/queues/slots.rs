//! The places of rows in the queue of an aggregate.
//!
//! A queue is ordered by *slot*, which is normally the row's `seq`. If a transaction has inserted its versions out of
//! order, its rows exchange their slots: the row that is sent first gets the lowest `seq` among them. All other rows
//! keep their places before and after them.

use foldhash::HashMap;

use outboxd_event::Seq;

/// The slots that differ from the `seq` of their rows.
#[derive(Debug, Default)]
pub(super) struct Slots(Option<Box<Exchanged>>);

#[derive(Debug, Default)]
struct Exchanged {
    slot_by_row: HashMap<Seq, Seq>,
    row_by_slot: HashMap<Seq, Seq>,
}

impl Slots {
    /// Takes rows in the order in which they are sent.
    pub(super) fn new(rows: &[Seq]) -> Self {
        if rows.is_sorted() {
            return Self(None);
        }
        let mut slots = rows.to_vec();
        slots.sort_unstable();
        let mut exchanged = Exchanged::default();
        for (row, slot) in rows.iter().copied().zip(slots).filter(|(row, slot)| row != slot) {
            exchanged.slot_by_row.insert(row, slot);
            exchanged.row_by_slot.insert(slot, row);
        }
        Self(Some(Box::new(exchanged)))
    }

    pub(super) fn are_exchanged(&self) -> bool {
        self.0.is_some()
    }

    pub(super) fn of(&self, row: Seq) -> Seq {
        self.0.as_ref().and_then(|exchanged| exchanged.slot_by_row.get(&row)).copied().unwrap_or(row)
    }

    pub(super) fn row_in(&self, slot: Seq) -> Seq {
        self.0.as_ref().and_then(|exchanged| exchanged.row_by_slot.get(&slot)).copied().unwrap_or(slot)
    }
}
