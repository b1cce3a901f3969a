//! `outboxd erase`.

use std::future::ready;
use std::sync::Arc;

use clap::ValueHint;
use rusqlite::Connection;
use serde::de::IgnoredAny;

use crate::cli::args::ChangeFlags;
use crate::cli::context::Context;
use crate::cli::control::Session;
use crate::cli::progress::Progress;
use crate::cli::report::{Output, Report};
use crate::cli::tenants::selection::Presence;
use crate::cli::{CliError, Exit, confirm, verify};
use crate::config::LoadOptions;
use crate::control::erase::{self, CHANGE_LOG, EMIT_TABLE, EraseFrontEnd, EraseOrder, Erasure, Publishing, STREAM};
use crate::control::protocol::Request;
use crate::nats::erase::Eraser;
use crate::telemetry::humanize::{abridged, count_with};
use outboxd_admin::erase::{PLACES, empty_wal};
use outboxd_event::AggregateName;
use outboxd_setup::direct;
use outboxd_store::outbox::submit::SubjectRule;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::wal::TruncateResult;
use outboxd_store::suggest;

#[derive(Debug, clap::Args)]
pub(super) struct EraseArgs {
    /// Aggregate to erase, such as users/42; can be repeated
    #[arg(long = "aggregate", value_name = "TYPE/ID", required = true, num_args = 1.., value_hint = ValueHint::Other)]
    aggregates: Vec<AggregateName>,
    /// Reason for the audit log; do not include the data that you are erasing
    #[arg(long, value_name = "TEXT", value_hint = ValueHint::Other)]
    reason: String,
    /// Also erase the captured rows that refer to these aggregates by a foreign key, and the rows' custom events
    #[arg(long)]
    related: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Also erase events that a destination or a durable consumer has not received yet; they are then never delivered
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    pub(super) change: ChangeFlags,
}

/// Runs `erase`. Exits with 1 if it is refused, and with 3 if it must be repeated.
pub(super) fn erase(load: &LoadOptions, args: &EraseArgs) -> Result<Erasure, CliError> {
    let context = Context::load_with(load, Presence::Optional)?.require_file()?.valid()?;
    let context = &context.available()?;
    crate::cli::capture::require_read_only_applied(context)?;
    let order = |dry_run| {
        let order = EraseOrder::new(args.aggregates.clone(), args.reason.clone(), args.force, dry_run);
        Ok::<_, CliError>(order.map_err(CliError::usage)?.with_related(args.related))
    };
    let trial = order(true)?;
    let order = order(args.change.dry_run)?;
    if !args.change.dry_run && !args.yes {
        if !confirm::is_possible() {
            return Err(CliError::usage("an erasure needs confirmation; nothing was erased")
                .fix("see what it would remove with --dry-run, then run again with --yes"));
        }
        let mut preview = Output::default();
        unless_refused(run(context, &trial)?)?.describe_removed(&mut preview);
        if !confirm::ask(&format!("{}this cannot be undone; erase?", preview.into_string())) {
            return Err(CliError::failure("nothing was erased"));
        }
    }
    let erasure = run(context, &order)?;
    if erasure.dry_run {
        return Ok(erasure);
    }
    let mut erasure = unless_refused(erasure)?;
    if let Err(error) = context.ask::<IgnoredAny>(&Request::ForgetResponses) {
        erasure.failures.push(format!("recent responses and errors in the daemon's memory: {}", error.message));
    }
    Ok(erasure)
}

fn run(context: &Context, order: &EraseOrder) -> Result<Erasure, CliError> {
    let config = context.config();
    if let Some(tenant) = config.tenant.as_deref()
        && !context.database().exists()
    {
        return erase_removed_tenant(context, order, tenant);
    }
    let source = direct::read(context.database(), |conn| context.source(conn))?;
    let publishing = context.uses_nats().then(|| Publishing {
        subjects: Arc::new(SubjectRule { template: config.relay.template(), source }),
        streams: Arc::new(Eraser { nats: config.nats.clone(), stream: config.stream.clone() }),
    });
    let _progress = Progress::spinner(context, "erase");
    verify::runtime()?.block_on(erase::erase(&mut Session::new(context), order, publishing.as_ref()))
}

