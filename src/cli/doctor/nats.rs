//! NATS: reachable with these credentials, the stream as the relay judges it, the right to publish, the inbox's durable,
//! and whether somebody else publishes under our name.

use std::path::Path;
use std::time::Duration;

use crate::admin::status::Status;
use crate::cli::context::{self, Context};
use crate::cli::render::{bytes, span};
use crate::cli::verify;
use crate::config::{Config, Manage};
use crate::nats::consume::PullSettings;
use crate::nats::examine::{DurableExam, StreamExam, TrialPublish};
use crate::nats::inspect::Inspector;
use crate::nats::{Severity, topology};
use crate::ports::{NOT_CONNECTED_YET, STANDING_BY};
use outboxd_core::inbox::progress::Position;
use outboxd_core::outbox::exam::{self, Exam};
use outboxd_core::schema::check::{Finding, Level};
use outboxd_core::sqlite::direct;
use outboxd_core::sqlite::error::chain;
use outboxd_core::subject::Fields;

/// Longest look at NATS as a whole.
const PATIENCE: Duration = Duration::from_secs(20);

/// From this share of its limit on, a stream that refuses more is nearly full.
const NEARLY_FULL: f64 = 0.8;

/// What helps where the server allows too little.
const RIGHTS: &str = "allow it in the server's configuration, permissions { ... }; docs/security.md has the whole list";

/// Clocks that differ by more are worth a look: times of events and of the stream are compared by people.
const SKEW: i64 = 5_000;

/// Newest messages of the stream that are compared with the outbox.
const NEWEST: u64 = 100;

pub(super) fn examine(context: &Context, exam: Option<&Exam>, daemon: Option<&Status>) -> Vec<Finding> {
    let config = context.config();
    if !config.relay.enabled && !config.inboxes().any(|inbox| inbox.enabled) {
        return vec![Finding::ok("nats", "not used: relay.enabled and inbox.enabled are false")];
    }
    let runtime = match verify::runtime() {
        Ok(runtime) => runtime,
        Err(error) => return vec![Finding::fail("nats", error.what, "free some memory or threads")],
    };
    let mut found = Vec::new();
    let look =
        runtime.block_on(async { tokio::time::timeout(PATIENCE, look(context, exam, daemon, &mut found)).await });
    if look.is_err() {
        let what = format!("no end within {} s", PATIENCE.as_secs());
        found.push(Finding::fail("nats", what, "look at the server and at the network between"));
    }
    found
}

async fn look(context: &Context, exam: Option<&Exam>, daemon: Option<&Status>, found: &mut Vec<Finding>) {
    let config = context.config();
    let inspector = match Inspector::connect(&config.nats).await {
        Ok(inspector) => inspector,
        Err(error) => {
            let fix = match (error.refused, error.reason.contains("refuses the credentials")) {
                (true, true) => {
                    "give [nats] the user, password_file, token_file, nkey_seed_file or credentials_file that the server knows"
                }
                (true, false) => "correct the name in nats.urls, the files of [nats.tls], or the clock of this machine",
                (false, _) => {
                    "start nats-server, or correct [nats]; events are kept and go out in order when it is there"
                }
            };
            found.push(Finding::fail("nats", error.reason, fix));
            return;
        }
    };
    let server = inspector.server();
    found.push(Finding::ok("nats", format!("nats-server {} at {}", server.version, config.nats.urls.join(", "))));
    if config.relay.enabled {
        relay(context, exam, &inspector, found).await;
    }
    for (index, inbox) in config.inboxes().enumerate().filter(|(_, inbox)| inbox.enabled) {
        let position = exam.and_then(|exam| exam.positions.get(index)?.as_ref());
        let source = exam.map_or(config.source.as_str(), |exam| source_of(config, exam));
        let stalled = daemon.and_then(|status| stalled(status, &inbox.durable));
        let (nats, inbox, source) = (config.nats.clone(), inbox.clone(), source.into());
        let settings = PullSettings { nats, inbox, source, owns: false };
        let finding = consuming(settings, position, &inspector).await;
        // some refusals are seen only by the client that creates the consumer or pulls from it
        found.push(stalled.filter(|_| finding.level == Level::Ok).unwrap_or(finding));
    }
}

