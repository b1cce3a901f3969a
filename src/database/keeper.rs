//! The keeper: looks after the file about once a second. Its write-ahead log stays small, the end of the disk is foreseen, and
//! a file that could not be written is tried again, so that readiness is right also where nobody else writes.
//!
//! A WAL that grows quickly cannot wait for the next second, so the keeper is also woken by its growth.
//!
//! Everything that it says it says once, and again only where it has got worse; for others it tells how often they
//! repeated themselves.

use std::time::{Duration, Instant};

use ractor::{Actor, ActorRef};
use tokio::task::JoinSet;

use crate::database::writer::Kind;
use crate::database::{ActorResult, Tools};
use crate::limits;
use crate::telemetry::repeats;
use outboxd_core::event::Millis;
use outboxd_core::outbox::figures;
use outboxd_core::schema::upkeep;
use outboxd_core::sqlite::error::chain;
use outboxd_core::sqlite::outlook::Outlook;
use outboxd_core::sqlite::wal::Tidied;

/// Why the keeper wakes up.
pub enum KeeperMsg {
    /// The periodic check is due.
    Look,
    /// The WAL is large and has grown.
    LogGrew,
}

/// The actor; see the module.
pub struct Keeper;

/// State of the keeper.
pub struct KeeperState {
    tools: Tools,
    next_look: tokio::time::Instant,
    /// The task that sends the next message. It ends with the keeper.
    timer: JoinSet<()>,
    /// Bytes of the log when its size was last told; 0 where it was not.
    log_told: u64,
    outlook: Outlook,
    sampled: Option<Instant>,
    /// Time that was left when it was last told.
    left_told: Option<Millis>,
}

/// Pause between two looks.
const PACE: Duration = Duration::from_secs(1);
/// Pause between two looks at the space that is left.
const SAMPLE: Duration = Duration::from_secs(10);
/// Longest wait for a trial write: behind a foreign lock it is given up and tried again.
const TRIAL: Duration = Duration::from_secs(5);

impl Actor for Keeper {
    type Msg = KeeperMsg;
    type State = KeeperState;
    type Arguments = Tools;

    async fn pre_start(&self, myself: ActorRef<KeeperMsg>, tools: Tools) -> ActorResult<KeeperState> {
        let (next_look, outlook) = (tokio::time::Instant::now() + PACE, Outlook::default());
        let mut state = KeeperState {
            tools,
            next_look,
            timer: JoinSet::new(),
            log_told: 0,
            outlook,
            sampled: None,
            left_told: None,
        };
        state.schedule(myself);
        Ok(state)
    }

    async fn handle(&self, myself: ActorRef<KeeperMsg>, message: KeeperMsg, state: &mut KeeperState) -> ActorResult {
        let is_in_place = state.tools.store.assert_in_place().is_ok();
        match message {
            KeeperMsg::Look => {
                repeats::tell(false);
                if is_in_place {
                    state.try_to_write().await;
                    state.tidy_log().await;
                    state.look_ahead().await;
                }
                state.next_look = tokio::time::Instant::now() + PACE;
            }
            KeeperMsg::LogGrew => {
                if is_in_place && !state.tools.store.let_log_restart().await {
                    state.tidy_log().await;
                }
                state.tools.store.log_growth().handled();
            }
        }
        state.schedule(myself);
        Ok(())
    }
}

impl KeeperState {
    /// Sends the next message when it is due.
    fn schedule(&mut self, myself: ActorRef<KeeperMsg>) {
        let (store, next_look) = (self.tools.store.clone(), self.next_look);
        self.timer = JoinSet::new();
        self.timer.spawn(async move {
            let message = tokio::select! {
                biased;
                () = tokio::time::sleep_until(next_look) => KeeperMsg::Look,
                () = store.log_growth().exceeded(), if store.minds_log() => KeeperMsg::LogGrew,
            };
            let _ = myself.cast(message);
        });
    }

    /// Where the file could not be written, or next to nothing is left of the disk: the application may be refused while
    /// nothing of ours waits to be written. The writer tells what comes of it, for better or worse.
    async fn try_to_write(&self) {
        let left = figures::sizes(self.tools.store.path()).disk_free_bytes;
        if self.tools.board.read().unwritable_since > 0 || left.is_some_and(|left| left < limits::DISK_TIGHT) {
            // on a full disk the log is the one thing of ours that can shrink: what is settled then needs no more space
            let _ = self.tools.store.tidy_log().await;
            let trial = self.tools.writer.write(Kind::Operate, upkeep::try_to_write);
            let _ = tokio::time::timeout(TRIAL, trial).await;
        }
    }

    async fn tidy_log(&mut self) {
        let bytes = self.tools.store.wal_bytes();
        if bytes <= limits::LOG_LARGE && self.log_told == 0 {
            return;
        }
        match self.tools.store.tidy_log().await {
            Ok(Tidied::Kept) => self.log_is_kept(bytes),
            Ok(Tidied::Cut) => {
                if std::mem::take(&mut self.log_told) > 0 {
                    self.tools.board.write(|facts| facts.database.wal_kept.clear());
                    tracing::info!(bytes, "the write-ahead log was written back and is small again");
                }
            }
            Ok(Tidied::Busy | Tidied::NotOurs) => {}
            // the writer and the readers meet the same and tell it
            Err(error) => tracing::debug!(error = %chain(&error), "cannot write the log back"),
        }
    }

    fn log_is_kept(&mut self, bytes: u64) {
        if bytes <= limits::LOG_ALARM {
            return;
        }
        let by = self.tools.store.holders().reader().unwrap_or_else(|| "a long read".into());
        let mib = bytes >> 20;
        let text = format!("{by} reads an old state of the database and keeps its write-ahead log, now {mib} MiB");
        self.tools.board.write(|facts| facts.database.wal_kept = text);
        if bytes >= self.log_told.saturating_mul(2) {
            self.log_told = bytes;
            tracing::warn!(by, bytes, "the write-ahead log grows until a reader of an old state has ended");
        }
    }

    async fn look_ahead(&mut self) {
        if self.sampled.is_some_and(|at| at.elapsed() < SAMPLE) {
            return;
        }
        self.sampled = Some(Instant::now());
        let path = self.tools.store.path().to_owned();
        let Ok(Some(left)) = self.tools.store.read(move |conn| figures::bytes_left(conn, &path)).await else { return };
        let now = self.tools.clock.now();
        self.outlook.note(now, left);
        let full_in = self.outlook.full_in();
        self.tools.board.write(|facts| facts.disk_full_at = full_in.map_or(0, |left| now.saturating_add(left).max(1)));
        let Some(full_in) = full_in.filter(|_| self.outlook.is_alarming()) else { return };
        if self.left_told.is_none_or(|told| full_in <= told / 2) {
            self.left_told = Some(full_in);
            let hours = full_in as f64 / 3_600_000.0;
            tracing::warn!(
                bytes_left = left,
                hours = (hours * 10.0).round() / 10.0,
                "the disk of the database will be full if it goes on filling up as it does now"
            );
        }
    }
}
