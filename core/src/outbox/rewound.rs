//! A database that went back: a restored backup, a snapshot of the machine, a file that was re-created.
//!
//! Its counters went back with it, so the next changes would carry versions that receivers have seen, and they would take
//! them for old. The stream still knows what was given out. It is read from its end until the database knows an event to
//! stand where it stands: nothing below that is news. What is above it and not in the database is lost to it; the
//! counters go on above these events, and what was written since the database went back is numbered again before it is
//! sent.
//!
//! Invariants: counters only grow, so a comparison can be broken off and begun again · a database without our events in
//! doubt is not changed.

use std::collections::BTreeMap;
use std::fmt;

use rusqlite::{Connection, Transaction};

use crate::event::{AggregateKey, Millis, Seq};
use crate::inbox::apply::sql_seq;
use crate::limits;
use crate::outbox::lease::{self, Epoch};
use crate::outbox::{audit, mark};
use crate::relay::recalled::{Page, Recalled};
use crate::schema::{self, ddl};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::Statements;
use crate::time;

/// In `outboxd_meta` of a copy: the last number of the outbox when it was made, and the stream that it published to.
const COPY: &str = "copied_at_seq";

/// In `outboxd_meta`: the newest event of the stream at the end of the last comparison, by sequence and time. What stood
/// there then is no news any more, whoever compares next.
const COMPARED: &str = "compared_up_to";

/// In `outboxd_meta`: the stream that is published to.
pub(crate) const STREAM: &str = "stream";

const STEP: &str = "compare the database with the stream";

/// Clocks of applications and of the server may be this far apart.
const SKEW: Millis = 86_400_000;

/// Lost events that are named.
const NAMED: usize = 5;

/// Notes in a copy that it is one: whoever relays from it compares it with the stream first. A copy of a copy that was
/// not compared yet stays as old as that one. It has no owner: a daemon that finds the copy in the place of its
/// database takes it over again, also where its epoch is the one that the copy was made under.
pub fn mark_copy(conn: &Connection) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value)
        SELECT ?1, coalesce((SELECT seq FROM sqlite_sequence WHERE name = 'outbox_events'), 0)
            || coalesce(' ' || (SELECT value FROM outboxd_meta WHERE key = ?2),
                ' ' || (SELECT stream FROM outbox_events WHERE stream IS NOT NULL ORDER BY seq DESC LIMIT 1), '') WHERE TRUE
        ON CONFLICT (key) DO NOTHING";
    // a backfill begins again: readers may know later states of the rows than the copy has
    const DISOWN: &str = "DELETE FROM outboxd_meta WHERE key = 'epoch' OR key GLOB 'backfill*'";
    conn.execute(SQL, [COPY, STREAM]).and_then(|_| conn.execute(DISOWN, [])).step("prepare the copy")?;
    lease::close_all(conn)
}

/// Whether this is a copy that was not compared yet: what is pending in it may stand in the stream, or be on its way.
pub(crate) fn is_copy(conn: &Connection) -> Result<bool> {
    Ok(schema::meta_get(conn, COPY)?.is_some())
}

/// What the stream has of our events and the database has not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lost {
    pub events: u64,
    /// When the stream stored the first and the last of them.
    pub from: Millis,
    pub to: Millis,
    /// The first ones by their number in the outbox.
    first: BTreeMap<Seq, String>,
    /// The highest number that one of them had in the outbox.
    highest: Seq,
    /// Aggregates of which a pending event may be older than what receivers have seen, and that version.
    behind: BTreeMap<AggregateKey, i64>,
    /// Events that were written since the database went back, and got versions above those of the lost ones.
    pub renumbered: u64,
}

impl Lost {
    /// Counts an event. The next one of its aggregate gets a version above it, also where the comparison is broken off.
    fn add(&mut self, tx: &Transaction<'_>, event: &Recalled) -> Result<()> {
        const LIFT: &str = "INSERT INTO outboxd_versions (aggregate_type, aggregate_id, version) VALUES (?1, ?2, ?3)
            ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET version = excluded.version
            WHERE version < excluded.version";
        const NEWEST: &str = "SELECT status = 'pending' FROM outbox_events
            WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version <= ?3
            ORDER BY aggregate_version DESC LIMIT 1";
        let version = event.aggregate_version;
        let aggregate = (&*event.key.kind, &*event.key.id, version);
        tx.change(LIFT, aggregate).step(STEP)?;
        if tx.find(NEWEST, aggregate, |r| r.get(0)).step(STEP)?.unwrap_or(false) {
            let seen = self.behind.entry(event.key.clone()).or_default();
            *seen = version.max(*seen);
        }
        self.highest = self.highest.max(event.seq);
        self.from = if self.events == 0 { event.stored_at } else { self.from.min(event.stored_at) };
        self.to = self.to.max(event.stored_at);
        self.events += 1;
        self.first.insert(event.seq, event.event_id.clone());
        if self.first.len() > NAMED {
            self.first.pop_last();
        }
        Ok(())
    }
}

