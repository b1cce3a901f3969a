//! Validation of relations between keys.
//!
//! Combinations that cannot work are errors, and questionable ones are warnings. A relation is skipped if one of its
//! keys has an invalid value.

use std::path::PathBuf;
use std::time::Duration;

use crate::config::keys::{Attribute, CaptureTable, Config, Handler, Inbox, KEYS, Relay, Webhook};
use crate::config::parser::ConfigParser;
use crate::config::problem::{Location, MAX_PROBLEMS, Problem};
use crate::config::tables::{REPEATED_TABLES, RepeatedTable};
use crate::config::value::{Manage, format_duration};
use crate::config::{endpoint_url, tenants, validate};
use outboxd_capture::Image;
use outboxd_event::jetstream::subject::{SubjectTemplate, overlap};
use outboxd_inbox::handlers::patterns;
use outboxd_relay::webhook::batch::BatchFormat;
use outboxd_relay::webhook::route::Method;
use outboxd_relay::webhook::settings::{MethodStatuses, matches_event_type};
use outboxd_relay::webhook::{expression, members};
use outboxd_store::suggest;

/// The keys involved in a violated relation, and the message. It is reported at the first of these keys that is set.
type Violation = (&'static [&'static str], String);

/// Checks all relations and adds the errors and warnings to the parser.
pub(super) fn validate(parser: &mut ConfigParser, brings_handlers: bool) {
    let config = &parser.config.clone();
    report_missing_keys(parser);
    report(parser, 0, errors(config), warnings(config));
    for (index, webhook) in config.webhooks.iter().enumerate() {
        report(parser, index, webhook_errors(webhook, &config.webhooks[..index]), webhook_warnings(webhook));
        report(parser, index, Vec::new(), image_warnings(webhook, &config.capture.table));
    }
    for (index, table) in config.capture.table.iter().enumerate() {
        let is_repeated =
            config.capture.table[..index].iter().any(|other| other.name.eq_ignore_ascii_case(&table.name));
        if is_repeated {
            let message = format!("two [[capture.table]] are named \"{}\"; merge them", table.name);
            report(parser, index, vec![(&["capture.table.name"][..], message)], Vec::new());
        }
    }
    for index in 0..config.capture.query.len() {
        report(parser, index, query_errors(config, index), Vec::new());
    }
    let mut taken = Vec::new();
    for (index, inbox) in config.inboxes().enumerate() {
        if parser.problems.len() > MAX_PROBLEMS {
            break;
        }
        report(parser, index, inbox_errors(config, inbox, &taken, brings_handlers), inbox_warnings(config, inbox));
        taken.extend([inbox.durable.as_str(), inbox.name()]);
    }
}

/// Returns the handlers that would miss their events. See [`LoadedConfig::inbox_errors`](super::LoadedConfig).
pub(super) fn unreachable_handlers(parser: &ConfigParser) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (index, inbox) in parser.config.inboxes().enumerate() {
        let location = parser.keys.locations.get(&("inbox.handler", index)).cloned();
        let location = location.unwrap_or_else(|| Location::WholeFile(parser.path.clone()));
        for handler in patterns::find_unreachable(inbox.handler.iter().map(|handler| handler.event_type.as_str())) {
            problems.push(Problem { location: location.clone(), message: handler.to_string() });
        }
    }
    problems.truncate(MAX_PROBLEMS);
    problems
}

/// Adds violations to the parser. Keys of a repeated table refer to the table at `index`.
fn report(parser: &mut ConfigParser, index: usize, errors: Vec<Violation>, warnings: Vec<Violation>) {
    for (violations, problems) in [(errors, &mut parser.problems), (warnings, &mut parser.warnings)] {
        for (keys, message) in violations {
            let ids = keys.iter().map(|key| (*key, if RepeatedTable::of(key).is_some() { index } else { 0 }));
            if ids.clone().any(|id| parser.keys.invalid.contains(&id)) {
                continue;
            }
            let header = RepeatedTable::of(keys[0]).map(|table| (table.name, index));
            let location = ids.chain(header).find_map(|id| parser.keys.locations.get(&id)).cloned();
            let location = location.unwrap_or_else(|| Location::WholeFile(parser.path.clone()));
            problems.push(Problem { location, message });
        }
    }
}

