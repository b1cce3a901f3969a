//! Drives the commands that take several transactions, for the command line, the control socket and HTTP alike.

use std::time::{Duration, Instant};

use super::outcome::{OutcomeKind, RemovalProgress, RowOutcome};
use crate::control::protocol::{Fault, Request, WebhookAction};
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_relay::webhook::removal::RemovalStep;
use outboxd_store::sqlite::writes::pacer::Pacer;

/// The number of waiting events that one transaction retries at most.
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

/// Retries each dead letter separately, because a handler can take seconds and can roll back the whole transaction.
///
/// # Errors
/// Returns an error of the first transaction. A later one leaves its row unchanged, because the result must still
/// report what is committed.
pub(crate) async fn retry_dead_letters<F: FrontEnd>(front: &mut F, ids: &[i64]) -> Result<Vec<RowOutcome>, F::Error> {
    let mut rows = Vec::new();
    let mut series = Series::default();
    for &id in ids {
        match series.run_next::<F, Vec<RowOutcome>>(front, &Request::InboxRetry { ids: vec![id] }).await {
            Ok(row) => rows.extend(row),
            Err(error) if rows.is_empty() => return Err(error),
            Err(error) => rows.push(RowOutcome::left(id, F::fault(&error).what)),
        }
    }
    Ok(rows)
}

/// Retries waiting events, and calls `progress` with the number of events that each transaction has finished.
///
/// Events are retried oldest first, so that each is at the head of its aggregate when its turn comes. They share
/// transactions. If one is rejected as a whole, because a handler rolled it back or violated a deferred constraint, its
/// events are retried one at a time.
///
/// # Errors
/// Returns the first error that is not such a rejection.
pub(crate) async fn retry_waiting<F: FrontEnd>(
    front: &mut F,
    mut ids: Vec<WaitingId>,
    mut progress: impl FnMut(usize),
) -> Result<Vec<RowOutcome>, F::Error> {
    ids.sort_unstable();
    ids.dedup();
    let mut rows = Vec::new();
    let mut series = Series::default();
    // The events before this index get a transaction each.
    let mut single_until = 0;
    while rows.len() < ids.len() {
        let start = rows.len();
        let chunk = &ids[start..ids.len().min(start + if start < single_until { 1 } else { RETRY_CHUNK })];
        let request = Request::WaitingRetry { ids: chunk.to_vec() };
        let result = match series.run_next::<F, Vec<RowOutcome>>(front, &request).await {
            Ok(reached) => Ok(reached),
            Err(error) if F::fault(&error).is_rejection() => Err(F::fault(&error).what),
            Err(error) => return Err(error),
        };
        match (result, chunk) {
            (Ok(reached), _) if !reached.is_empty() => rows.extend(reached),
            (result, [id]) => rows.push(RowOutcome::left(*id, result.err().unwrap_or_default())),
            _ => single_until = start + chunk.len(),
        }
        progress(rows.len() - start);
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;
    use crate::control::operate::{Outcome, RowState};
    use crate::exit::Exit;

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
    async fn rejected_transaction_is_repeated_event_by_event() {
        let request = |ids: &[i64]| Request::WaitingRetry { ids: ids.iter().copied().map(WaitingId).collect() };
        let done = |id| RowOutcome::new(WaitingId(id), RowState::Done, "");
        let rejected = || Err(Fault::new(Exit::Failure, "rolled back", ""));
        let mut script = Script(VecDeque::from([
            // The transaction runs out of time.
            (request(&[1, 2, 3]), Ok(Outcome::Rows(vec![done(1)]))),
            (request(&[2, 3]), rejected()),
            (request(&[2]), rejected()),
            (request(&[3]), Ok(Outcome::Rows(vec![done(3)]))),
        ]));
        let rows = retry_waiting(&mut script, [3, 1, 2, 1].map(WaitingId).into(), drop).await.unwrap();
        assert_eq!(rows, [done(1), RowOutcome::left(WaitingId(2), "rolled back"), done(3)]);
    }

    #[tokio::test]
    async fn error_does_not_hide_dead_letters_that_were_retried() {
        let request = |id| Request::InboxRetry { ids: vec![id] };
        let done = RowOutcome::new(1, RowState::Done, "");
        let locked = Fault::unavailable("locked", "");
        let steps = [(request(1), Ok(Outcome::Rows(vec![done.clone()]))), (request(2), Err(locked.clone()))];
        let rows = retry_dead_letters(&mut Script(steps.clone().into()), &[1, 2]).await;
        assert_eq!(rows, Ok(vec![done, RowOutcome::left(2, "locked")]));
        assert_eq!(retry_dead_letters(&mut Script([steps[1].clone()].into()), &[2, 1]).await, Err(locked));
    }
}
