//! `outboxd inbox replay`: previews a replay by reading the stream, and then stores it for the daemon.

mod report;

use rusqlite::Connection;

use super::args::ReplayOptions;
use crate::cli::context::{self, Context};
use crate::cli::progress::Progress;
use crate::cli::{CliError, Exit, args, control, time_arg, verify};
use crate::config::{self, Deliver};
use crate::control::operate::ReplayCancelled;
use crate::control::protocol::Request;
use crate::nats::consume::PullSettings;
use crate::nats::consume::history::HistoryError;
use crate::nats::inspector::Inspector;
use outboxd_inbox::commands::replay;
use outboxd_inbox::commands::replay::preview::{Preview, PreviewSettings, Refusal, ReplayPlan};
use outboxd_inbox::handlers::inboxes::{Inbox, Inboxes};
use outboxd_inbox::rules::selection::Selection;
use outboxd_inbox::store::replay::{ReplayStatus, list as list_replays};
use outboxd_setup::direct;
use outboxd_store::suggest;
use outboxd_store::suggestion::{Command, Suggestion};
use report::{CancelReport, ReplayReport};

pub(super) fn run(context: &Context, options: &ReplayOptions) -> Result<Exit, CliError> {
    let selection = options.selection()?;
    context.require_valid()?;
    let conn = direct::open(context.database())?;
    let inboxes = control::inboxes(context, &conn)?;
    if options.cancel {
        return options.change.json.print(&cancel(context, &conn, &inboxes, options)?);
    }
    let (config, inbox) = choose(context, &inboxes, options.inbox.as_deref())?;
    if let Some(handler) = inbox.unreachable_handler() {
        return Err(HistoryError::Refused(Refusal::InvalidHandler { problem: handler.to_string() }).into());
    }
    let dry_run = options.change.dry_run;
    check_credentials(context, dry_run && options.again)?;
    let plan = preview(context, &conn, config, inbox, selection.clone(), dry_run)?;
    // A program that embeds the daemon may have functions for the events that have no handler here.
    let may_run = plan.forecast.events + plan.forecast.skipped.no_handler > 0;
    let replay: Option<ReplayStatus> = match plan.order.clone().filter(|_| may_run && !dry_run) {
        Some(order) => Some(control::change(context, &Request::InboxReplay { order: Box::new(order) })?),
        None => None,
    };
    let command = (dry_run && may_run).then(|| next_command(&selection, options.inbox.as_deref()));
    options.change.json.print(&ReplayReport::new(config, &selection, plan, dry_run, command, replay))
}

/// After the dry run of a rebuild, the operator stops the service and empties a table. The replay must not fail then.
fn check_credentials(context: &Context, precedes_stop: bool) -> Result<(), CliError> {
    let Some((key, path)) = context.transient_nats_credential() else { return Ok(()) };
    if !precedes_stop && path.exists() {
        return Ok(());
    }
    let variable = config::keys::env_var(key);
    let message = format!(
        "the replay cannot connect while the service is stopped, because {key} is the credential {}, whose source is \
         encrypted or closed to this user",
        path.display()
    );
    Err(CliError::config(message).fix(format!(
        "run both the dry run and the replay as root and, for an encrypted credential, with {variable} set to the path \
         of a decrypted copy"
    )))
}

/// Returns the command that replays what a dry run has shown. An age in `--from` has become the time that it stood for.
fn next_command(selection: &Selection, inbox: Option<&str>) -> String {
    let inbox = inbox.map(|name| ("--inbox", Some(name.to_owned())));
    let mut command = Suggestion::new(Command::InboxReplay);
    for (name, value) in selection.options().into_iter().chain(inbox) {
        command = match value {
            // A separate word that starts with a hyphen would be read as another option.
            Some(value) if value.starts_with('-') => command.arg(&format!("{name}={value}")),
            value => command.arg(name).args(value),
        };
    }
    command.to_string()
}

impl ReplayOptions {
    fn selection(&self) -> Result<Selection, CliError> {
        Ok(Selection {
            event_types: self.event_types.clone(),
            aggregate: self.aggregate.as_deref().map(args::parse_aggregate).transpose()?,
            source: self.source.clone(),
            from: self.from.as_deref().map(|text| time_arg::parse_time(text, context::now())).transpose()?,
            is_again: self.again,
        })
    }
}

