//! Relations between keys: the closed list of impossible ones, and what is merely unwise.
//!
//! Invariant: a relation is not judged on a key whose own value was refused.

use std::time::Duration;

use crate::config::check;
use crate::config::keys::Config;
use crate::config::problem::{MAX_PROBLEMS, Place, Problem};
use crate::config::read::Reading;
use crate::config::value::{Handler, Manage, OnGap, duration_text};
use outboxd_core::subject::{Template, overlap};

/// What a relation found: the keys that it is about, the one to blame first, and the message.
type Finding = (&'static [&'static str], String);

/// Adds the problems and warnings of all relations to a reading.
pub(super) fn judge(reading: &mut Reading, brings_handlers: bool) {
    let first = &reading.marks;
    // a later table of [[inbox]] is judged in the place of the first, and only for itself
    let tables = reading.config.of_each_inbox().zip(std::iter::once(first).chain(&reading.more));
    for (index, (config, marks)) in tables.enumerate() {
        if reading.problems.len() > MAX_PROBLEMS {
            break;
        }
        let others: Vec<&str> =
            reading.config.inboxes().take(index).flat_map(|inbox| [inbox.durable.as_str(), inbox.name()]).collect();
        for (findings, list) in [
            (impossible(&config, &others, brings_handlers), &mut reading.problems),
            (unwise(&config), &mut reading.warnings),
        ] {
            for (keys, message) in findings {
                let is_told = index > 0 && !keys.iter().any(|key| key.starts_with("inbox."));
                if is_told || keys.iter().any(|key| marks.broken.contains(key) || first.broken.contains(key)) {
                    continue;
                }
                let place = keys.iter().find_map(|key| marks.places.get(key).or_else(|| first.places.get(key)));
                let place = place.cloned().unwrap_or_else(|| Place::Whole(reading.path.clone()));
                list.push(Problem { place, message });
            }
        }
    }
}

/// The closed list; `others` are the durables and names of the inboxes before this one. Counts, durations above zero,
/// factors and legal subjects are checked key by key.
fn impossible(config: &Config, others: &[&str], brings_handlers: bool) -> Vec<Finding> {
    let Config { source, stream, relay, inbox, http, .. } = config;
    let mut found: Vec<Finding> = Vec::new();
    if relay.ack_wait >= relay.lease {
        let (ack_wait, lease) = (duration_text(relay.ack_wait), duration_text(relay.lease));
        let message = format!(
            "relay.ack_wait ({ack_wait}) must be shorter than relay.lease ({lease}): a batch must \
             be able to hear of its fate while it is leased"
        );
        found.push((&["relay.ack_wait", "relay.lease"], message));
    }
    if relay.backoff.initial > relay.backoff.cap {
        let (initial, cap) = (duration_text(relay.backoff.initial), duration_text(relay.backoff.cap));
        let message = format!("relay.backoff.initial ({initial}) must not exceed relay.backoff.cap ({cap})");
        found.push((&["relay.backoff.initial", "relay.backoff.cap"], message));
    }
    if relay.enabled && Template::parse(&relay.subject).is_ok_and(|t| !t.covered_by(&stream.subjects, source)) {
        let unknown = source.is_empty() && relay.subject.contains("{source}");
        let message = format!(
            "relay.subject ({}) can make subjects that stream.subjects ({}) does not cover: \
             no stream would acknowledge them{}",
            relay.subject,
            stream.subjects.join(", "),
            if unknown { "; set source, so that {source} is known here" } else { "" }
        );
        found.push((&["relay.subject", "stream.subjects", "relay.enabled", "source"], message));
    }
    let is_beyond = check::address(&http.listen).ok().flatten().is_some_and(|address| !address.ip().is_loopback());
    // a proxy brings others to a unix socket
    if (is_beyond || http.listen.starts_with("unix:")) && http.token_file.is_none() && http.tokens.is_none() {
        let message = format!(
            "http.listen ({}) is not a loopback address, so http.tokens must name a file for tokens (`outboxd token` \
             writes it), or http.token_file one with a token",
            http.listen
        );
        found.push((&["http.listen", "http.tokens", "http.token_file"], message));
    }
    if inbox.enabled && inbox.handler.is_empty() && !brings_handlers {
        let message =
            "inbox.enabled needs at least one [[inbox.handler]], such as event_type = \"*\" with apply = \"store\"";
        found.push((&["inbox.enabled", "inbox.handler"], message.into()));
    }
    let mut programs: Vec<String> = inbox.handler.iter().filter_map(Handler::application).collect();
    programs.dedup();
    if let [one, other, ..] = &programs[..] {
        let message = format!(
            "the handlers of one inbox post to one program, here to {one} and {other}: while one is down the other would \
             wait for it. Give each an [[inbox]] with a durable of its own"
        );
        found.push((&["inbox.handler"], message));
    }
    if let Some(taken) = [inbox.durable.as_str(), inbox.name()].into_iter().find(|name| others.contains(name)) {
        let message = format!(
            "two tables of [[inbox]] have the durable \"{taken}\", or this name: each needs one of its own, under \
             which its position and its records are kept"
        );
        found.push((&["inbox.durable", "inbox.name"], message));
    }
    found
}

