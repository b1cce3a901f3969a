//! Finds the patterns of event types that cannot do what they seem to say. Webhooks follow the same rule.
//!
//! | pattern | result |
//! |---|---|
//! | `order.>`, `order.#`, `%.placed` | refused: the wildcard of another system would match only itself |
//! | `a,b`, `a, b` | refused: a list would match only a type with that comma |
//! | `Envelope<Placed>`, `Pair<A,B>`, `Shop.OrderPlaced, Shop` | valid: these are the names of .NET types |
//! | the pattern of an earlier handler | refused: the later handler would never run |

use std::collections::HashSet;

use crate::handlers::inboxes::Inbox;

/// Why a pattern matches none of the types that it seems to name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternMistake {
    #[error("'{0}' is not a wildcard in an event type; use '*'")]
    ForeignWildcard(char),
    #[error("a comma does not separate event types; name each type separately, or use a prefix followed by '*'")]
    List,
}

/// Checks one pattern of a handler or a webhook.
///
/// # Errors
/// Returns the first mistake.
pub fn check(pattern: &str) -> Result<(), PatternMistake> {
    for token in pattern.split(['.', '/', ',']) {
        if let Ok(wildcard @ ('>' | '#' | '%')) = token.trim().parse() {
            return Err(PatternMistake::ForeignWildcard(wildcard));
        }
    }
    let is_in_type_name = |(at, _): (usize, &str)| is_part_of_type_name(&pattern[..at], &pattern[at + 1..]);
    if pattern.match_indices(',').all(is_in_type_name) { Ok(()) } else { Err(PatternMistake::List) }
}

/// Returns whether a comma between these two texts precedes an assembly, or separates the arguments of a generic type.
fn is_part_of_type_name(before: &str, after: &str) -> bool {
    let precedes_assembly = after.strip_prefix(' ').is_some_and(|name| name.starts_with(char::is_uppercase));
    let is_in_angle_brackets = before.matches('<').count() > before.matches('>').count();
    let is_between_square_brackets = before.ends_with(']') && after.starts_with('[');
    precedes_assembly || is_in_angle_brackets || is_between_square_brackets
}

/// A handler that would miss its events. Its inbox applies nothing, because the inbox would use those events up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnreachableHandler {
    #[error("the handler for event_type {pattern:?} would get no events: {mistake}")]
    Pattern { pattern: String, mistake: PatternMistake },
    #[error(
        "two handlers have the event_type {pattern:?}, and only the first would run; merge them into one handler, \
         whose sql may have several statements, or give the second its own [[inbox]] and durable, which needs a \
         restart"
    )]
    Repeated { pattern: String },
}

/// Checks the patterns of the handlers of one inbox.
pub fn find_unreachable<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Vec<UnreachableHandler> {
    let mut seen = HashSet::new();
    let mut found = Vec::new();
    for pattern in patterns {
        if !seen.insert(pattern) {
            found.push(UnreachableHandler::Repeated { pattern: pattern.into() });
        } else if let Err(mistake) = check(pattern) {
            found.push(UnreachableHandler::Pattern { pattern: pattern.into(), mistake });
        }
    }
    found
}

impl Inbox {
    /// Returns the first configured handler that would miss its events. While there is one, the inbox must apply nothing.
    pub fn unreachable_handler(&self) -> Option<UnreachableHandler> {
        find_unreachable(self.settings.handlers.iter().map(|(pattern, _)| pattern.as_str())).into_iter().next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_of_other_systems_and_lists_are_refused() {
        for (pattern, wildcard) in [(">", '>'), ("order.>", '>'), ("order/#", '#'), ("%.placed", '%'), ("A.#, B", '#')]
        {
            assert_eq!(check(pattern), Err(PatternMistake::ForeignWildcard(wildcard)), "{pattern}");
        }
        for pattern in ["a,b", "a, b", "A,B", "a,", "a,b.*", "Shop.Placed, Shop,other", "List<A>,List<B>"] {
            assert_eq!(check(pattern), Err(PatternMistake::List), "{pattern}");
        }
    }

    #[test]
    fn exact_types_may_have_those_characters() {
        for pattern in [
            "*",
            "order.*",
            "Envelope<Placed>",
            "Pair<A,B>",
            "Shop.OrderPlaced, Shop",
            "Shop.OrderPlaced, Shop, Version=1.0.0.0",
            "Pair`2[[Shop.A, Shop],[Shop.B, Shop]]",
            "course.C#",
            "discount.10%",
        ] {
            assert_eq!(check(pattern), Ok(()), "{pattern}");
        }
    }

    #[test]
    fn patterns_may_overlap_but_not_repeat() {
        assert_eq!(find_unreachable(["*", "order.*", "order.placed", "Order.placed"]), []);
        assert_eq!(find_unreachable(["a.*", "b", "a.*"]), [UnreachableHandler::Repeated { pattern: "a.*".into() }]);
    }
}
