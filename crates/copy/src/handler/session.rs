//! What the table handlers read once, and leave to be done, in one transaction.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use foldhash::{HashMap, HashSet};
use rusqlite::{Connection, Transaction};

use super::divergence::Divergence;
use super::relay::{self, RelayedEvents};
use super::routing::AbsentTable;
use super::state::{self, CopiedTable, Origin, WRITE};
use super::status::SourceConflict;
use super::target::TargetTable;
use super::{binding, names, resync};
use outboxd_event::Millis;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_inbox::handlers::HandlerError;
use outboxd_inbox::handlers::copier::CopyNotice;
use outboxd_inbox::types::TableTarget;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// Every change to the state is written at once, and empties the cache.
#[derive(Debug, Default)]
pub(crate) struct CopySession(RefCell<State>);

#[derive(Debug, Default)]
struct State {
    cache: Cache,
    /// Counts the times that the cache was emptied.
    changes: u64,
    effects: Vec<Effect>,
    /// By source: the tables that have left out its events. Unlike an effect, this outlasts the event's rollback.
    left_out: BTreeMap<String, BTreeSet<String>>,
}

#[derive(Debug, Default)]
struct Cache {
    copies: HashMap<String, Option<Rc<CopiedTable>>>,
    tables: HashMap<String, Option<Rc<TargetTable>>>,
    absent: HashMap<String, Rc<AbsentTable>>,
    /// Whether a table takes the events of an origin that has had none.
    admitted: HashMap<String, bool>,
    /// Whether a source has rows under a tenant's name.
    named: HashMap<String, bool>,
    /// The sources and aggregate types that are known to have other events.
    shared: HashSet<String>,
    /// The sources that have nothing to inherit from `copy init`.
    registered: HashSet<String>,
    /// The tables whose recency is up to date.
    touched: HashSet<i64>,
    /// Every table is known to have missed events.
    has_loss: bool,
}

/// Something that takes effect only if the handler that causes it succeeds.
#[derive(Debug)]
pub(super) enum Effect {
    Notice(CopyNotice),
    /// This many more rows of a resync have been applied.
    Arrived {
        copy: i64,
        generation: i64,
        rows: i64,
    },
    Relayed(RelayedEvents),
}

/// A point to which a session can return after a rollback.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    changes: u64,
    effects: usize,
}

impl CopySession {
    pub(crate) fn mark(&self) -> Mark {
        let state = self.0.borrow();
        Mark { changes: state.changes, effects: state.effects.len() }
    }

    pub(crate) fn roll_back(&self, mark: Mark) {
        self.0.borrow_mut().effects.truncate(mark.effects);
        if self.mark().changes != mark.changes {
            self.invalidate();
        }
    }

    /// Call after a change to the state or the schema.
    pub(crate) fn invalidate(&self) {
        let mut state = self.0.borrow_mut();
        state.cache = Cache::default();
        state.changes += 1;
    }

    pub(super) fn push(&self, effect: Effect) {
        self.0.borrow_mut().effects.push(effect);
    }

    /// Notes that a table has left out an event of another source.
    pub(super) fn leave_out(&self, origin: Origin<'_>) {
        self.0.borrow_mut().left_out.entry(origin.source.into()).or_default().insert(origin.table.into());
    }

    /// Performs what the handlers have left, and returns their notices. `inbox` sweeps the resyncs that are complete.
    pub(super) fn perform_effects(&self, tx: &Transaction<'_>, inbox: &str, now: Millis) -> Result<Vec<CopyNotice>> {
        let mut notices = Vec::new();
        let mut relayed = Vec::new();
        let mut arrivals = HashMap::<_, i64>::default();
        for effect in std::mem::take(&mut self.0.borrow_mut().effects) {
            match effect {
                Effect::Notice(notice) => notices.push(notice),
                Effect::Relayed(events) => relayed.push(events),
                Effect::Arrived { copy, generation, rows } => *arrivals.entry((copy, generation)).or_default() += rows,
            }
        }
        let left_out = std::mem::take(&mut self.0.borrow_mut().left_out);
        for (source, tables) in left_out {
            let new = binding::record(tx, &source, tables)?;
            let conflict = SourceConflict::left_out(tx, source, &new)?;
            notices.extend(conflict.map(|conflict| CopyNotice::Conflict { what: conflict.to_string() }));
        }
        relay::set_headers(tx, &relayed)?;
        for (copy, rows) in arrivals {
            resync::count_arrivals(tx, inbox, copy, rows, now)?;
        }
        self.invalidate();
        Ok(notices)
    }

    fn cached<T: Clone, E>(
        &self,
        part: fn(&mut Cache) -> &mut HashMap<String, T>,
        key: String,
        read: impl FnOnce() -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        if let Some(found) = part(&mut self.0.borrow_mut().cache).get(&key) {
            return Ok(found.clone());
        }
        let found = read()?;
        part(&mut self.0.borrow_mut().cache).insert(key, found.clone());
        Ok(found)
    }