/// Returns the inbox with this durable or name, or else the only one.
fn choose<'a>(
    context: &'a Context,
    inboxes: &'a Inboxes,
    name: Option<&str>,
) -> Result<(&'a config::Inbox, &'a Inbox), CliError> {
    let with_handlers = |config: &'a config::Inbox| Some((config, &**inboxes.get(&config.durable)?));
    let all = Vec::from_iter(context.config().inboxes().filter_map(with_handlers));
    let by_durable = all.iter().find(|(config, _)| Some(&*config.durable) == name);
    let by_name = all.iter().find(|(config, _)| Some(config.name()) == name);
    let durables = Vec::from_iter(all.iter().map(|(config, _)| config.durable.as_str())).join(", ");
    let fix = format!("add --inbox with one of: {durables}");
    match (by_durable.or(by_name), name, all.as_slice()) {
        (Some(found), ..) | (None, None, [found]) => Ok(*found),
        (None, _, []) => {
            Err(CliError::failure("this configuration has no inbox").fix("pass the daemon's file with --config"))
        }
        (None, None, _) => Err(CliError::usage("this configuration has several inboxes").fix(fix)),
        (None, Some(name), _) => Err(CliError::usage(format!("there is no inbox {name:?}")).fix(fix)),
    }
}

/// Reads the stream up to the inbox's position.
fn preview(
    context: &Context,
    conn: &Connection,
    config: &config::Inbox,
    inbox: &Inbox,
    selection: Selection,
    dry_run: bool,
) -> Result<ReplayPlan, CliError> {
    let from = selection.from;
    let settings = PreviewSettings {
        is_only_new: config.deliver == Deliver::New,
        published_retention: context.config().retention.published,
    };
    let mut preview = Preview::new(conn, inbox, selection, settings, context::now())?;
    let settings = PullSettings::new(context.config(), config, &context.source(conn)?);
    verify::runtime()?.block_on(async {
        let inspector = Inspector::connect(&settings.nats).await.map_err(unavailable)?;
        let mut history = inspector.inbox_history(settings, preview.progress()).await?;
        if history.is_pulled_with_old_filter && !dry_run {
            return Err(HistoryError::Refused(Refusal::OtherFilter).into());
        }
        if let Some(from) = from {
            history.skip_until(from).await?;
        }
        let progress = Progress::bar(context, "read the stream", history.remaining(), "messages");
        while history.remaining() > 0 {
            let before = history.remaining();
            preview.add(&history.read_page().await?)?;
            progress.advance(before - history.remaining());
        }
        let mut unconfirmed = preview.sequences_to_confirm();
        while !unconfirmed.is_empty() {
            preview.confirm(&history.read_skipped(&mut unconfirmed).await?);
        }
        Ok(preview.finish(history.head(context::now()))?)
    })
}

fn unavailable(error: impl std::fmt::Display) -> CliError {
    CliError::unavailable(format!("cannot check the replay against the stream: {error}")).fix(suggest!(Doctor))
}

impl From<HistoryError> for CliError {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::Refused(_) | HistoryError::Incompatible(_) => Self::failure(error.to_string()),
            HistoryError::Unreadable(error) => unavailable(error),
        }
    }
}

fn cancel(
    context: &Context,
    conn: &Connection,
    inboxes: &Inboxes,
    options: &ReplayOptions,
) -> Result<CancelReport, CliError> {
    // The inbox of a replay may have been removed from the configuration.
    let inbox = match (options.inbox.as_deref(), list_replays(conn)?.as_slice()) {
        (Some(durable), _) if replay::to_cancel(conn, inboxes, durable)?.is_some() => durable.to_owned(),
        (None, [only]) if inboxes.is_empty() => only.durable.clone(),
        (name, _) => choose(context, inboxes, name)?.0.durable.clone(),
    };
    let dry_run = options.change.dry_run;
    let ReplayCancelled { replay } = match dry_run {
        true => ReplayCancelled { replay: replay::to_cancel(conn, inboxes, &inbox)? },
        false => control::change(context, &Request::InboxReplayCancel { durable: inbox.clone() })?,
    };
    Ok(CancelReport { inbox, dry_run, cancelled: replay.is_some(), replay })
}
