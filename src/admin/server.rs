//! The daemon's end of the unix socket: binds it for as long as the daemon lives, and does what is asked.
//!
//! A change goes through the writer in one transaction, unless its asker's patience has run out before it is begun.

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

/// Pause between two tries to bind: another daemon on the same database may end.
const RETRY: Duration = Duration::from_secs(1);

/// How long a reload may take before its asker is told that it goes on.
const RELOAD_WAIT: Duration = Duration::from_secs(55);

/// Serves the command line until `stop`. A socket that cannot be bound is tried again each second and shown in status.
pub async fn run(services: Services, candidates: Vec<PathBuf>, database: PathBuf, stop: CancellationToken) {
    let path = socket::choose(&candidates).to_path_buf();
    let operator = Arc::new(Operator { services: services.clone(), database: database.clone() });
    while !stop.is_cancelled() {
        match Bound::bind(&path, mode(&database), &services.sockets) {
            Ok(bound) => {
                services.board.write(|f| {
                    (f.admin.listen, f.admin.problem) = (bound.path().display().to_string(), String::new());
                });
                tokio::select! {
                    ended = socket::serve(&bound, operator.clone()) => {
                        if let Err(error) = ended {
                            tracing::warn!(%error, "the command socket failed; it is opened again");
                        }
                    }
                    () = bound.replaced() => {
                        tracing::warn!(path = %path.display(), "the command socket was removed; it is made again");
                    }
                    () = stop.cancelled() => {}
                }
                services.board.write(|f| f.admin.listen.clear());
            }
            Err(error) => {
                let problem = format!("cannot serve {}: {error}", path.display());
                let told = services.board.write(|f| std::mem::replace(&mut f.admin.problem, problem.clone()));
                if problem != told {
                    tracing::warn!(problem, "the command socket is not served; tried again each second");
                }
            }
        }
        let _ = tokio::time::timeout(RETRY, stop.cancelled()).await;
    }
}

/// The group may connect where it may write the database; who it is then decides whether it is served.
pub fn mode(database: &std::path::Path) -> u32 {
    let group = std::fs::metadata(database).is_ok_and(|m| m.permissions().mode() & 0o020 != 0);
    if group { 0o660 } else { 0o600 }
}

/// The address for a browser on this machine: who listens on all addresses also does on loopback. Behind a unix socket only the
/// operator knows by which name his proxy is called.
fn nearest(listen: &str) -> String {
    if listen.starts_with(http::UNIX) {
        return "https://YOUR-PROXY/".into();
    }
    let near = match listen.parse::<SocketAddr>() {
        Ok(SocketAddr::V4(all)) if all.ip().is_unspecified() => format!("127.0.0.1:{}", all.port()),
        Ok(SocketAddr::V6(all)) if all.ip().is_unspecified() => format!("[::1]:{}", all.port()),
        _ => listen.to_owned(),
    };
    format!("http://{near}/")
}

/// Does what a peer asks for.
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
        // a database that cannot be seen has no owner that could be served: root's number, whom we serve anyway
        socket::owner(&self.database).unwrap_or(0)
    }
}

impl Operator {
    async fn reload(&self) -> Reply {
        let (reply, answer) = oneshot::channel();
        let busy = || Fault::unavailable("the daemon takes no reload now: it is starting or ending", "try again");
        if self.services.control.send(Control::Reload { reply }).await.is_err() {
            return Reply::failed(busy());
        }
        match tokio::time::timeout(RELOAD_WAIT, answer).await {
            Ok(Ok(reloaded)) => {
                let exit = if reloaded.result == "rejected" { 78 } else { 0 };
                Reply::with_exit(exit, json!(reloaded))
            }
            Ok(Err(_)) => Reply::failed(busy()),
            Err(_) => Reply::failed(Fault::unavailable(
                format!("the reload is not done after {} s and goes on", RELOAD_WAIT.as_secs()),
                "look at config.last_reload in outboxd status",
            )),
        }
    }

    /// Where the dashboard is, and a key for it.
    fn dashboard(&self, actor: &str) -> Reply {
        let facts = self.services.board.read();
        if facts.http.listen.is_empty() {
            let (what, fix) = match facts.http.problem.as_str() {
                "" => ("http is off in the configuration".to_owned(), "set http.listen, then `outboxd reload`"),
                problem => (format!("http is not served: {problem}"), "free the address or change http.listen"),
            };
            return Reply::failed(Fault::unavailable(what, fix));
        }
        match self.services.keys.issue(actor) {
            Ok(key) => Reply::done(json!({"address": nearest(&facts.http.listen), "key": key})),
            Err(error) => {
                Reply::failed(Fault::new(70, format!("no random bytes: {error}"), "look at the kernel's log"))
            }
        }
    }

    async fn change(&self, request: &Request, actor: &str, expires_at: Millis) -> Reply {
        let mut result = Value::Null;
        for part in operate::parts(request) {
            let job = self.services.job(&part, actor, expires_at);
            let done = match self.services.ingest.check_available() {
                Ok(()) => self.services.writer.write(Kind::Operate, job).await,
                Err(error) => Err(error),
            };
            if let Err(error) = operate::add(&mut result, &part, done) {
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
    fn the_dashboard_of_a_listener_on_all_addresses_is_opened_on_loopback() {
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
