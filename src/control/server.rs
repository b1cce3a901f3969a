//! The server side of the control socket, which keeps the socket bound and handles requests.
//!
//! A change runs as a transaction of the writer, unless the request has expired before the transaction starts.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::config::UNIX_PREFIX;
use crate::control::ingest::IngestError;
use crate::control::operate::{self, Outcome};
use crate::control::protocol::{DashboardAccess, Fault, Reply, Request, RequestEnvelope};
use crate::control::socket::{self, RequestHandler, SocketListener};
use crate::control::tenants::unknown_tenant;
use crate::control::webhook_test::{self, TestEvent, TestOutcome, WebhookTester};
use crate::control::{ControlMsg, Services};
use crate::exit::Exit;
use crate::limits;
use crate::status::document::{Diagnosed, Status};
use crate::status::snapshot::Snapshot;
use outboxd_event::{Millis, PendingEvent};
use outboxd_store::outbox::rows;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::suggest;

/// The delay between attempts to bind. The socket may belong to another daemon on the same database, which may exit.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for a reload before telling the client that it is still in progress.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(55);

/// Serves the control socket until `stop` is cancelled. A failure to bind is shown in the status and retried every
/// second. `bound` is the listener for the first attempt, if the caller has one.
pub(crate) async fn run(
    mut bound: Option<SocketListener>,
    services: Services,
    webhooks: watch::Receiver<Vec<WebhookTester>>,
    candidates: Vec<PathBuf>,
    database: PathBuf,
    stop: CancellationToken,
) {
    let path = socket::choose(&candidates).to_path_buf();
    let handler = Arc::new(ControlHandler { services: services.clone(), webhooks, database: database.clone() });
    while !stop.is_cancelled() {
        let bind = || SocketListener::bind(&path, socket_mode(&database), &services.sockets);
        match bound.take().map_or_else(bind, Ok) {
            Ok(listener) => {
                services.process_status.update(|status| {
                    status.admin.listen = listener.path().display().to_string();
                    status.admin.problem = String::new();
                });
                tokio::select! {
                    result = socket::serve(&listener, handler.clone()) => {
                        if let Err(error) = result {
                            tracing::warn!(%error, "the control socket failed; reopening it");
                        }
                    }
                    () = listener.replaced() => {
                        tracing::warn!(path = %path.display(), "the control socket was removed; recreating it");
                    }
                    () = stop.cancelled() => {}
                }
                services.process_status.update(|status| status.admin.listen.clear());
            }
            Err(error) => {
                let problem = format!("cannot listen on {}: {error}", path.display());
                let previous = services
                    .process_status
                    .update(|status| std::mem::replace(&mut status.admin.problem, problem.clone()));
                if problem != previous {
                    tracing::warn!(problem, "the control socket is unavailable; retrying every second");
                }
            }
        }
        let _ = tokio::time::timeout(RETRY_INTERVAL, stop.cancelled()).await;
    }
}

/// Returns the file mode for the socket.
///
/// The group may connect if it may write to the database. The peer's user ID still decides whether it is served.
pub(crate) fn socket_mode(database: &std::path::Path) -> u32 {
    let group = socket::metadata(database).is_some_and(|m| m.permissions().mode() & 0o020 != 0);
    if group { 0o660 } else { 0o600 }
}

/// Returns the dashboard URL for a browser on this machine.
///
/// A wildcard address maps to loopback. A Unix socket gets a placeholder, because only the operator knows the name of
/// the reverse proxy.
fn dashboard_url(listen: &str) -> String {
    if listen.starts_with(UNIX_PREFIX) {
        return "https://YOUR-PROXY/".into();
    }
    let address = match listen.parse::<SocketAddr>() {
        Ok(SocketAddr::V4(all)) if all.ip().is_unspecified() => format!("127.0.0.1:{}", all.port()),
        Ok(SocketAddr::V6(all)) if all.ip().is_unspecified() => format!("[::1]:{}", all.port()),
        _ => listen.to_owned(),
    };
    format!("http://{address}/")
}

