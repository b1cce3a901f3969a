//! JetStream API requests for the inbox's durable consumer.

use std::ops::RangeInclusive;
use std::sync::Arc;

use async_nats::{Client, Request};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::nats::api::{self, ANSWER, Api, ApiFault, StreamInfo};
use crate::nats::connect::Denials;
use crate::nats::consume::PullSettings;
use crate::nats::consume_plan::{ConsumerConfig, ConsumerFacts, consumer_config, lower_to_limit};
use outboxd_core::relay::codes::CONSUMER_NOT_FOUND;

/// A handle to a durable consumer, which may not exist yet.
pub(in crate::nats) struct Durable {
    /// The API client of its stream.
    pub(in crate::nats) api: Api,
    settings: Arc<PullSettings>,
}

#[derive(Deserialize)]
struct Deleted {
    #[serde(default)]
    success: bool,
}

impl Durable {
    pub(in crate::nats) fn new(client: Client, denials: Denials, settings: &Arc<PullSettings>) -> Self {
        let api = Api::new(client, denials, &settings.inbox.domain, &settings.inbox.stream);
        Self { api, settings: Arc::clone(settings) }
    }

    /// Returns `{prefix}.{operation}.{stream}.{durable}`.
    pub(super) fn subject(&self, operation: &str) -> String {
        format!("{}.{}", self.api.subject(operation), self.settings.inbox.durable)
    }

    /// Returns the consumer's state, or `None` if it does not exist.
    pub(in crate::nats) async fn info(&self) -> Result<Option<ConsumerFacts>, ApiFault> {
        const WHAT: &str = "CONSUMER.INFO";
        api::unless(CONSUMER_NOT_FOUND, self.api.request(WHAT, self.subject(WHAT), Bytes::new()).await)
    }

    /// Creates the consumer, starting after sequence `start_after`. Keeps the limits and the pause of the consumer that
    /// it replaces.
    pub(super) async fn create(
        &self,
        stream: &StreamInfo,
        start_after: u64,
        replaced: Option<&ConsumerConfig>,
    ) -> Result<(), ApiFault> {
        let PullSettings { inbox, source, .. } = &*self.settings;
        let mut config = consumer_config(inbox, source, stream, start_after);
        if let Some(replaced) = replaced {
            replaced.carry_over(&mut config);
        }
        self.put("CONSUMER.CREATE", "create", config).await
    }

    /// Updates the consumer's settings. The start position is left as is, because the server rejects changes to it.
    pub(super) async fn update(&self, stream: &StreamInfo, current: &ConsumerFacts) -> Result<(), ApiFault> {
        let PullSettings { inbox, source, .. } = &*self.settings;
        let mut config = consumer_config(inbox, source, stream, 0);
        current.config.carry_over(&mut config);
        config["replay_policy"] = json!(current.config.replay_policy);
        config["deliver_policy"] = json!(current.config.deliver_policy);
        // The server treats null as absent.
        config["opt_start_seq"] = json!(current.config.opt_start_seq);
        config["opt_start_time"] = json!(current.config.opt_start_time);
        self.put("an update of the consumer", "update", config).await
    }

    /// Sends a configuration, retrying with a lower value for each setting that exceeds a limit.
    async fn put(&self, what: &'static str, action: &str, mut config: Value) -> Result<(), ApiFault> {
        loop {
            let body = json!({ "stream_name": self.api.stream, "config": config, "action": action }).to_string();
            match self.api.request::<ConsumerFacts>(what, self.subject("CONSUMER.CREATE"), body.into()).await {
                Err(ApiFault::Refused { error, .. }) if lower_to_limit(&mut config, &error) => {}
                result => return result.map(drop),
            }
        }
    }

    /// Deletes the consumer if it exists.
    pub(super) async fn delete(&self) -> Result<(), ApiFault> {
        const WHAT: &str = "CONSUMER.DELETE";
        match api::unless(CONSUMER_NOT_FOUND, self.api.request(WHAT, self.subject(WHAT), Bytes::new()).await)? {
            None | Some(Deleted { success: true }) => Ok(()),
            Some(Deleted { success: false }) => {
                Err(ApiFault::Garbled { what: WHAT, detail: "neither success nor an error".into() })
            }
        }
    }

    /// Naks the unacked messages, so that they are redelivered first and in order.
    ///
    /// The server goes by the stream sequence and ignores those that are not pending (`processNak` in nats-server). The
    /// reply to the last nak confirms all of them.
    pub(super) async fn release(&self, consumer: &ConsumerFacts) -> Result<(), ApiFault> {
        let Some(sequences) = consumer.unacked() else { return Ok(()) };
        let lost = |detail: String| ApiFault::Lost { what: "requesting redelivery", detail };
        for seq in sequences.clone() {
            let (reply, nak) = (self.reply(seq, consumer.delivered.consumer_seq), Bytes::from_static(b"-NAK"));
            if seq < *sequences.end() {
                self.api.client.publish(reply, nak).await.map_err(|e| lost(e.to_string()))?;
            } else {
                let request = Request::new().payload(nak).timeout(Some(ANSWER));
                self.api.client.send_request(reply, request).await.map_err(|e| lost(e.to_string()))?;
            }
        }
        Ok(())
    }

    /// Acks the messages in this range that the consumer has delivered.
    pub(super) async fn ack(&self, sequences: RangeInclusive<u64>) -> Result<(), ApiFault> {
        if sequences.is_empty() {
            return Ok(());
        }
        let lost = |detail: String| ApiFault::Lost { what: "acking processed messages", detail };
        let last = *sequences.end();
        for seq in sequences {
            let ack = Bytes::from_static(b"+ACK");
            self.api.client.publish(self.reply(seq, 1), ack).await.map_err(|e| lost(e.to_string()))?;
        }
        // The server does not reply to an ack for a message that is not pending. It does reply to a progress ack, which
        // has no effect here and confirms the acks before it.
        let request = Request::new().payload(Bytes::from_static(b"+WPI")).timeout(Some(ANSWER));
        self.api.client.send_request(self.reply(last, 1), request).await.map(drop).map_err(|e| lost(e.to_string()))
    }

    /// Returns the ack subject of a message. `delivery` is the consumer sequence.
    fn reply(&self, seq: u64, delivery: u64) -> String {
        format!("$JS.ACK.{}.{}.1.{seq}.{delivery}.0.0", self.api.stream, self.settings.inbox.durable)
    }
}
