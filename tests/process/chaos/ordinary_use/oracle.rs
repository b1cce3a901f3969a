//! What must hold after each act: every receiver's rows equal its source's, and each event has had one effect.
//!
//! The oracle reads only tables. What a daemon reports makes no difference.

use std::collections::BTreeSet;

use super::Scenario;
use super::site::Site;
use crate::support::query_column;

const ORDERS: &str = "SELECT id || '=' || total FROM orders";
const CHANGES: &str = "SELECT event_id FROM outbox_events WHERE aggregate_type = 'orders'";

/// Returns a difference, which may still go away. Panics at a second effect, which cannot.
pub(super) fn check(scenario: &Scenario) -> Result<(), String> {
    let shops = || [&scenario.shop].into_iter().chain(&scenario.second_shop);
    let applied = once_each("billing", query_column(&scenario.billing, "SELECT event_id FROM applied"));
    let mut charges = vec![("the endpoint", once_each("the endpoint", scenario.endpoint.charges()))];
    for shop in shops() {
        charges.push((&shop.name, once_each(&shop.name, query_column(shop, "SELECT cause FROM charges"))));
    }
    for shop in shops() {
        check_orders(scenario, shop)?;
        // Billing has also applied the events that a restore has taken from the shop.
        if let Some(event) = rows(shop, CHANGES).difference(&applied).next() {
            return Err(format!("billing has not applied event {event} of {}", shop.name));
        }
    }
    for (receiver, causes) in &charges {
        compare(&format!("the charges at {receiver}"), causes, &applied)?;
    }
    check_copy(scenario)
}

/// The copy was made for the shop, so it has no rows of another source.
pub(super) fn check_copy(scenario: &Scenario) -> Result<(), String> {
    compare("the orders in the copy", &rows(&scenario.copy, ORDERS), &rows(&scenario.shop, ORDERS))
}

fn check_orders(scenario: &Scenario, shop: &Site) -> Result<(), String> {
    let Site { name, source, .. } = shop;
    let expected = rows(shop, ORDERS);
    let at_billing = rows(&scenario.billing, &format!("{ORDERS} WHERE source = '{source}'"));
    compare(&format!("the orders of {name} at billing"), &at_billing, &expected)?;
    let at_endpoint = BTreeSet::from_iter(scenario.endpoint.orders(source));
    compare(&format!("the orders of {name} at the endpoint"), &at_endpoint, &expected)
}

fn rows(site: &Site, query: &str) -> BTreeSet<String> {
    BTreeSet::from_iter(query_column(site, query))
}

fn once_each(receiver: &str, effects: Vec<String>) -> BTreeSet<String> {
    let mut events = BTreeSet::new();
    for event in effects {
        assert!(!events.contains(&event), "event {event} has had two effects at {receiver}");
        events.insert(event);
    }
    events
}

fn compare(what: &str, found: &BTreeSet<String>, expected: &BTreeSet<String>) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    let missing = Vec::from_iter(expected.difference(found).take(10));
    let extra = Vec::from_iter(found.difference(expected).take(10));
    Err(format!("{what} lack {missing:?}, and should not have {extra:?}"))
}