async fn relay(context: &Context, exam: Option<&Exam>, inspector: &Inspector, found: &mut Vec<Finding>) {
    let config = context.config();
    let settings = crate::daemon::broker_settings(config);
    let stream = match inspector.examine(&settings).await {
        Ok(Some(stream)) => stream,
        Ok(None) => return found.push(no_stream(config)),
        Err(error) => {
            let fix = match inspector.is_denied() {
                true => RIGHTS,
                false => "nats-server -js, or jetstream { } for server and account; after a full disk restart it",
            };
            return found.push(Finding::fail("stream", error.to_string(), fix));
        }
    };
    found.extend(judge(&config.stream.name, &stream));
    if stream.seen.findings.iter().any(|finding| finding.severity == Severity::Fatal) {
        // it takes nothing, whatever the subject is
        return;
    }
    let Some(exam) = exam else { return };
    let source = source_of(config, exam);
    let subject = subject(config, exam, source);
    found.push(publish(&subject, &config.stream.name, inspector.try_publish(&settings, &subject).await));
    if stream.seen.size.messages > 0
        // a user who may not read the stream back is no fault of the relay's
        && let Ok(newest) = inspector.newest(&settings, stream.seen.topology.last_seq, NEWEST).await
    {
        found.push(same_source(context.database(), source, newest));
    }
}

fn no_stream(config: &Config) -> Finding {
    let stream = &config.stream;
    let what = format!("there is no stream {}", stream.name);
    match stream.manage {
        Manage::Create => Finding::ok("stream", format!("{what} yet; the daemon makes it")),
        Manage::Check | Manage::Off => Finding::fail(
            "stream",
            what,
            format!(
                "nats stream add {} --subjects='{}' --storage=file --discard=new --dupe-window=2m --defaults, or \
                 stream.manage = \"create\"",
                stream.name,
                stream.subjects.join(",")
            ),
        ),
    }
}

fn judge(name: &str, stream: &StreamExam) -> Vec<Finding> {
    let StreamExam { seen, used, now, partial_interest, republished_to } = stream;
    let mut found = Vec::new();
    for finding in &seen.findings {
        let what = format!("{name}: {}", finding.what());
        found.push(match finding.severity {
            Severity::Fatal => Finding::fail("stream", what, finding.fix.clone()),
            Severity::Warning => Finding::warn("stream", what, finding.fix.clone()),
        });
    }
    if let Some(filters) = partial_interest {
        let what = format!(
            "{name}: retention is interest and its consumers take only {}: events on other subjects are acknowledged and \
             dropped",
            filters.join(", ")
        );
        let fix = format!("add a consumer for the other subjects, or nats stream edit {name} --retention=limits");
        found.push(Finding::warn("stream", what, fix));
    }
    for other in republished_to {
        let what = format!(
            "{name}: republish feeds the stream {other}, which refuses events of outboxd because their \
             Nats-Expected-Stream header names {name}"
        );
        let fix = format!("let {other} source from {name} instead: nats stream edit {other} --source={name}");
        found.push(Finding::warn("stream", what, fix));
    }
    let holds = format!("{name}: {} messages, {}", seen.size.messages, bytes(seen.size.bytes));
    let more = format!("nats stream edit {name} --max-bytes=... or --max-msgs=..., or purge what nobody needs");
    found.push(match (&seen.full, *used) {
        (Some(full), _) => Finding::fail("stream", format!("{name}: {full}"), more),
        (None, Some(used)) if used >= NEARLY_FULL => {
            Finding::warn("stream", format!("{holds}, {:.0} % of its limit", used * 100.0), more)
        }
        (None, _) => Finding::ok("stream", holds),
    });
    // such a stream allows neither batches nor replicas, and no sync_interval makes it safe
    let is_async = seen.findings.iter().any(|finding| finding.field == "persist_mode");
    if !seen.topology.atomic && !is_async {
        let why = "long runs of one aggregate go out one by one, not as atomic batches";
        found.push(Finding {
            fix: format!("nats-server 2.12.1 or later, and nats stream edit {name} --allow-batch"),
            ..Finding::ok("atomic batches", why)
        });
    }
    if seen.topology.replicas < 2 && !is_async {
        let why = "one copy: a power cut of the server can take back what it acknowledged since its last sync";
        found.push(Finding {
            fix: "jetstream { sync_interval: always } in nats-server.conf, or a cluster and replicas = 3".into(),
            ..Finding::ok("power cut", why)
        });
    }
    if let Some(apart) = now.map(|now| (now - context::now()).abs()) {
        found.push(if apart > SKEW {
            let what = format!("differs by {} from that of the NATS server", span(apart as f64 / 1_000.0));
            Finding::warn("clock", what, "timedatectl set-ntp true, on both machines")
        } else {
            Finding::ok("clock", "")
        });
    }
    found
}

