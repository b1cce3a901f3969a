//! Holds back a new connection until the events that the stream has lost are pending again.
//!
//! A stream loses events if it is deleted or its server loses power. Either ends the connection's generation, and the
//! publishers get the next one only after [`LossCheck::update`]. They then send the lost events of each aggregate before
//! its newer ones. A loss that cannot be repaired in order is reported until its row is published again or deleted.

mod repair;

use crate::database::DatabaseContext;
use crate::limits;
use crate::nats::JetStream;
use crate::ports::{Broker, ConnectionState};
use outboxd_core::outbox::lease::Epoch;
use outboxd_core::outbox::lost_events::Ack;
use outboxd_core::suggest;
use repair::{Repair, RepairError};

/// After this many failures in a row the relay publishes anyway, so that an unreadable stream cannot stop it for good.
const MAX_FAILURES: u32 = 3;

/// Checks the stream for one database.
#[derive(Default)]
pub(super) struct LossCheck {
    /// The epoch and the connection's generation at the last check.
    checked: Option<(Epoch, u64)>,
    /// An ack that the stream has lost, and whose event is not pending.
    lost: Option<Ack>,
}

impl LossCheck {
    /// Returns whether a loss is being reported. [`Self::update`] must then be called regularly.
    pub(super) fn is_reporting(&self) -> bool {
        self.lost.is_some()
    }

    /// Checks and repairs the stream of a new connection, and ends the report of a loss that has been repaired.
    pub(super) async fn update(
        &mut self,
        broker: &JetStream,
        context: &DatabaseContext,
        state: &ConnectionState,
        epoch: Epoch,
    ) {
        if let Some(ack) = &self.lost
            && !is_recorded(context, ack.clone()).await
        {
            self.lost = None;
            context.shared_status.update(|status| status.problems.stream_lost.clear());
        }
        let ConnectionState::Up { generation, capabilities, .. } = state else { return };
        let generation = *generation;
        if epoch == 0 || self.checked == Some((epoch, generation)) {
            return;
        }
        let mut repair = Repair { broker, context, capabilities, epoch, generation, requeued: 0, lost: None };
        let has_ended = tokio::select! {
            biased;
            () = connection_ended(broker, generation) => false,
            has_ended = run_with_retries(&mut repair) => has_ended,
        };
        if !has_ended {
            return;
        }
        self.checked = Some((epoch, generation));
        if let Some(ack) = repair.lost
            && is_recorded(context, ack.clone()).await
        {
            self.report(context, &capabilities.stream, ack);
        }
    }

    fn report(&mut self, context: &DatabaseContext, stream: &str, ack: Ack) {
        let why = format!("stream {stream} had acknowledged sequence {}, and no longer has that event", ack.stream_seq);
        let tenant = context.shared_status.tenant();
        let repair = suggest!(Verify, "--repair");
        tracing::error!(tenant, why, "the stream has lost events; run `{repair}` to publish them again");
        context.shared_status.update(|status| status.problems.stream_lost = why);
        self.lost = Some(ack);
    }
}

/// Other tasks report a database that cannot be read.
async fn is_recorded(context: &DatabaseContext, ack: Ack) -> bool {
    context.store.read(move |conn| ack.is_recorded(conn)).await.unwrap_or(true)
}

async fn connection_ended(broker: &JetStream, generation: u64) {
    let mut states = broker.connection_state();
    // An error means that the broker was closed.
    let _ = states.wait_for(|state| !state.is_up_in(generation)).await;
}

/// Returns false if the check must be repeated before this daemon publishes.
async fn run_with_retries(repair: &mut Repair<'_>) -> bool {
    let mut failures = 0;
    loop {
        let requeued_before = repair.requeued;
        match repair.run().await {
            Ok(()) => return true,
            Err(RepairError::MayNotPublish) => return false,
            // No event can be leased either.
            Err(RepairError::Store(error)) if error.is_outage() => {}
            Err(_) if repair.requeued > requeued_before => failures = 1,
            Err(_) if failures + 1 < MAX_FAILURES => failures += 1,
            Err(error) => {
                let tenant = repair.context.shared_status.tenant();
                tracing::warn!(tenant, %error, "cannot check the stream for lost events; publishing anyway");
                return true;
            }
        }
        tokio::time::sleep(limits::PROBE_INTERVAL).await;
    }
}
