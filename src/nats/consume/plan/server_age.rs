//! nats-server 2.9 drops two settings of a consumer without an error: a list of filters, and the metadata that names the
//! consumer's database.

use async_nats::ServerInfo;

use super::Refusal;
use crate::config::Inbox;
use crate::nats::api::StreamInfo;
use crate::nats::stream_setup::version_at_least;

/// The version of the servers that host a stream, as far as it matters to a consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::nats) enum ServerAge {
    Before2_10,
    Current,
}

impl StreamInfo {
    /// Returns whether this response is from nats-server 2.10 or later.
    pub(super) fn is_from_2_10(&self) -> bool {
        !self.ts.is_empty()
    }
}

impl ServerAge {
    /// The version of the `connected` server counts only if that server may host the consumer, as in a cluster that is
    /// being upgraded. An old leaf node passes the settings on unchanged.
    pub(in crate::nats) fn of(stream: &StreamInfo, connected: &ServerInfo) -> Self {
        let may_host = connected.jetstream && connected.domain.as_deref().unwrap_or_default() == stream.domain;
        let has_old_host = may_host && !version_at_least(&connected.version, [2, 10, 0]);
        if has_old_host || !stream.is_from_2_10() { Self::Before2_10 } else { Self::Current }
    }

    /// Refuses an inbox that would receive events which its filters exclude.
    pub(in crate::nats) fn check(self, inbox: &Inbox) -> Result<(), Refusal> {
        if self == Self::Current || inbox.filter_subjects.len() <= 1 {
            return Ok(());
        }
        let Inbox { durable, stream, .. } = inbox;
        Err(Refusal {
            problem: format!(
                "durable {durable} has several inbox.filter_subjects, which need nats-server 2.10 or later; the server \
                 of stream {stream} is older, and would deliver every subject"
            ),
            advice: "upgrade nats-server, or use one filter and select the events with the handlers' event_type".into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_server_that_hosts_the_stream_counts() {
        use ServerAge::{Before2_10, Current};
        const NOW: &str = "2027-01-03T12:00:00Z";
        for (ts, version, jetstream, domain, age) in [
            (NOW, "2.10.0", true, "hub", Current),
            ("", "2.9.10", true, "hub", Before2_10),
            (NOW, "2.9.10", true, "hub", Before2_10),
            ("", "2.12.1", true, "site", Before2_10),
            (NOW, "2.9.10", true, "site", Current),
            (NOW, "2.9.10", false, "hub", Current),
        ] {
            let stream = json!({ "config": {}, "created": "", "state": {}, "domain": "hub", "ts": ts });
            let domain = Some(domain.to_owned());
            let connected = ServerInfo { version: version.into(), jetstream, domain, ..ServerInfo::default() };
            assert_eq!(ServerAge::of(&serde_json::from_value(stream).unwrap(), &connected), age, "{ts} {connected:?}");
        }
    }
}
