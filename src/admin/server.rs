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

use crate::admin::http;
use crate::admin::operate;
use crate::admin::protocol::{Envelope, Fault, Reply, Request};
use crate::admin::socket::{self, Bound, Handler};
use crate::admin::{Control, Services};
use crate::database::writer::Kind;
use outboxd_core::event::Millis;

/// The delay between attempts to bind. The socket may belong to another daemon on the same database, which may exit.
const RETRY: Duration = Duration::from_secs(1);

/// How long to wait for a reload before telling the client that it is still in progress.
const RELOAD_WAIT: Duration = Duration::from_secs(55);

/// Serves the control socket until `stop` is cancelled. A failure to bind is shown in the status and retried every
/// second.
pub async fn run(services: Services, candidates: Vec<PathBuf>, database: PathBuf, stop: CancellationToken) {
    let path = socket::choose(&candidates).to_path_buf();
    let handler = Arc::new(Operator { services: services.clone(), database: database.clone() });
    while !stop.is_cancelled() {
        match Bound::bind(&path, mode(&database), &services.sockets) {
            Ok(listener) => {
                services.board.write(|f| {
                    (f.admin.listen, f.admin.problem) = (listener.path().display().to_string(), String::new());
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
                services.board.write(|f| f.admin.listen.clear());
            }
            Err(error) => {
                let problem = format!("cannot listen on {}: {error}", path.display());
                let previous = services.board.write(|f| std::mem::replace(&mut f.admin.problem, problem.clone()));
                if problem != previous {
                    tracing::warn!(problem, "the control socket is unavailable; retrying every second");
                }
            }
        }
        let _ = tokio::time::timeout(RETRY, stop.cancelled()).await;
    }
}

/// Returns the file mode for the socket.
///
/// The group may connect if it may write to the database. The peer's user ID still decides whether it is served.
pub fn mode(database: &std::path::Path) -> u32 {
    let group = std::fs::metadata(database).is_ok_and(|m| m.permissions().mode() & 0o020 != 0);
    if group { 0o660 } else { 0o600 }
}

/// Returns the dashboard URL for a browser on this machine.
///
/// A wildcard address maps to loopback. A Unix socket gets a placeholder, because only the operator knows the name of
/// the reverse proxy.
fn nearest(listen: &str) -> String {
    if listen.starts_with(http::UNIX) {
        return "https://YOUR-PROXY/".into();
    }
    let address = match listen.parse::<SocketAddr>() {
        Ok(SocketAddr::V4(all)) if all.ip().is_unspecified() => format!("127.0.0.1:{}", all.port()),
        Ok(SocketAddr::V6(all)) if all.ip().is_unspecified() => format!("[::1]:{}", all.port()),
        _ => listen.to_owned(),
    };
    format!("http://{address}/")
}

/// Handles the requests that arrive on the control socket.
struct Operator {
    services: Services,
    database: PathBuf,
}

impl Handler for Operator {
    async fn handle(&self, uid: u32, envelope: Envelope) -> Reply {
        let actor = socket::actor(uid, envelope.sudo_user.as_deref());
        match &envelope.request {
            Request::Status => {
                let status = self.services.status().await;
                Reply::done(json!(status.unwrap_or_else(|error| self.services.status_without_figures(&error))))
            }
            Request::Health => Reply::done(json!(self.services.health())),
            Request::Reload => self.reload().await,
            Request::Dashboard => self.dashboard(&actor),
            request => self.change(request, &actor, envelope.expires_at).await,
        }
    }

    fn owner(&self) -> u32 {
        // If the owner cannot be determined, fall back to root, who is always allowed.
        socket::owner(&self.database).unwrap_or(0)
    }
}

impl Operator {
    async fn reload(&self) -> Reply {
        let (reply, reloaded_rx) = oneshot::channel();
        let busy = || Fault::unavailable("the daemon cannot reload while it is starting or stopping", "try again");
        if self.services.control.send(Control::Reload { reply }).await.is_err() {
            return Reply::failed(busy());
        }
        match tokio::time::timeout(RELOAD_WAIT, reloaded_rx).await {
            Ok(Ok(reloaded)) => {
                let exit = if reloaded.result == "rejected" { 78 } else { 0 };
                Reply::with_exit(exit, json!(reloaded))
            }
            Ok(Err(_)) => Reply::failed(busy()),
            Err(_) => Reply::failed(Fault::unavailable(
                format!("the reload is still in progress after {} s", RELOAD_WAIT.as_secs()),
                "check config.last_reload in `outboxd status`",
            )),
        }
    }

    /// Replies with the dashboard URL and a new access key.
    fn dashboard(&self, actor: &str) -> Reply {
        let status = self.services.board.read();
        if status.http.listen.is_empty() {
            let (what, fix) = match status.http.problem.as_str() {
                "" => {
                    ("HTTP is disabled in the configuration".to_owned(), "set http.listen, then run `outboxd reload`")
                }
                problem => {
                    (format!("the HTTP server is not listening: {problem}"), "free the address or change http.listen")
                }
            };
            return Reply::failed(Fault::unavailable(what, fix));
        }
        match self.services.keys.issue(actor) {
            Ok(key) => Reply::done(json!({"address": nearest(&status.http.listen), "key": key})),
            Err(error) => Reply::failed(Fault::new(
                70,
                format!("cannot generate a dashboard key: {error}"),
                "check the kernel log",
            )),
        }
    }

    async fn change(&self, request: &Request, actor: &str, expires_at: Millis) -> Reply {
        let mut result = Value::Null;
        for part in operate::parts(request) {
            let job = self.services.job(&part, actor, expires_at);
            let part_result = match self.services.ingest.check_available() {
                Ok(()) => self.services.writer.write(Kind::Operate, job).await,
                Err(error) => Err(error),
            };
            if let Err(error) = operate::add(&mut result, &part, part_result) {
                return Reply::failed(operate::fault(&error));
            }
        }
        self.services.conclude(request, &mut result).await;
        operate::reply(result)
    }
}

#[cfg(test)]
mod tests {
    use super::nearest;

    #[test]
    fn dashboard_url_uses_loopback_for_wildcard_addresses() {
        for (listen, address) in [
            ("0.0.0.0:8787", "http://127.0.0.1:8787/"),
            ("[::]:80", "http://[::1]:80/"),
            ("127.0.0.1:8787", "http://127.0.0.1:8787/"),
            ("192.0.2.7:8787", "http://192.0.2.7:8787/"),
            ("unix:/run/outboxd/http.sock", "https://YOUR-PROXY/"),
        ] {
            assert_eq!(nearest(listen), address);
        }
    }
}
