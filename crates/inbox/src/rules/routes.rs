//! Finds the handler for an event type.

use std::cmp::Reverse;
use std::collections::HashMap;

/// Maps an event type to the index of its handler. An exact match wins, then the longest prefix, then `*`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HandlerRoutes {
    exact: HashMap<String, usize>,
    /// Sorted longest first. `*` is the empty prefix.
    prefixes: Vec<(String, usize)>,
}

impl HandlerRoutes {
    /// Builds the routes from patterns in configuration order. The first of two equal patterns wins.
    pub fn new<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Self {
        let mut routes = Self::default();
        for (index, pattern) in patterns.into_iter().enumerate() {
            match pattern.strip_suffix('*') {
                Some(prefix) => routes.prefixes.push((prefix.to_owned(), index)),
                None => {
                    routes.exact.entry(pattern.to_owned()).or_insert(index);
                }
            }
        }
        // The sort is stable, so equal patterns keep their order.
        routes.prefixes.sort_by_key(|(prefix, _)| Reverse(prefix.len()));
        routes
    }

    /// Returns the index of the handler for an event type.
    pub fn find(&self, event_type: &str) -> Option<usize> {
        let is_for = |(prefix, _): &&(String, usize)| event_type.starts_with(prefix);
        let by_prefix = || self.prefixes.iter().find(is_for).map(|(_, index)| index);
        self.exact.get(event_type).or_else(by_prefix).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routing_prefers_exact_match_then_longest_prefix() {
        let routes = HandlerRoutes::new(["*", "asset.*", "asset.updated", "asset.up*", "asset.updated"]);
        assert_eq!(routes.find("asset.updated"), Some(2));
        assert_eq!(routes.find("asset.upgraded"), Some(3));
        assert_eq!(routes.find("asset.created"), Some(1));
        assert_eq!(routes.find("order"), Some(0));
        assert_eq!(HandlerRoutes::new(["asset.*"]).find("order"), None);
        assert_eq!(HandlerRoutes::new(["asset.*"]).find("asset"), None);
    }
}
