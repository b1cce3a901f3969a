//! The receiver of all webhooks. As the manual advises, it skips a repeated `webhook-id` and an outdated version.

use std::collections::{BTreeMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};

use outboxd_lab::receiver::{Receiver, Request, Response};

pub(super) struct Endpoint {
    receiver: Receiver,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    is_down: bool,
    received_ids: HashSet<String>,
    /// By source and id.
    orders: BTreeMap<(String, i64), Order>,
    /// The cause of each charge that has taken effect.
    charges: Vec<String>,
}

#[derive(Default)]
struct Order {
    version: i64,
    /// `None` if the order is deleted.
    total: Option<i64>,
}

impl Endpoint {
    pub(super) fn start() -> Self {
        let receiver = Receiver::start().expect("start receiver");
        let state = Arc::new(Mutex::new(State::default()));
        let shared = state.clone();
        receiver.respond(move |request| shared.lock().expect("lock state").receive(request));
        Self { receiver, state }
    }

    pub(super) fn url(&self) -> String {
        self.receiver.url()
    }

    pub(super) fn set_down(&self, is_down: bool) {
        self.state().is_down = is_down;
    }

    /// Returns the orders of a source, each as `ID=TOTAL`.
    pub(super) fn orders(&self, source: &str) -> Vec<String> {
        let state = self.state();
        let orders = state.orders.iter().filter(|((sender, _), _)| sender == source);
        orders.filter_map(|((_, id), order)| Some(format!("{id}={}", order.total?))).collect()
    }

    pub(super) fn charges(&self) -> Vec<String> {
        self.state().charges.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("lock state")
    }
}

impl State {
    fn receive(&mut self, request: &Request) -> Response {
        if self.is_down {
            return Response::status(503);
        }
        let is_new = self.received_ids.insert(request.header("webhook-id").to_owned());
        if is_new {
            self.apply(request);
        }
        Response::ok()
    }

    fn apply(&mut self, request: &Request) {
        let data = &request.json()["data"];
        let event_type = request.header("ce-type");
        if event_type == "charge.requested" {
            self.charges.push(data["cause"].as_str().expect("a cause").to_owned());
            return;
        }
        let id = request.header("Outboxd-Aggregate-Id").parse().expect("an order's id");
        let version = request.header("Outboxd-Aggregate-Version").parse().expect("a version");
        let total = if event_type == "orders.deleted" { None } else { data["total"].as_i64() };
        let order = self.orders.entry((request.header("ce-source").to_owned(), id)).or_default();
        if version > order.version {
            *order = Order { version, total };
        }
    }
}
