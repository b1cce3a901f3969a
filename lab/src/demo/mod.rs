//! `outboxd demo`: runs an application, three daemons with their own databases, a nats-server and an HTTP endpoint on
//! this machine.
//!
//! The demo kills processes and stops the broker and the endpoint while events flow, and then verifies the result. It
//! exits with 0 only if no event was lost, stored or applied twice, reordered or altered.

mod console;
mod scenarios;
mod verification;
mod webhook;

use std::time::Instant;

use crate::server::NatsServer;
use crate::workdir::Workdir;
use crate::{LabError, server_binary, wait};

use console::Console;
use scenarios::Demo;
use webhook::WebhookDemo;

/// Options for [`run`].
#[derive(Clone, Copy, Debug)]
pub struct DemoOptions {
    /// Use fewer events and shorter outages, to finish in well under 30 seconds.
    pub fast: bool,
    /// Keep the directory with the databases, logs and configuration.
    pub keep: bool,
}

/// Runs the demo. Returns the exit code: 0 if all checks pass, 69 if no nats-server is available, and 1 if a check or a
/// step fails.
pub fn run(options: DemoOptions) -> u8 {
    let mut console = Console::new();
    wait::install_signal_handlers();
    match run_scenarios(&mut console, options) {
        Ok(true) => 0,
        Ok(false) => 1,
        Err(error) => {
            console.finish(false, &format!("the demo failed: {error}"));
            if matches!(error, LabError::ServerNotFound(_)) { 69 } else { 1 }
        }
    }
}

fn run_scenarios(console: &mut Console, options: DemoOptions) -> Result<bool, LabError> {
    let started = Instant::now();
    console.title(
        "outboxd demo",
        "events committed in SQLite reach NATS JetStream and webhooks in order, and are applied once to a second database",
    );
    console.line(
        "\n  plant-a.db ──commit──▶ outboxd ──publish──▶ JetStream ──▶ outboxd ──apply──▶ plant-b.db\
         \n                                                  └───────▶ plain NATS subscribers\
         \n  plant-c.db ──commit──▶ outboxd ──POST─────▶ HTTP endpoint\n",
    );
    // Find the server first, so that a failed download is reported before any step starts.
    let server = server_binary::nats_server()?;
    let mut dir = Workdir::new("demo")?;
    if options.keep {
        dir.keep();
    }
    let nats = NatsServer::start_with(&dir.path().join("nats"), scenarios::INITIAL_PAYLOAD_LIMIT)?;
    console.line(&format!("  nats-server  {} on port {}", server_binary::version_string(&server), nats.port()));
    console.line(&format!("  files        {}", dir.path().display()));

    let executable = crate::current_executable()?;
    let mut demo = Demo::new(&executable, dir.path(), nats, options.fast)?;
    demo.commit_and_roll_back(console)?;
    demo.relay_and_apply(console)?;
    demo.kill_between_ack_and_record(console)?;
    demo.broker_outage(console)?;
    demo.poison_event(console)?;
    demo.reload(console)?;
    let webhook = WebhookDemo::new(&executable, dir.path())?.run(console)?;
    let passed = demo.verify(console, &webhook)?;
    if passed {
        console.finish(true, &format!("all checks passed in {:.0} s", started.elapsed().as_secs_f64()));
    } else {
        dir.keep();
        console.finish(false, &format!("some checks failed; the files are kept in {}", dir.path().display()));
    }
    if passed && options.keep {
        console.line(&format!("the files are kept in {}", dir.path().display()));
    }
    Ok(passed)
}
