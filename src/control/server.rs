//! The server side of the control socket, which keeps the socket bound and handles requests.
//!
//! A change runs as a transaction of the writer, unless the request has expired before the transaction starts.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::config::UNIX_PREFIX;
use crate::control::operate;
use crate::control::protocol::{Fault, Reply, Request, RequestEnvelope};
use crate::control::socket::{self, RequestHandler, SocketListener};
use crate::control::{ControlMsg, ReloadOutcome, Services};
use crate::database::writer::JobKind;
use crate::limits;
use outboxd_core::event::Millis;
use outboxd_core::sqlite::error::StoreError;
use outboxd_core::suggest;
use outboxd_core::suggestion::Target;

/// The delay between attempts to bind. The socket may belong to another daemon on the same database, which may exit.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long to wait for a reload before telling the client that it is still in progress.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(55);

/// Serves the control socket until `stop` is cancelled. A failure to bind is shown in the status and retried every
/// second.
pub async fn run(services: Services, candidates: Vec<PathBuf>, database: PathBuf, stop: CancellationToken) {
    let path = socket::choose(&candidates).to_path_buf();
    let handler = Arc::new(ControlHandler { services: services.clone(), database: database.clone() });
    while !stop.is_cancelled() {
        match SocketListener::bind(&path, socket_mode(&database), &services.sockets) {
            Ok(listener) => {
                services.process_status.update(|status| {
                    (status.admin.listen, status.admin.problem) =
                        (listener.path().display().to_string(), String::new());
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
pub fn socket_mode(database: &std::path::Path) -> u32 {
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
    result.map_or_else(|error| Reply::failed(operate::to_fault(&error)), |value| Reply::ok(json!(value)))
}

/// Handles the requests that arrive on the control socket.
struct ControlHandler {
    services: Services,
    database: PathBuf,
}

impl RequestHandler for ControlHandler {
    async fn handle(&self, uid: u32, mut envelope: RequestEnvelope) -> Reply {
        let target = envelope.target.take().map_or_else(Target::current, Arc::new);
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
            Request::Status => {
                let status = self.services.status().await;
                Reply::ok(json!(status.unwrap_or_else(|error| self.services.status_without_stats(&error))))
            }
            Request::TenantStatus { name } => reply(self.services.tenant_status(name)),
            Request::Tenants { search, offset, limit } => {
                let (limit, now) = ((*limit).min(limits::HTTP_LIST_ROWS as usize), self.services.clock.now());
                reply(self.services.require_tenants().map(|all| all.table.list(search, *offset, limit, now)))
            }
            Request::Health => Reply::ok(json!(self.services.health())),
            Request::Reload => self.reload().await,
            Request::Dashboard => self.dashboard(&actor),
            _ if self.services.tenants.is_some() => Reply::failed(Fault::new(
                1,
                "this daemon serves one file per tenant, and the request names none; nothing was written",
                "run the command with the daemon's configuration and --tenant NAME",
            )),
            request => self.execute(request, &actor, envelope.expires_at).await,
        }
    }

    async fn reload(&self) -> Reply {
        let (reply, reloaded_rx) = oneshot::channel();
        let busy = || Fault::unavailable("the daemon cannot reload while it is starting or stopping", "try again");
        if self.services.control.send(ControlMsg::Reload { reply }).await.is_err() {
            return Reply::failed(busy());
        }
        match tokio::time::timeout(RELOAD_TIMEOUT, reloaded_rx).await {
            Ok(Ok(reloaded)) => {
                let exit = if reloaded.result == ReloadOutcome::Rejected { 78 } else { 0 };
                Reply::with_exit(exit, json!(reloaded))
            }
            Ok(Err(_)) => Reply::failed(busy()),
            Err(_) => Reply::failed(Fault::unavailable(
                format!("the reload is still in progress after {} s", RELOAD_TIMEOUT.as_secs()),
                format!("check config.last_reload in `{status}`", status = suggest!(Status)),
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
                    format!("set http.listen, then run `{reload}`", reload = suggest!(Reload)),
                ),
                problem => (
                    format!("the HTTP server is not listening: {problem}"),
                    "free the address or change http.listen".into(),
                ),
            };
            return Reply::failed(Fault::unavailable(what, fix));
        }
        match self.services.keys.issue(actor) {
            Ok(key) => Reply::ok(json!({"address": dashboard_url(&status.http.listen), "key": key})),
            Err(error) => Reply::failed(Fault::new(
                70,
                format!("cannot generate a dashboard key: {error}"),
                "check the kernel log",
            )),
        }
    }

    async fn execute(&self, request: &Request, actor: &str, expires_at: Millis) -> Reply {
        let mut result = Value::Null;
        for part in operate::split_request(request) {
            let job = self.services.job(&part, actor, expires_at);
            let part_result = match self.services.database.ingest.check_available() {
                Ok(()) => self.services.database.writer.write(JobKind::Operate, job).await,
                Err(error) => Err(error),
            };
            if let Err(error) = operate::merge_result(&mut result, &part, part_result) {
                return Reply::failed(operate::to_fault(&error));
            }
        }
        self.services.finish_request(request, &mut result).await;
        operate::reply(result)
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
