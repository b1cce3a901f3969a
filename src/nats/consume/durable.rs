//! JetStream API requests for the inbox's durable consumer.

use std::ops::RangeInclusive;
use std::sync::Arc;

use async_nats::Client;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::nats::api::{self, Api, RequestError, RequestKind, StreamInfo};
use crate::nats::connect::ClientEvents;
use crate::nats::consume::PullSettings;
use crate::nats::consume::plan::{ConsumerConfig, ConsumerInfo, consumer_config, lower_to_limit};
use outboxd_event::jetstream::error_codes::CONSUMER_NOT_FOUND;

/// A handle to a durable consumer, which may not exist yet.
pub(in crate::nats) struct DurableConsumer {
    /// The API client of its stream.
    pub(in crate::nats) api: Api,
    settings: Arc<PullSettings>,
}

#[derive(Deserialize)]
struct DeleteResponse {
    #[serde(default)]
    success: bool,
}

impl DurableConsumer {
    pub(in crate::nats) fn new(client: Client, events: &ClientEvents, settings: &Arc<PullSettings>) -> Self {
        let api = Api::new(client, events, &settings.inbox.domain, &settings.inbox.stream);
        Self { api, settings: Arc::clone(settings) }
    }

    /// Returns `{prefix}.{operation}.{stream}.{durable}`.
    pub(super) fn subject(&self, operation: &str) -> String {
        format!("{}.{}", self.api.subject(operation), self.settings.inbox.durable)
    }

    /// Returns the consumer's state, or `None` if it does not exist.
    pub(in crate::nats) async fn info(&self) -> Result<Option<ConsumerInfo>, RequestError> {
        const WHAT: &str = "CONSUMER.INFO";
        api::none_if_missing(CONSUMER_NOT_FOUND, self.api.request(WHAT, self.subject(WHAT), Bytes::new()).await)
    }

    /// Creates the consumer, starting after sequence `start_after`. Keeps the limits and the pause of the consumer that
    /// it replaces.
    pub(super) async fn create(
        &self,
        stream: &StreamInfo,
        start_after: u64,
        replaced: Option<&ConsumerConfig>,
    ) -> Result<(), RequestError> {
        let mut config = consumer_config(&self.settings.inbox, self.settings.owner(), stream, start_after);
        if let Some(replaced) = replaced {
            replaced.carry_over(&mut config);
        }
        self.put("CONSUMER.CREATE", "create", config).await
    }

    /// Updates the consumer's settings. The start position is left as is, because the server rejects changes to it.
    pub(super) async fn update(&self, stream: &StreamInfo, current: &ConsumerInfo) -> Result<(), RequestError> {
        let mut config = consumer_config(&self.settings.inbox, self.settings.owner(), stream, 0);
        current.config.carry_over(&mut config);
        config["replay_policy"] = json!(current.config.replay_policy);
        config["deliver_policy"] = json!(current.config.deliver_policy);
        // The server treats null as absent.
        config["opt_start_seq"] = json!(current.config.opt_start_seq);
        config["opt_start_time"] = json!(current.config.opt_start_time);
        self.put("an update of the consumer", "update", config).await
    }

    /// Sends a configuration, retrying with a lower value for each setting that exceeds a limit.
    async fn put(&self, what: &'static str, action: &str, mut config: Value) -> Result<(), RequestError> {
        loop {
            let body = json!({ "stream_name": self.api.stream, "config": config, "action": action }).to_string();
            match self.api.request::<ConsumerInfo>(what, self.subject("CONSUMER.CREATE"), body.into()).await {
                Err(RequestError::Rejected { error, .. }) if lower_to_limit(&mut config, &error) => {}
                result => return result.map(drop),
            }
        }
    }

    /// Deletes the consumer if it exists.
    pub(super) async fn delete(&self) -> Result<(), RequestError> {
        const WHAT: &str = "CONSUMER.DELETE";
        match api::none_if_missing(CONSUMER_NOT_FOUND, self.api.request(WHAT, self.subject(WHAT), Bytes::new()).await)?
        {
            None | Some(DeleteResponse { success: true }) => Ok(()),
            Some(DeleteResponse { success: false }) => {
                Err(RequestError::InvalidResponse { what: WHAT, detail: "neither success nor an error".into() })
            }
        }
    }

    /// Naks the unacked messages, so that they are redelivered first and in order.
    ///
    /// The server goes by the stream sequence and ignores those that are not pending (`processNak` in nats-server). The
    /// reply to the last nak confirms all of them.
    pub(super) async fn nak_unacked(&self, consumer: &ConsumerInfo) -> Result<(), RequestError> {
        let Some(sequences) = consumer.unacked() else { return Ok(()) };
        const WHAT: &str = "a request for redelivery";
        let lost = |detail: String| RequestError::Disconnected { what: WHAT, detail };
        for seq in sequences.clone() {
            let reply = self.ack_subject(seq, consumer.delivered.consumer_seq);
            let nak = Bytes::from_static(b"-NAK");
            if seq < *sequences.end() {
                self.api.client.publish(reply, nak).await.map_err(|e| lost(e.to_string()))?;
            } else {
                self.api.send(WHAT, RequestKind::Small, reply, nak).await?;
            }
        }
        Ok(())
    }

    /// Acks the messages in this range that the consumer has delivered.
    pub(super) async fn ack(&self, sequences: RangeInclusive<u64>) -> Result<(), RequestError> {
        if sequences.is_empty() {
            return Ok(());
        }
        const WHAT: &str = "an ack of processed messages";
        let lost = |detail: String| RequestError::Disconnected { what: WHAT, detail };
        let last = *sequences.end();
        for seq in sequences {
            let ack = Bytes::from_static(b"+ACK");
            self.api.client.publish(self.ack_subject(seq, 1), ack).await.map_err(|e| lost(e.to_string()))?;
        }
        // The server does not reply to an ack for a message that is not pending. It does reply to a progress ack, which
        // has no effect here and confirms the acks before it.
        self.api.send(WHAT, RequestKind::Small, self.ack_subject(last, 1), Bytes::from_static(b"+WPI")).await.map(drop)
    }

    /// Returns the ack subject of a message. `delivery` is the consumer sequence.
    fn ack_subject(&self, seq: u64, delivery: u64) -> String {
        format!("$JS.ACK.{}.{}.1.{seq}.{delivery}.0.0", self.api.stream, self.settings.inbox.durable)
    }
}
