//! An owner's ordinary acts, with the default settings and only the commands of the manual.
//!
//! ```text
//! application ─▶ shop ─▶ stream ─▶ billing ─▶ stream ─▶ shop
//!                 │        └─▶ copy   │
//!                 └────▶ endpoint ◀───┘
//! ```
//!
//! The shop captures its orders inline. Billing keeps them with an SQL handler, which emits a charge for each change.
//! After each act, [`oracle`] must be satisfied. The owner helps only a daemon that has stopped, and only by its
//! [`advice`].

mod acts;
mod advice;
mod application;
mod endpoint;
mod oracle;
mod restores;
mod site;

use std::time::{Duration, Instant};

use outboxd_lab::wait;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::{FULL_COVERAGE_DURATION, env_number, seed, selected_actions};
use crate::support::{World, eventually, s};
use endpoint::Endpoint;
use site::Site;

const TIMEOUT: Duration = s(90);

/// How long the owner waits for the receivers before reading the status of the daemons.
const PATIENCE: Duration = s(1);

type Act = fn(&mut Scenario);

/// The field order is the drop order.
struct Scenario {
    shop: Site,
    billing: Site,
    copy: Site,
    /// A copy of the shop's file, while it has a daemon.
    second_shop: Option<Site>,
    /// The current name of the shop's webhook.
    webhook: String,
    endpoint: Endpoint,
    world: World,
    rng: StdRng,
    name_counter: usize,
}

#[test]
fn receivers_equal_their_sources_after_each_act_of_an_owner() {
    let duration = s(env_number("OUTBOXD_CHAOS_SECONDS").unwrap_or(20));
    let mut acts = selected_actions(&[acts::ALL, restores::ALL, &[acts::SLOW]].concat());
    let slow_act = acts.pop_if(|(name, _)| *name == acts::SLOW.0);
    let has_time_for_slow_act = duration >= FULL_COVERAGE_DURATION || acts.is_empty();
    let mut deck = Vec::from_iter(slow_act.filter(|_| has_time_for_slow_act));
    let mut scenario = Scenario::start(seed());
    let started = Instant::now();
    while started.elapsed() < duration {
        if deck.is_empty() {
            deck.clone_from(&acts);
            deck.shuffle(&mut scenario.rng);
        }
        let Some((name, act)) = deck.pop() else { break };
        println!("{:8.2} s  {name}", started.elapsed().as_secs_f64());
        act(&mut scenario);
        scenario.converge();
    }
}

impl Scenario {
    fn start(seed: u64) -> Self {
        let world = World::new();
        let endpoint = Endpoint::start();
        let webhook = "orders".to_owned();
        let shop = Site::shop(&world, &webhook, &endpoint.url());
        let billing = Site::billing(&world, &endpoint.url());
        let copy = Site::table_copy(&world, &shop);
        let rng = StdRng::seed_from_u64(seed);
        let mut scenario =
            Self { shop, billing, copy, second_shop: None, webhook, endpoint, world, rng, name_counter: 0 };
        application::fill(&scenario.shop, &mut scenario.rng);
        scenario.converge();
        scenario
    }

    /// Lets the shop's application make some changes.
    fn work(&mut self) {
        application::work(&self.shop, &mut self.rng);
    }

    /// Returns a name that is unique within the run.
    fn unique_name(&mut self, kind: &str) -> String {
        self.name_counter += 1;
        format!("{kind}{}", self.name_counter)
    }

    /// Waits until the oracle is satisfied. A new order shows that every daemon works, and repairs no other row.
    fn converge(&mut self) {
        application::place_order(&self.shop, 1);
        eventually("every receiver to equal its source", TIMEOUT, || {
            let Err(difference) = wait::until("the receivers", PATIENCE, || oracle::check(self)) else { return Ok(()) };
            let mut report = difference.to_string();
            for site in [&mut self.shop, &mut self.billing, &mut self.copy].into_iter().chain(&mut self.second_shop) {
                report += &advice::follow_if_stopped(site);
            }
            Err(report)
        });
    }
}