impl fmt::Display for Lost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (from, to) = (time::rfc3339(self.from), time::rfc3339(self.to));
        let ids: Vec<&str> = self.first.values().map(String::as_str).collect();
        write!(
            f,
            "the stream has {} events of this outbox that the database has not, stored from {from} to {to}, the first: {}",
            self.events,
            ids.join(", ")
        )?;
        if self.renumbered > 0 {
            write!(f, "; {} events that were written since then got higher versions", self.renumbered)?;
        }
        Ok(())
    }
}

/// A comparison of the database with the stream, page by page.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// The epoch of the daemon that compares; `None` for a command. Once another daemon owns the database, nothing is changed.
    owner: Option<Epoch>,
    /// The database is a copy that was not compared yet.
    is_copy: bool,
    /// The last number that this state of the outbox had given out when the comparison began.
    given: Seq,
    /// What the stream stored before is no news to a copy.
    since: Millis,
    /// [`COMPARED`], when the comparison began.
    compared: (u64, Millis),
    /// Rows that are pending here and stand in the stream: where, and under which subject. Without a loss they are replays,
    /// or not settled yet.
    met: Vec<(Seq, u64, String)>,
    /// The stream that a copy published to. Its pages come first, because what waits in the copy may stand there, and that
    /// stream may be configured again. The caller clears this if it is the present stream, or cannot be read.
    pub former: Option<String>,
    /// The highest sequence and the latest time of the events that were read.
    newest: (u64, Millis),
    /// All of our events from this sequence on were read.
    oldest: u64,
    lost: Lost,
    done: bool,
}

/// What the database knows of an event in the stream.
enum Known {
    /// The database knew all that stands below: it has published this one to this very place, or was compared up to here.
    Here,
    Pending(Seq),
    /// It was here once, or is another copy of what is here.
    Explained,
    Lost,
}

impl Comparison {
    /// A comparison with the database as it is now.
    pub fn begin(conn: &Connection, owner: Option<Epoch>) -> Result<Self> {
        const NEWEST: &str = "SELECT created_at FROM outbox_events WHERE seq <= ?1 ORDER BY seq DESC LIMIT 1";
        let copied = schema::meta_get(conn, COPY)?;
        let given = match schema::meta_number(conn, COPY)? {
            Some(seq) => seq,
            None => mark::highest(conn)?,
        };
        let newest: Option<String> = conn.find(NEWEST, [given], |r| r.get(0)).step(STEP)?;
        Ok(Self {
            owner,
            is_copy: copied.is_some(),
            given,
            since: newest.and_then(|at| time::parse(&at)).map_or(0, |at| at.saturating_sub(SKEW)),
            compared: compared_up_to(conn)?,
            met: Vec::new(),
            former: copied.and_then(|copied| Some(copied.split_once(' ')?.1.to_owned())),
            newest: (0, 0),
            oldest: u64::MAX,
            lost: Lost::default(),
            done: false,
        })
    }

    /// Nothing more is to be read.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Whether the database must be compared before anything is published.
    pub fn is_needed(&self) -> bool {
        self.is_copy || self.lost.events > 0
    }

    /// What was lost, if anything.
    pub fn lost(self) -> Option<Lost> {
        Some(self.lost).filter(|lost| lost.events > 0)
    }

