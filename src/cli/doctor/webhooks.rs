//! Checks the webhooks: their files and URLs, and the state of their deliveries.
//!
//! Nothing connects to an endpoint, because it would take any request for an event.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use crate::config::{Config, EndpointFiles, Webhook};
use crate::http_client::{ClientOptions, HttpClient};
use crate::status::document::{Status, WebhookStatus};
use crate::status::problems::Diagnosis;
use outboxd_admin::maintenance::check::Finding;
use outboxd_store::suggest;

const NAME: &str = "webhook";

/// Checks each configured webhook, and describes those of `status` that have none of the `problems`.
pub(super) fn check(config: &Config, status: Option<&Status>, problems: &[Diagnosis]) -> Vec<Finding> {
    let is_well = |webhook: &&WebhookStatus| problems.iter().all(|found| found.webhook.as_ref() != Some(&webhook.name));
    let well = status.into_iter().flat_map(|status| &status.webhooks).filter(is_well);
    config.webhooks.iter().filter_map(check_client).chain(well.map(describe)).collect()
}

/// Builds the webhook's client as the daemon does, and reports what is wrong with it.
fn check_client(webhook: &Webhook) -> Option<Finding> {
    let Webhook { name, url_file, .. } = webhook;
    let files = EndpointFiles::from(webhook);
    // The configuration check warns about such a file, and the daemon may well be able to read it.
    if files.secrets().chain(files.certificates()).any(is_out_of_reach) {
        return None;
    }
    match HttpClient::new(ClientOptions::from(webhook)) {
        Err(error) => {
            let fix = format!(
                "correct the webhook's configuration, then run `{}`; the daemon does not start while this error \
                 remains",
                suggest!(WebhookTest, name)
            );
            Some(Finding::fail(NAME, format!("{name}: {error}"), fix))
        }
        // The configuration has its own warning for a URL that it contains.
        Ok(client) if client.is_plaintext_remote() => url_file.as_ref().map(|file| {
            let detail = format!("{name}: events are sent to {} unencrypted", client.origin());
            Finding::warn(NAME, detail, format!("use an https URL in {}", file.display()))
        }),
        Ok(_) => None,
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

/// Describes the state, backlog and last response.
fn describe(webhook: &WebhookStatus) -> Finding {
    let WebhookStatus { name, url, state, backlog, last_response, .. } = webhook;
    let url = if url.is_empty() { String::new() } else { format!(" ({url})") };
    let mut detail = format!("{name}{url}: {state}, {} pending, {} failed", backlog.pending, backlog.failed);
    if let Some(at) = &webhook.last_response_at {
        detail.push_str(&format!("; last response at {at}: {last_response}"));
    }
    Finding::ok(NAME, detail)
}
