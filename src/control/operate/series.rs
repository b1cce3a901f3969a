//! Drives the commands that take several transactions, for the command line, the control socket and HTTP alike.

use std::time::{Duration, Instant};

use super::outcome::{OutcomeKind, RemovalProgress, RowId, RowOutcome};
use crate::control::protocol::{Fault, Request, WebhookAction};
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_relay::webhook::removal::RemovalStep;
use outboxd_store::sqlite::writes::pacer::Pacer;

/// The number of inbound messages that one transaction retries at most.
const RETRY_CHUNK: usize = 250;

/// A way to get a transaction executed.
pub(crate) trait FrontEnd: Send {
    type Error: Send;

    /// Runs a request as one transaction.
    fn run_one<T: OutcomeKind>(&mut self, request: &Request) -> impl Future<Output = Result<T, Self::Error>> + Send;

    /// Says what an error means to an operator.
    fn fault(error: &Self::Error) -> Fault;

    /// Waits between two transactions.
    fn rest(duration: Duration) -> impl Future<Output = ()> + Send {
        tokio::time::sleep(duration)
    }
}

/// Runs transactions one after the other, with the pauses of a [`Pacer`] between them.
#[derive(Debug, Default)]
pub(crate) struct Series {
    pacer: Pacer,
    /// When the pause after the previous transaction ends.
    resume_at: Option<Instant>,
}

impl Series {
    /// Waits for the end of the pause, and runs a request as one transaction.
    ///
    /// # Errors
    /// Returns the error of the transaction.
    pub(crate) async fn run_next<F: FrontEnd, T: OutcomeKind>(
        &mut self,
        front: &mut F,
        request: &Request,
    ) -> Result<T, F::Error> {
        if let Some(resume_at) = self.resume_at {
            F::rest(resume_at.saturating_duration_since(Instant::now())).await;
        }
        let started = Instant::now();
        let result = front.run_one(request).await;
        let pause = self.pacer.pause_after(started.elapsed());
        self.resume_at = Some(Instant::now() + pause);
        result
    }
}

/// Removes a webhook, starting with `step`.
///
/// # Errors
/// Returns the first error. The removal can be repeated.
pub(crate) async fn remove_webhook<F: FrontEnd>(
    front: &mut F,
    name: &str,
    mut step: RemovalStep,
) -> Result<(), F::Error> {
    let mut series = Series::default();
    loop {
        let progress: RemovalProgress = series.run_next(front, &WebhookAction::Remove(step).at(name)).await?;
        if progress.removed {
            return Ok(());
        }
        step.given_up = None;
    }
}

/// The ID of an inbound message that an operator can retry.
pub(crate) trait RetryId: Copy + Into<RowId> + Send + Sync {
    fn request(ids: Vec<Self>) -> Request;

    /// Puts the IDs into the order in which they are retried.
    fn arrange(_ids: &mut Vec<Self>) {}
}

/// Dead letters are retried in the order in which they were given.
impl RetryId for i64 {
    fn request(ids: Vec<Self>) -> Request {
        Request::InboxRetry { ids }
    }
}

/// Waiting events are retried oldest first, so that each is at the head of its aggregate when its turn comes.
impl RetryId for WaitingId {
    fn request(ids: Vec<Self>) -> Request {
        Request::WaitingRetry { ids }
    }

    fn arrange(ids: &mut Vec<Self>) {
        ids.sort_unstable();
        ids.dedup();
    }
}

/// Retries inbound messages, and calls `report` with the rows of each transaction.
///
/// Messages share a transaction until it has used its time. If it is [rolled back](super::after_rollback), its messages
/// are retried one at a time.
///
/// # Errors
/// Returns the first error of a transaction or of `report`.
pub(crate) async fn retry<F: FrontEnd, I: RetryId>(
    front: &mut F,
    mut ids: Vec<I>,
    mut report: impl FnMut(Vec<RowOutcome>) -> Result<(), F::Error>,
) -> Result<(), F::Error> {
    I::arrange(&mut ids);
    let mut series = Series::default();
    let mut next = 0;
    // The messages before this index get a transaction each.
    let mut single_until = 0;
    while next < ids.len() {
        let size = if next < single_until { 1 } else { RETRY_CHUNK };
        let end = ids.len().min(next + size);
        let rows: Vec<RowOutcome> = series.run_next(front, &I::request(ids[next..end].to_vec())).await?;
        if rows.is_empty() {
            single_until = end;
        }
        next += rows.len();
        report(rows)?;
    }
    Ok(())
}

