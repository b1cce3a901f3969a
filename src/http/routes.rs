//! The route table and the access policy.
//!
//! Every route declares its [`Access`] level, and [`Access::allows`] decides who may use it. [`router`] adds the check
//! to each route, so it cannot be forgotten.

use axum::Router;
use axum::extract::Request;
use axum::handler::Handler;
use axum::http::StatusCode;
use axum::middleware::{self, Next};
use axum::routing::{MethodFilter, MethodRouter, on};

use crate::http::problem::Problem;
use crate::http::tenants::{self, PerDatabase};
use crate::http::{
    AppState, assets, auth, captures, dashboard, erase, events, health, openapi, operate, queries, waiting, webhooks,
};

/// An entry of the route table.
struct Endpoint {
    /// The path, with `{name}` for a variable segment.
    path: &'static str,
    /// The method in upper case. Every `GET` route also serves `HEAD`.
    method: &'static str,
    access: Access,
    handler: MethodRouter<AppState>,
}

/// The access level of a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    /// Health checks, and static files that contain no data.
    Open,
    /// The metrics, which name no event and no aggregate.
    Metrics,
    /// The status and its history.
    Monitor,
    /// Reads of the example domain, which a producer needs before a change.
    Asset,
    /// Lists that identify events and users.
    Read,
    /// Writing events.
    Produce,
    /// Operator commands, and reading payloads.
    Operate,
}

/// The role of a named token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString, strum::VariantNames)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Role {
    Produce,
    Read,
    /// Includes `Read`.
    Operate,
}

/// The authenticated identity of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    /// Has no known token. On a loopback address this can be any local user.
    Anonymous,
    /// Has a named token with this role.
    Token(Role),
    /// Has the token of `http.token_file` or a key from `outboxd dashboard`, and may do everything.
    Trusted,
}

/// The properties of the listener that affect access.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListenerPolicy {
    /// Whether the listener is bound to a loopback address.
    pub(super) is_local: bool,
    /// `http.produce_without_token`.
    pub(super) produce_without_token: bool,
}

impl Caller {
    /// Returns whether the caller may run operator commands and read payloads, which is the same on every listener.
    pub(super) fn may_operate(self) -> bool {
        matches!(self, Caller::Trusted | Caller::Token(Role::Operate))
    }
}

impl Access {
    /// Returns whether `caller` may use a route with this access level.
    pub(super) fn allows(self, caller: Caller, policy: ListenerPolicy) -> bool {
        match (self, caller) {
            (Access::Open, _) | (_, Caller::Trusted) => true,
            (Access::Metrics, _) if policy.is_local => true,
            (Access::Asset | Access::Produce, _) if policy.is_local && policy.produce_without_token => true,
            (_, Caller::Anonymous) => false,
            (Access::Metrics | Access::Monitor | Access::Asset, Caller::Token(_)) => true,
            (Access::Read, Caller::Token(role)) => role != Role::Produce,
            (Access::Produce, caller) => caller == Caller::Token(Role::Produce),
            (Access::Operate, caller) => caller.may_operate(),
        }
    }

    /// Returns the least privileged role that is always allowed.
    pub(super) fn required_role(self) -> Role {
        match self {
            Access::Open | Access::Metrics | Access::Monitor | Access::Read => Role::Read,
            Access::Asset | Access::Produce => Role::Produce,
            Access::Operate => Role::Operate,
        }
    }
}

fn endpoints() -> Vec<Endpoint> {
    use Access::{Asset, Metrics, Monitor, Open, Operate, Produce, Read};
    vec![
        get(Open, "/", dashboard::index),
        get(Open, "/page/{file}", dashboard::file),
        get(Open, "/livez", health::livez),
        get(Open, "/readyz", health::readyz),
        get(Metrics, "/metrics", health::scrape),
        get(Monitor, "/v1/status", health::status),
        get(Monitor, "/v1/history", queries::history),
        get(Open, "/v1/openapi.json", openapi::get),
        get(Asset, "/v1/assets/{id}", PerDatabase(assets::get)),
        put(Produce, "/v1/assets/{id}", PerDatabase(assets::put)),
        get(Read, "/v1/events", PerDatabase(queries::events)),
        post(Produce, "/v1/events", PerDatabase(events::post)),
        get(Read, "/v1/events/{id}", PerDatabase(queries::event)),
        get(Operate, "/v1/events/{id}/payload", PerDatabase(queries::event_payload)),
        get(Read, "/v1/event-counts", PerDatabase(queries::event_counts)),
        get(Read, "/v1/captures", PerDatabase(captures::list)),
        get(Read, "/v1/inbox", PerDatabase(queries::dead_letters)),
        get(Operate, "/v1/inbox/{id}/payload", PerDatabase(queries::inbox_payload)),
        get(Read, "/v1/inbox/waiting", PerDatabase(waiting::list)),
        get(Operate, "/v1/inbox/waiting/{id}/payload", PerDatabase(waiting::payload)),
        get(Read, "/v1/inbox/waiting-counts", PerDatabase(waiting::counts)),
        get(Read, "/v1/audit", PerDatabase(queries::audit)),
        get(Read, "/v1/tenants", tenants::list),
        get(Read, "/v1/webhooks/{name}/requests", webhooks::requests),
        get(Read, "/v1/log", queries::log),
        post(Operate, "/v1/operate", PerDatabase(operate::post)),
        post(Operate, "/v1/erase", PerDatabase(erase::post)),
    ]
}

