//! Checks the webhooks: their files and URLs, and the state of their deliveries.
//!
//! Nothing connects to an endpoint, because it would take any request for an event.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use crate::cli::context::Context;
use crate::cli::status;
use crate::config::Webhook;
use crate::control::problems::{ProblemLevel, ProblemTopic, StatusProblem};
use crate::control::status::{Status, WebhookStatus};
use crate::http_client::{ClientOptions, HttpClient};
use outboxd_core::maintenance::check::Finding;
use outboxd_core::maintenance::diagnostics::DatabaseDiagnostics;
use outboxd_core::suggest;

const NAME: &str = "webhook";

pub(super) fn check(
    context: &Context,
    diagnostics: Option<&DatabaseDiagnostics>,
    daemon: Option<&Status>,
) -> Vec<Finding> {
    let configured = &context.config().webhooks;
    let mut findings: Vec<Finding> = configured.iter().filter_map(check_client).collect();
    // The database checks have already reported why it cannot be read.
    let has_webhooks = diagnostics.is_some_and(|found| !found.counts.webhooks.is_empty() || !configured.is_empty());
    let stored = || status::read(context).ok().map(|(status, _)| status);
    if let Some(status) = daemon.cloned().or_else(|| has_webhooks.then(stored).flatten()) {
        findings.extend(status.webhooks.iter().map(describe));
        findings.extend(status.troubles.into_iter().filter_map(to_finding));
    }
    findings
}

/// Builds the webhook's client as the daemon does, and reports what is wrong with it.
fn check_client(webhook: &Webhook) -> Option<Finding> {
    let Webhook { name, url_file, secret_file, headers_file, ca_file, cert_file, key_file, .. } = webhook;
    let files = [url_file, secret_file, headers_file, ca_file, cert_file, key_file];
    // The configuration check warns about such a file, and the daemon may well be able to read it.
    if files.into_iter().flatten().any(|path| is_out_of_reach(path)) {
        return None;
    }
    match HttpClient::new(ClientOptions::from(webhook)) {
        Err(error) => {
            let fix = format!(
                "correct it, then run `{test}`; the daemon does not start with it",
                test = suggest!(WebhookTest, name)
            );
            Some(Finding::fail(NAME, format!("{name}: {error}"), fix))
        }
        // The configuration has its own warning for a URL that it contains.
        Ok(client) => url_file.as_ref().filter(|_| client.is_plaintext_remote()).map(|file| {
            let detail = format!("{name}: events are sent to {} unencrypted", client.origin());
            Finding::warn(NAME, detail, format!("use an https URL in {}", file.display()))
        }),
    }
}

/// Returns whether a file is denied to this user, or is a systemd credential, which exists only for the service.
fn is_out_of_reach(path: &Path) -> bool {
    let is_readable = || File::open(path).map(drop).map_err(|error| error.kind());
    match path.metadata().map_err(|error| error.kind()) {
        Ok(metadata) => metadata.is_file() && is_readable() == Err(ErrorKind::PermissionDenied),
        Err(kind) => kind == ErrorKind::PermissionDenied || path.starts_with("/run/credentials"),
    }
}

/// Describes the state, backlog and last response. What needs attention is a separate finding.
fn describe(webhook: &WebhookStatus) -> Finding {
    let WebhookStatus { name, url, state, backlog, last_response, .. } = webhook;
    let url = if url.is_empty() { String::new() } else { format!(" ({url})") };
    let mut detail = format!("{name}{url}: {state}, {} pending, {} failed", backlog.pending, backlog.failed);
    if let Some(at) = &webhook.last_response_at {
        detail.push_str(&format!("; last response at {at}: {last_response}"));
    }
    Finding::ok(NAME, detail)
}

fn to_finding(StatusProblem { about, level, text, detail, .. }: StatusProblem) -> Option<Finding> {
    let finding = if level == ProblemLevel::Fail { Finding::fail } else { Finding::warn };
    (about == ProblemTopic::Webhook).then(|| finding(NAME, text, detail))
}
