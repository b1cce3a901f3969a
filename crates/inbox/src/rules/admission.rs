//! Decides whether a message of the stream goes on to its handler. Performs no I/O.
//!
//! The first row that applies is the result. An event that is processed still has to write its dedupe record, and is a
//! duplicate if the record exists.
//!
//! | A message after the position | Result |
//! |---|---|
//! | The consumer has passed it, or an earlier location of its event, before the stream was lost or changed | skipped: `Passed` |
//! | The consumer may have passed it or an earlier location, and the record may have expired | skipped: `Passed` |
//! | It is an old event of a changed stream, with `inbox.deliver = "new"` | skipped: `Expired` |
//! | It is read again after a rollback or in another stream, and its event waits | skipped: `Taken` |
//! | It became a dead letter under schema 5 | skipped: `GivenUp` |
//! | It has returned from a loss or in another stream, and its event is a dead letter or was discarded | skipped: `GivenUp` |
//! | Any other | processed |
//!
//! | A message that a [replay](crate::store::replay) has selected | Result |
//! |---|---|
//! | No handler would get it | skipped: `NoHandler` |
//! | A table handler would get it | skipped: `TableHandler` |
//! | A classic consumer has recorded it | skipped: `Classic` |
//! | The inbox has processed its event since the replay began | skipped: `Taken` |
//! | It has an older record, with `--again` | processed without that record |
//! | It has an older record | skipped: `Applied` |
//! | It was discarded | skipped: `GivenUp` |
//! | Its record may have expired, and it neither waits nor is a dead letter, without `--again` | skipped: `Expired` |
//! | Any other | processed |

/// What the database knows about a message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Arrival {
    Live(LiveFacts),
    Replayed(ReplayFacts),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct LiveFacts {
    pub has_passed_message: bool,
    pub has_passed_location: bool,
    /// It or an earlier location may have been passed, and the dedupe record that would show it may have expired.
    pub is_uncertain_and_old: bool,
    pub is_left_out: bool,
    pub is_already_waiting: bool,
    pub is_dead_before_upgrade: bool,
    pub has_returned_given_up: bool,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplayFacts {
    pub is_again: bool,
    pub handler: HandlerKind,
    pub record: Record,
    pub is_discarded: bool,
    pub is_dead_letter: bool,
    pub is_waiting: bool,
    pub may_have_expired: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum HandlerKind {
    #[default]
    None,
    Table,
    Other,
}

/// The dedupe record of a replayed event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Record {
    #[default]
    None,
    /// Another program has written it.
    Classic,
    /// It is from before the replay.
    Old,
    New,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Process,
    /// Delete the event's dedupe record, and process the message.
    ProcessAgain,
    Skip(SkipReason),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SkipReason {
    Applied,
    Classic,
    Expired,
    GivenUp,
    NoHandler,
    Passed,
    TableHandler,
    /// Another message has brought the same event.
    Taken,
}

pub(crate) fn decide(arrival: Arrival) -> Admission {
    use Admission::{Process, ProcessAgain, Skip};
    match arrival {
        Arrival::Live(facts) => match facts {
            LiveFacts { has_passed_message: true, .. } => Skip(SkipReason::Passed),
            LiveFacts { has_passed_location: true, .. } => Skip(SkipReason::Passed),
            LiveFacts { is_uncertain_and_old: true, .. } => Skip(SkipReason::Passed),
            LiveFacts { is_left_out: true, .. } => Skip(SkipReason::Expired),
            LiveFacts { is_already_waiting: true, .. } => Skip(SkipReason::Taken),
            LiveFacts { is_dead_before_upgrade: true, .. } => Skip(SkipReason::GivenUp),
            LiveFacts { has_returned_given_up: true, .. } => Skip(SkipReason::GivenUp),
            LiveFacts { .. } => Process,
        },
        Arrival::Replayed(facts) => match facts {
            ReplayFacts { handler: HandlerKind::None, .. } => Skip(SkipReason::NoHandler),
            ReplayFacts { handler: HandlerKind::Table, .. } => Skip(SkipReason::TableHandler),
            ReplayFacts { record: Record::Classic, .. } => Skip(SkipReason::Classic),
            ReplayFacts { record: Record::New, .. } => Skip(SkipReason::Taken),
            ReplayFacts { record: Record::Old, is_again: true, .. } => ProcessAgain,
            ReplayFacts { record: Record::Old, .. } => Skip(SkipReason::Applied),
            ReplayFacts { is_discarded: true, .. } => Skip(SkipReason::GivenUp),
            ReplayFacts {
                may_have_expired: true, is_dead_letter: false, is_waiting: false, is_again: false, ..
            } => Skip(SkipReason::Expired),
            ReplayFacts { .. } => Process,
        },
    }
}