fn get<H: Handler<T, AppState>, T: 'static>(access: Access, path: &'static str, handler: H) -> Endpoint {
    Endpoint { path, method: "GET", access, handler: on(MethodFilter::GET, handler) }
}

fn put<H: Handler<T, AppState>, T: 'static>(access: Access, path: &'static str, handler: H) -> Endpoint {
    Endpoint { path, method: "PUT", access, handler: on(MethodFilter::PUT, handler) }
}

fn post<H: Handler<T, AppState>, T: 'static>(access: Access, path: &'static str, handler: H) -> Endpoint {
    Endpoint { path, method: "POST", access, handler: on(MethodFilter::POST, handler) }
}

pub(super) fn router(app: AppState) -> Router {
    let hosts = app.hosts.clone();
    let routes = endpoints().into_iter().fold(Router::new(), |router, Endpoint { path, method, access, handler }| {
        let app = app.clone();
        let checked =
            move |request: Request, next: Next| auth::authorize(app.clone(), access, method != "GET", request, next);
        router.route(path, handler.route_layer(middleware::from_fn(checked)))
    });
    routes
        .fallback(|| async { Problem::new(StatusCode::NOT_FOUND, "no such route; see /v1/openapi.json") })
        .method_not_allowed_fallback(|| async {
            Problem::new(StatusCode::METHOD_NOT_ALLOWED, "this method is not allowed for this path")
        })
        .layer(middleware::from_fn(move |request: Request, next: Next| auth::check_host(hosts.clone(), request, next)))
        .with_state(app)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;

    #[test]
    fn openapi_document_matches_the_route_table() {
        let document = &*openapi::DOCUMENT;
        let mut described = BTreeSet::new();
        for (path, item) in document["paths"].as_object().unwrap() {
            for (method, operation) in item.as_object().unwrap().iter().filter(|(name, _)| *name != "parameters") {
                // An empty requirement (`{}`) means that the token is optional under some conditions.
                let security = operation.get("security").map(Value::to_string);
                let access = match security.as_deref() {
                    None => Access::Open,
                    Some(r#"[{},{"token":[]}]"#) if path == "/metrics" => Access::Metrics,
                    Some(r#"[{},{"token":[]}]"#) => Access::Asset,
                    Some(r#"[{"token":[]}]"#) => Access::Monitor,
                    Some(r#"[{"token":["read"]}]"#) => Access::Read,
                    Some(r#"[{},{"token":["produce"]}]"#) => Access::Produce,
                    Some(r#"[{"token":["operate"]}]"#) => Access::Operate,
                    Some(other) => panic!("{path}: {other}"),
                };
                described.insert((path.clone(), method.to_uppercase(), access));
            }
        }
        let served: BTreeSet<_> =
            endpoints().into_iter().map(|e| (e.path.to_owned(), e.method.to_owned(), e.access)).collect();
        assert_eq!(described, served);
        assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
    }

    #[test]
    fn each_role_has_its_intended_access() {
        let callers =
            [Caller::Anonymous, Caller::Token(Role::Produce), Caller::Token(Role::Read), Caller::Token(Role::Operate)];
        let allowed = |access: Access, is_local, produce_without_token| {
            let policy = ListenerPolicy { is_local, produce_without_token };
            assert!(access.allows(Caller::Trusted, policy));
            callers.map(|caller| u8::from(access.allows(caller, policy)))
        };
        // The columns are: anonymous, produce, read, operate.
        for (access, local, local_without_token, remote) in [
            (Access::Open, [1, 1, 1, 1], [1, 1, 1, 1], [1, 1, 1, 1]),
            (Access::Metrics, [1, 1, 1, 1], [1, 1, 1, 1], [0, 1, 1, 1]),
            (Access::Monitor, [0, 1, 1, 1], [0, 1, 1, 1], [0, 1, 1, 1]),
            (Access::Asset, [0, 1, 1, 1], [1, 1, 1, 1], [0, 1, 1, 1]),
            (Access::Read, [0, 0, 1, 1], [0, 0, 1, 1], [0, 0, 1, 1]),
            (Access::Produce, [0, 1, 0, 0], [1, 1, 1, 1], [0, 1, 0, 0]),
            (Access::Operate, [0, 0, 0, 1], [0, 0, 0, 1], [0, 0, 0, 1]),
        ] {
            assert_eq!(allowed(access, true, false), local, "{access:?}");
            assert_eq!(allowed(access, true, true), local_without_token, "{access:?}");
            assert_eq!([allowed(access, false, false), allowed(access, false, true)], [remote; 2], "{access:?}");
        }
        assert_eq!(<Role as strum::VariantNames>::VARIANTS, ["produce", "read", "operate"]);
    }
}