/// Like [`retry`], but returns the rows.
///
/// # Errors
/// Returns an error of the first transaction. A later one leaves the remaining rows unchanged, because the result must
/// still report what is committed.
pub(crate) async fn retry_and_collect<F: FrontEnd, I: RetryId>(
    front: &mut F,
    mut ids: Vec<I>,
) -> Result<Vec<RowOutcome>, F::Error> {
    I::arrange(&mut ids);
    let mut rows = Vec::new();
    let collect = |reached| {
        rows.extend(reached);
        Ok(())
    };
    let Err(error) = retry(front, ids.clone(), collect).await else { return Ok(rows) };
    if rows.is_empty() {
        return Err(error);
    }
    let why = F::fault(&error).what;
    let unreached = &ids[rows.len()..];
    rows.extend(unreached.iter().map(|id| RowOutcome::left(*id, &why)));
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::control::operate::{Outcome, RowState, after_rollback};
    use outboxd_store::sqlite::error::StoreError;

    /// Expects certain requests, and has a result for each.
    struct Script(VecDeque<(Request, Result<Outcome, Fault>)>);

    impl FrontEnd for Script {
        type Error = Fault;

        async fn run_one<T: OutcomeKind>(&mut self, request: &Request) -> Result<T, Fault> {
            let (expected, result) = self.0.pop_front().unwrap();
            assert_eq!(*request, expected);
            result.map(|outcome| T::from_outcome(outcome).unwrap())
        }

        fn fault(error: &Fault) -> Fault {
            error.clone()
        }
    }

    #[tokio::test]
    async fn transaction_that_was_rolled_back_is_repeated_event_by_event() {
        let request = |ids: &[i64]| Request::WaitingRetry { ids: ids.iter().copied().map(WaitingId).collect() };
        let step = |ids: &[i64]| {
            let outcome = after_rollback(&request(ids), StoreError::RolledBack("rolled back".into()));
            (request(ids), Ok(outcome.unwrap()))
        };
        let done = |id| RowOutcome::new(WaitingId(id), RowState::Done, "");
        let mut script = Script(VecDeque::from([
            // The transaction runs out of time.
            (request(&[1, 2, 3]), Ok(Outcome::Rows(vec![done(1)]))),
            step(&[2, 3]),
            step(&[2]),
            (request(&[3]), Ok(Outcome::Rows(vec![done(3)]))),
        ]));
        let rows = retry_and_collect(&mut script, [3, 1, 2, 1].map(WaitingId).into()).await.unwrap();
        assert_eq!(rows, [done(1), RowOutcome::left(WaitingId(2), "rolled back"), done(3)]);
    }

    #[tokio::test]
    async fn dead_letters_keep_their_order_and_an_error_does_not_hide_those_that_were_retried() {
        let request = |ids: &[i64]| Request::InboxRetry { ids: ids.to_vec() };
        let done = RowOutcome::new(3, RowState::Done, "");
        let locked = Fault::unavailable("locked", "");
        let first = (request(&[3, 1, 2]), Ok(Outcome::Rows(vec![done.clone()])));
        let failing = (request(&[1, 2]), Err(locked.clone()));
        let rows = retry_and_collect(&mut Script([first, failing.clone()].into()), vec![3, 1, 2]).await;
        assert_eq!(rows, Ok(vec![done, RowOutcome::left(1, "locked"), RowOutcome::left(2, "locked")]));
        assert_eq!(retry_and_collect(&mut Script([failing].into()), vec![1, 2]).await, Err(locked));
    }
}
