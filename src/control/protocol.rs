//! The control socket protocol between the CLI and a running daemon: one JSON value per line.
//!
//! The daemon sends a [`Greeting`] first, and the client sends its request only after receiving it. Without a greeting,
//! the client therefore knows that nothing will be executed later. Each request also carries a deadline after which it
//! must not be started. Both sides limit message size and waiting time.
//!
//! A command talks only to a daemon of its own version, so messages need no compatibility between versions. Every
//! version must still read the fields of [`DaemonIdentity`], the `v` of a request, and a [`Reply`] that has an error,
//! because these report the mismatch.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::control::webhook_test::TestEvent;
use crate::exit::Exit;
use crate::telemetry::request_log::RequestFilter;
use outboxd_admin::erase::EraseStep;
use outboxd_capture as capture;
use outboxd_event::Millis;
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_inbox::commands::replay::ReplayOrder;
use outboxd_relay::webhook::removal::RemovalStep;
use outboxd_store::outbox::replay::MissingEvent;
use outboxd_store::suggestion::Target;

/// The protocol version. Both sides reject any other. A command also rejects a daemon of another [`PACKAGE_VERSION`].
pub(crate) const VERSION: u32 = 2;

/// The version of this executable.
pub(crate) const PACKAGE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The maximum length of a line, which is enough for tens of thousands of IDs.
pub(crate) const MAX_LINE_BYTES: usize = 4 * 1024 * 1024;

/// How long the client waits for the greeting after connecting.
pub(crate) const GREETING_TIMEOUT: Duration = Duration::from_secs(3);

/// The first line that the daemon sends on a connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Greeting {
    #[serde(flatten)]
    pub daemon: DaemonIdentity,
    /// Why this client is rejected. If set, the daemon closes the connection after the greeting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<Fault>,
}

/// The part of a [`Greeting`] that is the same in all versions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DaemonIdentity {
    /// The daemon's [`VERSION`].
    #[serde(rename = "outboxd")]
    pub protocol: u32,
    /// The daemon's [`PACKAGE_VERSION`].
    pub version: String,
    pub pid: u32,
}

impl DaemonIdentity {
    pub(crate) fn of_this_process() -> Self {
        Self { protocol: VERSION, version: PACKAGE_VERSION.into(), pid: std::process::id() }
    }

    /// Returns whether this executable may send requests to the daemon.
    pub(crate) fn has_our_version(&self) -> bool {
        self.protocol == VERSION && self.version == PACKAGE_VERSION
    }
}

/// A request with its protocol version and deadline.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RequestEnvelope {
    pub v: u32,
    /// The system time after which the daemon no longer starts the change.
    pub expires_at: Millis,
    /// The user who invoked `sudo`. Trusted only if the client is root.
    pub sudo_user: Option<String>,
    /// What the commands that the reply suggests must address.
    pub target: Target,
    pub request: Request,
}

