//! Decides whether a handler may have emitted its events before. The stream would refuse the same ids with other times
//! or versions, so such events get [message ids of their own](outboxd_store::outbox::repeats).
//!
//! | the event comes from | its handler may have run before if |
//! |---|---|
//! | the stream | a restore has taken the position back from its message |
//! | a replay | the replay has `--again`. If the event was stored, the next row applies too |
//! | the waiting table or a dead letter | either of those has let it wait, or it may have been stored in a restored backup |

use super::ApplyJob;
use super::process::{Candidate, Origin};
use crate::rules::fingerprint::Fingerprint;
use crate::rules::selection::own_time;
use crate::store::position;
use crate::store::replay::deferral_key;
use outboxd_event::Seq;
use outboxd_store::outbox::{generation, repeats};
use outboxd_store::sqlite::error::Result;

/// The end of the outbox before a handler has run, unless that run is known to be the first.
#[derive(Clone, Copy)]
pub(super) struct OutboxEnd(Option<Seq>);

impl ApplyJob<'_> {
    pub(super) fn outbox_end(&self, origin: Origin) -> Result<OutboxEnd> {
        let is_first_run = matches!(
            origin,
            Origin::Stream { is_undone: false } | Origin::Replay { is_again: false, was_stored: false, .. }
        );
        Ok(OutboxEnd(if is_first_run { None } else { Some(generation::highest_seq(self.tx)?) }))
    }

    /// Marks the events after `end` if they may be repeats.
    pub(super) fn mark_repeats(&self, candidate: &Candidate<'_>, OutboxEnd(end): OutboxEnd) -> Result<()> {
        let Some(end) = end else { return Ok(()) };
        let has_emitted = generation::highest_seq(self.tx)? > end;
        if has_emitted && self.may_have_run(candidate)? {
            repeats::mark_emitted_again(self.tx, end, self.now)?;
        }
        Ok(())
    }

    fn may_have_run(&self, candidate: &Candidate<'_>) -> Result<bool> {
        match candidate.origin {
            Origin::Stream { is_undone } => Ok(is_undone),
            Origin::Replay { is_again: true, .. } => Ok(true),
            Origin::Replay { was_stored: false, .. } => Ok(false),
            Origin::Replay { .. } | Origin::Waiting { .. } | Origin::DeadLetter { .. } => Ok(self
                .was_replayed(candidate)?
                || self.was_undone(candidate.message.stream_seq)?
                || repeats::may_precede_restore(self.tx, own_time(candidate.message))?),
        }
    }

    fn was_replayed(&self, candidate: &Candidate<'_>) -> Result<bool> {
        self.dedupe.contains(&deferral_key(&self.inbox.settings, Fingerprint::of(candidate.event)))
    }

    fn was_undone(&self, stream_seq: u64) -> Result<bool> {
        let progress = position::read_progress(self.tx, &self.inbox.settings.durable)?;
        Ok(progress.is_some_and(|progress| progress.passed.is_undone(&progress.position.stream_created, stream_seq)))
    }
}
