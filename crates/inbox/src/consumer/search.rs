//! Finds the event that makes a healthy database reject a transaction, as a deferred foreign key or a timeout does.
//!
//! | what was rejected | what is written next |
//! |---|---|
//! | several events | one event at a time |
//! | one event | the failure of that event, without running its handler |
//! | that failure | the event alone again, after a delay |
//!
//! Any other error, such as a lock or a full disk, repeats the same write after a delay.

use outboxd_store::sqlite::error::{StoreError, chain};

/// How the next transaction is written.
#[derive(Debug, Default)]
pub(super) enum Search {
    #[default]
    Together,
    OneByOne,
    /// Records this error as a failure of the next event.
    Blame(String),
}

/// When a failed write is followed by the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// The search has advanced.
    Now,
    AfterDelay,
}

impl Search {
    pub(super) fn is_active(&self) -> bool {
        !matches!(self, Self::Together)
    }

    pub(super) fn forced_failure(&self) -> Option<String> {
        match self {
            Self::Blame(reason) => Some(reason.clone()),
            Self::Together | Self::OneByOne => None,
        }
    }

    /// Continues one by one, because other events of the rejected transaction may fail too.
    pub(super) fn on_committed(&mut self) {
        if self.is_active() {
            *self = Self::OneByOne;
        }
    }

    /// `may_have_several` is false if the transaction is known to have had a single event.
    pub(super) fn on_failed(&mut self, error: &StoreError, may_have_several: bool) -> Next {
        if !is_caused_by_event(error) {
            return Next::AfterDelay;
        }
        let (search, next) = match self {
            Self::Together if may_have_several => (Self::OneByOne, Next::Now),
            Self::Together | Self::OneByOne => (Self::Blame(chain(error)), Next::Now),
            Self::Blame(_) => (Self::OneByOne, Next::AfterDelay),
        };
        *self = search;
        next
    }
}

/// Returns whether the error was caused by the content of an event rather than by the state of the database.
fn is_caused_by_event(error: &StoreError) -> bool {
    use StoreError::{Constraint, Crashed, RolledBack, Sqlite};
    matches!(error, Constraint(_) | Sqlite(_) | RolledBack(_) | Crashed(_))
}
