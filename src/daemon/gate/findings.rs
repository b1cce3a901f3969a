//! Keeps a gate's memory, and puts its findings into the status and the log.

use std::sync::{Arc, LazyLock};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};

use crate::ports::{Clock, StreamCapabilities};
use crate::status::problems::{describe_loss, loss_remedy};
use crate::telemetry::shared_status::SharedDatabaseStatus;
use outboxd_event::Millis;
use outboxd_event::time::Clocks;
use outboxd_relay::gate::{Finding, GateMemory};

/// The monotonic clock of all gates. A tenant's memory outlasts its gates.
pub(super) fn monotonic() -> Millis {
    static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
    Millis::try_from(ORIGIN.elapsed().as_millis()).unwrap_or(Millis::MAX)
}

pub(super) fn clocks(clock: &dyn Clock) -> Clocks {
    Clocks { system: clock.now(), monotonic: monotonic() }
}

/// Clones share the memory.
#[derive(Clone, Default)]
pub(in crate::daemon) struct SharedGateMemory(Arc<Mutex<GateMemory>>);

impl SharedGateMemory {
    pub(super) fn lock(&self) -> MutexGuard<'_, GateMemory> {
        self.0.lock()
    }

    pub(in crate::daemon) fn is_checked_on(&self, generation: u64) -> bool {
        self.lock().is_checked_on(generation)
    }

    /// Returns whether a closed file must be opened for a recheck.
    pub(in crate::daemon) fn is_recheck_due(&self, stream: &StreamCapabilities) -> bool {
        self.lock().recheck_at(stream, false).is_some_and(|at| at <= monotonic())
    }

    /// Copies the loss and the skipped checks, or their end, to the status.
    pub(in crate::daemon) fn show(&self, status: &SharedDatabaseStatus) {
        let memory = self.lock();
        let loss = memory.loss().cloned();
        let unchecked = match (&memory.restore_refusal, &memory.failure) {
            (None, None) => None,
            (Some(why), None) => Some(format!("the relay publishes without its check for a restore: {why}")),
            (None, Some(why)) => Some(format!("the relay publishes without its check for lost events: {why}")),
            (Some(_), Some(why)) => {
                Some(format!("the relay publishes without its checks for a restore and for lost events: {why}"))
            }
        };
        drop(memory);
        status.update(|status| {
            status.problems.stream_loss = loss;
            status.problems.stream_unchecked = unchecked;
        });
    }
}

pub(super) fn log(finding: &Finding, status: &SharedDatabaseStatus) {
    let tenant = status.tenant();
    match finding {
        Finding::ComparisonRefused(why) => {
            tracing::warn!(
                tenant,
                why,
                "cannot check whether the database is older than the stream; publishing anyway"
            );
        }
        Finding::CheckFailed(error) => {
            tracing::warn!(tenant, error, "cannot check the stream for lost events; publishing anyway");
        }
        Finding::Loss(loss) => {
            tracing::error!(
                tenant,
                why = describe_loss(loss),
                "the stream has lost events; {}",
                loss_remedy(loss.kind)
            );
        }
    }
}