/// Reports each repeated table that lacks a required key, and marks the key as invalid.
fn report_missing_keys(parser: &mut ConfigParser) {
    for table in REPEATED_TABLES {
        let required = KEYS.iter().filter(|key| key.attribute == Attribute::Required && key.split().0 == table.name);
        for key in required {
            for index in 0..(table.len)(&parser.config) {
                let locations = &parser.keys.locations;
                if let (Some(header), None) = (locations.get(&(table.name, index)), locations.get(&(key.path, index))) {
                    let name = key.split().1;
                    let message =
                        format!("this [[{}]] is missing {name}, such as {name} = {}", table.name, key.default);
                    parser.problems.push(Problem { location: header.clone(), message });
                    parser.keys.invalid.insert((key.path, index));
                }
            }
        }
    }
}

/// Returns the combinations that cannot work, apart from those within one webhook or inbox.
fn errors(config: &Config) -> Vec<Violation> {
    let Config { source, nats, stream, relay, webhooks, http, .. } = config;
    let mut violations: Vec<Violation> = Vec::new();
    if relay.enabled && !nats.enabled && webhooks.is_empty() {
        let message = "nats.enabled is false and there is no webhook, so events have no destination; add a [[webhook]] \
                       with a name and a url, or enable NATS";
        violations.push((&["nats.enabled", "relay.enabled"], message.into()));
    }
    if !relay.enabled && !webhooks.is_empty() {
        let message = "relay.enabled is false, so the webhooks would receive nothing; set it to true, and set \
                       nats.enabled = false if there is no broker";
        violations.push((&["relay.enabled"], message.into()));
    }
    if nats.enabled && relay.ack_wait >= relay.lease {
        let ack_wait = format_duration(relay.ack_wait);
        let lease = format_duration(relay.lease);
        let message = format!(
            "relay.ack_wait ({ack_wait}) must be shorter than relay.lease ({lease}), so that acknowledgements arrive \
             before the lease expires"
        );
        violations.push((&["relay.ack_wait", "relay.lease"], message));
    }
    if relay.backoff.initial > relay.backoff.cap {
        let initial = format_duration(relay.backoff.initial);
        let cap = format_duration(relay.backoff.cap);
        let message = format!("relay.backoff.initial ({initial}) must not exceed relay.backoff.cap ({cap})");
        violations.push((&["relay.backoff.initial", "relay.backoff.cap"], message));
    }
    if config.has_stream()
        && SubjectTemplate::parse(&relay.subject).is_ok_and(|t| !t.covered_by(&stream.subjects, source))
    {
        let unknown = source.is_empty() && config.tenant_pattern().is_none() && relay.subject.contains("{source}");
        let message = format!(
            "relay.subject ({}) can produce subjects that stream.subjects ({}) does not cover, so no stream would \
             acknowledge them{}",
            relay.subject,
            stream.subjects.join(", "),
            if unknown { "; set source so that {source} can be checked" } else { "" }
        );
        violations.push((&["relay.subject", "stream.subjects", "relay.enabled", "source"], message));
    }
    tenant_errors(config, &mut violations);
    read_only_errors(config, &mut violations);
    violations
        .extend(capture_error(config).map(|message| (&["capture.database", "database.path"][..], message.into())));
    let is_public = validate::address(&http.listen).ok().flatten().is_some_and(|address| !address.ip().is_loopback());
    // A Unix socket counts as public, because a proxy forwards remote clients to it.
    if (is_public || http.listen.starts_with(super::UNIX_PREFIX)) && http.token_file.is_none() && http.tokens.is_none()
    {
        let message = format!(
            "http.listen ({}) is not a loopback address, so authentication is required; set http.tokens (written by \
             `{}`) or http.token_file",
            http.listen,
            suggest!(Token, "NAME", "ROLE")
        );
        violations.push((&["http.listen", "http.tokens", "http.token_file"], message));
    }
    violations
}

impl Config {
    /// Returns whether `capture.database` and `database.path` name the same file.
    pub(super) fn captures_own_database(&self) -> bool {
        let resolved = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
        self.capture.database.as_ref().map(resolved) == Some(resolved(&self.database.path))
    }
}