/// Unwise, but possible: the daemon starts and says so.
fn unwise(config: &Config) -> Vec<Finding> {
    let mut found = Vec::new();
    stream_warnings(config, &mut found);
    inbox_warnings(config, &mut found);
    nats_warnings(config, &mut found);
    retention_warnings(config, &mut found);
    http_warnings(config, &mut found);
    if config.relay.enabled && !check::is_uri_reference(&config.source) {
        let message = format!(
            "source {:?} is not a URI reference, so strict CloudEvents consumers may reject its events; use letters, \
             digits and - . _ ~ /. Consumers deduplicate by source, so change it only when no event is pending",
            config.source
        );
        found.push((&["source"], message));
    }
    if !config.log.otlp.is_empty() && !cfg!(feature = "otel") {
        found
            .push((&["log.otlp"], "log.otlp: this outboxd was built without the cargo feature otel; no traces".into()));
    }
    found
}

fn stream_warnings(config: &Config, found: &mut Vec<Finding>) {
    let Config { stream, relay, .. } = config;
    let needed = relay.lease + 2 * relay.ack_wait;
    if relay.enabled && stream.duplicate_window <= needed {
        let (window, needed) = (duration_text(stream.duplicate_window), duration_text(needed));
        let message = format!(
            "stream.duplicate_window ({window}) should exceed relay.lease + 2 x relay.ack_wait ({needed}), or every \
             repeat after a crash has to be looked up"
        );
        found.push((&["stream.duplicate_window", "relay.lease", "relay.ack_wait"], message));
    }
    if !stream.max_age.is_zero() && stream.duplicate_window > stream.max_age && stream.manage == Manage::Create {
        let (window, age) = (duration_text(stream.duplicate_window), duration_text(stream.max_age));
        let message = format!(
            "stream.duplicate_window ({window}) is longer than stream.max_age ({age}): \
             the server refuses to make such a stream"
        );
        found.push((&["stream.duplicate_window", "stream.max_age"], message));
    }
    if stream.replicas % 2 == 0 {
        let message =
            format!("stream.replicas = {} survives no more failures than {}", stream.replicas, stream.replicas - 1);
        found.push((&["stream.replicas"], message));
    }
    if let Some((one, other)) = overlapping(&stream.subjects) {
        let message = format!("stream.subjects {one} and {other} overlap: the server refuses to make such a stream");
        found.push((&["stream.subjects"], message));
    }
}

fn inbox_warnings(config: &Config, found: &mut Vec<Finding>) {
    let Config { stream, inbox, .. } = config;
    if !inbox.enabled && !inbox.handler.is_empty() {
        found.push((&["inbox.enabled", "inbox.handler"], "there are handlers, but inbox.enabled is false".into()));
    }
    if let Some((one, other)) = overlapping(&inbox.filter_subjects) {
        let message =
            format!("inbox.filter_subjects {one} and {other} overlap: the server refuses to make such a consumer");
        found.push((&["inbox.filter_subjects"], message));
    }
    if inbox.enabled && inbox.stream == stream.name && inbox.domain == stream.domain && stream.manage == Manage::Create
    {
        let unfed = |filter: &&String| !stream.subjects.iter().any(|subject| overlap(subject, filter));
        if let Some(filter) = inbox.filter_subjects.iter().find(unfed) {
            let message = format!("nothing in stream.subjects can match inbox.filter_subjects {filter}");
            found.push((&["inbox.filter_subjects", "stream.subjects"], message));
        }
    }
    if inbox.on_gap == OnGap::Wait {
        let message = "inbox.on_gap has no meaning any more: events are applied in the order of the stream, whatever \
                       their versions";
        found.push((&["inbox.on_gap"], message.into()));
    }
    for (index, handler) in inbox.handler.iter().enumerate() {
        if inbox.handler[..index].iter().any(|earlier| earlier.event_type == handler.event_type) {
            let message = format!(
                "the second handler for \"{}\" is never reached: the first one takes them all",
                handler.event_type
            );
            found.push((&["inbox.handler"], message));
        }
    }
}

