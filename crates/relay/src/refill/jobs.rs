//! The transactions of a check for lost events, as values. Each returns the next input of the state machine.

use std::sync::Arc;

use rusqlite::{Connection, Transaction};

use super::state_machine::{CheckInput, Obstacle};
use outboxd_event::Seq;
use outboxd_store::outbox::checked_stream::CheckedStream;
use outboxd_store::outbox::lease::{self, Epoch};
use outboxd_store::outbox::lost_events::{self, AckRange, Loss, add_histories};
use outboxd_store::outbox::{audit, lost_locations, pause, reconcile, stream_gaps};
use outboxd_store::sqlite::error::{Result, Step};

/// What the database says at the start of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutboxState {
    pub previous: Option<CheckedStream>,
    /// Whether the publishers hold a lease.
    pub is_leased: bool,
    /// Whether an earlier check has found a loss of events that are still in the outbox.
    pub has_had_loss: bool,
}

/// A job for a read-only connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadJob {
    Begin { epoch: Epoch },
    Sample { stream: Arc<str>, needs_highest: bool, lost_row: Option<Seq> },
    Page { stream: Arc<str>, range: AckRange },
}

impl ReadJob {
    pub fn run(&self, conn: &Connection) -> Result<CheckInput> {
        Ok(match self {
            Self::Begin { epoch } => match find_obstacle(conn, *epoch)? {
                Some(obstacle) => CheckInput::Obstructed(obstacle),
                None => CheckInput::Begun(Box::new(OutboxState {
                    previous: CheckedStream::read(conn).step("read the record of the stream")?,
                    is_leased: lease::any_of_epoch(conn, *epoch)?,
                    has_had_loss: lost_locations::exist(conn)?,
                })),
            },
            Self::Sample { stream, needs_highest, lost_row } => {
                let mut sample = lost_events::sample(conn, stream)?;
                if let Some(row) = *lost_row {
                    lost_events::add_reported(conn, stream, row, &mut sample)?;
                }
                if *needs_highest {
                    lost_events::add_highest(conn, stream, &mut sample)?;
                }
                CheckInput::Sampled(add_histories(conn, sample)?)
            }
            Self::Page { stream, range } => {
                let acks = lost_events::read_page(conn, stream, *range)?;
                let published_rows = lost_events::count_published(conn, &acks, *range)?;
                CheckInput::PageRead { page: add_histories(conn, acks)?, published_rows }
            }
        })
    }
}

/// A job for the writer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteJob {
    /// Writes nothing. At the writer, a poll waits for the write lock as long as the publishers do.
    PollLeases {
        epoch: Epoch,
    },
    RecordLoss {
        epoch: Epoch,
        loss: Loss,
    },
    /// Records the number of events that have become pending.
    Audit {
        stream: Arc<str>,
        events: u64,
    },
    RecordStream {
        epoch: Epoch,
        checked: Box<CheckedStream>,
        change: StreamChange,
    },
    /// Ends the wait for a confirmation that cannot come.
    ConfirmAll {
        epoch: Epoch,
    },
}

/// How a stream relates to the one that was checked before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamChange {
    /// It has the messages of its predecessor, or has no predecessor.
    Continued,
    /// It lacks the events that retention has deleted from the outbox, and those that have expired if there are any.
    Replaced { has_expired: bool },
}

/// Removes the columns that captures no longer publish from the events with these ids.
pub type RemoveExcluded = fn(&Transaction<'_>, &[String]) -> Result<()>;

impl WriteJob {
    pub fn run(&self, tx: &Transaction<'_>, remove_excluded: RemoveExcluded) -> Result<CheckInput> {
        if let Self::RecordLoss { epoch, .. } | Self::RecordStream { epoch, .. } | Self::ConfirmAll { epoch } = self
            && let Some(obstacle) = find_obstacle(tx, *epoch)?
        {
            return Ok(CheckInput::Obstructed(obstacle));
        }
        match self {
            Self::PollLeases { epoch } => Ok(CheckInput::LeasesPolled { is_leased: lease::any_of_epoch(tx, *epoch)? }),
            Self::RecordLoss { loss, .. } => {
                let requeued = lost_events::record(tx, loss)?;
                remove_excluded(tx, &requeued.event_ids)?;
                Ok(CheckInput::LossRecorded(requeued))
            }
            Self::Audit { stream, events } => {
                let detail = if *events == 1 { "1 event".into() } else { format!("{events} events") };
                audit::write(tx, "outboxd", "republish", stream, &detail)?;
                Ok(CheckInput::Audited)
            }
            Self::RecordStream { checked, change, .. } => {
                if let StreamChange::Replaced { has_expired } = *change
                    && (has_expired || !stream_gaps::retains_all_events(tx)?)
                {
                    stream_gaps::record(tx)?;
                }
                checked.write(tx)?;
                Ok(CheckInput::StreamRecorded)
            }
            Self::ConfirmAll { .. } => CheckedStream::confirm_all(tx).map(|()| CheckInput::StreamRecorded),
        }
    }
}

fn find_obstacle(conn: &Connection, epoch: Epoch) -> Result<Option<Obstacle>> {
    if !lease::is_current_epoch(conn, epoch)? || reconcile::is_unreconciled_backup(conn)? {
        return Ok(Some(Obstacle::MayNotPublish));
    }
    Ok(pause::is_paused(conn)?.then_some(Obstacle::Paused))
}