    /// Takes the next older page. With the last one that is needed the database is put in order.
    pub fn take(mut self, tx: &Transaction<'_>, page: &Page, actor: &str) -> Result<Self> {
        let is_displaced = self.owner.map_or(Ok(false), |epoch| lease::owns(tx, epoch).map(|owns| !owns))?;
        if is_displaced || compared_up_to(tx)? != self.compared || self.is_copy && !is_copy(tx)? {
            // another daemon on this database does it, or was quicker: what was written since then is as it should be
            return Ok(Self { is_copy: false, lost: Lost::default(), done: true, ..self });
        }
        let (mut reached, mut is_known) = (page.is_last, false);
        for event in &page.events {
            reached |= self.is_copy && event.stored_at < self.since;
            self.newest = (self.newest.0.max(event.stream_seq), self.newest.1.max(event.stored_at));
            if self.former.is_none() {
                self.oldest = self.oldest.min(event.stream_seq);
            }
            match self.knows(tx, event)? {
                Known::Here => reached = true,
                Known::Pending(seq) => self.met.push((seq, event.stream_seq, event.subject.clone())),
                Known::Explained => is_known = true,
                Known::Lost => self.lost.add(tx, event)?,
            }
        }
        if self.is_needed() {
            // the leases in a copy are of its past: no relay has their rows in hand
            let in_hand = if self.is_copy { Vec::new() } else { lease::leased_rows(tx, Millis::MIN)? };
            for met in self.met.drain(..).filter(|(seq, ..)| in_hand.binary_search(seq).is_err()) {
                look_first(tx, &page.created, &met)?;
            }
        }
        if self.former.is_some() {
            self.former.take_if(|_| reached);
            return Ok(self);
        }
        // the newest of our events that is no longer pending is known: nothing went back. A pending one says nothing, because it may
        // have gone out after others that the database has not
        self.done = reached || is_known && !self.is_needed();
        if page.is_last {
            self.oldest = 0;
        }
        if self.done && self.is_needed() {
            self.finish(tx, &page.created, actor)?;
        }
        Ok(self)
    }

    fn knows(&self, conn: &Connection, event: &Recalled) -> Result<Known> {
        const ROW: &str = "SELECT seq, status = 'pending', stream_seq FROM outbox_events WHERE event_id = ?1";
        const TAKEN: &str = "SELECT 1 FROM outbox_events WHERE seq = ?1";
        // by both, because a stream that was re-created counts from one again
        if event.stream_seq <= self.compared.0 && event.stored_at <= self.compared.1 {
            return Ok(Known::Here);
        }
        let row: Option<(Seq, bool, Option<i64>)> = conn.find(ROW, [&event.event_id], |r| r.try_into()).step(STEP)?;
        Ok(match row {
            Some((seq, true, _)) => Known::Pending(seq),
            Some((_, false, at)) if at.is_some_and(|at| at.unsigned_abs() == event.stream_seq) => Known::Here,
            Some(_) => Known::Explained,
            None if event.seq > self.given => Known::Lost,
            // its number belongs to another event; where it belongs to none the row was removed, by retention for one
            None if conn.exists(TAKEN, [event.seq]).step(STEP)? => Known::Lost,
            None => Known::Explained,
        })
    }

    fn finish(&mut self, tx: &Transaction<'_>, stream: &str, actor: &str) -> Result<()> {
        const ASSETS: &str = "UPDATE assets SET version = v.version FROM outboxd_versions AS v
            WHERE v.aggregate_type = 'asset' AND v.aggregate_id = asset_id AND v.version > assets.version";
        lift_numbers(tx, self.lost.highest)?;
        let behind = std::mem::take(&mut self.lost.behind);
        if !behind.is_empty() {
            // it keeps pending events as they are, and a relay that has read them notices that the schema has changed
            tx.execute_batch("DROP TRIGGER IF EXISTS outboxd_guard_update").step(STEP)?;
            for (key, seen) in behind {
                self.lost.renumbered += renumber(tx, &key, seen, (stream, self.oldest))?;
            }
            tx.execute_batch(ddl::GUARD_UPDATE.sql).step(STEP)?;
        }
        // a table `assets` of another kind is the application's
        if self.lost.events > 0 && schema::has_assets(tx).unwrap_or(false) {
            tx.execute(ASSETS, []).step(STEP)?;
        }
        // a file that was put back by hand still has the places of its backfills, which `mark_copy` removes from a copy
        tx.execute("DELETE FROM outboxd_meta WHERE key = ?1 OR key GLOB 'backfill*'", [COPY]).step(STEP)?;
        let (seq, at) = self.newest;
        schema::meta_set(tx, COMPARED, format!("{seq} {at}"))?;
        if self.lost.events > 0 {
            audit::write(tx, actor, "db restore", ddl::OUTBOX.name, &self.lost.to_string())?;
        }
        Ok(())
    }
}

