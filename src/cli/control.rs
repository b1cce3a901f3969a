//! Operator commands: `reload`, `pause`, `resume`, `dashboard`, `token` and bulk changes.
//!
//! A change goes through the daemon if one is running, and is otherwise applied directly to the database. A tenant's
//! file is always changed directly, and its daemon notices that like any other write.

mod bulk;

use std::time::{Duration, Instant};

use rusqlite::Connection;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::cli::context::{self, Context};
use crate::cli::error::{CliError, Exit};
use crate::cli::render::{self, cell, escape_control};
use crate::config::KeyChange;
use crate::control::protocol::{Reply, Request, WebhookAction};
use crate::control::{ReloadOutcome, ReloadResult, operate};
use crate::http::{self, Role};
use crate::limits;
pub(super) use bulk::{BulkChange, after_rows};
pub use bulk::{bulk, print_results};
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::inbox::handlers::Handlers;
use outboxd_core::maintenance::upgrade;
use outboxd_core::outbox::pause;
use outboxd_core::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_core::sqlite::error::{Step, StoreError};
use outboxd_core::sqlite::writes::yielder::Yielder;
use outboxd_core::suggest;

/// Applies a change through the daemon or, if none is running, directly in one transaction.
///
/// A daemon that does not respond or denies access is never bypassed.
pub fn change(context: &Context, request: &Request) -> Result<(Exit, Value), CliError> {
    Session::new(context).change(request)
}

/// A series of changes. Without a daemon they share one connection, because opening one parses the whole schema and
/// closing the last one checkpoints the WAL.
pub struct Session<'a> {
    context: &'a Context,
    conn: Option<Connection>,
    yielder: Option<Yielder>,
}

impl<'a> Session<'a> {
    pub fn new(context: &'a Context) -> Self {
        Self { context, conn: None, yielder: None }
    }

    /// Like [`change`].
    pub fn change(&mut self, request: &Request) -> Result<(Exit, Value), CliError> {
        if self.context.config().tenant.is_none()
            && let Some(result) = self.context.call_daemon(request)?
        {
            return Ok(result);
        }
        self.context.require_valid()?;
        let conn = match &mut self.conn {
            Some(conn) => conn,
            none => none.insert(open(self.context)?),
        };
        let is_series = matches!(
            request,
            Request::CaptureAdd { .. }
                | Request::CaptureBackfill { .. }
                | Request::EventsDiscard { is_backlog: true, .. }
                | Request::Webhook {
                    action: WebhookAction::Remove(_) | WebhookAction::Discard { is_backlog: true, .. },
                    ..
                }
        );
        if !is_series {
            return context::into_result(apply_directly(self.context, conn, request, limits::PAUSE_WAIT)?);
        }
        let path = self.context.database();
        let yielder = self.yielder.get_or_insert_with(|| Yielder::new(&path.canonicalize().unwrap_or(path.into())));
        context::into_result(apply_yielding(self.context, conn, yielder, request)?)
    }
}

fn open(context: &Context) -> Result<Connection, StoreError> {
    let path = context.database();
    let settings =
        ConnectionSettings { busy_timeout: context.config().database.busy_timeout, ..ConnectionSettings::default() };
    let mut conn = connection::open(path, Access::Write, &settings)?.conn;
    upgrade::prepare_to_write(&mut conn, path)?;
    Ok(conn)
}

const COMMIT: &str = "commit the change";

pub(super) fn inboxes(context: &Context, conn: &Connection) -> Result<Inboxes, StoreError> {
    Inboxes::new(conn, context.config().inbox_settings(&context.source(conn)?), &Handlers::default())
}

/// Like [`apply_directly`], for long series of requests. Like the daemon, it yields to the open transactions of other
/// processes, because a commit makes a deferred transaction fail.
fn apply_yielding(
    context: &Context,
    conn: &Connection,
    yielder: &Yielder,
    request: &Request,
) -> Result<Reply, StoreError> {
    loop {
        let tx = yielder.begin(conn).map_err(|error| error.with_path(context.database()))?;
        let outcome = operate::execute(&tx, request, &inboxes(context, &tx)?, &context::actor(), context::now())?;
        if yielder.may_commit(&tx)? {
            tx.commit().step(COMMIT)?;
            yielder.finish();
            return Ok(operate::reply(outcome));
        }
    }
}