fn nats_warnings(config: &Config, found: &mut Vec<Finding>) {
    let nats = &config.nats;
    if nats.user.is_empty() != nats.password_file.is_none() {
        let message = "nats.user and nats.password_file belong together, one of them is empty";
        found.push((&["nats.user", "nats.password_file"], message.into()));
    }
    let ways = [&nats.password_file, &nats.token_file, &nats.nkey_seed_file, &nats.credentials_file];
    if ways.into_iter().flatten().count() > 1 {
        let keys = &["nats.credentials_file", "nats.nkey_seed_file", "nats.token_file", "nats.password_file"];
        let message = "more than one way to log in is set: password_file, token_file, nkey_seed_file, credentials_file";
        found.push((keys, message.into()));
    }
    let has_secret = nats.password_file.is_some() || nats.token_file.is_some();
    let is_open = |url: &&String| !nats.tls.first && check::is_plain_and_far(url);
    if has_secret && let Some(url) = nats.urls.iter().find(is_open) {
        let message =
            format!("{url}: whoever is between here and that server can read the password; write tls:// for nats://");
        found.push((&["nats.urls", "nats.password_file", "nats.token_file"], message));
    }
    if nats.tls.cert_file.is_some() != nats.tls.key_file.is_some() {
        let message = "nats.tls.cert_file and nats.tls.key_file belong together, one of them is empty";
        found.push((&["nats.tls.cert_file", "nats.tls.key_file"], message.into()));
    }
    if nats.ping_interval > Duration::from_secs(30) {
        let interval = duration_text(nats.ping_interval);
        let message = format!("nats.ping_interval = {interval}: a frozen server is noticed after two of them");
        found.push((&["nats.ping_interval"], message));
    }
}

fn http_warnings(config: &Config, found: &mut Vec<Finding>) {
    let http = &config.http;
    let is_loopback = check::address(&http.listen).ok().flatten().is_some_and(|address| address.ip().is_loopback());
    if http.produce_without_token && !http.listen.is_empty() && !is_loopback {
        let message = format!(
            "http.produce_without_token has no effect, because http.listen ({}) is not a loopback address; give each \
             producer a token",
            http.listen
        );
        found.push((&["http.produce_without_token", "http.listen"], message));
    }
}

/// Published rows are what can be sent again when a server lost what it had acknowledged.
const SHORTEST_PUBLISHED: Duration = Duration::from_secs(600);
/// A horizon below a day is over before somebody looks at a dead letter.
const SHORTEST_PROCESSED: Duration = Duration::from_secs(86_400);

fn retention_warnings(config: &Config, found: &mut Vec<Finding>) {
    let retention = &config.retention;
    if !retention.published.is_zero() && retention.published < SHORTEST_PUBLISHED {
        let message = format!(
            "retention.published = {}: keep published rows at least 10m, so that they can be sent \
             again when a server lost them",
            duration_text(retention.published)
        );
        found.push((&["retention.published"], message));
    }
    if config.inbox.enabled && !retention.processed.is_zero() && retention.processed < SHORTEST_PROCESSED {
        let message = format!(
            "retention.processed = {}: an event that comes again later under another sequence is applied twice",
            duration_text(retention.processed)
        );
        found.push((&["retention.processed"], message));
    }
}

/// Two entries of a list that some subject matches both.
fn overlapping(subjects: &[String]) -> Option<(&String, &String)> {
    subjects.iter().enumerate().find_map(|(index, one)| {
        subjects[index + 1..].iter().find(|other| overlap(one, other)).map(|other| (one, other))
    })
}