/// A command for a running daemon.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Request {
    Status,
    /// Returns the status of one tenant without opening its file.
    TenantStatus {
        name: String,
    },
    /// Returns the status of the database or of one tenant, with its problems in the words of `doctor`.
    Diagnose {
        tenant: Option<String>,
    },
    /// Lists the tenants whose name contains `search`, worst first. At most 500 are returned at a time.
    Tenants {
        search: String,
        offset: usize,
        limit: usize,
    },
    /// Checks liveness without accessing the database.
    Health,
    Reload,
    /// Issues a dashboard key.
    Dashboard,
    /// Sends a sample event to one of the daemon's webhooks, whose URL and secrets stay in the daemon.
    WebhookTest {
        name: String,
        sample: TestEvent,
        /// The ID of a stored event to use instead.
        event: Option<String>,
        dry_run: bool,
    },
    /// Lists a webhook's latest requests, newest first.
    WebhookLog {
        name: String,
        filter: RequestFilter,
    },
    /// Drops the recent requests and errors that the daemon has in memory, which can repeat erased data.
    ForgetResponses,
    Pause {
        /// The duration in milliseconds, or `None` to pause until `resume`.
        for_ms: Option<u64>,
    },
    Resume,
    EventsRetry {
        ids: Vec<String>,
        dry_run: bool,
    },
    EventsDiscard {
        ids: Vec<String>,
        reason: String,
        /// Discard the event even if the stream may already have stored it.
        even_if_stored: bool,
        /// Discard an event that has failed at the stream even if it is pending at a webhook.
        even_if_undelivered: bool,
        /// Keep only the IDs in the audit log, so that the space of the events is freed.
        is_backlog: bool,
        dry_run: bool,
    },
    EventsReplay {
        ids: Vec<String>,
        /// Publish the events under new message IDs.
        new_id: bool,
        /// The stream's duplicate window.
        window_ms: u64,
        dry_run: bool,
    },
    /// Republishes the events that `verify --repair` found missing from the stream.
    EventsRepair {
        rows: Vec<MissingEvent>,
    },
    /// A command for one webhook.
    Webhook {
        name: String,
        action: WebhookAction,
    },
    InboxRetry {
        ids: Vec<i64>,
    },
    InboxDiscard {
        ids: Vec<i64>,
        reason: String,
    },
    InboxReplay {
        order: Box<ReplayOrder>,
    },
    InboxReplayCancel {
        durable: String,
    },
    /// One transaction of a retry of waiting events. The result covers only the IDs that it had time for.
    WaitingRetry {
        ids: Vec<WaitingId>,
    },
    WaitingDiscard {
        ids: Vec<WaitingId>,
        reason: String,
    },
    CaptureAdd {
        definition: capture::CaptureOptions,
        dry_run: bool,
        /// Report a table that cannot be captured as skipped instead of failing.
        skip_refused: bool,
    },
    CaptureRefresh {
        /// An empty list means all captured tables.
        tables: Vec<String>,
    },
    /// One transaction of a backfill.
    CaptureBackfill {
        table: String,
        kind: capture::backfill::BackfillKind,
    },
    /// One transaction of a resync. Without the `id` of one, it begins.
    CopyResync {
        table: String,
        id: Option<String>,
    },
    /// One transaction of removing excluded columns from the events of an aggregate type.
    CaptureExclude {
        aggregate_type: String,
    },
    Erase {
        step: EraseStep,
    },
    CaptureRemove {
        table: String,
        forget_versions: bool,
        dry_run: bool,
    },
}

/// What a [`Request::Webhook`] does.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum WebhookAction {
    Retry {
        ids: Vec<String>,
        dry_run: bool,
    },
    Discard {
        ids: Vec<String>,
        reason: String,
        is_backlog: bool,
        dry_run: bool,
    },
    Replay {
        ids: Vec<String>,
        dry_run: bool,
    },
    Pause {
        for_ms: Option<u64>,
    },
    Resume {},
    /// One transaction of a removal.
    Remove(RemovalStep),
}

impl WebhookAction {
    /// Returns the request that applies this action to a webhook.
    pub(crate) fn at(self, webhook: &str) -> Request {
        Request::Webhook { name: webhook.to_owned(), action: self }
    }
}

impl Request {
    /// Narrows a command for events or for the pause to one webhook, if one is given. Other requests are unchanged.
    pub(crate) fn narrowed(self, webhook: Option<&str>) -> Self {
        let Some(webhook) = webhook else { return self };
        let action = match self {
            Request::EventsRetry { ids, dry_run } => WebhookAction::Retry { ids, dry_run },
            Request::EventsDiscard { ids, reason, is_backlog, dry_run, .. } => {
                WebhookAction::Discard { ids, reason, is_backlog, dry_run }
            }
            Request::EventsReplay { ids, dry_run, .. } => WebhookAction::Replay { ids, dry_run },
            Request::Pause { for_ms } => WebhookAction::Pause { for_ms },
            Request::Resume => WebhookAction::Resume {},
            other => return other,
        };
        action.at(webhook)
    }

    /// Returns whether the sidecar file of the captures has to be saved once the request has committed.
    pub(crate) fn adds_or_removes_capture(&self) -> bool {
        matches!(self, Request::CaptureAdd { dry_run: false, .. } | Request::CaptureRemove { dry_run: false, .. })
    }