fn apply_directly(
    context: &Context,
    conn: &mut Connection,
    request: &Request,
    pause_wait: Duration,
) -> Result<Reply, StoreError> {
    let tx = connection::begin(conn, context.database())?;
    let inboxes = inboxes(context, &tx)?;
    let outcome = operate::execute(&tx, request, &inboxes, &context::actor(), context::now());
    let outcome = outcome.and_then(|outcome| tx.commit().step(COMMIT).map(|()| outcome));
    let mut result = Value::Null;
    operate::merge_result(&mut result, request, outcome)?;
    if operate::is_pause(request) {
        result["obeyed"] = await_pause(conn, request, pause_wait)?.into();
    }
    Ok(operate::reply(result))
}

/// Waits until the pause is in effect. A daemon with a different socket, or none, may be publishing from this database.
fn await_pause(conn: &Connection, request: &Request, timeout: Duration) -> Result<bool, StoreError> {
    let deadline = Instant::now() + timeout;
    while !operate::pause_has_taken_effect(conn, request, context::now())? {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        std::thread::sleep(pause::POLL_INTERVAL);
    }
    Ok(true)
}

/// Runs `pause`. Exits with 3 if a relay has not confirmed the pause yet.
pub fn pause(context: &Context, period: Option<Duration>, webhook: Option<&str>) -> Result<Exit, CliError> {
    let (exit, result) = change(context, &pause_request(period, webhook))?;
    let written = render::text(&format!("paused: {}\n", cell(&result["paused_until"])));
    if result["obeyed"] == false {
        render::stderr(&unconfirmed_pause(context, webhook));
        return render::with_exit(written, Exit::Partial);
    }
    render::with_exit(written, exit)
}

pub(super) fn pause_request(period: Option<Duration>, webhook: Option<&str>) -> Request {
    let for_ms = period.map(|period| u64::try_from(period.as_millis()).unwrap_or(u64::MAX));
    Request::Pause { for_ms }.narrowed(webhook)
}

/// Stores a pause in a tenant's file, without waiting for it to take effect.
pub(super) fn begin_pause(context: &Context, request: &Request) -> Result<Value, CliError> {
    Ok(context::into_result(apply_directly(context, &mut open(context)?, request, Duration::ZERO)?)?.1)
}

/// Explains why a pause has not taken effect yet.
pub(super) fn unconfirmed_pause(context: &Context, webhook: Option<&str>) -> String {
    if webhook.is_some() || !context.config().nats.enabled {
        "a relay has not confirmed the pause yet, because it is waiting for a webhook's response or is stuck; requests \
         that are in flight may still arrive"
            .into()
    } else {
        format!(
            "a relay has not confirmed the pause yet, because it is waiting for NATS or a webhook, or is stuck; \
             leased events may still be published until relay.leased in `{status}` is 0",
            status = suggest!(Status)
        )
    }
}

/// Runs `resume`, and says which other pauses remain.
pub fn resume(context: &Context, webhook: Option<&str>) -> Result<Exit, CliError> {
    let (_, result) = change(context, &Request::Resume.narrowed(webhook))?;
    let mut text = match webhook {
        _ if result["was_paused"] == true => "resumed\n".to_owned(),
        Some(name) => format!("webhook {} was not paused; any wait for its endpoint has ended\n", escape_control(name)),
        None => "publishing was not paused\n".to_owned(),
    };
    for name in result["paused_webhooks"].as_array().into_iter().flatten().map(cell) {
        text += &format!(
            "webhook {name} remains paused; resume it with `{resume}`\n",
            resume = suggest!(Resume, "--webhook", name)
        );
    }
    if result["relay_paused"] == true {
        text += &format!("all publishing remains paused; resume it with `{resume}`\n", resume = suggest!(Resume));
    }
    render::text(&text)
}

/// Runs `dashboard`. Only users with access to the daemon's socket can obtain a key.
pub fn dashboard(context: &Context) -> Result<Exit, CliError> {
    render::text(&format!("{}\n", dashboard_link(context)?))
}

/// Returns the URL of the dashboard with a new key.
pub(super) fn dashboard_link(context: &Context) -> Result<String, CliError> {
    let Some((_, result)) = context.call_daemon(&Request::Dashboard)? else {
        return Err(CliError::unavailable("no daemon is running on this database, so there is no dashboard")
            .fix(format!("start it with `{run}`, or use `{status}`", run = suggest!(Run), status = suggest!(Status))));
    };
    // The key goes in the URL fragment, which browsers do not send, so logs and proxies never see it.
    Ok(format!("{}#key={}", cell(&result["address"]), cell(&result["key"])))
}

