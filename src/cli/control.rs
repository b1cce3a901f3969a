//! `reload`, `pause`, `resume`, `dashboard`, `token`: orders to the daemon. A pause is also done on the file while no daemon runs.

use std::time::{Duration, Instant};

use rusqlite::Connection;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::admin::http::{self, Role};
use crate::admin::protocol::{Reply, Request};
use crate::admin::{Reloaded, operate};
use crate::cli::context::{self, Context};
use crate::cli::error::{CliError, Exit};
use crate::cli::progress::Progress;
use crate::cli::render::{self, Listing, cell, visible};
use crate::config::Change;
use crate::limits;
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::inbox::handlers::Handlers;
use outboxd_core::outbox::pause;
use outboxd_core::schema;
use outboxd_core::sqlite::connection::{self, Access, Settings};
use outboxd_core::sqlite::error::{Step, StoreError};
use outboxd_core::sqlite::writes::yielder::Yielder;

/// Does a change: the daemon where one answers, else on the file in one transaction. A daemon that is silent or not for
/// this user is never worked around.
pub fn change(context: &Context, request: &Request) -> Result<(Exit, Value), CliError> {
    Session::new(context).change(request)
}

/// A series of changes. Without a daemon they share one connection, because opening one parses the whole schema and closing the
/// last one checkpoints the WAL.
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
        if let Some(answer) = self.context.answer(request)? {
            return Ok(answer);
        }
        self.context.require_sound()?;
        let conn = match &mut self.conn {
            Some(conn) => conn,
            none => none.insert(open(self.context)?),
        };
        if !matches!(request, Request::CaptureAdd { .. } | Request::CaptureBackfill { .. }) {
            return context::result(on_file(self.context, conn, request)?);
        }
        let path = self.context.database();
        let yielder = self.yielder.get_or_insert_with(|| Yielder::new(&path.canonicalize().unwrap_or(path.into())));
        context::result(in_a_gap(self.context, conn, yielder, request)?)
    }
}

fn open(context: &Context) -> Result<Connection, StoreError> {
    let path = context.database();
    let settings = Settings { busy_timeout: context.config().database.busy_timeout, ..Settings::default() };
    let mut conn = connection::open(path, Access::Write, &settings)?.conn;
    schema::upgrade::prepare_to_write(&mut conn, path)?;
    Ok(conn)
}

const COMMIT: &str = "commit a change of the database";

fn inboxes(context: &Context, conn: &Connection) -> Result<Inboxes, StoreError> {
    Inboxes::new(conn, context.config().inbox_rules(&context.source(conn)?), &Handlers::default())
}

/// Like [`on_file`], for requests that come in long series. It yields to the open transactions of other processes as the daemon does,
/// because a commit makes a deferred transaction fail.
fn in_a_gap(context: &Context, conn: &Connection, yielder: &Yielder, request: &Request) -> Result<Reply, StoreError> {
    loop {
        let tx = yielder.begin(conn).map_err(|error| error.of_file(context.database()))?;
        let done = operate::perform(&tx, request, &inboxes(context, &tx)?, &context::actor(), context::now())?;
        if yielder.may_commit(&tx)? {
            tx.commit().step(COMMIT)?;
            yielder.finish();
            return Ok(operate::reply(done));
        }
    }
}

fn on_file(context: &Context, conn: &mut Connection, request: &Request) -> Result<Reply, StoreError> {
    let tx = connection::begin(conn, context.database())?;
    let inboxes = inboxes(context, &tx)?;
    let done = operate::perform(&tx, request, &inboxes, &context::actor(), context::now());
    let done = done.and_then(|done| tx.commit().step(COMMIT).map(|()| done));
    let mut result = Value::Null;
    operate::add(&mut result, request, done)?;
    if matches!(request, Request::Pause { .. }) {
        result["obeyed"] = await_pause(conn)?.into();
    }
    Ok(operate::reply(result))
}

/// A daemon that serves another socket, or none, may relay this file.
fn await_pause(conn: &Connection) -> Result<bool, StoreError> {
    let end = Instant::now() + limits::PAUSE_WAIT;
    while !pause::is_obeyed(conn)? {
        if Instant::now() > end {
            return Ok(false);
        }
        std::thread::sleep(pause::LOOK);
    }
    Ok(true)
}

