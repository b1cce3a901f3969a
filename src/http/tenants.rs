//! `GET /v1/tenants`, and the query parameter `tenant`, which selects the file that a route works on.
//!
//! A name is only ever looked up in the table of tenants. It never becomes part of a path.

use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::handler::Handler;
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use futures_util::future::BoxFuture;
use serde::Deserialize;

use crate::control::tenants::unknown_tenant;
use crate::http::AppState;
use crate::http::body::discard_and_reject;
use crate::http::problem::{Problem, bad_request};
use crate::http::queries::{query_params, row_limit};
use crate::http::response::{Json, JsonResult};
use crate::limits;
use crate::status::tenant_summary::TenantList;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::suggest;
use outboxd_store::suggestion::{Target, Tenants};

/// The query parameters of `GET /v1/tenants`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ListQuery {
    /// A part of the name, in any case.
    search: Option<String>,
    offset: Option<u32>,
    limit: Option<u32>,
}

pub(super) async fn list(
    State(app): State<AppState>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> JsonResult<TenantList> {
    let ListQuery { search, offset, limit } = query_params(query)?;
    let offset = offset.unwrap_or(0) as usize;
    let limit = row_limit(limit)? as usize;
    let tenants = app.services.require_tenants().map_err(|error| Problem::from_store_error(&error))?;
    let page = tenants.table.list(&search.unwrap_or_default(), offset, limit, app.services.clock.now());
    Ok(Json::new(page))
}

/// Returns the tenant that a request names.
pub(super) fn requested_tenant(uri: &Uri) -> Result<Option<String>, Problem> {
    #[derive(Deserialize)]
    struct Selection {
        tenant: Option<String>,
    }
    query_params(Query::<Selection>::try_from_uri(uri)).map(|selection| selection.tenant)
}

/// Runs a handler that needs a database on the file of the requested tenant, or on the only database.
#[derive(Clone)]
pub(super) struct PerDatabase<H>(pub(super) H);

impl<H: Handler<T, AppState>, T> Handler<T, AppState> for PerDatabase<H> {
    type Future = BoxFuture<'static, Response>;

    fn call(self, mut request: Request, mut app: AppState) -> Self::Future {
        Box::pin(async move {
            match select_tenant(&mut app, request.uri_mut()).await {
                Ok(target) => target.scope(self.0.call(request, app)).await,
                Err(problem) => discard_and_reject(request, problem).await,
            }
        })
    }
}

/// Points `app` at the requested tenant's file, and removes the parameter, which the handlers do not know.
async fn select_tenant(app: &mut AppState, uri: &mut Uri) -> Result<Arc<Target>, Problem> {
    let Some(name) = requested_tenant(uri)? else {
        if app.services.tenants.is_none() {
            return Ok(Target::current());
        }
        let all = Target::for_tenants(Tenants::All);
        return Err(bad_request(format!(
            "this daemon serves one file per tenant; add ?tenant=NAME with a name from /v1/tenants. To pause or \
                 resume all tenants, run `{pause}` or `{resume}`",
            pause = suggest!(Pause).render(&all),
            resume = suggest!(Resume).render(&all)
        )));
    };
    let to_problem = |error| Problem::from_store_error(&error);
    let tenants = app.services.require_tenants().map_err(to_problem)?;
    let name = tenants.table.find(&name).ok_or_else(|| to_problem(unknown_tenant(&name, &tenants.pattern)))?;
    let unavailable = |why: &str| {
        let detail = format!("tenant {name} is unavailable, and nothing was written: {why}");
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail).retry_after(5)
    };
    let handle = match tokio::time::timeout(limits::HTTP_COMMIT_TIMEOUT, (tenants.open)(name.clone())).await {
        Ok(Ok(handle)) => handle,
        Ok(Err(error @ StoreError::NotFound(_))) => return Err(to_problem(error)),
        Ok(Err(error)) => return Err(unavailable(&chain(&error))),
        Err(_) => return Err(unavailable("its file could not be opened in time")),
    };
    app.services = app.services.for_tenant(&handle);
    app.open_tenant = Some(Arc::new(handle));
    let others: Vec<&str> =
        uri.query().unwrap_or_default().split('&').filter(|pair| pair.split('=').next() != Some("tenant")).collect();
    *uri = format!("{}?{}", uri.path(), others.join("&")).parse().map_err(|_| bad_request("invalid query string"))?;
    Ok(Target::for_tenant(&name))
}
