//! Decides what follows a failed request, at each level of a read.
//!
//! An error that a level cannot handle goes to the one below it in this table:
//!
//! | level | repeats | tries another method | fails |
//! |---|---|---|---|
//! | `Request` | a lost request; "no responders" if the leader responds | | otherwise |
//! | `Shortcut` | | unless the link is silent | on a silent link |
//! | `Replica` | "no responders" once, if the leader responds | after a disconnect or a refusal | if the leader or the link is at fault |
//! | `Read` | a lost or dropped request, until it is suspended | | otherwise |

use super::RequestError;

/// How many losses in a row count as a refusal.
pub(in crate::nats) const MAX_LOSSES: u32 = 3;

/// The request that creates a consumer.
pub(in crate::nats) const CONSUMER_CREATE: &str = "CONSUMER.CREATE";

/// The error code of a cluster that has no leader at the moment.
const CLUSTER_UNAVAILABLE: u32 = 10_008;

/// What has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::nats) enum Level {
    /// One request to the API.
    Request,
    /// A method that only speeds up a read which the leader can serve too.
    Shortcut,
    /// A method that a read needs, because the leader's response may be too large.
    Replica { has_checked_leader: bool },
    /// A whole read of a message or a page.
    Read,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::nats) enum Recovery {
    /// Send the request `what` again. It has got no response `losses` times.
    Repeat {
        what: &'static str,
        losses: u32,
    },
    /// Repeat it if the stream's leader responds. Either JetStream is unreachable, or permissions block this subject.
    CheckLeader,
    /// Go on with the next method. The cause is the link, or a message that the client cannot parse.
    NextMethod,
    /// Go on with the next method, and do not use this one for now.
    DisableMethod,
    /// Fail, and remember that the connection has ended during this read.
    RecordInterruption,
    Fail,
}

pub(in crate::nats) fn recovery(level: Level, error: &RequestError) -> Recovery {
    use RequestError::{Disconnected, Dropped, Lost, NoLeader, NoResponders, Timeout};
    match (level, error) {
        (Level::Request | Level::Read, &Lost { what }) => Recovery::Repeat { what, losses: 1 },
        (Level::Read, &Dropped { what }) => Recovery::Repeat { what, losses: MAX_LOSSES },
        (Level::Read, Disconnected { .. }) => Recovery::RecordInterruption,
        (Level::Request | Level::Replica { has_checked_leader: false }, NoResponders { .. }) => Recovery::CheckLeader,
        (Level::Request | Level::Read, _) | (_, Timeout { .. }) => Recovery::Fail,
        (_, Disconnected { .. }) => Recovery::NextMethod,
        (Level::Replica { .. }, Lost { .. } | NoLeader) => Recovery::Fail,
        (Level::Replica { .. }, &Dropped { what }) if what != CONSUMER_CREATE => Recovery::Fail,
        (Level::Replica { .. }, _) if error.code() == CLUSTER_UNAVAILABLE => Recovery::Fail,
        (Level::Shortcut | Level::Replica { .. }, _) => Recovery::DisableMethod,
    }
}

#[cfg(test)]
mod tests {
    use super::Recovery::{CheckLeader, DisableMethod, Fail, NextMethod, RecordInterruption, Repeat};
    use super::*;

    #[test]
    fn each_error_has_one_recovery_at_each_level() {
        let what = "DIRECT.GET";
        let rejected = |code, err_code| {
            let error = serde_json::json!({ "code": code, "err_code": err_code, "description": "" });
            RequestError::Rejected { what, error: serde_json::from_value(error).unwrap() }
        };
        let once = Repeat { what, losses: 1 };
        let dropped = |what| Repeat { what, losses: MAX_LOSSES };
        let levels = [
            Level::Request,
            Level::Shortcut,
            Level::Replica { has_checked_leader: false },
            Level::Replica { has_checked_leader: true },
            Level::Read,
        ];
        for (error, expected) in [
            (RequestError::Timeout { what }, [Fail; 5]),
            (RequestError::Lost { what }, [once, DisableMethod, Fail, Fail, once]),
            (RequestError::Dropped { what }, [Fail, DisableMethod, Fail, Fail, dropped(what)]),
            (
                RequestError::Dropped { what: CONSUMER_CREATE },
                [Fail, DisableMethod, DisableMethod, DisableMethod, dropped(CONSUMER_CREATE)],
            ),
            (
                RequestError::NoResponders { what, why: String::new() },
                [CheckLeader, DisableMethod, CheckLeader, DisableMethod, Fail],
            ),
            (
                RequestError::Disconnected { what, detail: String::new() },
                [Fail, NextMethod, NextMethod, NextMethod, RecordInterruption],
            ),
            (RequestError::NoLeader, [Fail, DisableMethod, Fail, Fail, Fail]),
            (rejected(503, CLUSTER_UNAVAILABLE), [Fail, DisableMethod, Fail, Fail, Fail]),
            (rejected(400, 10_026), [Fail, DisableMethod, DisableMethod, DisableMethod, Fail]),
        ] {
            assert_eq!(levels.map(|level| recovery(level, &error)), expected, "{error}");
        }
    }
}
