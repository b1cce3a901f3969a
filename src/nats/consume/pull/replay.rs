//! Restarts a session that no longer agrees with the inbox's replay.

use super::{PullSession, StepResult};
use crate::nats::consume::session::SessionHistory;

impl PullSession<'_> {
    /// Restarts the session if a replay has begun or was cancelled.
    pub(super) async fn follow_replay(&mut self, history: &mut SessionHistory) -> StepResult {
        if self.has_replay_changed().await { self.restart(history).await } else { Ok(()) }
    }

    /// Like [`Self::follow_replay`], for a command that has gone to another daemon. Also restarts a replay that has
    /// run dry before its end, so that the next session finds out whether the stream still has its last messages.
    pub(super) async fn follow_replay_when_idle(&mut self, history: &mut SessionHistory) -> StepResult {
        // The inbox compares its open batches with the replay itself.
        if self.batches.unacked() > 0 {
            return Ok(());
        }
        let has_advanced = self.ready.replay.as_ref().is_some_and(|replay| self.ready.after > replay.cursor);
        let has_run_dry = self.is_replaying() && has_advanced && !self.paused;
        if has_run_dry { self.restart(history).await } else { self.follow_replay(history).await }
    }

    pub(super) async fn has_replay_changed(&self) -> bool {
        match self.context.sink.replay().await {
            Ok(Some(stored)) => self.ready.replay.as_ref().is_none_or(|own| own.started_at != stored.started_at),
            Ok(None) => self.is_replaying(),
            // The next batch fails in the same way, and reports it.
            Err(_) => false,
        }
    }

    fn is_replaying(&self) -> bool {
        self.ready.replay.as_ref().is_some_and(|replay| self.ready.after < replay.end)
    }
}