/// [`COMPARED`], or zeros.
fn compared_up_to(conn: &Connection) -> Result<(u64, Millis)> {
    let kept = schema::meta_get(conn, COMPARED)?;
    let parts = kept.as_deref().and_then(|text| text.split_once(' '));
    Ok(parts.and_then(|(seq, at)| Some((seq.parse().ok()?, at.parse().ok()?))).unwrap_or_default())
}

/// A pending event that stands in the stream is looked for there before it is sent. So is a replay of it, which may have been
/// sent since the copy was made.
fn look_first(tx: &Transaction<'_>, created: &str, (seq, stream_seq, subject): &(Seq, u64, String)) -> Result<()> {
    const DOUBT: &str = "INSERT INTO outboxd_suspects (seq, floor, stream_created, subjects) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (seq) DO UPDATE SET
            floor = CASE WHEN floor < 0 THEN excluded.floor ELSE min(floor, excluded.floor) END,
            stream_created = CASE WHEN floor < 0 THEN excluded.stream_created ELSE stream_created END,
            subjects = CASE WHEN length(subjects) > ?5 OR instr(' ' || subjects || ' ', ' ' || ?4 || ' ') THEN subjects
                ELSE trim(subjects || ' ' || ?4) END";
    const MOST: usize = limits::SUBJECT * limits::SUBJECTS;
    let row = (seq, sql_seq(stream_seq.saturating_sub(1)), created, subject, MOST as i64);
    tx.change(DOUBT, row).map(drop).step(STEP)
}

/// The next event gets a number above `highest`.
fn lift_numbers(tx: &Transaction<'_>, highest: Seq) -> Result<()> {
    const MAKE: &str = "INSERT INTO sqlite_sequence (name, seq) SELECT 'outbox_events', 0
        WHERE NOT EXISTS (SELECT 1 FROM sqlite_sequence WHERE name = 'outbox_events')";
    const LIFT: &str = "UPDATE sqlite_sequence SET seq = max(seq, ?1) WHERE name = 'outbox_events'";
    tx.execute(MAKE, []).and_then(|_| tx.execute(LIFT, [highest])).map(drop).step(STEP)
}

