//! `outboxd dev`: one command from an existing database to its events on screen.
//!
//! `setup` checks and prepares the database, the daemon runs embedded in this process, and `screen` prints from its own
//! thread, so that a blocked standard output delays neither events nor Ctrl-C. The nats-server is a child in another
//! process group. Ctrl-C does not reach it, so it is still there while the daemon drains.

mod screen;
mod setup;
mod token;
mod undo;

use std::net::TcpListener;
use std::ops::ControlFlow;
use std::time::Duration;

use clap::ValueHint;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use crate::cli::context::{self, Context};
use crate::cli::first_pass::FirstPassWait;
use crate::cli::lab::PrivateServer;
use crate::cli::{CliError, Exit, access, render, run, verify};
use crate::config::{self, LoadOptions, LoadedConfig, PrivateBroker, UNIX_PREFIX};
use crate::daemon::embedded::{self, EmbeddedDaemon};
use crate::daemon::{self, RunOptions};
use crate::signals::{Signal, Signals};
use outboxd_admin::dev::DevDirectory;
use outboxd_admin::dev::feed::Feed;
use outboxd_inbox::handlers::Handlers;
use outboxd_setup::direct;
use outboxd_store::suggest;
use outboxd_store::suggestion::Tenants;
use screen::Screen;

/// The time limit for the daemon's graceful shutdown, as for `run`.
const GRACE: Duration = Duration::from_secs(20);

/// How often the daemon, the server and the output are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// How often a server that has exited is started again.
const MAX_RESTARTS: u32 = 5;

/// How long a new daemon may take to open its control socket and its HTTP port.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub(super) struct DevArgs {
    /// Capture this table, unless it is already captured; can be repeated
    #[arg(long, value_name = "TABLE")]
    capture: Vec<String>,
    /// Run a SELECT on the --capture-from file, and capture its rows as documents of this type; can be repeated
    #[arg(long, value_name = "TYPE=SQL")]
    capture_query: Vec<String>,
    /// Capture the tables of this application file (external setup); the outbox is then in --database, by default
    /// outboxd.db
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    capture_from: Option<std::path::PathBuf>,
    /// Find changes by comparing rows instead of with triggers, and never write to or lock the --capture-from file
    #[arg(long)]
    read_only: bool,
    /// Post events to this URL instead of starting a nats-server
    #[arg(long, value_name = "URL", value_hint = ValueHint::Url)]
    webhook: Option<String>,
}

/// Runs `dev` until it is interrupted or its output is closed.
pub(super) fn run(load: LoadOptions, args: DevArgs) -> Result<Exit, CliError> {
    let mut load = LoadOptions {
        webhook: args.webhook,
        capture_from: args.capture_from,
        read_only: args.read_only,
        capture_query: args.capture_query,
        private_broker: Some(PrivateBroker::default()),
        ..load
    };
    config::check_discovered_file(&load).map_err(|problems| context::report_problems(&problems))?;
    let mut tables = args.capture;
    // The tables of another file are declared. Those of the outbox's own get a capture that outlasts this command.
    let is_external = Context::load_quietly(&load)
        .map_or(load.capture_from.is_some(), |context| context.config().capture.database.is_some());
    if is_external {
        load.capture = std::mem::take(&mut tables);
    }
    let context = Context::load_any(&load)?.valid()?.available()?;
    if let Some(pattern) = context.config().tenant_pattern() {
        return Err(CliError::usage(format!("dev works on one database, and {pattern} is a pattern")).fix(format!(
            "pass the path of one tenant's file to --database, or serve them all with `{run}`",
            run = suggest!(Run)
        )));
    }
    if load.capture_from.is_some() && load.database.is_none() {
        // Without a configuration file, a suggested command must name the outbox.
        LoadOptions { database: Some(context.database().into()), ..load.clone() }.target(Tenants::None).install();
    }
    let database = context.database();
    let has_stream = context.broker_setting().is_on();
    let directory = DevDirectory::of(database);
    daemon::check_capture_flags(&load, context.config()).map_err(CliError::config)?;
    setup::check_queries(context.config())?;
    let survey = setup::check(&context, &directory, &tables)?;
    if has_stream {
        PrivateServer::find()?;
    }

    let runtime = verify::runtime()?;
    let signals = runtime.block_on(async { Signals::install() });
    let mut signals = signals.map_err(|e| CliError::internal(format!("cannot install signal handlers: {e}")))?;
    let lock = directory.lock()?.ok_or_else(|| setup::already_running(database))?;
    let cannot_write = |e| CliError::unavailable(format!("cannot write to {}: {e}", directory.path().display()));
    let token = has_stream.then(|| token::install(&directory)).transpose().map_err(cannot_write)?;
    let mut server = has_stream.then(|| PrivateServer::start(&directory, lock.previous_port)).transpose()?;
    let port = server.as_ref().map(PrivateServer::port);
    lock.record_port(port).map_err(cannot_write)?;
    if let Some(port) = port {
        load.private_broker = Some(PrivateBroker { port, token_file: Some(directory.token_file()) });
    }
    avoid_busy_http_port(&mut load, &context.config().http.listen);
    let loaded = config::load(&load).map_err(|problems| context::report_problems(&problems))?;
    init_logging(&loaded)?;

    let additions = setup::prepare(&context, survey)?;
    let undo = undo::instructions(database, directory.path(), &additions);
    let feed = direct::read(database, Feed::start)?;
    let daemon = embedded::start(loaded, RunOptions { grace: GRACE, load, handlers: Handlers::default() })
        .map_err(|why| CliError::config(format!("{why}\n{}", undo.trim_end())))?;
    let is_interrupted = is_external && await_first_pass(&runtime, &mut signals, &daemon).is_break();
    let prompt = if is_interrupted { "" } else { "\nwaiting for events; press Ctrl-C to stop\n" };
    let banner = banner(&context, &daemon, port.zip(token)) + &undo + prompt;
    let screen = Screen::start(database, feed, banner, format!("stopped\n{undo}"));

    let supervised = if is_interrupted {
        Ok(())
    } else {
        runtime.block_on(supervise(&mut signals, &daemon, server.as_mut(), &screen))
    };
    let Some(exit) = runtime.block_on(drain(daemon, &mut signals)) else { return Ok(Exit::Failure) };
    let stopped = server.map_or(Ok(()), PrivateServer::stop);
    let printed = screen.finish();
    supervised.and(stopped)?;
    render::with_exit(printed, exit)
}