fn capture_error(config: &Config) -> Option<&'static str> {
    let application = config.capture.database.as_ref()?;
    if config.tenant_pattern().is_some() || application.to_string_lossy().contains("{tenant}") {
        return Some(
            "capture.database cannot be used with {tenant}; remove capture.database and set database.path to the \
             tenants' files, and capture.tables then applies to each of those files",
        );
    }
    config.captures_own_database().then_some(
        "capture.database and database.path are the same file; for the external setup, set database.path to a \
         separate file for outboxd; for the inline setup, remove capture.database",
    )
}

fn query_errors(config: &Config, index: usize) -> Vec<Violation> {
    let capture = &config.capture;
    let aggregate_type = &capture.query[index].r#type;
    let mut violations: Vec<Violation> = Vec::new();
    if capture.query[..index].iter().any(|other| other.r#type == *aggregate_type) {
        let message = format!("two [[capture.query]] have the type \"{aggregate_type}\"; give each its own type");
        violations.push((&["capture.query.type"], message));
    }
    if index == 0 && capture.database.is_none() {
        let message = if config.tenant_pattern().is_some() {
            "a query can be captured only in the external setup, which does not support tenants; remove the query"
        } else {
            "a query can be captured only in the external setup; set capture.database to the application's file, \
             because only `run` and `dev` take --capture-from"
        };
        violations.push((&["capture.query.type", "capture.database"], message.into()));
    }
    violations
}

fn read_only_errors(Config { capture, .. }: &Config, violations: &mut Vec<Violation>) {
    if !capture.read_only {
        return;
    }
    if capture.database.is_none() {
        let message = "capture.read_only needs the application's file; set capture.database or pass --capture-from";
        violations.push((&["capture.read_only", "capture.database"], message.into()));
    }
    if !capture.verify {
        let message = "capture.verify = false would leave capture.read_only without events, because a read-only \
                       capture finds all changes by comparison; remove one of the two keys";
        violations.push((&["capture.verify", "capture.read_only"], message.into()));
    }
    for table in capture.table.iter().filter(|table| table.image == Image::Both) {
        let message = format!(
            "image = \"both\" for the table {} needs triggers, because capture.read_only cannot provide old values; \
             remove one of the two keys",
            table.name
        );
        violations.push((&["capture.read_only"], message));
    }
}

fn tenant_errors(config: &Config, violations: &mut Vec<Violation>) {
    let has_pattern = config.tenant_pattern().is_some();
    if has_pattern && !config.source.is_empty() {
        let message = "source cannot be set if database.path contains {tenant}, because the message IDs of different \
                       files would collide; remove the key, so that each file uses its own stored source";
        violations.push((&["source", "database.path"], message.into()));
    }
    if has_pattern && !config.relay.enabled && !config.inboxes().any(|inbox| inbox.enabled) {
        let message = "relay.enabled is false, so a daemon for tenants would have nothing to do; set it to true";
        violations.push((&["relay.enabled", "database.path"], message.into()));
    }
    if !has_pattern && config.relay.subject.contains("{tenant}") {
        let message = "relay.subject contains {tenant}, but database.path does not; use a path such as \
                       \"tenants/{tenant}.db\", or write the tenant's name in the subject";
        violations.push((&["relay.subject", "database.path"], message.into()));
    }
}

/// Returns the errors of one webhook. `earlier` holds the preceding ones.
fn webhook_errors(webhook: &Webhook, earlier: &[Webhook]) -> Vec<Violation> {
    let mut violations: Vec<Violation> = Vec::new();
    let subject = describe_webhook(webhook);
    if earlier.iter().any(|other| other.name == webhook.name) {
        let message = format!(
            "two webhooks are named \"{}\"; each needs its own name, because its progress is stored under it",
            webhook.name
        );
        violations.push((&["webhook.name"], message));
    }
    if webhook.url.is_empty() == webhook.url_file.is_none() {
        let message = match webhook.url_file {
            Some(_) => format!("{subject} has both url and url_file; remove one of them"),
            None => format!("{subject} needs url, such as \"https://example.com/events\", or url_file"),
        };
        violations.push((&["webhook.url", "webhook.url_file"], message));
    }
    if webhook.cert_file.is_some() != webhook.key_file.is_some() {
        let message = format!("{subject}: cert_file and key_file must be set together");
        violations.push((&["webhook.cert_file", "webhook.key_file"], message));
    }
    // A status that delivers with one method may well reject with the others.
    if let MethodStatuses::AnyMethod(delivered) = &webhook.delivered_statuses
        && let Some(status) = delivered.iter().find(|status| webhook.rejected_statuses.contains(status))
    {
        let message =
            format!("{subject} has {status} in delivered_statuses and in rejected_statuses; remove it from one");
        violations.push((&["webhook.delivered_statuses", "webhook.rejected_statuses"], message));
    }
    violations
}