/// Rows of one request: each is a transaction, whose lock an application must not feel.
const CHUNK: usize = 250;

/// Rows that a terminal is shown one by one; programs get all.
const SHOWN: usize = 50;

/// A change of several rows, in as many requests as it takes; what became of each is listed. Exit 0 where all could be
/// changed, 3 some, 1 none.
pub fn bulk<I: Clone>(
    context: &Context,
    verb: &str,
    ids: Vec<I>,
    request: impl Fn(Vec<I>) -> Request,
    json: bool,
) -> Result<Exit, CliError> {
    // the handler of a dead letter can take seconds, and a request has its end
    let size = if matches!(request(Vec::new()), Request::InboxRetry { .. }) { 1 } else { CHUNK };
    let progress = (ids.len() > CHUNK).then(|| Progress::of(verb, ids.len() as u64, "rows"));
    let mut rows: Vec<Value> = Vec::new();
    for chunk in ids.chunks(size) {
        let (_, result) = change(context, &request(chunk.to_vec())).map_err(|error| match rows.len() {
            0 => error,
            done => CliError { what: format!("{} (the first {done} rows were done)", error.what), ..error },
        })?;
        rows.extend(result.as_array().into_iter().flatten().cloned());
        if let Some(progress) = &progress {
            progress.add(chunk.len() as u64);
        }
    }
    drop(progress);
    outcome(rows, json)
}

/// Shows what became of each row of a bulk change, and answers with the exit that goes with it.
pub fn outcome(rows: Vec<Value>, json: bool) -> Result<Exit, CliError> {
    let shown = if json { rows.len() } else { SHOWN.min(rows.len()) };
    let written = render::list(&Listing::of(&["id", "state", "detail"], &rows[..shown]), json);
    if !json && !rows.is_empty() {
        render::complain(&tally(&rows));
    }
    render::with_exit(written, Exit::from_code(operate::reply(Value::Array(rows)).exit))
}

/// How many rows came to which end: `3 pending, 1 left`.
fn tally(rows: &[Value]) -> String {
    let mut counts: Vec<(String, usize)> = Vec::new();
    for row in rows {
        let state = cell(&row["state"]);
        match counts.iter_mut().find(|(known, _)| *known == state) {
            Some((_, count)) => *count += 1,
            None => counts.push((state, 1)),
        }
    }
    let counts: Vec<String> = counts.into_iter().map(|(state, count)| format!("{count} {state}")).collect();
    counts.join(", ")
}

/// `pause [--for D]`. Exit 3 where a relay has not obeyed yet.
pub fn pause(context: &Context, period: Option<Duration>) -> Result<Exit, CliError> {
    let for_ms = period.map(|period| u64::try_from(period.as_millis()).unwrap_or(u64::MAX));
    let (exit, result) = change(context, &Request::Pause { for_ms })?;
    let written = render::text(&format!("paused: {}\n", cell(&result["paused_until"])));
    if result["obeyed"] == false {
        render::complain(
            "a relay has not confirmed it yet: it waits for answers of NATS, or hangs; until relay.leased in \
             `outboxd status` is 0, events that it had in hand may still go out",
        );
        return render::with_exit(written, Exit::Partly);
    }
    render::with_exit(written, exit)
}

/// `resume`.
pub fn resume(context: &Context) -> Result<Exit, CliError> {
    let (_, result) = change(context, &Request::Resume)?;
    render::text(if result["was_paused"] == true { "resumed\n" } else { "it was not paused\n" })
}

/// `dashboard`: its address, with a key that only those get who may use the daemon's socket.
pub fn dashboard(context: &Context) -> Result<Exit, CliError> {
    let Some((_, result)) = context.answer(&Request::Dashboard)? else {
        return Err(CliError::unavailable("no daemon runs on this database, and it is who serves the dashboard")
            .fix("start it with `outboxd run`, or look with `outboxd status`"));
    };
    // behind the #: a browser keeps that part to itself, so that no log and no proxy sees the key
    render::text(&format!("{}#key={}\n", cell(&result["address"]), cell(&result["key"])))
}