fn erase_removed_tenant(context: &Context, order: &EraseOrder, tenant: &str) -> Result<Erasure, CliError> {
    let config = context.config();
    let streams = Eraser { nats: config.nats.clone(), stream: config.stream.clone() };
    let _progress = Progress::spinner(context, "erase");
    let mut erasure = None;
    if context.uses_nats() {
        erasure = verify::runtime()?.block_on(erase::erase_removed_tenant(order, tenant, &streams));
    }
    erasure.ok_or_else(|| {
        let path = context.database().display();
        let message = format!(
            "there is no tenant {tenant:?}, because {path} does not exist, and no stream has messages of these \
             aggregates from a removed tenant of that name"
        );
        CliError::unavailable(message).fix(format!("list the tenants with `{}`", suggest!(Tenants)))
    })
}

fn unless_refused(erasure: Erasure) -> Result<Erasure, CliError> {
    if !erasure.is_refused() {
        return Ok(erasure);
    }
    Err(CliError::failure(erasure.refusal())
        .fix("try again once these events are delivered; to erase them without delivering them, add --force"))
}

impl EraseFrontEnd for Session<'_> {
    fn read<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&Connection) -> Result<T, StoreError> + Send + 'static,
    ) -> impl Future<Output = Result<T, CliError>> + Send {
        ready(direct::read(self.database(), job).map_err(CliError::from))
    }

    fn truncate_wal(&mut self) -> impl Future<Output = Result<TruncateResult, CliError>> + Send {
        ready(empty_wal(self.database()).map_err(CliError::from))
    }
}

impl Erasure {
    fn describe_removed(&self, out: &mut Output) {
        let others = [
            (CHANGE_LOG, ("row of the change log", "rows of the change log")),
            (EMIT_TABLE, ("row of outboxd_emit", "rows of outboxd_emit")),
            (STREAM, ("message in the stream", "messages in the stream")),
        ];
        let places = PLACES.iter().map(|place| (place.name, place.nouns)).chain(others);
        let counts = places.map(|(name, nouns)| (self.removed[name], nouns)).filter(|(rows, _)| *rows > 0);
        let counts = Vec::from_iter(counts.map(|(rows, (one, many))| count_with(rows, one, many)));
        let mut aggregates = abridged(&self.aggregates);
        if !self.related.is_empty() {
            let related = count_with(self.related.len() as u64, "related aggregate", "related aggregates");
            aggregates = format!("{aggregates} and {related} ({})", abridged(&self.related));
        }
        let counts = counts.join(", ");
        out.line(match (counts.is_empty(), self.dry_run) {
            (true, _) if !self.failures.is_empty() => format!("{aggregates}: erased nothing"),
            (true, _) => format!(
                "{aggregates}: found no data to erase; unless the data was erased before, check that the type and the \
                 id are spelled as in the events; the events of a renamed table keep their original type"
            ),
            (false, true) => format!("{aggregates}: would erase the data in {counts}"),
            (false, false) => format!("{aggregates}: erased the data in {counts}"),
        });
        if !self.reassigned.is_empty() {
            let sent = if self.dry_run { "would be sent" } else { "is sent" };
            let rows = abridged(&self.reassigned);
            out.line(format!(
                "{rows}: still in use and no longer related to an erased row, so the current state {sent} as a \
                 snapshot"
            ));
        }
    }
}

impl Report for Erasure {
    fn text(&self, out: &mut Output) {
        self.describe_removed(out);
        let failed =
            if self.dry_run { "would not be erased:" } else { "not erased; remove the causes and repeat the command:" };
        for (heading, items) in [
            ("would be refused without --force:", &self.obstacles),
            (failed, &self.failures),
            ("out of reach, so outboxd cannot erase the data there:", &self.remains),
        ] {
            out.lines((!items.is_empty()).then_some(heading));
            out.lines(items.iter().map(|item| format!("  {item}")));
        }
    }

    fn exit(&self) -> Exit {
        match (self.is_refused(), self.failures.is_empty()) {
            (true, _) => Exit::Failure,
            (false, false) => Exit::Partial,
            (false, true) => Exit::Ok,
        }
    }
}
