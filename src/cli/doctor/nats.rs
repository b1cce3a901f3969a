//! Checks NATS: the connection and credentials, the stream's settings, publish permissions, the inboxes' durable
//! consumers, and whether another database publishes under the same source.

use std::path::Path;

use crate::cli::broker_use::BrokerUse;
use crate::cli::context::{self, Context};
use crate::cli::render::{bytes, duration};
use crate::cli::verify;
use crate::config::{Config, Inbox, Manage};
use crate::nats::connect::Rejected;
use crate::nats::consume::PullSettings;
use crate::nats::diagnostics::{ConsumerDiagnostics, StreamDiagnostics, TraceResult};
use crate::nats::inspector::Inspector;
use crate::nats::{Severity, stream_setup};
use crate::status::document::Status;
use outboxd_admin::maintenance::check::Finding;
use outboxd_admin::reports::diagnostics::{self, DatabaseDiagnostics};
use outboxd_event::jetstream::subject::SubjectFields;
use outboxd_inbox::rules::start::Recorded;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::chain;
use outboxd_store::suggest;

/// The fraction of its limit at which a stream that rejects further messages counts as nearly full.
const NEARLY_FULL: f64 = 0.8;

/// The fix for a missing permission.
const PERMISSIONS_FIX: &str = "grant the permission under permissions { ... } in the server's configuration; \
                               docs/security.md lists what is required";

/// A larger skew is worth a warning, because operators compare event timestamps with stream timestamps.
const MAX_CLOCK_SKEW_MS: i64 = 5_000;

/// The number of recent stream messages that are compared with the outbox.
const SAMPLE_MESSAGES: u64 = 100;

/// Returns why there is no broker to check, if there is none.
fn why_unused(context: &Context, daemon: Option<&Status>) -> Option<&'static str> {
    let config = context.config();
    if !config.relay.enabled && !config.inboxes().any(|inbox| inbox.enabled) {
        return Some("relay.enabled and inbox.enabled are false");
    }
    match context.broker_use() {
        BrokerUse::Disabled => Some("nats.enabled is false"),
        _ if daemon.is_some_and(|status| !status.nats.enabled) => Some("the daemon runs without a broker"),
        BrokerUse::LastRunHadNone => {
            Some("this database last ran with webhooks only; set nats.enabled = true to check NATS anyway")
        }
        BrokerUse::Used => None,
    }
}

pub(super) fn check(
    context: &Context,
    diagnostics: Option<&DatabaseDiagnostics>,
    daemon: Option<&Status>,
) -> Vec<Finding> {
    if let Some(why) = why_unused(context, daemon) {
        return vec![Finding::ok("nats", format!("not used: {why}"))];
    }
    let runtime = match verify::runtime() {
        Ok(runtime) => runtime,
        Err(error) => return vec![Finding::fail("nats", error.message, "free up memory or threads")],
    };
    let mut findings = Vec::new();
    runtime.block_on(check_server(context, diagnostics, daemon, &mut findings));
    findings
}