/// Runs `token`, which adds a token to the `http.tokens` file. The daemon rereads the file when it changes.
pub fn token(context: &Context, name: &str, role: Role) -> Result<Exit, CliError> {
    let Some(file) = &context.config().http.tokens else {
        return Err(CliError::config("http.tokens is not set, so there is no file to store the token in").fix(
            format!(
                "add `tokens = \"tokens\"` under [http] in the configuration, then run `{reload}`",
                reload = suggest!(Reload)
            ),
        ));
    };
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._@".contains(c);
    if name.is_empty() || name.len() > 64 || !name.chars().all(is_legal) {
        let message = "a token name must be 1 to 64 characters long and contain only letters, digits and -._@";
        return Err(CliError::usage(message));
    }
    let path = file.display();
    let write_error = |error| CliError::failure(format!("cannot write {path}: {error}"));
    let token = http::issue(file, name, role).map_err(write_error)?;
    render::text(&format!("{token}\n"))?;
    render::stderr(&format!(
        "the token is shown only once; its hash is stored in {path}, and deleting that line revokes it"
    ));
    Ok(Exit::Ok)
}

/// Runs `reload`. The daemon replies once the reload has finished, so `--wait` has no effect.
pub fn reload(context: Result<Context, CliError>, json: bool) -> Result<Exit, CliError> {
    let context = context.inspect_err(|_| signal_main_process())?;
    let Some((exit, result)) = context.call_daemon(&Request::Reload)? else {
        return Err(CliError::unavailable("no daemon is running on this database, so there is nothing to reload").fix(
            format!(
                "the daemon reads the configuration when it starts; validate it with `{check}`",
                check = suggest!(ConfigCheck)
            ),
        ));
    };
    if json {
        return render::with_exit(render::json(&result), exit);
    }
    let output = format_reload(&context::parse_result::<ReloadResult>(result)?);
    if exit == Exit::Ok {
        return render::text(&output);
    }
    render::stderr(output.trim_end());
    Ok(exit)
}

/// Sends SIGHUP to `$MAINPID`, which systemd sets for `ExecReload=`.
///
/// The daemon's socket is unknown if the configuration cannot be read. The signal makes the daemon read the same file,
/// so that the error also appears in its status and log.
fn signal_main_process() {
    let main_pid = std::env::var("MAINPID").ok().and_then(|pid| pid.parse().ok());
    if let Some(pid) = main_pid.and_then(Pid::from_raw) {
        // The command fails whether or not the signal is delivered.
        let _ = kill_process(pid, Signal::HUP);
    }
}

fn format_reload(reloaded: &ReloadResult) -> String {
    let ReloadResult { result, generation, digest, message, changed } = reloaded;
    let mut text = match result {
        ReloadOutcome::Rejected => format!("reload rejected, generation {generation} remains active\n"),
        other => format!("reload {other}: generation {generation}, digest {digest}\n"),
    };
    for line in message.lines() {
        text.push_str(&format!("  {}\n", escape_control(line)));
    }
    for KeyChange { key, old, new, class } in changed {
        text.push_str(&format!("  {key}: {} -> {} ({})\n", escape_control(old), escape_control(new), class.as_str()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys::ReloadClass;

    #[test]
    fn rejected_reload_shows_the_active_generation_and_all_problems() {
        let reloaded = ReloadResult {
            result: ReloadOutcome::Rejected,
            generation: 3,
            message: "config.toml:4:1: unknown key \"batchh\"\nconfig.toml:9:1: lease is 0s".into(),
            ..ReloadResult::default()
        };
        let text = format_reload(&reloaded);
        assert_eq!(text.lines().count(), 3, "{text}");
        assert!(text.starts_with("reload rejected, generation 3 remains active\n"), "{text}");
    }

    #[test]
    fn accepted_reload_shows_the_changes() {
        let changed =
            KeyChange { key: "relay.batch".into(), old: "512".into(), new: "64".into(), class: ReloadClass::Hot };
        let reloaded = ReloadResult {
            result: ReloadOutcome::Ok,
            generation: 2,
            digest: "ab".into(),
            changed: vec![changed],
            ..ReloadResult::default()
        };
        assert_eq!(format_reload(&reloaded), "reload ok: generation 2, digest ab\n  relay.batch: 512 -> 64 (hot)\n");
    }
}
