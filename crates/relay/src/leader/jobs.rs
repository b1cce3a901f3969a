//! The write transactions of the leader election.

use std::sync::Arc;
use std::time::Instant;

use rusqlite::Transaction;

use crate::leader::election::LeaderInput;
use crate::leader::store::{self, LeadershipClaim};
use crate::publisher::settings::RelaySettings;
use outboxd_event::Millis;
use outboxd_store::outbox::lease::{self, Epoch, Fenced};
use outboxd_store::outbox::rollback::History;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::Result;

/// A write transaction of the leader election.
#[derive(Clone, Debug)]
pub enum LeaderJob {
    /// Writes the standby's heartbeat.
    StandbyHeartbeat,
    /// Writes the leader's heartbeat.
    LeaderHeartbeat,
    /// Starts a new epoch, if the claim is still valid.
    TakeOver(LeadershipClaim, Arc<RelaySettings>),
    /// Records the webhooks of a reloaded configuration.
    RegisterWebhooks(Epoch, Arc<RelaySettings>),
    /// Recovers the leases of the crashed publisher with this index.
    RecoverLeases(Epoch, usize),
    /// Reads the next modified aggregates. The publishers have been notified of all entries up to this ID.
    ReadModified(Epoch, i64),
}

impl LeaderJob {
    /// Runs the job and returns the election's next input.
    ///
    /// `now` and `system_time` are the time of the transaction on the monotonic and the system clock. `random` must be
    /// drawn anew for each job. Only a takeover uses `history`.
    pub fn run(
        &self,
        tx: &Transaction<'_>,
        history: History,
        now: Instant,
        system_time: Millis,
        random: u32,
    ) -> Result<LeaderInput> {
        Ok(match *self {
            LeaderJob::StandbyHeartbeat => {
                meta::STANDBY_HEARTBEAT.set(tx, system_time).map(|()| LeaderInput::StandbyHeartbeatWritten)?
            }
            LeaderJob::LeaderHeartbeat => {
                meta::LEADER_HEARTBEAT.set(tx, system_time).map(|()| LeaderInput::LeaderHeartbeatWritten)?
            }
            LeaderJob::TakeOver(claim, ref settings) => {
                LeaderInput::TakeoverFinished(store::take_over(tx, claim, settings, history, now, system_time, random)?)
            }
            LeaderJob::RegisterWebhooks(epoch, _) if !lease::is_current_epoch(tx, epoch)? => LeaderInput::Fenced(epoch),
            LeaderJob::RegisterWebhooks(epoch, ref settings) => {
                LeaderInput::WebhooksRegistered { epoch, webhooks: store::register_webhooks(tx, settings)? }
            }
            LeaderJob::RecoverLeases(epoch, publisher) => match lease::recover_publisher(tx, epoch, publisher)? {
                Fenced::Applied(rows) => LeaderInput::LeasesRecovered { epoch, publisher, rows },
                Fenced::Lost => LeaderInput::Fenced(epoch),
            },
            LeaderJob::ReadModified(epoch, notified_up_to) => match store::next_modified(tx, epoch, notified_up_to)? {
                Fenced::Applied(modified) => LeaderInput::ModifiedRead { epoch, modified },
                Fenced::Lost => LeaderInput::Fenced(epoch),
            },
        })
    }
}
