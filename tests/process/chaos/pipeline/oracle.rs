//! Compares the effects at an inbox with the committed events.

use std::collections::{BTreeSet, HashMap};

use outboxd_lab::application::CommittedEvent;
use outboxd_lab::node::Node;

use crate::support::query_column;

/// How many violations are shown.
const SHOWN: usize = 20;

/// Returns the first violations, unless every committed event has taken effect once and in order.
pub(super) fn check(inbox: &Node, committed: &HashMap<String, CommittedEvent>) -> Result<(), String> {
    let effects = query_column(inbox, "SELECT event_id FROM effects ORDER BY n");
    let found = violations(&effects, committed);
    if found.is_empty() {
        return Ok(());
    }
    Err(format!("{} violations:\n{}", found.len(), found[..found.len().min(SHOWN)].join("\n")))
}

fn violations(effects: &[String], committed: &HashMap<String, CommittedEvent>) -> Vec<String> {
    let mut violations = Vec::new();
    let mut missing = BTreeSet::from_iter(committed.keys());
    let mut versions: HashMap<&str, i64> = HashMap::new();
    for id in effects {
        let Some(event) = committed.get(id) else {
            violations.push(format!("{id} was never committed"));
            continue;
        };
        if !missing.remove(id) {
            violations.push(format!("{id} was applied twice"));
        } else if versions.insert(&event.aggregate, event.version) > Some(event.version) {
            violations.push(format!("{id} was applied after a later event of its aggregate"));
        }
    }
    violations.extend(missing.iter().map(|id| format!("{id} was not applied")));
    violations
}

mod tests {
    use super::*;

    #[test]
    fn pipeline_oracle_detects_violations() {
        let event = |(id, aggregate, version): (&str, &str, i64)| {
            let event =
                CommittedEvent { aggregate: aggregate.into(), version, payload: String::new(), committed_ns: 0 };
            (id.to_owned(), event)
        };
        let committed = HashMap::from([("a1", "a", 1), ("a2", "a", 2), ("b1", "b", 1)].map(event));
        let check = |effects: &str| violations(&Vec::from_iter(effects.split(' ').map(str::to_owned)), &committed);
        assert_eq!(check("a1 b1 a2"), [""; 0]);
        assert_eq!(check("a1 a2"), ["b1 was not applied"]);
        assert_eq!(check("a1 a2 b1 a1"), ["a1 was applied twice"]);
        assert_eq!(check("a2 a1 b1"), ["a1 was applied after a later event of its aggregate"]);
        assert_eq!(check("a1 a2 b1 c1"), ["c1 was never committed"]);
    }
}
