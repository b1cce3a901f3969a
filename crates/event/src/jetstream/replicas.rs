//! Decides whether a database may publish to a stream that has fewer replicas than `stream.replicas`.
//!
//! A consumer that starts first creates the stream with its own setting, usually one replica. A sender that has asked
//! for three must not take the acks of such a stream for those of a cluster.
//!
//! | The stream | The database | Result |
//! |---|---|---|
//! | has the replicas | any | publishes |
//! | lacks replicas, or is still adding them | has used this very stream | publishes, so that an upgrade, a reload or a scale-down stops no sender |
//! | lacks replicas, or is still adding them | has not | waits |

use std::fmt;

use super::types::StreamCapabilities;
use crate::{Millis, time};

/// A stream with fewer replicas than `stream.replicas`. It is displayed with its remedy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaShortage {
    pub stream: String,
    /// `stream.domain`.
    pub domain: String,
    pub actual: usize,
    pub wanted: usize,
    /// The stream has been edited, and the cluster is still copying it to the new replicas.
    pub is_growing: bool,
}

impl ReplicaShortage {
    /// Returns the command that gives the stream the wanted replicas.
    pub fn repair_command(&self) -> String {
        let Self { stream, domain, wanted, .. } = self;
        let domain_flag = if domain.is_empty() { String::new() } else { format!(" --js-domain={domain}") };
        format!("nats stream edit {stream} --replicas={wanted}{domain_flag}")
    }
}

impl fmt::Display for ReplicaShortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { stream, actual, wanted, .. } = self;
        if self.is_growing {
            return write!(
                f,
                "stream {stream} is growing from {actual} to {wanted} replicas; if this lasts, `nats stream info \
                 {stream}` shows which server it waits for"
            );
        }
        write!(
            f,
            "stream {stream} has only {actual} of {wanted} replicas: run `{}`, or set stream.replicas = {actual} if \
             there is no cluster of {wanted} servers",
            self.repair_command()
        )
    }
}

/// What a database knows about the stream that it has used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamUse {
    /// It was last allowed to publish to the stream with this creation time.
    Admitted {
        created: String,
    },
    /// It is from a release that did not record its stream. A stream of this name gave its newest ack at this time.
    AckedAt(Millis),
    Unused,
}

/// Returns the shortage for which the database's events must wait, if there is one.
///
/// Call this before the stream is recorded in the database, because that record admits the database.
pub fn blocking_shortage<'a>(stream: &'a StreamCapabilities, used: &StreamUse) -> Option<&'a ReplicaShortage> {
    let shortage = stream.replica_shortage.as_ref()?;
    let has_used_stream = match used {
        StreamUse::Admitted { created } => *created == stream.created,
        StreamUse::AckedAt(acked_at) => time::parse(&stream.created).is_some_and(|created| created <= *acked_at),
        StreamUse::Unused => false,
    };
    (!has_used_stream).then_some(shortage)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CREATED: Millis = 1_800_000_000_000;

    fn shortage() -> ReplicaShortage {
        ReplicaShortage { stream: "EVENTS".into(), domain: String::new(), actual: 1, wanted: 3, is_growing: false }
    }

    fn stream(replica_shortage: Option<ReplicaShortage>) -> StreamCapabilities {
        StreamCapabilities {
            stream: "EVENTS".into(),
            created: time::rfc3339(CREATED),
            replica_shortage,
            ..StreamCapabilities::default()
        }
    }

    #[test]
    fn only_a_database_that_has_not_used_this_very_stream_waits() {
        for (used, waits) in [
            (StreamUse::Unused, true),
            (StreamUse::Admitted { created: time::rfc3339(CREATED) }, false),
            (StreamUse::Admitted { created: time::rfc3339(CREATED - 1) }, true),
            (StreamUse::AckedAt(CREATED + 1), false),
            (StreamUse::AckedAt(CREATED - 1), true),
        ] {
            assert_eq!(blocking_shortage(&stream(Some(shortage())), &used).is_some(), waits, "{used:?}");
            assert_eq!(blocking_shortage(&stream(None), &used), None, "{used:?}");
        }
    }

    #[test]
    fn command_edits_the_stream_in_its_domain() {
        let at_hub = ReplicaShortage { domain: "hub".into(), ..shortage() };
        assert_eq!(at_hub.repair_command(), "nats stream edit EVENTS --replicas=3 --js-domain=hub");
    }
}