fn webhook_warnings(webhook: &Webhook) -> Vec<Violation> {
    let has_tls_files = webhook.ca_file.is_some() || webhook.cert_file.is_some();
    let mut warnings: Vec<Violation> = Vec::new();
    warnings.extend(plain_http_warning(&webhook.url, has_tls_files).map(|text| (&["webhook.url"][..], text)));
    if webhook.url.contains("{tenant}") {
        let text = "{tenant} in a URL is sent as it is, without being replaced; end the URL before the placeholder, \
                    and set path = \"json_array(:tenant)\"";
        warnings.push((&["webhook.url"], text.into()));
    }
    if let Some(doubt) = expression::doubt_about_path(&webhook.path) {
        warnings.push((&["webhook.path"], format!("path fails for a sample event: {doubt}")));
    }
    if webhook.batch > 0
        && let Some(doubt) = expression::doubt_about_batch_item(&webhook.body)
    {
        warnings.push((&["webhook.body"], format!("body fails for a sample event: {doubt}")));
    }
    if webhook.batch == 0 && webhook.batch_format != BatchFormat::default() {
        let text = "batch_format has no effect without batches; set batch, for example to 100";
        warnings.push((&["webhook.batch_format"], text.into()));
    }
    if webhook.batch == 0 && !webhook.batch_body.is_empty() {
        let text = "batch_body has no effect without batches; set batch, for example to 100";
        warnings.push((&["webhook.batch_body"], text.into()));
    }
    let delivers_any_404 = matches!(&webhook.delivered_statuses, MethodStatuses::AnyMethod(all) if all.contains(&404));
    if delivers_any_404 && webhook.method.parse() != Ok(Method::Delete) {
        let text = "404 in delivered_statuses also counts a POST, PUT or PATCH that stored nothing as delivered; write \
                    delivered_statuses = { DELETE = [404] }";
        warnings.push((&["webhook.delivered_statuses"], text.into()));
    }
    warnings.into_iter().map(|(keys, text)| (keys, format!("{}: {text}", describe_webhook(webhook)))).collect()
}

/// Warns about expressions that read a column from where `image = "both"` does not put it.
fn image_warnings(webhook: &Webhook, tables: &[CaptureTable]) -> Vec<Violation> {
    let Some(table) = tables.iter().find(|table| table.image == Image::Both && receives(webhook, table)) else {
        return Vec::new();
    };
    let expressions: [(&'static [&'static str], &str); 4] = [
        (&["webhook.filter"], &webhook.filter),
        (&["webhook.method"], &webhook.method),
        (&["webhook.path"], &webhook.path),
        (&["webhook.body"], &webhook.body),
    ];
    let mut warnings = Vec::new();
    for (keys, sql) in expressions {
        let Some(column) = members::top_level_column(sql) else { continue };
        let message = format!(
            "{subject}: {key} reads {column}, which is always NULL for the table {table}, because image = \"both\" puts \
             the row under before and after; write :data ->> '$.after.{column}', or leave the table out of event_types",
            subject = describe_webhook(webhook),
            key = keys[0],
            table = table.name
        );
        warnings.push((keys, message));
    }
    warnings
}

/// Returns whether `event_types` selects any change of a table.
fn receives(webhook: &Webhook, table: &CaptureTable) -> bool {
    let prefix = if table.r#type.is_empty() { &table.name } else { &table.r#type };
    // The declaration may spell the table's name in another case than the schema, which names the events.
    let patterns = Vec::from_iter(webhook.patterns().iter().map(|pattern| pattern.to_ascii_lowercase()));
    let prefix = prefix.to_ascii_lowercase();
    let changes = ["created", "updated", "deleted", "snapshot"];
    changes.iter().any(|change| matches_event_type(&patterns, &format!("{prefix}.{change}")))
}