fn reply(result: Result<impl serde::Serialize, StoreError>) -> Reply {
    result.map_or_else(|error| Reply::failed(operate::to_fault(&error)), Reply::ok)
}

/// Handles the requests that arrive on the control socket.
struct ControlHandler {
    services: Services,
    webhooks: watch::Receiver<Vec<WebhookTester>>,
    database: PathBuf,
}

impl RequestHandler for ControlHandler {
    async fn handle(&self, uid: u32, envelope: RequestEnvelope) -> Reply {
        let target = Arc::new(envelope.target.clone());
        target.scope(self.answer(uid, envelope)).await
    }

    fn owner(&self) -> u32 {
        // If the owner cannot be determined, fall back to root, who is always allowed.
        socket::owner(&self.database).unwrap_or(0)
    }
}

impl ControlHandler {
    async fn answer(&self, uid: u32, envelope: RequestEnvelope) -> Reply {
        let actor = socket::actor(uid, envelope.sudo_user.as_deref());
        match &envelope.request {
            Request::Status => self.view(None, Status::new).await,
            Request::TenantStatus { name } => self.view(Some(name), Status::new).await,
            Request::Diagnose { tenant } => self.view(tenant.as_deref(), Diagnosed::new).await,
            Request::Tenants { search, offset, limit } => {
                let limit = (*limit).min(limits::HTTP_LIST_ROWS as usize);
                let now = self.services.clock.now();
                reply(self.services.require_tenants().map(|all| all.table.list(search, *offset, limit, now)))
            }
            Request::Health => Reply::ok(self.services.health()),
            Request::Reload => self.reload().await,
            Request::Dashboard => self.dashboard(&actor),
            Request::WebhookTest { name, sample, event, dry_run } => {
                self.test_webhook(name, sample, event.as_deref(), *dry_run).await.map_or_else(Reply::failed, Reply::ok)
            }
            Request::WebhookLog { name, filter } => reply(self.services.webhook_requests(name, filter)),
            Request::ForgetResponses => {
                self.services.forget_responses();
                Reply::ok(())
            }
            _ if self.services.tenants.is_some() => Reply::failed(Fault::new(
                Exit::Failure,
                "this daemon serves one file per tenant, and the request names no tenant; nothing was written",
                "run the command with the daemon's configuration and --tenant NAME",
            )),
            request => self.execute(request, actor, envelope.expires_at).await,
        }
    }