async fn check_server(
    context: &Context,
    diagnostics: Option<&DatabaseDiagnostics>,
    daemon: Option<&Status>,
    findings: &mut Vec<Finding>,
) {
    let config = context.config();
    let inspector = match Inspector::connect(&config.nats).await {
        Ok(inspector) => inspector,
        Err(error) => {
            let fix = match error.rejected {
                Some(Rejected::Credentials) => {
                    "set valid credentials in [nats]: user and password_file, token_file, nkey_seed_file or \
                     credentials_file"
                        .into()
                }
                Some(Rejected::Certificate) => {
                    "check the host name in nats.urls, the files in [nats.tls], and this machine's clock".into()
                }
                None if daemon.is_none() && config.nats.urls == Config::default().nats.urls => {
                    format!(
                        "start nats-server, or correct [nats]; to deliver events without a broker, use `{run}` or \
                         set nats.enabled = false",
                        run = suggest!(Run, "--webhook", "URL")
                    )
                }
                None => {
                    "start nats-server, or correct [nats]; events are kept and published in order once it is reachable"
                        .into()
                }
            };
            findings.push(Finding::fail("nats", error.reason, fix));
            return;
        }
    };
    let server = inspector.server_info();
    findings.push(Finding::ok("nats", format!("nats-server {} at {}", server.version, config.nats.urls.join(", "))));
    if config.relay.enabled {
        check_relay(context, diagnostics, &inspector, findings).await;
    }
    for inbox in config.inboxes().filter(|inbox| inbox.enabled) {
        let recorded = diagnostics.and_then(|diagnostics| diagnostics.positions.get(&inbox.durable));
        let recorded = recorded.cloned().unwrap_or_default();
        let source = diagnostics.map_or(config.source.as_str(), |diagnostics| effective_source(config, diagnostics));
        let settings = PullSettings::new(config, inbox, source);
        let (consumer, drops_owner) =
            tokio::join!(check_consumer(settings, &recorded, &inspector), inspector.drops_consumer_owner(inbox));
        findings.push(consumer);
        findings.extend(drops_owner.then(|| unprotected_durable(inbox)));
    }
}

fn unprotected_durable(Inbox { durable, stream, .. }: &Inbox) -> Finding {
    let detail = format!(
        "durable {durable} on {stream}: nats-server before 2.10 cannot record which database a durable belongs to, so a \
         second database with this inbox.durable would not be refused, and each would receive only some of the events"
    );
    Finding::warn("inbox", detail, "upgrade nats-server; until then, give each database its own inbox.durable")
}

async fn check_relay(
    context: &Context,
    diagnostics: Option<&DatabaseDiagnostics>,
    inspector: &Inspector,
    findings: &mut Vec<Finding>,
) {
    let config = context.config();
    let settings = crate::daemon::broker_settings(config);
    let stream = match inspector.diagnose_stream(&settings).await {
        Ok(Some(stream)) => stream,
        Ok(None) => return findings.push(no_stream(config, inspector.stream_with_subjects(&settings).await)),
        Err(error) => {
            let fix = match inspector.has_permission_errors() {
                true => PERMISSIONS_FIX.into(),
                false => format!(
                    "enable JetStream for the server and the account (nats-server -js, or jetstream {{ }}); {}",
                    stream_setup::full_disk_advice(&config.stream.name)
                ),
            };
            return findings.push(Finding::fail("stream", error.to_string(), fix));
        }
    };
    findings.extend(check_stream(&config.stream.name, &stream));
    if stream.view.findings.iter().any(|finding| finding.severity == Severity::Fatal) {
        // The stream accepts nothing, so a trial publish would add no information.
        return;
    }
    let Some(diagnostics) = diagnostics else { return };
    let source = effective_source(config, diagnostics);
    let subject = sample_subject(config, diagnostics, source);
    findings.push(check_publish(&subject, &config.stream.name, inspector.trace_publish(&settings, &subject).await));
    if stream.view.size.messages > 0
        // The relay works without permission to read the stream, so an error here is not reported.
        && let Ok(newest) = inspector.newest_ids(&settings, stream.view.capabilities.last_seq, SAMPLE_MESSAGES).await
    {
        findings.push(check_duplicate_source(context.database(), source, newest));
    }
}

/// `rival` is another stream that has some of its subjects.
fn no_stream(config: &Config, rival: Option<String>) -> Finding {
    let stream = &config.stream;
    let detail = format!("stream {} does not exist", stream.name);
    if let Some(rival) = rival {
        let subjects = stream.subjects.join(", ");
        let fix = format!(
            "set stream.name = \"{rival}\" to publish to that stream, or change stream.subjects and relay.subject"
        );
        return Finding::fail(
            "stream",
            format!("{detail}, and stream {rival} has subjects that overlap {subjects}"),
            fix,
        );
    }
    match stream.manage {
        Manage::Create => Finding::ok("stream", format!("{detail} yet; the daemon will create it")),
        Manage::Check | Manage::Off => Finding::fail(
            "stream",
            detail,
            format!(
                "run `nats stream add {} --subjects='{}' --storage=file --discard=new --dupe-window=2m --defaults`, \
                 or set stream.manage = \"create\"",
                stream.name,
                stream.subjects.join(",")
            ),
        ),
    }
}