/// Names a webhook in a message. Its name is empty if it is missing or invalid.
fn describe_webhook(webhook: &Webhook) -> String {
    if webhook.name.is_empty() { "this webhook".into() } else { format!("webhook \"{}\"", webhook.name) }
}

/// Returns a warning if an endpoint uses plain HTTP although it is on another machine or has TLS settings.
fn plain_http_warning(endpoint: &str, has_tls_files: bool) -> Option<String> {
    let url = endpoint_url::parse(endpoint).ok().filter(|url| url.scheme() == "http")?;
    let consequence = if endpoint_url::is_plaintext_remote(&url) {
        "events and headers cross the network unencrypted"
    } else {
        has_tls_files.then_some("the certificate files are not used")?
    };
    Some(format!("{} is plain HTTP, so {consequence}; use https://", endpoint_url::origin(&url)))
}

/// Returns the errors of one inbox. `others` holds the durables and names of the preceding ones.
fn inbox_errors(config: &Config, inbox: &Inbox, others: &[&str], brings_handlers: bool) -> Vec<Violation> {
    let mut violations: Vec<Violation> = Vec::new();
    if inbox.enabled && config.tenant_pattern().is_some() {
        let message = "an inbox is not supported if database.path contains {tenant}; disable the inbox, or run it in \
                       a separate daemon whose database.path names one file";
        return vec![(&["inbox.enabled", "database.path"], message.into())];
    }
    if inbox.enabled && !config.nats.enabled {
        let message =
            "inbox.enabled needs NATS to consume from, but nats.enabled is false; enable NATS or disable the inbox";
        violations.push((&["inbox.enabled", "nats.enabled"], message.into()));
    }
    if inbox.enabled && inbox.handler.is_empty() && !brings_handlers {
        let message =
            "inbox.enabled needs at least one [[inbox.handler]], such as event_type = \"*\" with apply = \"store\"";
        violations.push((&["inbox.enabled", "inbox.handler"], message.into()));
    }
    let mut applications: Vec<String> = inbox.handler.iter().filter_map(Handler::http_authority).collect();
    applications.dedup();
    if let [one, other, ..] = &applications[..] {
        let message = format!(
            "the handlers of an inbox must post to one application, but these post to {one} and {other}, so an outage \
             of one application would block the events of the other; give each its own [[inbox]] and durable"
        );
        violations.push((&["inbox.handler"], message));
    }
    if let Some(taken) = [inbox.durable.as_str(), inbox.name()].into_iter().find(|name| others.contains(name)) {
        let message = format!(
            "two [[inbox]] tables use \"{taken}\" as their durable or name; each inbox needs its own, because the \
             database stores the inbox's position and deduplication records under that name"
        );
        violations.push((&["inbox.durable", "inbox.name"], message));
    }
    violations
}

/// Returns the questionable combinations. The daemon logs them and starts anyway.
fn warnings(config: &Config) -> Vec<Violation> {
    let mut violations = Vec::new();
    if config.nats.enabled {
        stream_warnings(config, &mut violations);
        nats_warnings(config, &mut violations);
    } else {
        stream_only_warnings(&config.relay, &mut violations);
    }
    if config.capture.database.is_some() && config.capture.declarations().is_empty() {
        let message = "capture.database is set, but no table is declared; set capture.tables or pass --capture; to \
                       send only custom events, name outboxd_emit as the table";
        violations.push((&["capture.database"], message.into()));
    }
    retention_warnings(config, &mut violations);
    http_warnings(config, &mut violations);
    if config.relay.enabled && iri_string::types::UriReferenceStr::new(&config.source).is_err() {
        let message = format!(
            "source {:?} is not a URI reference, so strict CloudEvents consumers may reject its events; use letters, \
             digits and - . _ ~ /. Consumers deduplicate by source, so change it only when no event is pending",
            config.source
        );
        violations.push((&["source"], message));
    }
    if !config.log.otlp.is_empty() && !cfg!(feature = "otel") {
        violations.push((
            &["log.otlp"],
            "log.otlp has no effect, because outboxd was built without the Cargo feature otel".into(),
        ));
    }
    violations
}

