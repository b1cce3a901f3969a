//! Determines which read methods are available and safe for a stream.
//!
//! A leaf node closes its connection to the hub when it receives a message above its `max_payload`. Client connections
//! and cluster routes have no such check. A stored message fits, but API responses are larger than the message:
//! `STREAM.MSG.GET` by a third (base64), `DIRECT.GET` by a few headers. Only a consumer delivers it unchanged.

use async_nats::ServerInfo;

use crate::nats::api::StreamInfo;
use crate::nats::stream_setup;

/// Upper bound of what `STREAM.MSG.GET` adds besides base64: field names, and escapes in the subject.
const JSON_OVERHEAD: usize = 4_096;

/// Upper bound of the headers that `DIRECT.GET` adds, without the subject. A stream name has at most 255 bytes.
const DIRECT_OVERHEAD: usize = 512;

/// The server's default `max_control_line`, which bounds a subject.
pub(super) const MAX_SUBJECT_LEN: usize = 4_096;

/// The path between the connected server and a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReadRoute {
    /// The largest response in bytes, if responses may have to cross a leaf node connection.
    limit: Option<usize>,
    /// Upper bound of the size of a stored message, with its subject.
    largest: usize,
    /// The stream supports `DIRECT.GET`.
    pub(super) direct: bool,
    /// The stream supports batched direct gets (nats-server 2.11).
    pub(super) batches: bool,
    /// Reading with a consumer leaves the stream unchanged. Other retention policies remove what is consumed.
    pub(super) consumers: bool,
}

impl ReadRoute {
    pub(super) fn new(info: &StreamInfo, server: &ServerInfo) -> Self {
        let config = &info.config;
        let max_msg_size = usize::try_from(config.max_msg_size).ok().filter(|size| *size > 0);
        let version = stream_setup::stream_server_version(config, &server.version);
        Self {
            limit: (!info.is_local(server)).then_some(server.max_payload),
            largest: max_msg_size.map_or(usize::MAX, |size| size.saturating_add(MAX_SUBJECT_LEN)),
            direct: config.allow_direct,
            batches: config.allow_direct && stream_setup::version_at_least(version, [2, 11, 0]),
            consumers: config.retention == "limits",
        }
    }

    /// Returns whether responses may have to cross a leaf node connection.
    pub(super) fn is_remote(&self) -> bool {
        self.limit.is_some()
    }

    /// Returns whether `STREAM.MSG.GET` is unsafe for a message of unknown size.
    pub(super) fn is_limited(&self) -> bool {
        !self.fits_json(self.largest)
    }

    /// Returns whether both `STREAM.MSG.GET` and `DIRECT.GET` are unsafe.
    pub(super) fn needs_consumer(&self) -> bool {
        self.is_limited() && !self.fits_direct(self.largest)
    }

    /// Returns whether `STREAM.MSG.GET` can return a message of this size.
    pub(super) fn fits_json(&self, size: usize) -> bool {
        self.fits(size.div_ceil(3).saturating_mul(4).saturating_add(JSON_OVERHEAD))
    }

    /// Returns whether `DIRECT.GET` can return a message of this size.
    pub(super) fn fits_direct(&self, size: usize) -> bool {
        self.direct && self.fits(size.saturating_add(DIRECT_OVERHEAD))
    }

    /// Returns whether a response of this size can be received.
    pub(super) fn fits(&self, response_size: usize) -> bool {
        self.limit.is_none_or(|limit| response_size <= limit)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const MIB: usize = 1 << 20;

    fn route(domain: &str, cluster: Value, config: Value) -> ReadRoute {
        let info = json!({ "created": "", "state": {}, "domain": domain, "cluster": cluster, "config": config });
        let server = ServerInfo {
            server_name: "a".into(),
            cluster: Some("site".into()),
            max_payload: MIB,
            ..ServerInfo::default()
        };
        ReadRoute::new(&serde_json::from_value(info).unwrap(), &server)
    }

    #[test]
    fn only_a_stream_in_the_local_cluster_is_unlimited() {
        for (domain, cluster, is_limited) in [
            ("", json!({ "leader": "a" }), false),
            ("", json!({ "name": "site", "leader": "b" }), false),
            ("", json!({ "name": "hub", "leader": "b" }), true),
            ("", json!({ "leader": "b" }), true),
            ("hub", json!({ "leader": "a" }), true),
            ("", json!({}), true),
        ] {
            assert_eq!(route(domain, cluster.clone(), json!({})).is_limited(), is_limited, "{domain} {cluster}");
        }
    }

    #[test]
    fn stream_size_limit_makes_a_consumer_unnecessary() {
        for (max_msg_size, allow_direct, needs_consumer) in [
            (-1, true, true),
            (1_048_576, true, true),
            (1_000_000, true, false),
            (1_000_000, false, true),
            (750_000, false, false),
        ] {
            let config = json!({ "max_msg_size": max_msg_size, "allow_direct": allow_direct });
            assert_eq!(route("hub", json!({}), config.clone()).needs_consumer(), needs_consumer, "{config}");
        }
    }
}