fn check_stream(name: &str, stream: &StreamDiagnostics) -> Vec<Finding> {
    let StreamDiagnostics { view, usage: used, server_time, partial_interest, republished_to } = stream;
    let mut findings = Vec::new();
    for finding in &view.findings {
        let detail = format!("{name}: {}", finding.problem());
        findings.push(match finding.severity {
            Severity::Fatal => Finding::fail("stream", detail, finding.fix.clone()),
            Severity::Warning => Finding::warn("stream", detail, finding.fix.clone()),
        });
    }
    if let Some(filters) = partial_interest {
        let detail = format!(
            "{name}: retention is interest and its consumers only cover {}, so events on other subjects are \
             acknowledged and dropped",
            filters.join(", ")
        );
        let fix = format!("add a consumer for the other subjects, or run `nats stream edit {name} --retention=limits`");
        findings.push(Finding::warn("stream", detail, fix));
    }
    for other in republished_to {
        let detail = format!(
            "{name}: republish feeds the stream {other}, which rejects outboxd's events because their \
             Nats-Expected-Stream header names {name}"
        );
        let fix = format!("make {other} source from {name} instead: nats stream edit {other} --source={name}");
        findings.push(Finding::warn("stream", detail, fix));
    }
    let usage = format!("{name}: {} messages, {}", view.size.messages, bytes(view.size.bytes));
    let raise_limit = format!(
        "raise the limit with `nats stream edit {name} --max-bytes=...` or `--max-msgs=...`, or let old messages \
         expire with `--max-age=30d`"
    );
    findings.push(match (&view.full, *used) {
        (Some(full), _) => Finding::fail("stream", format!("{name}: {full}"), raise_limit),
        (None, Some(used)) if used >= NEARLY_FULL => {
            Finding::warn("stream", format!("{usage}, {:.0} % of its limit", used * 100.0), raise_limit)
        }
        (None, _) => Finding::ok("stream", usage),
    });
    // A stream with asynchronous persistence supports neither batches nor replicas, and no `sync_interval` makes it
    // durable.
    let is_async = view.findings.iter().any(|finding| finding.field == "persist_mode");
    if !view.capabilities.atomic_batches && !is_async {
        let reason = "not enabled: a backlog of one aggregate is published one event at a time";
        findings.push(Finding {
            fix: format!("use nats-server 2.12.1 or later, and run `nats stream edit {name} --allow-batch`"),
            ..Finding::ok("atomic batches", reason)
        });
    }
    if view.capabilities.replicas < 2 && !is_async {
        let reason = "one replica: if the server loses power, it can lose messages acknowledged since its last sync";
        findings.push(Finding {
            fix: "set jetstream { sync_interval: always } in nats-server.conf, or use a cluster with replicas = 3"
                .into(),
            ..Finding::ok("power cut", reason)
        });
    }
    if let Some(skew) = server_time.map(|server_time| (server_time - context::now()).abs()) {
        findings.push(if skew > MAX_CLOCK_SKEW_MS {
            let detail = format!("differs from the NATS server's clock by {}", duration(skew as f64 / 1_000.0));
            Finding::warn("clock", detail, "run `timedatectl set-ntp true` on both machines")
        } else {
            Finding::ok("clock", "")
        });
    }
    findings
}