/// Lets the kernel choose the HTTP port if the configured one is taken, for example by `dev` in another project.
fn avoid_busy_http_port(load: &mut LoadOptions, listen: &str) {
    const VARIABLE: &str = "OUTBOXD_HTTP_LISTEN";
    let address = if listen.starts_with(':') { format!("127.0.0.1{listen}") } else { listen.to_owned() };
    if listen.is_empty() || listen.starts_with(UNIX_PREFIX) {
        return;
    }
    if let Err(error) = TcpListener::bind(&address) {
        render::stderr(&format!("outboxd: cannot listen on {address} ({error}); using a free port instead"));
        load.environment.retain(|(name, _)| name != VARIABLE);
        load.environment.push((VARIABLE.into(), "127.0.0.1:0".into()));
    }
}

/// Logs only warnings and errors between the events, unless a level is configured.
fn init_logging(loaded: &LoadedConfig) -> Result<(), CliError> {
    let log = &loaded.config.log;
    run::init_logging(if loaded.origins.contains_key("log.level") { &log.level } else { "warn" }, log.format).map(drop)
}

/// Lists the destinations and the dashboard. `server` is the port and the token of the private server.
fn banner(context: &Context, daemon: &EmbeddedDaemon, server: Option<(u16, String)>) -> String {
    let config = context.config();
    let mut lines = Vec::new();
    if let Some((port, token)) = server {
        let name = &config.stream.name;
        let subjects = config.stream.subjects.join(" ");
        lines.push(format!("NATS       nats://{token}@127.0.0.1:{port} (stream {name}, subjects {subjects})"));
        let token_file = undo::shell_path(&DevDirectory::of(context.database()).token_file());
        lines.push(format!(
            "           for another daemon: OUTBOXD_NATS_URLS=nats://127.0.0.1:{port} OUTBOXD_NATS_TOKEN_FILE={token_file}"
        ));
    }
    if !config.http.listen.is_empty() {
        let link = dashboard_link(context).unwrap_or_else(|error| format!("not available: {}", error.message));
        lines.push(format!("dashboard  {link}"));
    }
    // The status has only the origin of a URL, whose path may be a secret.
    let webhooks = daemon.status().ok().flatten().map(|status| status.webhooks).unwrap_or_default();
    let configured = webhooks.iter().filter(|webhook| !webhook.url.is_empty());
    lines.extend(configured.map(|webhook| format!("webhook    {} ({})", webhook.url, webhook.name)));
    lines.iter().fold("\n".to_owned(), |text, line| text + &render::escape_control(line) + "\n") + "\n"
}

/// Asks the daemon for the link, once its listeners are up.
fn dashboard_link(context: &Context) -> Result<String, CliError> {
    const RETRY_INTERVAL: Duration = Duration::from_millis(20);
    let deadline = std::time::Instant::now() + LISTEN_TIMEOUT;
    loop {
        match access::dashboard(context) {
            Err(_) if std::time::Instant::now() < deadline => std::thread::sleep(RETRY_INTERVAL),
            result => return result.map(|link| link.url),
        }
    }
}

/// Waits until every change gets an event, or until a signal arrives.
fn await_first_pass(runtime: &Runtime, signals: &mut Signals, daemon: &EmbeddedDaemon) -> ControlFlow<()> {
    let mut wait = FirstPassWait::begin();
    while let Ok(Some(status)) = daemon.status()
        && let Some(pause) = wait.next_pause(&status)
    {
        if runtime.block_on(async { tokio::time::timeout(pause, signals.next()).await }).is_ok() {
            return ControlFlow::Break(());
        }
    }
    ControlFlow::Continue(())
}

/// Keeps the server running until there is a reason to stop. Any signal is one: SIGHUP means the terminal is gone.
async fn supervise(
    signals: &mut Signals,
    daemon: &EmbeddedDaemon,
    mut server: Option<&mut PrivateServer>,
    screen: &Screen,
) -> Result<(), CliError> {
    let mut restarts = 0;
    while tokio::time::timeout(CHECK_INTERVAL, signals.next()).await.is_err() {
        if daemon.has_exited() || screen.has_ended() {
            break;
        }
        let Some(server) = server.as_deref_mut() else { continue };
        let Some(status) = server.poll() else { continue };
        if restarts == MAX_RESTARTS {
            let message = format!("nats-server keeps exiting ({status}); unpublished events remain in the database");
            return Err(CliError::unavailable(message));
        }
        restarts += 1;
        render::stderr(&format!("outboxd: nats-server has exited ({status}); starting it again"));
        server.restart()?;
    }
    Ok(())
}

/// Stops the daemon gracefully. Returns `None` if a second signal ends the wait.
async fn drain(daemon: EmbeddedDaemon, signals: &mut Signals) -> Option<Exit> {
    let (sender, stopped) = oneshot::channel();
    std::thread::spawn(move || sender.send(daemon.stop()));
    tokio::select! {
        code = stopped => Some(code.unwrap_or(Exit::Internal)),
        () = async { while signals.next().await != Signal::StopNow {} } => None,
    }
}