/// `token`: one more for the file of `http.tokens`. The daemon reads the file when it has changed.
pub fn token(context: &Context, name: &str, role: Role) -> Result<Exit, CliError> {
    let Some(file) = &context.config().http.tokens else {
        return Err(CliError::config("http.tokens names no file, so the daemon would not know the token")
            .fix("add `tokens = \"tokens\"` under [http] in the configuration, then outboxd reload"));
    };
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "-._@".contains(c);
    if name.is_empty() || name.len() > 64 || !name.chars().all(is_legal) {
        let what = "a name has up to 64 letters, digits and -._@, because it stands in a line of the file";
        return Err(CliError::usage(what));
    }
    let path = file.display();
    let cannot = |error| CliError::failure(format!("cannot write {path}: {error}"));
    let token = http::issue(file, name, role).map_err(cannot)?;
    render::text(&format!("{token}\n"))?;
    render::complain(&format!("its hash is in {path}, and the token nowhere; without that line it is void"));
    Ok(Exit::Ok)
}

/// `reload [--wait]`: what SIGHUP does, with its result. The socket answers when it is done, so it is always waited for.
pub fn reload(context: Result<Context, CliError>, json: bool) -> Result<Exit, CliError> {
    let context = context.inspect_err(|_| signal_main_process())?;
    let Some((exit, result)) = context.answer(&Request::Reload)? else {
        return Err(CliError::unavailable("no daemon runs on this database, nothing to reload")
            .fix("the configuration is read when it starts; outboxd config check judges it now"));
    };
    if json {
        return render::with_exit(render::json(&result), exit);
    }
    let shown = report(&context::parsed::<Reloaded>(result)?);
    if exit == Exit::Ok {
        return render::text(&shown);
    }
    render::complain(shown.trim_end());
    Ok(exit)
}

/// Where the configuration cannot be read nobody knows where the daemon listens. As `ExecReload=` the command is told its
/// process: a signal makes it read the same file, so that its status and log say what is wrong too.
fn signal_main_process() {
    let named = std::env::var("MAINPID").ok().and_then(|pid| pid.parse().ok());
    if let Some(pid) = named.and_then(Pid::from_raw) {
        // the command fails in any case
        let _ = kill_process(pid, Signal::HUP);
    }
}

fn report(reloaded: &Reloaded) -> String {
    let Reloaded { result, generation, digest, message, changed } = reloaded;
    let mut text = match result.as_str() {
        "rejected" => format!("reload rejected, generation {generation} stays in force\n"),
        other => format!("reload {other}: generation {generation}, digest {digest}\n"),
    };
    for line in message.lines() {
        text.push_str(&format!("  {}\n", visible(line)));
    }
    for Change { key, old, new, class } in changed {
        text.push_str(&format!("  {key}: {} -> {} ({})\n", visible(old), visible(new), class.as_str()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys::Class;

    #[test]
    fn a_rejected_reload_names_what_stays_and_every_problem() {
        let reloaded = Reloaded {
            result: "rejected".into(),
            generation: 3,
            message: "config.toml:4:1: unknown key \"batchh\"\nconfig.toml:9:1: lease is 0s".into(),
            ..Reloaded::default()
        };
        let text = report(&reloaded);
        assert_eq!(text.lines().count(), 3, "{text}");
        assert!(text.starts_with("reload rejected, generation 3 stays in force\n"), "{text}");
    }

    #[test]
    fn a_tally_counts_each_end_in_the_order_of_their_first() {
        let rows: Vec<Value> = ["pending", "left", "pending"].iter().map(|s| serde_json::json!({"state": s})).collect();
        assert_eq!(tally(&rows), "2 pending, 1 left");
    }

    #[test]
    fn an_accepted_reload_shows_the_difference() {
        let changed = Change { key: "relay.batch".into(), old: "512".into(), new: "64".into(), class: Class::Hot };
        let reloaded = Reloaded {
            result: "ok".into(),
            generation: 2,
            digest: "ab".into(),
            changed: vec![changed],
            ..Reloaded::default()
        };
        assert_eq!(report(&reloaded), "reload ok: generation 2, digest ab\n  relay.batch: 512 -> 64 (hot)\n");
    }
}