/// Returns the subject of the newest event, or of a placeholder event if the outbox is empty.
fn sample_subject(config: &Config, diagnostics: &DatabaseDiagnostics, source: &str) -> String {
    let placeholder = SubjectFields {
        aggregate_type: "asset",
        aggregate_id: "doctor",
        event_type: "asset.examined",
        event_id: "doctor",
        schema_version: 1,
        source,
    };
    let fields = diagnostics.newest.as_ref().map_or(placeholder, |newest| verify::subject_fields(newest, source));
    // An event whose subject is too long fails on its own and reports that in `last_error`.
    config.relay.template().render(&fields).unwrap_or_else(|_| "events.asset.doctor.examined".into())
}

fn check_publish(subject: &str, stream: &str, trial: TraceResult) -> Finding {
    const NAME: &str = "publishing";
    match trial {
        TraceResult::Stored { here: false, .. } => {
            let fix = format!("relay.subject must match the stream's subjects; see `nats stream info {stream}`");
            Finding::fail(NAME, format!("no stream covers {subject}"), fix)
        }
        TraceResult::Stored { copies, .. } if copies.is_empty() => {
            Finding::ok(NAME, format!("{subject} goes to {stream}"))
        }
        TraceResult::Stored { copies, .. } => {
            let others: Vec<String> = copies.iter().map(|domain| stream_setup::describe_domain(domain)).collect();
            let detail = format!("{subject} is also stored by the stream {stream} of {}", others.join(" and "));
            Finding::warn(NAME, detail, stream_setup::LEAF_NODE_ADVICE)
        }
        TraceResult::Dropped => Finding::warn(
            NAME,
            format!(
                "{stream} acknowledges and drops {subject}: retention is interest, and no consumer covers this subject"
            ),
            format!("add a consumer for this subject, or run `nats stream edit {stream} --retention=limits`"),
        ),
        TraceResult::Imported { account } => Finding {
            fix: "set allow_trace: true on the export so that doctor can trace a message to the stream".into(),
            ..Finding::ok(NAME, format!("{subject} is allowed and goes to account {account}"))
        },
        TraceResult::Allowed => Finding::ok(NAME, format!("{subject} is allowed")),
        TraceResult::Forbidden => Finding::fail(
            NAME,
            format!("the NATS user is not permitted to publish to {subject}; events stay pending"),
            PERMISSIONS_FIX,
        ),
        TraceResult::Skipped(reason) => Finding::ok(NAME, format!("not tested: {reason}")),
    }
}

/// Checks the newest stream messages for events that have this database's source but are not in its outbox. They
/// indicate a cloned machine or a restored backup.
fn check_duplicate_source(database: &Path, source: &str, newest: Vec<(u64, String)>) -> Finding {
    const NAME: &str = "source";
    let own = |(seq, id): (u64, String)| Some((seq, id.strip_prefix(source)?.strip_prefix(':')?.to_owned()));
    let own: Vec<(u64, String)> = newest.into_iter().filter_map(own).collect();
    match direct::read(database, |conn| diagnostics::unknown_event_ids(conn, &own)) {
        Ok(unknown) if unknown.is_empty() => Finding::ok(NAME, source),
        Ok(unknown) => Finding::warn(
            NAME,
            format!(
                "{} of the newest {} events of source {source} in the stream are not from this database, for example \
                 {}",
                unknown.len(),
                own.len(),
                unknown[0]
            ),
            "give a cloned machine its own source with source = \"NAME\" in its config.toml; after restoring a \
             backup, this is expected until the daemon has run, and while the stream has erased messages again",
        ),
        Err(error) => Finding::fail(NAME, chain(&error), suggest!(DbCheck).to_string()),
    }
}

/// Returns the configured source, or the one stored in the database if none is configured.
fn effective_source<'a>(config: &'a Config, diagnostics: &'a DatabaseDiagnostics) -> &'a str {
    if config.source.is_empty() { &diagnostics.counts.source } else { &config.source }
}