/// Gives the events of an aggregate that wait, and were never sent, versions above those that receivers have seen, in
/// the same order. One that may have been sent keeps its version. `read`: the stream, and from which sequence on it was
/// read: a suspect that could only stand there, and was not met, was never sent.
fn renumber(tx: &Transaction<'_>, key: &AggregateKey, seen: i64, read: (&str, u64)) -> Result<u64> {
    const WAITING: &str = "SELECT seq, aggregate_version FROM outbox_events
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND status = 'pending'
            AND seq NOT IN (SELECT seq FROM outboxd_suspects
                WHERE replay <> 0 OR subjects <> '' OR stream_created <> ?3 OR floor + 1 < ?4)
            AND json_valid(CAST(payload_json AS TEXT)) ORDER BY seq";
    const NEXT: &str = "UPDATE outboxd_versions SET version = 1 + max(version, coalesce((SELECT max(aggregate_version)
            FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?3), 0))
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 RETURNING version";
    // in the envelope too where there is one; the row stays, because rows of the application may refer to it
    const SET: &str = "UPDATE outbox_events SET aggregate_version = ?3,
        payload_json = CASE WHEN json_extract(CAST(payload_json AS TEXT), '$.aggregate_version') = ?2
            THEN json_set(CAST(payload_json AS TEXT), '$.aggregate_version', ?3) ELSE payload_json END WHERE seq = ?1";
    let followed = (&*key.kind, &*key.id, limits::VERSION_FOLLOWED);
    let waiting = (&*key.kind, &*key.id, read.0, sql_seq(read.1));
    let mut rows: Vec<(Seq, i64)> = tx.list(WAITING, waiting, |r| r.try_into()).step(STEP)?;
    let leased = lease::leased_rows(tx, Millis::MIN)?;
    rows.retain(|(seq, _)| leased.binary_search(seq).is_err());
    if rows.iter().all(|(_, version)| *version > seen) {
        return Ok(0);
    }
    for (seq, version) in &rows {
        let next: i64 = tx.one(NEXT, followed, |r| r.get(0)).step(STEP)?;
        tx.change(SET, (seq, version, next)).step(STEP)?;
    }
    Ok(rows.len() as u64)
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use rusqlite::TransactionBehavior;

    use super::*;
    use crate::outbox::operate;
    use crate::outbox::owner::{self, Claim};
    use crate::relay::rules::RelayRules;
    use crate::relay::rules::tests::rules;
    use crate::sqlite::connection::{self, Access, Settings};

    struct File {
        _dir: tempfile::TempDir,
        conn: Connection,
    }

    /// An outbox whose event `known` of aggregate o/a stands in the stream at 10.
    fn file() -> File {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        schema::init(&path, "test", false).unwrap();
        let conn = connection::open(&path, Access::Write, &Settings::default()).unwrap().conn;
        let file = File { _dir: dir, conn };
        file.emit("known", "a");
        file.run("UPDATE outbox_events SET status = 'published', stream_seq = 10");
        file
    }

    impl File {
        fn run(&self, sql: &str) {
            self.conn.execute_batch(sql).unwrap();
        }

        fn emit(&self, id: &str, aggregate: &str) {
            self.run(&format!(
                "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
                 VALUES ('{id}', 'o', '{aggregate}', 'o.made', '{{}}')"
            ));
        }

        /// Pages of a stream, the newest first.
        fn compare(&mut self, pages: &[&[Recalled]]) -> Comparison {
            let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
            let mut comparison = Comparison::begin(&tx, None).unwrap();
            for (index, events) in pages.iter().enumerate() {
                assert!(!comparison.is_done(), "page {index} was not needed");
                let page = Page { created: "then".into(), events: events.to_vec(), is_last: false };
                comparison = comparison.take(&tx, &page, "test").unwrap();
            }
            tx.commit().unwrap();
            comparison
        }

        /// What waits: id, version in the row and in the envelope.
        fn pending(&self) -> Vec<String> {
            const SQL: &str = "SELECT event_id || ' ' || aggregate_id || aggregate_version || ' ' ||
                json_extract(payload_json, '$.aggregate_version') FROM outbox_events WHERE status = 'pending' ORDER BY seq";
            self.conn.prepare(SQL).unwrap().query_map([], |r| r.get(0)).unwrap().map(Result::unwrap).collect()
        }
    }

    fn recalled(stream_seq: u64, id: &str, aggregate: &str, aggregate_version: i64, seq: Seq) -> Recalled {
        let key = AggregateKey::new("o", aggregate);
        let (stored_at, subject) = (i64::MAX / 2, format!("events.{id}").replace(' ', "-"));
        Recalled { stream_seq, stored_at, subject, event_id: id.into(), key, aggregate_version, seq }
    }

    #[test]
    fn a_database_that_knows_the_newest_event_is_left_alone() {
        let mut file = file();
        file.emit("under way", "a");
        file.run("INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, 0, '2')");
        let before: i64 = file.conn.query_row("SELECT total_changes()", [], |r| r.get(0)).unwrap();
        // events of others alone say nothing, nor does one of ours that is not settled yet; one that retention removed is no news
        let (under_way, known) = (recalled(11, "under way", "a", 2, 2), recalled(10, "known", "a", 1, 1));
        let removed = Recalled { seq: 0, ..recalled(9, "removed", "z", 1, 1) };
        for newest in [known, removed] {
            let comparison = file.compare(&[&[], std::slice::from_ref(&under_way), &[newest]]);
            assert!(comparison.is_done() && comparison.lost().is_none());
        }
        let after: i64 = file.conn.query_row("SELECT total_changes()", [], |r| r.get(0)).unwrap();
        assert_eq!(before, after);
    }

    #[test]
    fn events_that_went_out_late_do_not_hide_what_was_lost_before_them() {
        let mut file = file();
        file.emit("late", "b");
        let comparison = file.compare(&[&[recalled(12, "late", "b", 1, 2)], &[recalled(11, "lost", "a", 2, 3)]]);
        assert_eq!(comparison.lost.events, 1);
    }

    #[test]
    fn counters_go_on_above_what_the_stream_has() {
        let mut file = file();
        let lost = [recalled(14, "l4", "b", 7, 5), recalled(13, "l3", "a", 3, 4), recalled(12, "l2", "a", 2, 3)];
        let comparison = file.compare(&[&lost, &[recalled(11, "l1", "b", 6, 2), recalled(10, "known", "a", 1, 1)]]);
        assert!(comparison.is_done());
        let lost = comparison.lost().unwrap();
        assert_eq!((lost.events, lost.renumbered), (4, 0));
        assert!(lost.to_string().ends_with("the first: l1, l2, l3, l4"), "{lost}");
        file.emit("next a", "a");
        file.emit("next b", "b");
        assert_eq!(file.pending(), ["next a a4 4", "next b b8 8"]);
        assert_eq!(file.conn.query_row("SELECT max(seq) FROM outbox_events", [], |r| r.get::<_, i64>(0)).unwrap(), 7);
    }

    #[test]
    fn what_was_written_since_is_told_again_in_its_order() {
        let mut file = file();
        file.emit("old", "a");
        mark_copy(&file.conn).unwrap();
        file.run("CREATE TABLE mails (event_id REFERENCES outbox_events (event_id) ON DELETE CASCADE)");
        // the application was back before the relay
        for (id, aggregate) in [("n1", "a"), ("n2", "a"), ("n3", "c")] {
            file.emit(id, aggregate);
        }
        file.run("INSERT INTO mails VALUES ('n1')");
        let lost = [recalled(13, "l1", "a", 3, 3), recalled(12, "old", "a", 2, 2)];
        let comparison = file.compare(&[&lost, &[recalled(10, "known", "a", 1, 1)]]);
        assert_eq!(comparison.lost().unwrap().renumbered, 2);
        assert_eq!(file.pending(), ["old a2 2", "n1 a5 5", "n2 a6 6", "n3 c1 1"]);
        // it stands in the stream, which the copy does not know
        let in_doubt: String = file
            .conn
            .query_row(
                "SELECT group_concat(concat_ws(' ', seq, floor, stream_created, subjects)) FROM outboxd_suspects",
                [],
                |r| r.get(0),
            )
            .unwrap();
        assert_eq!(in_doubt, "2 11 then events.old", "under the subject where it stands, whatever the rules said then");
        assert_eq!(schema::meta_get(&file.conn, COPY).unwrap(), None);
        assert_eq!(file.conn.query_row("SELECT count(*) FROM mails", [], |r| r.get::<_, i64>(0)).unwrap(), 1);
        assert!(file.conn.execute("UPDATE outbox_events SET payload_json = '1' WHERE event_id = 'n1'", []).is_err());
    }

    #[test]
    fn a_backfill_begins_again_in_a_copy() {
        let file = file();
        file.run("INSERT INTO outboxd_meta VALUES ('backfill orders', '[7]')");
        mark_copy(&file.conn).unwrap();
        assert_eq!(schema::meta_get(&file.conn, "backfill orders").unwrap(), None);
    }

    #[test]
    fn what_waits_in_a_copy_may_stand_in_the_stream_that_it_published_to() {
        let mut file = file();
        file.run("UPDATE outbox_events SET stream = 'BEFORE'");
        file.emit("waits", "a");
        // in hand when the copy was made
        file.run("INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, 0, '2')");
        mark_copy(&file.conn).unwrap();
        assert_eq!(Comparison::begin(&file.conn, None).unwrap().former.as_deref(), Some("BEFORE"));
        let known = recalled(10, "known", "a", 1, 1);
        // of that stream, then of the one of now
        assert!(file.compare(&[&[recalled(11, "waits", "a", 2, 2), known.clone()], &[known]]).is_done());
        assert!(file.conn.exists("SELECT 1 FROM outboxd_suspects WHERE seq = 2 AND floor = 10", []).unwrap());
    }

    #[test]
    fn a_copy_from_before_the_first_ack_knows_the_stream_too() {
        let mut file = file();
        file.run("UPDATE outbox_events SET stream = NULL");
        let take_over = |file: &mut File, stream: &str| {
            let tx = file.conn.transaction().unwrap();
            let rules = RelayRules { stream: stream.into(), ..rules("events.{event}") };
            owner::take_over(&tx, Claim::Lock { crashed: false }, &rules, Instant::now(), 7, 0).unwrap();
            tx.commit().unwrap();
        };
        take_over(&mut file, "BEFORE");
        mark_copy(&file.conn).unwrap();
        take_over(&mut file, "NOW");
        assert_eq!(Comparison::begin(&file.conn, None).unwrap().former.as_deref(), Some("BEFORE"));
    }

    #[test]
    fn what_was_lost_is_told_once_although_others_have_its_numbers() {
        let mut file = file();
        file.emit("new", "c");
        let stream = [recalled(12, "l1", "b", 1, 2), recalled(10, "known", "a", 1, 1)];
        assert_eq!(file.compare(&[&stream]).lost().unwrap().events, 1);
        // by the stand-by, or after the next start
        assert_eq!(file.compare(&[&stream]).lost(), None);
        // a stream that was re-created counts from one again
        let later = Recalled { stored_at: i64::MAX / 2 + 1, ..recalled(3, "l2", "b", 2, 2) };
        assert_eq!(file.compare(&[&[later], &stream]).lost().unwrap().events, 1);
    }

    #[test]
    fn of_two_daemons_that_compare_the_second_changes_nothing() {
        let mut file = file();
        mark_copy(&file.conn).unwrap();
        let second = Comparison::begin(&file.conn, None).unwrap();
        let stream = [recalled(12, "l1", "a", 2, 2), recalled(10, "known", "a", 1, 1)];
        assert!(file.compare(&[&stream]).lost().is_some());
        file.emit("new", "a");
        let tx = file.conn.transaction().unwrap();
        let second = second.take(&tx, &Page { events: stream.to_vec(), ..Page::default() }, "test").unwrap();
        assert!(second.is_done() && !second.is_needed() && second.lost().is_none());
        tx.commit().unwrap();
        assert_eq!(file.pending(), ["new a3 3"]);
    }

    #[test]
    fn who_owns_the_database_no_more_leaves_it_to_the_next() {
        let mut file = file();
        mark_copy(&file.conn).unwrap();
        file.run("INSERT INTO outboxd_meta VALUES ('epoch', 8)");
        for (owner, is_copy_then) in [(7, true), (8, false)] {
            let tx = file.conn.transaction().unwrap();
            let comparison = Comparison::begin(&tx, Some(owner)).unwrap();
            let page = Page { events: vec![recalled(10, "known", "a", 1, 1)], ..Page::default() };
            assert!(comparison.take(&tx, &page, "test").unwrap().is_done());
            tx.commit().unwrap();
            assert_eq!(is_copy(&file.conn).unwrap(), is_copy_then);
        }
    }

    #[test]
    fn what_may_have_been_sent_before_is_never_written_again() {
        let mut file = file();
        ["in doubt", "leased", "replayed"].iter().for_each(|id| file.emit(id, "a"));
        file.run(
            "INSERT INTO outboxd_suspects (seq, floor, replay) VALUES (2, 0, 0), (4, -1, 1);
             INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, 0, '3')",
        );
        mark_copy(&file.conn).unwrap();
        file.emit("new", "a");
        // all three stand below the newest event that the copy knows, where nobody reads
        let comparison = file.compare(&[&[recalled(13, "l1", "a", 5, 5), recalled(10, "known", "a", 1, 1)]]);
        assert_eq!(comparison.lost().unwrap().renumbered, 1);
        assert_eq!(file.pending(), ["in doubt a2 2", "leased a3 3", "replayed a4 4", "new a6 6"]);
    }

    #[test]
    fn a_doubt_is_void_where_the_stream_was_read_that_far() {
        let mut file = file();
        mark_copy(&file.conn).unwrap();
        ["met", "new", "older"].iter().for_each(|id| file.emit(id, "a"));
        file.run(
            "INSERT INTO outboxd_suspects (seq, floor, stream_created) VALUES (2, 10, 'then'), (3, 10, 'then'), (4, 8, 'then')",
        );
        let met = recalled(12, "met", "a", 2, 2);
        let comparison = file.compare(&[&[recalled(13, "l1", "a", 5, 5), met, recalled(10, "known", "a", 1, 1)]]);
        assert_eq!(comparison.lost().unwrap().renumbered, 1);
        assert_eq!(file.pending(), ["met a2 2", "new a6 6", "older a4 4"]);
    }

    #[test]
    fn a_copy_is_compared_to_the_end_although_its_newest_event_is_known() {
        let mut file = file();
        file.emit("old", "a");
        mark_copy(&file.conn).unwrap();
        let comparison = file.compare(&[&[recalled(12, "old", "a", 2, 2)]]);
        assert!(comparison.is_needed() && !comparison.is_done());
        assert!(is_copy(&file.conn).unwrap(), "it is still to be compared");
        let discarded = operate::would_discard(&file.conn, &["old".to_owned()], false).unwrap();
        assert_eq!(discarded.done, [""; 0], "receivers have it perhaps");
    }
}
