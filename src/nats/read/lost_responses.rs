//! Finds out why a response was lost although the client's connection is open.
//!
//! The client is not told when the connection between a leaf node and its hub ends and is opened again. A read that is
//! lost that way looks like one that the hub's permissions block: the stream's leader answers a later `STREAM.INFO`.
//! An *empty read* tells the two apart. It has the subject of the lost read, and a response of a few bytes.

use serde_json::json;

use super::StreamReader;
use super::consumer::{self, Content, TemporaryConsumer};
use super::failed_reads::{Cause, Failure};
use super::page::ALL_SUBJECTS;
use crate::nats::api::{MAX_LOSSES, RequestError, RequestKind};

impl StreamReader {
    /// Classifies a read whose request `what` has got no response `losses` times.
    pub(super) async fn diagnose_loss(&self, what: &'static str, losses: u32) -> Failure {
        if !self.route.is_remote() {
            return Failure { cause: Cause::Ignored, losses };
        }
        match self.send_empty_read(what).await {
            Err(RequestError::Dropped { .. }) => Failure { cause: Cause::Ignored, losses: MAX_LOSSES },
            Ok(()) | Err(_) => Failure { cause: Cause::Interrupted, losses },
        }
    }

    /// Succeeds if there is any response.
    async fn send_empty_read(&self, what: &'static str) -> Result<(), RequestError> {
        let api = &self.context.api;
        if what != consumer::NEXT {
            // No message has this sequence, so the server responds with an error.
            let request = json!({ "seq": 0 }).to_string();
            return api.send(what, RequestKind::Small, api.subject(what), request.into()).await.map(drop);
        }
        let closed = || RequestError::Disconnected { what, detail: "there is no second connection".into() };
        let second = self.second_connection().await.ok_or_else(closed)?;
        let end = self.info.state.last_seq.saturating_add(1);
        let consumer = TemporaryConsumer::create(&second, end, ALL_SUBJECTS, Content::Headers).await?;
        let result = consumer.pull_and_discard(&second).await;
        consumer.delete(api).await;
        result
    }
}
