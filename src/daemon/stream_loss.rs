//! Notices that the stream has lost events that it acknowledged, because it was deleted or its server lost power.
//!
//! The sign is a row whose stream sequence is above the stream's last one. It disappears as new events are stored, so
//! the check runs before anything is published on a new connection. The report lasts until that row is published again
//! or deleted.

use std::sync::Arc;

use crate::database::DatabaseContext;
use crate::nats::JetStream;
use crate::ports::{ConnectionState, StreamCapabilities};
use outboxd_core::outbox::lease::Epoch;
use outboxd_core::outbox::stream_history::Ack;
use outboxd_core::suggest;

/// Checks the stream for one database.
#[derive(Default)]
pub(super) struct LossCheck {
    /// The epoch, the connection's generation and the stream's creation time at the last check.
    checked: Option<(Epoch, u64, String)>,
    /// An ack that the stream has lost, and when it was recorded.
    lost: Option<(Ack, String)>,
}

impl LossCheck {
    /// Returns whether a loss is being reported. [`Self::update`] must then be called regularly.
    pub(super) fn is_reporting(&self) -> bool {
        self.lost.is_some()
    }

    /// Checks a new connection or stream, and ends the report of a loss that has been repaired.
    pub(super) async fn update(
        &mut self,
        broker: &JetStream,
        context: &DatabaseContext,
        state: &ConnectionState,
        epoch: Epoch,
    ) {
        if let Some((ack, at)) = self.lost.clone()
            && context.store.read(move |conn| ack.recorded_at(conn)).await.is_ok_and(|now| now != Some(at))
        {
            self.lost = None;
            context.shared_status.update(|status| status.problems.stream_lost.clear());
        }
        let ConnectionState::Up { generation, capabilities, .. } = state else { return };
        let current = Some((epoch, *generation, capabilities.created.clone()));
        if epoch == 0 || self.checked == current {
            return;
        }
        self.checked = current;
        if let Some((ack, at, last_seq)) = find_loss(broker, context, capabilities).await {
            let stream = &capabilities.stream;
            let why =
                format!("stream {stream} had acknowledged sequence {}, and then ended at {last_seq}", ack.stream_seq);
            let tenant = context.shared_status.tenant();
            let repair = suggest!(Verify, "--repair");
            tracing::error!(tenant, why, "the stream has lost events; run `{repair}` to publish them again");
            context.shared_status.update(|status| status.problems.stream_lost = why);
            self.lost = Some((ack, at));
        }
    }
}

/// Returns a lost ack, when it was recorded, and the stream's last sequence. Other tasks report what cannot be read.
async fn find_loss(
    broker: &JetStream,
    context: &DatabaseContext,
    capabilities: &Arc<StreamCapabilities>,
) -> Option<(Ack, String, u64)> {
    let known = capabilities.clone();
    let ack = context.store.read(move |conn| Ack::highest(conn, &known.stream)).await.ok()??;
    if ack.stream_seq <= capabilities.last_seq {
        return None;
    }
    // The connection's figure is older than the row if another daemon has published since.
    let last_seq = broker.reverse_scan(Vec::new()).await.ok()?.last_seq();
    let at = context.store.read(move |conn| ack.recorded_at(conn)).await.ok()??;
    (ack.stream_seq > last_seq).then_some((ack, at, last_seq))
}
