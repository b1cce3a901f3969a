//! Recognises authentication and permission errors in the server's `-ERR` messages.
//!
//! JetStream API errors are classified in `outboxd_event::jetstream::error_codes`.

use async_nats::ConnectErrorKind;

/// Returns whether a connection failed because of its credentials, in which case retries back off.
pub(super) fn is_auth_failure(kind: ConnectErrorKind) -> bool {
    matches!(kind, ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation)
}

/// Followed by the name of a stream, the subject on which the server announces its creation.
pub(super) const STREAM_CREATED: &str = "$JS.EVENT.ADVISORY.STREAM.CREATED.";

/// Returns whether a server error denies the subscription to [`STREAM_CREATED`], which is optional.
pub(super) fn is_advisory_denied(error: &str) -> bool {
    denied_subscription(error).is_some_and(|subject| subject.starts_with(STREAM_CREATED))
}

fn denied_subscription(error: &str) -> Option<String> {
    quoted_after(error, "Permissions Violation for Subscription to ")
}

/// A permissions violation. The server reports it separately and never responds to the offending request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PermissionError {
    #[error("the user in [nats] may not publish to {0}")]
    Publish(String),
    /// The inbox may not be subscribed to or used as a reply subject, so no ack can arrive.
    #[error(
        "the user in [nats] may not subscribe to {0}, which is used for replies: allow it, or set nats.inbox_prefix"
    )]
    Inbox(String),
}

/// The length of the NUID token that makes the client's inboxes unique.
const NUID_LEN: usize = 22;

impl PermissionError {
    /// Parses a server error. Returns `None` unless it denies something that outboxd needs.
    pub(super) fn parse(error: &str) -> Option<Self> {
        if let Some(subject) = quoted_after(error, "Permissions Violation for Publish to ") {
            return Some(Self::Publish(subject));
        }
        if is_advisory_denied(error) {
            return None;
        }
        let inbox = denied_subscription(error);
        let reply = || quoted_after(error, "Permissions Violation for Publish with Reply of ");
        // The token differs for each connection, so report the wildcard that the user needs.
        let is_shared = |token: &&str| {
            let token = token.trim_end_matches('.');
            token.len() != NUID_LEN || token.contains(|c: char| !c.is_ascii_alphanumeric())
        };
        let wildcard = |inbox: String| inbox.split_inclusive('.').take_while(is_shared).chain([">"]).collect();
        inbox.or_else(reply).map(wildcard).map(Self::Inbox)
    }
}

fn quoted_after(text: &str, prefix: &str) -> Option<String> {
    let at = text.to_ascii_lowercase().find(&prefix.to_ascii_lowercase())?;
    // Go's quoting matches JSON's for the characters that a subject can contain. Text after the closing quote is
    // ignored.
    serde_json::Deserializer::from_str(text.get(at + prefix.len()..)?).into_iter().next()?.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_subject_of_a_violation() {
        let publish = |subject: &str| Some(PermissionError::Publish(subject.into()));
        let inbox = |subject: &str| Some(PermissionError::Inbox(subject.into()));
        for (text, denied) in [
            (r#"Permissions Violation for Publish to "events.a.b""#, publish("events.a.b")),
            (r#"nats: permissions violation for publish to "E.x""#, publish("E.x")),
            (r#"Permissions Violation for Publish to "a.\"q\\""#, publish(r#"a."q\"#)),
            (r#"Permissions Violation for Subscription to "_INBOX.Nf6sDLUhBE5vY1gWZ2mQ3x.*""#, inbox("_INBOX.>")),
            (
                r#"Permissions Violation for Publish with Reply of "_INBOX.a.Nf6sDLUhBE5vY1gWZ2mQ3x""#,
                inbox("_INBOX.a.>"),
            ),
            (r#"Permissions Violation for Publish to "cut"#, None),
            ("Authorization Violation", None),
        ] {
            assert_eq!(PermissionError::parse(text), denied, "{text}");
        }
    }

    #[test]
    fn only_auth_failures_back_off() {
        assert!(is_auth_failure(ConnectErrorKind::AuthorizationViolation));
        assert!(!is_auth_failure(ConnectErrorKind::Io));
        assert!(!is_auth_failure(ConnectErrorKind::Tls));
    }
}