    /// Returns how long the client waits for the reply. A write may wait for other processes' locks, and a reload for
    /// NATS.
    pub(crate) fn timeout(&self) -> Duration {
        match self {
            // A liveness probe has its own timeout, and the command must report the reason before that expires.
            Request::Health => Duration::from_secs(3),
            Request::Status
            | Request::TenantStatus { .. }
            | Request::Diagnose { .. }
            | Request::Tenants { .. }
            | Request::Dashboard => Duration::from_secs(10),
            Request::WebhookLog { .. } | Request::ForgetResponses => Duration::from_secs(10),
            Request::Reload => Duration::from_secs(60),
            // The webhook's own timeout normally ends the request first.
            Request::WebhookTest { .. } => Duration::from_secs(300),
            Request::Pause { .. }
            | Request::Resume
            | Request::EventsRetry { .. }
            | Request::EventsDiscard { .. }
            | Request::EventsReplay { .. }
            | Request::EventsRepair { .. }
            | Request::Webhook { .. }
            | Request::InboxRetry { .. }
            | Request::InboxDiscard { .. }
            | Request::InboxReplay { .. }
            | Request::InboxReplayCancel { .. }
            | Request::WaitingRetry { .. }
            | Request::WaitingDiscard { .. }
            | Request::CaptureAdd { .. }
            | Request::CaptureRefresh { .. }
            | Request::CaptureBackfill { .. }
            | Request::CopyResync { .. }
            | Request::CaptureExclude { .. }
            | Request::Erase { .. }
            | Request::CaptureRemove { .. } => Duration::from_secs(30),
        }
    }
}

/// The reply to a request: an exit code with either a result or an error.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Reply {
    pub v: u32,
    /// Exit code of the command.
    pub exit: Exit,
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub result: Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<Fault>,
}

/// The result of [`Request::Dashboard`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DashboardAccess {
    pub address: String,
    pub key: String,
}

/// An error for the user: what went wrong and, optionally, how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fault {
    pub exit: Exit,
    pub what: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fix: Option<String>,
}

impl Fault {
    pub(crate) fn new(exit: Exit, what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { exit, what: what.into(), fix: Some(fix.into()) }
    }

    /// Creates a fault for a resource that is unavailable, temporarily or to this user (`EX_UNAVAILABLE`).
    pub(crate) fn unavailable(what: impl Into<String>, fix: impl Into<String>) -> Self {
        Self::new(Exit::Unavailable, what, fix)
    }
}

impl Reply {
    /// Creates a successful reply.
    pub(crate) fn ok(result: impl Serialize) -> Self {
        Self::with_exit(Exit::Ok, result)
    }

    /// Creates a reply with a result and an explicit exit code, for example after a partial success.
    pub(crate) fn with_exit(exit: Exit, result: impl Serialize) -> Self {
        Self { v: VERSION, exit, result: to_json(&result), error: None }
    }

    /// Creates an error reply.
    pub(crate) fn failed(fault: Fault) -> Self {
        Self { v: VERSION, exit: fault.exit, result: Value::Null, error: Some(fault) }
    }
}

/// Serializes one of our own types. The keys of its objects come out sorted.
pub(crate) fn to_json(value: &(impl Serialize + ?Sized)) -> Value {
    serde_json::to_value(value).expect("our types have string keys and infallible serializers")
}

/// Serializes a value as one line of JSON, including the newline.
pub(crate) fn encode_line(value: &impl Serialize) -> String {
    let mut text = serde_json::to_string(value).expect("protocol types have string keys and infallible serializers");
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn request_round_trips_as_one_line() {
        let envelope = RequestEnvelope {
            v: VERSION,
            expires_at: 7,
            sudo_user: None,
            target: Target::default(),
            request: Request::EventsDiscard {
                ids: vec!["a\nb".into()],
                reason: "why".into(),
                even_if_stored: false,
                even_if_undelivered: false,
                is_backlog: false,
                dry_run: true,
            },
        };
        let line = encode_line(&envelope);
        assert_eq!(line.matches('\n').count(), 1);
        assert_eq!(serde_json::from_str::<RequestEnvelope>(&line).unwrap(), envelope);
        assert!(line.contains(r#""verb":"events_discard""#), "{line}");
    }

    #[test]
    fn command_is_narrowed_only_if_a_webhook_is_given() {
        let retry = Request::EventsRetry { ids: vec!["a".into()], dry_run: false };
        for plain in [Request::Resume, Request::Pause { for_ms: None }, retry] {
            assert_eq!(plain.clone().narrowed(None), plain);
            let narrowed = plain.narrowed(Some("billing"));
            assert_eq!(json!(narrowed)["verb"], "webhook");
            assert_eq!(serde_json::from_value::<Request>(json!(narrowed)).unwrap(), narrowed);
        }
    }

    #[test]
    fn unknown_command_or_argument_is_rejected() {
        for bad in [json!({"verb": "drop"}), json!({"verb": "pause", "until": 3}), json!({"verb": "events_retry"})] {
            assert!(serde_json::from_value::<Request>(bad.clone()).is_err(), "{bad}");
        }
    }
}