async fn check_consumer(settings: PullSettings, recorded: &Recorded, inspector: &Inspector) -> Finding {
    const NAME: &str = "inbox";
    let inbox = settings.inbox.clone();
    let durable = format!("durable {} on {}", inbox.durable, inbox.stream);
    match inspector.diagnose_consumer(settings, recorded).await {
        Err(error) if inspector.has_permission_errors() => Finding::fail(NAME, error.to_string(), PERMISSIONS_FIX),
        Err(error) => {
            let fix = "if the server responds to other requests in time, correct inbox.stream or inbox.domain";
            Finding::fail(NAME, error.to_string(), fix)
        }
        Ok(ConsumerDiagnostics::NoStream) => {
            let fix = "correct inbox.stream, or let the publisher create the stream; the inbox waits until it exists";
            Finding::warn(NAME, format!("stream {} does not exist", inbox.stream), fix)
        }
        Ok(ConsumerDiagnostics::Incompatible(refusal)) => Finding::fail(NAME, refusal.problem, refusal.advice),
        Ok(ConsumerDiagnostics::NoMatch { subjects }) => Finding::warn(
            NAME,
            format!(
                "{durable} receives nothing: inbox.filter_subjects is {:?}, but the stream's subjects are {subjects:?}",
                inbox.filter_subjects
            ),
            format!("set inbox.filter_subjects = {subjects:?}, or a part of those subjects, and restart the daemon"),
        ),
        Ok(ConsumerDiagnostics::Missing) => {
            Finding::ok(NAME, format!("{durable} does not exist yet; the daemon will create it"))
        }
        Ok(ConsumerDiagnostics::LimitReached { max_consumers }) => Finding::fail(
            NAME,
            format!("{durable} cannot be created: the stream has reached its max_consumers of {max_consumers}"),
            format!("remove an unused consumer; list them with `nats consumer ls {}`", inbox.stream),
        ),
        Ok(ConsumerDiagnostics::Paused { until, advice }) => {
            Finding::warn(NAME, format!("{durable} is paused until {until}"), advice)
        }
        Ok(ConsumerDiagnostics::Usable { update, behind, unacked, note, limits, loses_messages_after }) => {
            let note = note.map_or(String::new(), |note| format!("; {note}"));
            let limits = if limits.is_empty() { String::new() } else { format!("; limits: {}", limits.join(", ")) };
            let detail = format!("{durable}: {behind} messages behind, {unacked} unacknowledged{note}{limits}");
            if let Some(threshold) = loses_messages_after.map(humantime::format_duration) {
                let detail =
                    format!("{detail}; retention is interest, so events are lost if the inbox is down for {threshold}");
                let fix = "remove inactive_threshold from the consumer and from the stream's consumer_limits";
                return Finding::warn(NAME, detail, fix);
            }
            if update.is_empty() {
                return Finding::ok(NAME, detail);
            }
            let detail = format!("{detail}; {} differ from the configuration", update.join(", "));
            Finding::warn(NAME, detail, "restart the daemon; it updates these settings when it connects")
        }
    }
}

/// Checks that the inbox keeps its deduplication records for as long as an event can be republished.
pub(super) fn check_dedupe_horizon(config: &Config) -> Option<Finding> {
    const NAME: &str = "dedupe horizon";
    let retention = &config.retention;
    if !config.inboxes().any(|inbox| inbox.enabled) || retention.processed.is_zero() {
        return None;
    }
    let show = humantime::format_duration;
    let needed = retention.published.max(config.stream.duplicate_window);
    let detail = format!("retention.processed = {}", show(retention.processed));
    let repeats = if retention.published.is_zero() {
        "published events are kept forever, so any of them can be replayed".to_owned()
    } else if retention.processed < needed {
        format!("events can be republished for {}", show(needed))
    } else {
        return Some(Finding::ok(NAME, detail));
    };
    let fix = "set retention.processed above retention.published, or to \"0s\" to keep the records forever";
    Some(Finding::warn(NAME, format!("{detail}, but {repeats}; late duplicates are applied twice"), fix))
}