/// That of the newest event, or of an invented one.
fn subject(config: &Config, exam: &Exam, source: &str) -> String {
    let invented = Fields {
        aggregate_type: "asset",
        aggregate_id: "doctor",
        event_type: "asset.examined",
        event_id: "doctor",
        schema_version: 1,
        source,
    };
    let fields = exam.newest.as_ref().map_or(invented, |newest| verify::fields(newest, source));
    // one that is too long fails by itself, and says so in its last_error
    config.relay.template().render(&fields).unwrap_or_else(|_| "events.asset.doctor.examined".into())
}

fn publish(subject: &str, stream: &str, trial: TrialPublish) -> Finding {
    const NAME: &str = "publishing";
    match trial {
        TrialPublish::Stored { here: false, .. } => {
            let fix = format!("nats stream info {stream} shows its subjects; relay.subject must be among them");
            Finding::fail(NAME, format!("no stream takes {subject}"), fix)
        }
        TrialPublish::Stored { copies, .. } if copies.is_empty() => {
            Finding::ok(NAME, format!("{subject} goes to {stream}"))
        }
        TrialPublish::Stored { copies, .. } => {
            let others: Vec<String> = copies.iter().map(|domain| topology::in_words(domain)).collect();
            let what = format!("{subject} is stored by the stream {stream} of {} too", others.join(" and "));
            Finding::warn(NAME, what, topology::APART)
        }
        TrialPublish::Dropped => Finding::warn(
            NAME,
            format!(
                "{stream} acknowledges and drops {subject}: retention is interest, and no consumer takes this subject"
            ),
            format!("add a consumer for it, or nats stream edit {stream} --retention=limits"),
        ),
        TrialPublish::Imported { account } => Finding {
            fix: "allow_trace: true on the export lets doctor follow it to the stream".into(),
            ..Finding::ok(NAME, format!("{subject} is allowed and goes to account {account}"))
        },
        TrialPublish::Allowed => Finding::ok(NAME, format!("{subject} is allowed")),
        TrialPublish::Forbidden => Finding::fail(
            NAME,
            format!("the user of [nats] may not publish to {subject}; events wait meanwhile"),
            RIGHTS,
        ),
        TrialPublish::Untried(why) => Finding::ok(NAME, format!("not tried: {why}")),
    }
}

/// Looks among the newest messages of the stream for events under our source that our outbox does not know: a cloned machine,
/// or a file from a backup.
fn same_source(database: &Path, source: &str, newest: Vec<(u64, String)>) -> Finding {
    const NAME: &str = "source";
    let own = |(seq, id): (u64, String)| Some((seq, id.strip_prefix(source)?.strip_prefix(':')?.to_owned()));
    let own: Vec<(u64, String)> = newest.into_iter().filter_map(own).collect();
    match direct::read(database, |conn| exam::strangers(conn, &own)) {
        Ok(strange) if strange.is_empty() => Finding::ok(NAME, source),
        Ok(strange) => Finding::warn(
            NAME,
            format!(
                "{} of the newest {} events of source {source} in the stream are not from this database, {} for one",
                strange.len(),
                own.len(),
                strange[0]
            ),
            "a cloned machine needs a source of its own: source = \"NAME\" in its config.toml; after a restore from a \
             backup this is expected",
        ),
        Err(error) => Finding::fail(NAME, chain(&error), "outboxd db check"),
    }
}