fn stream_warnings(config: &Config, violations: &mut Vec<Violation>) {
    let Config { stream, relay, .. } = config;
    let needed = relay.lease + 2 * relay.ack_wait;
    if relay.enabled && stream.duplicate_window <= needed {
        let window = format_duration(stream.duplicate_window);
        let needed = format_duration(needed);
        let message = format!(
            "stream.duplicate_window ({window}) should exceed relay.lease + 2 x relay.ack_wait ({needed}); otherwise, \
             after a crash, the daemon must search the stream for every event that was not acknowledged"
        );
        violations.push((&["stream.duplicate_window", "relay.lease", "relay.ack_wait"], message));
    }
    let tells_files_apart = ["{tenant}", "{source}"].iter().any(|name| relay.subject.contains(name));
    if relay.enabled && config.tenant_pattern().is_some() && !tells_files_apart {
        let message = format!(
            "relay.subject ({}) does not contain {{tenant}}, so all tenants publish to the same subjects, and checking \
             a file for a restore is slower; remove the key to use {}",
            relay.subject,
            tenants::DEFAULT_SUBJECT
        );
        violations.push((&["relay.subject"], message));
    }
    if !stream.max_age.is_zero() && stream.duplicate_window > stream.max_age && stream.manage == Manage::Create {
        let window = format_duration(stream.duplicate_window);
        let age = format_duration(stream.max_age);
        let message = format!(
            "stream.duplicate_window ({window}) is longer than stream.max_age ({age}), so the server will refuse to \
             create the stream"
        );
        violations.push((&["stream.duplicate_window", "stream.max_age"], message));
    }
    if stream.replicas % 2 == 0 {
        let message = format!(
            "stream.replicas = {} tolerates no more failures than {}; use an odd number",
            stream.replicas,
            stream.replicas - 1
        );
        violations.push((&["stream.replicas"], message));
    }
    if let Some((one, other)) = overlapping(&stream.subjects) {
        let message =
            format!("stream.subjects {one} and {other} overlap, so the server will refuse to create the stream");
        violations.push((&["stream.subjects"], message));
    }
}

/// Warns about keys of the relay that look as if they applied to webhooks, which have keys of their own.
fn stream_only_warnings(relay: &Relay, violations: &mut Vec<Violation>) {
    let default = Relay::default();
    let candidates: [(bool, &'static [&'static str], &str); 5] = [
        (relay.format != default.format, &["relay.format"], "format"),
        (relay.on_failed != default.on_failed, &["relay.on_failed"], "on_failed"),
        (relay.max_attempts != default.max_attempts, &["relay.max_attempts"], "retry_schedule"),
        (relay.max_rate.events > 0, &["relay.max_rate.events"], "max_rate"),
        (relay.max_rate.bytes > 0, &["relay.max_rate.bytes"], "max_rate.bytes"),
    ];
    for (_, keys, counterpart) in candidates.into_iter().filter(|(is_set, ..)| *is_set) {
        let message =
            format!("{} applies only to the stream, and NATS is disabled; set {counterpart} in [[webhook]]", keys[0]);
        violations.push((keys, message));
    }
}

fn inbox_warnings(config: &Config, inbox: &Inbox) -> Vec<Violation> {
    let stream = &config.stream;
    let mut violations: Vec<Violation> = Vec::new();
    if !inbox.enabled && !inbox.handler.is_empty() {
        violations
            .push((&["inbox.enabled", "inbox.handler"], "handlers are configured, but inbox.enabled is false".into()));
    }
    if let Some((one, other)) = overlapping(&inbox.filter_subjects) {
        let message = format!(
            "inbox.filter_subjects {one} and {other} overlap, so the server will refuse to create the consumer"
        );
        violations.push((&["inbox.filter_subjects"], message));
    }
    if inbox.enabled && inbox.stream == stream.name && inbox.domain == stream.domain && stream.manage == Manage::Create
    {
        let is_unmatched = |filter: &&String| !stream.subjects.iter().any(|subject| overlap(subject, filter));
        if let Some(filter) = inbox.filter_subjects.iter().find(is_unmatched) {
            let message = format!("nothing in stream.subjects can match inbox.filter_subjects {filter}");
            violations.push((&["inbox.filter_subjects", "stream.subjects"], message));
        }
    }
    for handler in &inbox.handler {
        if let Some(warning) =
            plain_http_warning(&handler.url, handler.ca_file.is_some() || handler.cert_file.is_some())
        {
            violations.push((&["inbox.handler"], format!("the handler for \"{}\": {warning}", handler.event_type)));
        }
    }
    violations
}

