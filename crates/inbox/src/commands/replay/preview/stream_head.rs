//! The beginning of a stream, which moves while the operator prepares a rebuild.

use outboxd_event::Millis;

/// The time that an operator is given between the dry run and the replay, unless the stream keeps its messages for less
/// than ten times as long.
pub(super) const MAX_MARGIN: Millis = 3_600_000;

/// What a stream has removed from its beginning, and how fast it goes on. All times are the server's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamHead {
    pub first_seq: u64,
    /// When the first message was stored. No removed message is younger.
    pub first_stored_at: Millis,
    /// How long the stream's limits let a message stay, if they remove messages.
    pub keeps_for: Option<Millis>,
    pub now: Millis,
}

impl StreamHead {
    pub(super) fn has_removed_messages(self) -> bool {
        self.first_seq > 1
    }

    /// Returns whether a removed message may have had an event of this time or a later one.
    pub(super) fn may_have_removed(self, from: Millis) -> bool {
        self.has_removed_messages() && from <= self.first_stored_at
    }

    /// Returns whether the limits will remove a message within the margin.
    pub(super) fn removes_soon(self, stored_at: Millis) -> bool {
        self.oldest_after(1).is_some_and(|oldest| stored_at < oldest)
    }

    /// Returns a time since which no event has been removed. For the length of the margin, none is removed soon either.
    pub(super) fn safe_from(self) -> Millis {
        let after_removed = self.first_stored_at + Millis::from(self.has_removed_messages());
        self.oldest_after(2).map_or(after_removed, |oldest| oldest.max(after_removed))
    }

    /// Returns the time of the oldest message that can remain after a number of margins.
    fn oldest_after(self, margins: i64) -> Option<Millis> {
        let keeps_for = self.keeps_for?;
        let margin = (keeps_for / 10).min(MAX_MARGIN);
        Some(self.now - keeps_for + margins * margin)
    }
}
