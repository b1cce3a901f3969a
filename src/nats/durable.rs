//! What the inbox asks of JetStream about its durable consumer.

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

/// A durable of a stream, whether it exists or not.
pub(super) struct Durable {
    /// The API of its stream.
    pub(super) api: Api,
    settings: Arc<PullSettings>,
}

#[derive(Deserialize)]
struct Deleted {
    #[serde(default)]
    success: bool,
}

impl Durable {
    pub(super) fn new(client: Client, denials: Denials, settings: &Arc<PullSettings>) -> Self {
        let api = Api::new(client, denials, &settings.inbox.domain, &settings.inbox.stream);
        Self { api, settings: Arc::clone(settings) }
    }

    /// `{prefix}.{verb}.{stream}.{durable}`.
    pub(super) fn subject(&self, verb: &str) -> String {
        format!("{}.{}", self.api.subject(verb), self.settings.inbox.durable)
    }

    /// The consumer as it is; `None` where there is none.
    pub(super) async fn info(&self) -> Result<Option<ConsumerFacts>, ApiFault> {
        const WHAT: &str = "CONSUMER.INFO";
        api::unless(CONSUMER_NOT_FOUND, self.api.request(WHAT, self.subject(WHAT), Bytes::new()).await)
    }

    /// Makes the consumer, from the sequence after `floor`, with the limits and the pause of the one that it replaces.
    pub(super) async fn create(
        &self,
        stream: &StreamInfo,
        floor: u64,
        replaced: Option<&ConsumerConfig>,
    ) -> Result<(), ApiFault> {
        let PullSettings { inbox, source, .. } = &*self.settings;
        let mut config = consumer_config(inbox, source, stream, floor);
        if let Some(replaced) = replaced {
            replaced.carry_over(&mut config);
        }
        self.put("CONSUMER.CREATE", "create", config).await
    }

    /// Changes settings of the consumer. Its start is what it was made with: the server refuses another one.
    pub(super) async fn update(&self, stream: &StreamInfo, have: &ConsumerFacts) -> Result<(), ApiFault> {
        let PullSettings { inbox, source, .. } = &*self.settings;
        let mut config = consumer_config(inbox, source, stream, 0);
        have.config.carry_over(&mut config);
        config["replay_policy"] = json!(have.config.replay_policy);
        config["deliver_policy"] = json!(have.config.deliver_policy);
        // null is the same to the server as none
        config["opt_start_seq"] = json!(have.config.opt_start_seq);
        config["opt_start_time"] = json!(have.config.opt_start_time);
        self.put("an update of the consumer", "update", config).await
    }

    /// Sends a configuration, and again with a lower value for each setting that exceeds a limit.
    async fn put(&self, what: &'static str, action: &str, mut config: Value) -> Result<(), ApiFault> {
        loop {
            let body = json!({ "stream_name": self.api.stream, "config": config, "action": action }).to_string();
            match self.api.request::<ConsumerFacts>(what, self.subject("CONSUMER.CREATE"), body.into()).await {
                Err(ApiFault::Refused { error, .. }) if lower_to_limit(&mut config, &error) => {}
                answer => return answer.map(drop),
            }
        }
    }

    /// Deletes the consumer; one that is not there is fine.
    pub(super) async fn delete(&self) -> Result<(), ApiFault> {
        const WHAT: &str = "CONSUMER.DELETE";
        match api::unless(CONSUMER_NOT_FOUND, self.api.request(WHAT, self.subject(WHAT), Bytes::new()).await)? {
            None | Some(Deleted { success: true }) => Ok(()),
            Some(Deleted { success: false }) => {
                Err(ApiFault::Garbled { what: WHAT, detail: "no success, no error".into() })
            }
        }
    }

    /// Gives unacked messages back to the consumer, so that they come first and in order. The server looks at the stream
    /// sequence and passes over those that are not unacked (nats-server, `processNak`); the answer to the last one says that
    /// all were taken.
    pub(super) async fn release(&self, consumer: &ConsumerFacts) -> Result<(), ApiFault> {
        let Some(sequences) = consumer.unacked() else { return Ok(()) };
        let lost = |detail: String| ApiFault::Lost { what: "giving messages back", detail };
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

    /// Acks those of these messages that the consumer has delivered.
    pub(super) async fn ack(&self, sequences: RangeInclusive<u64>) -> Result<(), ApiFault> {
        if sequences.is_empty() {
            return Ok(());
        }
        let lost = |detail: String| ApiFault::Lost { what: "acks of what is settled", detail };
        let last = *sequences.end();
        for seq in sequences {
            let ack = Bytes::from_static(b"+ACK");
            self.api.client.publish(self.reply(seq, 1), ack).await.map_err(|e| lost(e.to_string()))?;
        }
        // an ack of what is not unacked is not answered, this is, and after them; it changes nothing
        let request = Request::new().payload(Bytes::from_static(b"+WPI")).timeout(Some(ANSWER));
        self.api.client.send_request(self.reply(last, 1), request).await.map(drop).map_err(|e| lost(e.to_string()))
    }

    /// Where a message is acked; `delivery` counts those of the consumer.
    fn reply(&self, seq: u64, delivery: u64) -> String {
        format!("$JS.ACK.{}.{}.1.{seq}.{delivery}.0.0", self.api.stream, self.settings.inbox.durable)
    }
}