fn nats_warnings(config: &Config, violations: &mut Vec<Violation>) {
    let nats = &config.nats;
    if nats.user.is_empty() != nats.password_file.is_none() {
        let message = "nats.user and nats.password_file must be set together";
        violations.push((&["nats.user", "nats.password_file"], message.into()));
    }
    let methods = [&nats.password_file, &nats.token_file, &nats.nkey_seed_file, &nats.credentials_file];
    if methods.into_iter().flatten().count() > 1 {
        let keys = &["nats.credentials_file", "nats.nkey_seed_file", "nats.token_file", "nats.password_file"];
        let message = "more than one authentication method is set; choose one of password_file, token_file, \
                       nkey_seed_file and credentials_file";
        violations.push((keys, message.into()));
    }
    let has_secret = nats.password_file.is_some() || nats.token_file.is_some();
    let is_unencrypted = |url: &&String| !nats.tls.first && validate::is_remote_without_tls(url);
    if has_secret && let Some(url) = nats.urls.iter().find(is_unencrypted) {
        let message = format!("{url}: the password or token may be sent unencrypted; use tls:// instead of nats://");
        violations.push((&["nats.urls", "nats.password_file", "nats.token_file"], message));
    }
    if nats.tls.cert_file.is_some() != nats.tls.key_file.is_some() {
        let message = "nats.tls.cert_file and nats.tls.key_file must be set together";
        violations.push((&["nats.tls.cert_file", "nats.tls.key_file"], message.into()));
    }
    if nats.ping_interval > Duration::from_secs(30) {
        let interval = format_duration(nats.ping_interval);
        let message = format!("nats.ping_interval = {interval}: detecting a frozen server takes two such intervals");
        violations.push((&["nats.ping_interval"], message));
    }
}

fn http_warnings(config: &Config, violations: &mut Vec<Violation>) {
    let http = &config.http;
    let is_loopback = validate::address(&http.listen).ok().flatten().is_some_and(|address| address.ip().is_loopback());
    if http.produce_without_token && !http.listen.is_empty() && !is_loopback {
        let message = format!(
            "http.produce_without_token has no effect, because http.listen ({}) is not a loopback address; give each \
             producer a token",
            http.listen
        );
        violations.push((&["http.produce_without_token", "http.listen"], message));
    }
}

/// Events that a server loses after acknowledging them can only be republished while their rows exist.
const MIN_PUBLISHED_RETENTION: Duration = Duration::from_secs(600);
/// A shorter deduplication horizon expires before an operator is likely to retry a dead letter.
const MIN_PROCESSED_RETENTION: Duration = Duration::from_secs(86_400);

fn retention_warnings(config: &Config, violations: &mut Vec<Violation>) {
    let retention = &config.retention;
    if config.nats.enabled && !retention.published.is_zero() && retention.published < MIN_PUBLISHED_RETENTION {
        let message = format!(
            "retention.published = {}: keep published events for at least 10m, so that they can be republished if \
             the server loses them",
            format_duration(retention.published)
        );
        violations.push((&["retention.published"], message));
    }
    if config.inboxes().any(|inbox| inbox.enabled)
        && !retention.processed.is_zero()
        && retention.processed < MIN_PROCESSED_RETENTION
    {
        let message = format!(
            "retention.processed = {}: an event that is republished after this time is applied twice",
            format_duration(retention.processed)
        );
        violations.push((&["retention.processed"], message));
    }
}

/// Returns two filters that match a common subject, if there are any.
fn overlapping(subjects: &[String]) -> Option<(&String, &String)> {
    subjects.iter().enumerate().find_map(|(index, one)| {
        subjects[index + 1..].iter().find(|other| overlap(one, other)).map(|other| (one, other))
    })
}