    /// Replies with a view of the database or of one tenant, also if the database cannot be read.
    async fn view<T: serde::Serialize>(&self, tenant: Option<&str>, view: fn(&Snapshot<'_>) -> T) -> Reply {
        if let Some(name) = tenant {
            return reply(self.services.view_of_tenant(name, view));
        }
        let stats = self.services.stats_unless_corrupt().await;
        Reply::ok(self.services.view(stats.as_ref(), view))
    }

    async fn reload(&self) -> Reply {
        let (reply, reloaded_rx) = oneshot::channel();
        let busy = || Fault::unavailable("the daemon cannot reload while it is starting or stopping", "try again");
        if self.services.control.send(ControlMsg::Reload { reply }).await.is_err() {
            return Reply::failed(busy());
        }
        match tokio::time::timeout(RELOAD_TIMEOUT, reloaded_rx).await {
            Ok(Ok(reloaded)) => Reply::with_exit(reloaded.result.exit(), reloaded),
            Ok(Err(_)) => Reply::failed(busy()),
            Err(_) => Reply::failed(Fault::unavailable(
                format!("the reload is still in progress after {} s", RELOAD_TIMEOUT.as_secs()),
                format!("check config.last_reload in `{}`", suggest!(Status)),
            )),
        }
    }

    /// Replies with the dashboard URL and a new access key.
    fn dashboard(&self, actor: &str) -> Reply {
        let status = self.services.process_status.snapshot();
        if status.http.listen.is_empty() {
            let (what, fix) = match status.http.problem.as_str() {
                "" => (
                    "HTTP is disabled in the configuration".to_owned(),
                    format!("set http.listen, then run `{}`", suggest!(Reload)),
                ),
                problem => (
                    format!("the HTTP server is not listening: {problem}"),
                    "free the address or change http.listen".into(),
                ),
            };
            return Reply::failed(Fault::unavailable(what, fix));
        }
        match self.services.keys.issue(actor) {
            Ok(key) => Reply::ok(DashboardAccess { address: dashboard_url(&status.http.listen), key }),
            Err(error) => Reply::failed(Fault::new(
                Exit::Internal,
                format!("cannot generate a dashboard key: {error}"),
                "check the kernel log",
            )),
        }
    }

    async fn test_webhook(
        &self,
        name: &str,
        sample: &TestEvent,
        event: Option<&str>,
        dry_run: bool,
    ) -> Result<TestOutcome, Fault> {
        let webhooks = self.webhooks.borrow().clone();
        let Some(webhook) = webhooks.iter().find(|webhook| webhook.name() == name) else {
            return Err(webhook_test::unknown(name, &Vec::from_iter(webhooks.iter().map(WebhookTester::name))));
        };
        let to_fault = |error| match error {
            IngestError::Store(error) => operate::to_fault(&error),
            other => Fault::unavailable(format!("cannot read the event: {other}"), "try again"),
        };
        let stored = match event {
            Some(id) => Some(self.read_event(sample.tenant.as_deref(), id).await.map_err(to_fault)?),
            None => None,
        };
        webhook.run(sample, stored.as_deref(), dry_run, self.services.clock.now()).await
    }

    async fn read_event(&self, tenant: Option<&str>, id: &str) -> Result<Box<PendingEvent>, IngestError> {
        let handle = match tenant {
            Some(name) => {
                let tenants = self.services.require_tenants()?;
                let name = tenants.table.find(name).ok_or_else(|| unknown_tenant(name, &tenants.pattern))?;
                Some((tenants.open)(name).await?)
            }
            None => None,
        };
        let database = handle.as_ref().map_or(&self.services.database, |handle| &handle.database);
        let id = id.to_owned();
        database.ingest.read_for_monitoring(move |conn| rows::read_event_by_id(conn, &id)).await
    }

    /// Runs one transaction. The client drives a series itself, which keeps each request within its timeout.
    async fn execute(&self, request: &Request, actor: String, expires_at: Millis) -> Reply {
        match self.write(request, &actor, expires_at).await {
            Ok(outcome) => Reply::with_exit(outcome.exit(), outcome),
            Err(error) => Reply::failed(operate::to_fault(&error)),
        }
    }

    /// Hands a transaction to the writer, past the limits on HTTP requests.
    async fn write(&self, request: &Request, actor: &str, expires_at: Millis) -> Result<Outcome, StoreError> {
        let database = &self.services.database;
        let job = self.services.job(request, actor, expires_at);
        database.ingest.store()?;
        let written = database.writer.write(operate::job_kind(request), job).await;
        let mut outcome = written.or_else(|error| operate::after_rollback(request, error))?;
        self.services.finish_request(request, &mut outcome).await;
        Ok(outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::dashboard_url;

    #[test]
    fn dashboard_url_uses_loopback_for_wildcard_addresses() {
        for (listen, address) in [
            ("0.0.0.0:8787", "http://127.0.0.1:8787/"),
            ("[::]:80", "http://[::1]:80/"),
            ("127.0.0.1:8787", "http://127.0.0.1:8787/"),
            ("192.0.2.7:8787", "http://192.0.2.7:8787/"),
            ("unix:/run/outboxd/http.sock", "https://YOUR-PROXY/"),
        ] {
            assert_eq!(dashboard_url(listen), address);
        }
    }
}
