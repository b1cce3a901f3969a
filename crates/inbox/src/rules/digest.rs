//! Decides whether handlers are the same, by hashes that can be stored or sent to another process.

use twox_hash::XxHash64;

use crate::types::{HandlerAction, HttpTarget, InboxSettings, OwnEventsPolicy};

/// What an action does with an event.
struct Definition<'a> {
    kind: &'static str,
    statements: Option<&'a str>,
    /// Whatever else decides where the event takes effect.
    option: Option<&'a str>,
}

impl<'a> Definition<'a> {
    fn of(action: &'a HandlerAction) -> Self {
        let (statements, option) = match action {
            HandlerAction::Sql { statements, foreign_keys } => {
                (Some(statements.as_str()), (!foreign_keys).then_some("without foreign keys"))
            }
            // The paths of the files can differ between a command and a service with the same configuration.
            HandlerAction::Http(HttpTarget { url, .. }) => (None, Some(url.as_str())),
            // No replay runs a table handler.
            HandlerAction::Assets | HandlerAction::Store | HandlerAction::Table(_) => (None, None),
        };
        Self { kind: action.name(), statements, option }
    }
}

fn hash(parts: &[&str]) -> u64 {
    XxHash64::oneshot(0, parts.join("\0").as_bytes())
}

/// Returns the hash by which a replay recognizes a handler under another pattern. It is stored, so it must not change.
pub(crate) fn of_action(action: &HandlerAction) -> u64 {
    let Definition { kind, statements, option: _ } = Definition::of(action);
    hash(&[kind, statements.unwrap_or_default()])
}

/// Returns the hash that shows a command whether the daemon has loaded the same handlers.
pub(crate) fn of_handlers(settings: &InboxSettings) -> u64 {
    let mut parts = vec![if settings.own_events == OwnEventsPolicy::Skip { "skip" } else { "apply" }];
    for (pattern, action) in &settings.handlers {
        let Definition { kind, statements, option } = Definition::of(action);
        parts.extend([pattern, kind]);
        parts.extend(statements);
        parts.extend(option);
    }
    hash(&parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_digests_keep_their_values() {
        let sql = HandlerAction::Sql { statements: "SELECT 1".into(), foreign_keys: false };
        let http = HandlerAction::Http(HttpTarget { url: "http://127.0.0.1:1/".into(), ..HttpTarget::default() });
        assert_eq!(of_action(&sql), XxHash64::oneshot(0, b"sql\0SELECT 1"));
        assert_eq!(of_action(&http), XxHash64::oneshot(0, b"http\0"));
    }
}