/// The identity in force.
fn source_of<'a>(config: &'a Config, exam: &'a Exam) -> &'a str {
    if config.source.is_empty() { &exam.counts.source } else { &config.source }
}

/// Why the running daemon does not pull from this durable, unless it is starting or standing by.
fn stalled(status: &Status, durable: &str) -> Option<Finding> {
    let reason = &status.inbox.durables.iter().find(|d| d.counts.durable == durable)?.facts.reason;
    let is_normal = reason.is_empty() || reason == NOT_CONNECTED_YET || reason.contains(STANDING_BY);
    let fix = "remove the cause on the server; the daemon retries at least every 30 s";
    (!is_normal).then(|| Finding::warn("inbox", format!("durable {durable}: the daemon does not pull: {reason}"), fix))
}

async fn consuming(settings: PullSettings, position: Option<&Position>, inspector: &Inspector) -> Finding {
    const NAME: &str = "inbox";
    let inbox = settings.inbox.clone();
    let durable = format!("durable {} on {}", inbox.durable, inbox.stream);
    match inspector.durable(settings, position).await {
        Err(error) if inspector.is_denied() => Finding::fail(NAME, error.to_string(), RIGHTS),
        Err(error) => Finding::fail(NAME, error.to_string(), "correct inbox.stream or inbox.domain"),
        Ok(DurableExam::NoStream) => {
            let fix = "correct inbox.stream, or let the publishing side make it; the inbox waits for it";
            Finding::warn(NAME, format!("there is no stream {}", inbox.stream), fix)
        }
        Ok(DurableExam::Refused(why)) => Finding::fail(NAME, why, "restore the value, or take another inbox.durable"),
        Ok(DurableExam::Missing) => Finding::ok(NAME, format!("{durable}: not there yet; the daemon makes it")),
        Ok(DurableExam::NoRoom { max_consumers }) => Finding::fail(
            NAME,
            format!("{durable} cannot be created: the stream has reached its max_consumers of {max_consumers}"),
            format!("remove a consumer that is not needed: nats consumer ls {}", inbox.stream),
        ),
        Ok(DurableExam::Paused { until, advice }) => {
            Finding::warn(NAME, format!("{durable} is paused until {until}"), advice)
        }
        Ok(DurableExam::Usable { update, behind, unacked, note, limits, loses_messages_after }) => {
            let note = note.map_or(String::new(), |note| format!("; {note}"));
            let limits = if limits.is_empty() { String::new() } else { format!("; limits: {}", limits.join(", ")) };
            let what = format!("{durable}: {behind} messages behind, {unacked} unacknowledged{note}{limits}");
            if let Some(threshold) = loses_messages_after.map(humantime::format_duration) {
                let what =
                    format!("{what}; retention is interest, so events are lost if the inbox is down for {threshold}");
                let fix = "remove inactive_threshold from the consumer and from the stream's consumer_limits";
                return Finding::warn(NAME, what, fix);
            }
            if update.is_empty() {
                return Finding::ok(NAME, what);
            }
            let what = format!("{what}; {} differ from the configuration", update.join(", "));
            Finding::warn(NAME, what, "start the daemon again: it corrects them when it connects")
        }
    }
}

/// The dedupe record of the inbox must outlive whatever can send an event again.
pub(super) fn horizon(config: &Config) -> Option<Finding> {
    const NAME: &str = "dedupe horizon";
    let kept = &config.retention;
    if !config.inboxes().any(|inbox| inbox.enabled) || kept.processed.is_zero() {
        return None;
    }
    let show = humantime::format_duration;
    let needed = kept.published.max(config.stream.duplicate_window);
    let what = format!("retention.processed = {}", show(kept.processed));
    let repeats = if kept.published.is_zero() {
        "published events are kept for ever, so a replay can send any of them again".to_owned()
    } else if kept.processed < needed {
        format!("events can be sent again for {}", show(needed))
    } else {
        return Some(Finding::ok(NAME, what));
    };
    let fix = "retention.processed = \"0s\" keeps the record for ever; or a time above retention.published";
    Some(Finding::warn(NAME, format!("{what}, but {repeats}: then they are applied twice"), fix))
}
