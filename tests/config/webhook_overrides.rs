//! `run --webhook` and the `OUTBOXD_WEBHOOK_*` variables.

use outboxd::config::{self, LoadOptions, LoadedConfig, Problems};

use super::webhooks::webhook;

const URL: &str = "https://flag.example/events";

fn options(url: Option<&str>, text: &str, variables: &[(&str, &str)]) -> LoadOptions {
    LoadOptions {
        text: Some(text.into()),
        webhook: url.map(Into::into),
        environment: variables.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect(),
        ..LoadOptions::default()
    }
}

fn load(url: Option<&str>, text: &str, variables: &[(&str, &str)]) -> Result<LoadedConfig, Problems> {
    config::load(&options(url, text, variables))
}

/// Returns the name and the concurrency of each webhook.
fn concurrencies(loaded: &LoadedConfig) -> Vec<(&str, usize)> {
    loaded.config.webhooks.iter().map(|webhook| (webhook.name.as_str(), webhook.concurrency)).collect()
}

#[test]
fn flag_needs_neither_a_file_nor_a_broker() {
    let database = Some("shop.db".into());
    let webhook_secret_file = Some("shop.secret".into());
    let options = LoadOptions { text: None, database, webhook_secret_file, ..options(Some(URL), "", &[]) };
    let loaded = config::load(&options).unwrap();
    assert!(loaded.is_without_file() && loaded.is_nats_implicitly_disabled && !loaded.config.nats.enabled);
    let default = loaded.config.webhook("default").unwrap();
    assert_eq!(default.url, URL);
    assert_eq!(default.secret_file, Some(std::path::absolute("shop.secret").unwrap()));
    let warning = loaded.warnings[0].to_string();
    assert!(warning.starts_with("--webhook-secret-file: webhook[default].secret_file: cannot read "), "{warning}");
}

#[test]
fn flag_keeps_nats_only_if_it_is_enabled_or_an_inbox_needs_it() {
    let inbox = "[inbox]\nenabled = true\nhandler = [{ event_type = '*', apply = 'store' }]";
    // The file, and then whether NATS is enabled, whether the flag disabled it, and the number of warnings.
    let cases = [
        ("log.level = 'debug'\ninbox.enabled = false", (false, true, 0)),
        ("nats.enabled = false", (false, false, 0)),
        ("nats.enabled = true", (true, false, 0)),
        ("nats.urls = ['hub']", (false, true, 1)),
        ("stream.name = 'ORDERS'", (false, true, 1)),
        (inbox, (true, false, 0)),
    ];
    for (text, expected) in cases {
        let loaded = load(Some(URL), text, &[]).unwrap();
        let found = (loaded.config.nats.enabled, loaded.is_nats_implicitly_disabled, loaded.warnings.len());
        assert_eq!(found, expected, "{text}");
    }
    let loaded = load(Some(URL), "", &[("OUTBOXD_NATS_URLS", "hub")]).unwrap();
    let warning = loaded.warnings[0].to_string();
    assert!(!loaded.config.nats.enabled && warning.contains("nats.urls has no effect"), "{warning}");
}

#[test]
fn flag_adds_to_the_file_or_replaces_the_url_of_its_default_webhook() {
    let added = load(Some(URL), &webhook("billing", ""), &[]).unwrap();
    assert_eq!(concurrencies(&added), [("billing", 16), ("default", 16)]);

    let file = "[webhook]\nname = 'default'\nurl_file = 'missing'\nconcurrency = 3";
    let replaced = load(Some(URL), file, &[("OUTBOXD_WEBHOOK_URL", "https://variable.example")]).unwrap();
    assert_eq!(concurrencies(&replaced), [("default", 3)]);
    assert_eq!((replaced.config.webhooks[0].url.as_str(), &replaced.config.webhooks[0].url_file), (URL, &None));
}

#[test]
fn invalid_flag_is_one_error_that_names_the_flag() {
    for (url, reason) in [("a.example/hunter2", "must start with https://"), (" ", "the URL is empty")] {
        let error = load(Some(url), "", &[]).unwrap_err().to_string();
        assert!(error.starts_with("--webhook: ") && error.contains(reason), "{error}");
        assert!(!error.contains('\n') && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn variables_apply_to_the_default_webhook_or_else_the_first() {
    let variables = [("OUTBOXD_WEBHOOK_CONCURRENCY", "2")];
    let file = webhook("a", "") + &webhook("b", "");
    assert_eq!(concurrencies(&load(None, &file, &variables).unwrap()), [("a", 2), ("b", 16)]);
    assert_eq!(concurrencies(&load(Some(URL), &file, &variables).unwrap()), [("a", 16), ("b", 16), ("default", 2)]);
}

#[test]
fn variables_add_a_webhook_unless_they_are_blank() {
    let variables =
        [("OUTBOXD_WEBHOOK_RETRY_SCHEDULE", ""), ("OUTBOXD_WEBHOOK_MAX_RATE", "4"), ("OUTBOXD_WEBHOOK_URL", URL)];
    let config = load(None, "", &variables).unwrap().config;
    let default = config.webhook("default").unwrap();
    assert_eq!((default.url.as_str(), default.max_rate.events.count, default.retry_schedule.len()), (URL, 4, 0));
    assert!(config.nats.enabled);

    assert_eq!(load(None, "", &[("OUTBOXD_WEBHOOK_URL", " ")]).unwrap().config.webhooks, []);
    let error = load(None, "", &[("OUTBOXD_WEBHOOK_TIMEOUT", "1s")]).unwrap_err().to_string();
    assert!(
        error.starts_with("environment variable OUTBOXD_WEBHOOK_TIMEOUT: webhook \"default\" needs url"),
        "{error}"
    );
}