    pub(super) fn table(
        &self,
        conn: &Connection,
        name: &str,
    ) -> std::result::Result<Option<Rc<TargetTable>>, HandlerError> {
        self.cached(|cache| &mut cache.tables, name.into(), || Ok(TargetTable::read(conn, name)?.map(Rc::new)))
    }

    pub(super) fn absent_table(&self, conn: &Connection, origin: Origin<'_>) -> Result<Rc<AbsentTable>> {
        self.inherit_registration(conn, origin.source)?;
        self.cached(
            |cache| &mut cache.absent,
            origin.params().join("\0"),
            || AbsentTable::read(conn, origin).map(Rc::new),
        )
    }

    pub(super) fn find(&self, conn: &Connection, origin: Origin<'_>) -> Result<Option<Rc<CopiedTable>>> {
        self.inherit_registration(conn, origin.source)?;
        let read = || Ok(CopiedTable::find(conn, origin)?.map(Rc::new));
        self.cached(|cache| &mut cache.copies, origin.params().join("\0"), read)
    }

    pub(super) fn admits(&self, conn: &Connection, origin: Origin<'_>, except: Option<&str>) -> Result<bool> {
        let read = || binding::admits(conn, origin.table, origin.source, except);
        self.cached(|cache| &mut cache.admitted, origin.params().join("\0"), read)
    }

    pub(super) fn has_name(&self, conn: &Connection, source: &str, name: &str) -> Result<bool> {
        self.cached(|cache| &mut cache.named, [source, name].join("\0"), || names::has_name(conn, source, name))
    }

    fn inherit_registration(&self, conn: &Connection, source: &str) -> Result<()> {
        if self.0.borrow().cache.registered.contains(source) {
            return Ok(());
        }
        if state::inherit_registration(conn, source)? {
            self.invalidate();
        }
        self.0.borrow_mut().cache.registered.insert(source.to_owned());
        Ok(())
    }

    /// Returns the state for an event that is applied. The first one of an origin may reveal a conflict.
    pub(super) fn open(
        &self,
        tx: &Transaction<'_>,
        origin: Origin<'_>,
        target: Option<&TableTarget>,
    ) -> Result<Rc<CopiedTable>> {
        if let Some(copy) = self.find(tx, origin)?.filter(|copy| copy.has_events) {
            if !copy.label.is_empty() && self.0.borrow_mut().cache.touched.insert(copy.id) {
                copy.touch(tx)?;
            }
            return Ok(copy);
        }
        let column = target.and_then(|target| target.source_column.as_deref());
        let copy = CopiedTable::activate(tx, origin, column)?;
        self.invalidate();
        if !copy.label.is_empty() {
            copy.touch(tx)?;
        }
        let has_name_of_source = target.is_some_and(|target| target.table.is_none());
        if has_name_of_source && copy.is_replaced(&copy.rivals(tx)?) {
            self.diverge(tx, &copy, Divergence::ReplacedTable)?;
        }
        for conflict in SourceConflict::of(tx, &copy)? {
            self.push(Effect::Notice(CopyNotice::Conflict { what: conflict.to_string() }));
        }
        Ok(Rc::new(copy))
    }

    /// Records a divergence. The first since the latest resync stays, unless this one outranks it.
    pub(super) fn diverge(&self, tx: &Transaction<'_>, copy: &CopiedTable, divergence: Divergence) -> Result<()> {
        if copy.is_recent
            && let Some(known) = &copy.divergence
            && !divergence.outranks(known)
        {
            return Ok(());
        }
        copy.set_divergence(tx, &divergence)?;
        self.invalidate();
        let table = copy.table.clone();
        let source = copy.source_name().to_owned();
        self.push(Effect::Notice(CopyNotice::Diverged { table, source, why: divergence.to_string() }));
        Ok(())
    }

    /// Notes that the stream has dropped messages, which a batch may show between any two of its own.
    pub(crate) fn note_loss(&self, tx: &Transaction<'_>) -> Result<()> {
        if !self.0.borrow().cache.has_loss {
            state::record_loss(tx)?;
            self.invalidate();
            self.0.borrow_mut().cache.has_loss = true;
        }
        Ok(())
    }

    /// Notes an event that no table handler applies. It may have used up a version of a copied row.
    pub(super) fn note_shared_versions(&self, tx: &Transaction<'_>, event: &InboundEvent<'_>) -> Result<()> {
        const SQL: &str = "UPDATE outboxd_copy_tables SET shares_versions = 1
            WHERE source = ?1 AND aggregate_type = ?2 AND NOT shares_versions";
        let Some(aggregate_type) = event.aggregate_type.as_deref() else { return Ok(()) };
        let names = [&*event.source, aggregate_type];
        let is_new = self.0.borrow_mut().cache.shared.insert(names.join("\0"));
        if is_new && tx.execute_cached(SQL, names).step(WRITE)? > 0 {
            self.invalidate();
        }
        Ok(())
    }
}
