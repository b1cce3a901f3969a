//! The tasks and the timer through which an actor waits without blocking its handler.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use ractor::{ActorRef, Message};
use tokio::task::AbortHandle;

use outboxd_event::Millis;

/// Runs an [`input_task`] on the runtime.
pub(crate) fn spawn_input<T: 'static, M: Message>(
    actor: &ActorRef<M>,
    work: impl Future<Output = T> + Send + 'static,
    to_message: impl FnOnce(T) -> M + Send + 'static,
) {
    tokio::spawn(input_task(actor.clone(), work, to_message));
}

/// Returns a task that runs `work` and sends its output to `actor`.
///
/// If `work` panics, the actor stops, because it would otherwise wait for the output forever. Its supervisor treats
/// that as a crash.
pub(crate) fn input_task<T, M: Message>(
    actor: ActorRef<M>,
    work: impl Future<Output = T>,
    to_message: impl FnOnce(T) -> M,
) -> impl Future<Output = ()> {
    // An `async` block would reserve space for `work` twice.
    AssertUnwindSafe(work).catch_unwind().map(move |result| match result {
        // An actor that has stopped does not need the output.
        Ok(output) => drop(actor.cast(to_message(output))),
        Err(_) => actor.stop(Some("a task panicked".into())),
    })
}

/// Sends an actor one message at a requested time.
pub(crate) struct Timer<M> {
    actor: ActorRef<M>,
    tick: fn() -> M,
    task: Option<AbortHandle>,
    /// The time that [`Timer::wake_at`] has armed the task for.
    deadline: Option<Millis>,
}

impl<M: Message> Timer<M> {
    pub(crate) fn new(actor: ActorRef<M>, tick: fn() -> M) -> Self {
        Self { actor, tick, task: None, deadline: None }
    }

    /// Arms the timer, replacing any earlier request.
    pub(crate) fn wake_after(&mut self, delay: Duration) {
        self.cancel();
        self.task = Some(self.actor.send_after(delay, self.tick).abort_handle());
    }

    /// Arms the timer, unless it will already fire earlier. After an early tick, the caller must request another.
    /// The caller must report each tick with [`Timer::on_tick`].
    pub(crate) fn wake_at(&mut self, at: Millis, now: Millis) {
        if self.is_due(at) {
            return;
        }
        self.wake_after(Duration::from_millis((at - now).max(1).unsigned_abs()));
        self.deadline = Some(at);
    }

    /// Returns whether [`Timer::wake_at`] has armed the timer for `time` or earlier.
    pub(crate) fn is_due(&self, time: Millis) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= time)
    }

    /// Notes that the actor has received a tick.
    pub(crate) fn on_tick(&mut self) {
        self.task = None;
        self.deadline = None;
    }

    pub(crate) fn cancel(&mut self) {
        self.deadline = None;
        if let Some(task) = self.task.take() {
            task.abort();
        }
    }
}
