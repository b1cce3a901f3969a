//! `[[webhook]]` tables: their keys, their validation, their secrets and their reload.

use std::time::Duration;

use outboxd::config::keys::ReloadClass;
use outboxd::config::tables::MAX_WEBHOOKS;
use outboxd::config::{self, LoadOptions, ReloadPlan};
use outboxd_event::rate_limiter::RequestRate;
use outboxd_event::wire::body::BodyFormat;
use outboxd_relay::webhook::batch::BatchFormat;
use outboxd_relay::webhook::route::Method;
use outboxd_relay::webhook::settings::{MethodStatuses, WebhookSettings};

use super::{PATH, assert_one, parse, problems, warnings};

/// Returns a valid table of three lines, followed by `extra`.
pub(super) fn webhook(name: &str, extra: &str) -> String {
    format!("[[webhook]]\nname = '{name}'\nurl = 'https://{name}.example/events'\n{extra}\n")
}

fn with_url(url: &str) -> String {
    format!("[webhook]\nname = 'a'\nurl = '{url}'\n")
}

fn changes(plan: &ReloadPlan) -> Vec<String> {
    plan.changed.iter().map(ToString::to_string).collect()
}

fn diff(old: &str, new: &str) -> ReloadPlan {
    config::diff(&parse(old).unwrap().config, &parse(new).unwrap().config)
}

const ALL_KEYS: &str = r#"
[nats]
enabled = false

[[webhook]]
name = "billing"
url = "HTTPS://Bob:Hunter2@Billing.Example:8443/Hunter2?key=Hunter2"
secret_file = "billing.secret"
headers_file = "/etc/billing.headers"
event_types = ["order.*", "*.refunded"]
filter = "json_extract(:data, '$.total') > 100"
body = "json_object('text', 'Order ' || :aggregate_id || ' paid')"
format = "cloudevents"
method = "put"
path = "json_array(:tenant)"
batch = 100
batch_format = "ndjson"
delivered_statuses = { DELETE = [404, 410] }
trailing_slash = true
batch_body = "json_quote(:batch)"
rejected_statuses = [409]
concurrency = 256
timeout = "2s"
retry_schedule = ["0s", "1m"]
on_failed = "skip"
ca_file = "ca.pem"
cert_file = "cert.pem"
key_file = "key.pem"
proxy = "http://Eve:Hunter2@proxy.example:3128"

[webhook.max_rate]
events = 5
bytes = "1KiB"

[[webhook]]
name = "chat"
url_file = "chat.url"
"#;

#[test]
fn each_table_has_its_own_values() {
    let loaded = parse(ALL_KEYS).unwrap();
    assert_eq!(loaded.warnings, []);
    assert!(!loaded.config.has_stream());
    let [billing, chat] = &loaded.config.webhooks[..] else { panic!("expected two webhooks") };
    let expected = WebhookSettings {
        name: "billing".into(),
        url_digest: None,
        former_names: Vec::new(),
        event_types: vec!["order.*".into(), "*.refunded".into()],
        filter: Some("json_extract(:data, '$.total') > 100".into()),
        body: Some("json_object('text', 'Order ' || :aggregate_id || ' paid')".into()),
        format: BodyFormat::CloudEvents,
        method: "put".into(),
        path: Some("json_array(:tenant)".into()),
        batch: Some(100),
        batch_format: BatchFormat::Ndjson,
        trailing_slash: true,
        batch_body: Some("json_quote(:batch)".into()),
        delivered_statuses: MethodStatuses::ByMethod([(Method::Delete, vec![404, 410])].into()),
        rejected_statuses: vec![409],
        concurrency: 256,
        timeout: billing.timeout,
        retry_schedule: vec![Duration::ZERO, Duration::from_secs(60)],
        block_on_failure: false,
        max_rate: RequestRate { bytes_per_second: 1_024, ..RequestRate::per_second(5) },
    };
    assert_eq!(billing.settings(), expected);
    assert_eq!(billing.url, "https://Bob:Hunter2@billing.example:8443/Hunter2?key=Hunter2");
    assert_eq!(billing.proxy, "http://Eve:Hunter2@proxy.example:3128");
    assert_eq!(billing.secret_file, Some("/srv/app/billing.secret".into()));
    assert_eq!(chat.url_file, Some("/srv/app/chat.url".into()));

    let retry_schedule = [5, 60, 300, 1_800, 7_200, 18_000, 36_000].map(Duration::from_secs).to_vec();
    assert_eq!(chat.settings(), WebhookSettings { concurrency: 16, retry_schedule, ..WebhookSettings::new("chat") });
    assert_eq!(chat.timeout, Duration::from_secs(15));
}

#[test]
fn plain_404_is_doubted_unless_every_request_is_a_delete() {
    assert_one(&warnings(&webhook("a", "delivered_statuses = [404]")), "4:", &["{ DELETE = [404] }"]);
    for keys in [
        "delivered_statuses = [404]\nmethod = 'delete'",
        "delivered_statuses = { DELETE = [404] }\nrejected_statuses = [404]",
    ] {
        assert_eq!(parse(&webhook("a", keys)).unwrap().warnings, [], "{keys}");
    }
}

#[test]
fn rate_has_a_period() {
    for (rate, seconds) in [("'30/min'", 2), ("'4/h'", 900), ("1", 1), ("'0/h'", 0)] {
        let config = parse(&webhook("a", &format!("max_rate = {rate}"))).unwrap().config;
        assert_eq!(config.webhooks[0].settings().max_rate.interval, Duration::from_secs(seconds), "{rate}");
    }
}

#[test]
fn other_spellings_give_the_same_configuration() {
    let cases = [
        ("max_rate = 10", "max_rate.events = 10"),
        ("max_rate = { events = 10 }", "[webhook.max_rate]\nevents = 10"),
        ("max_rate = '10/s'", "max_rate = 10"),
        ("max_rate = '30 / Minute'", "max_rate.events = '30/min'"),
        ("delivered_statuses.delete = 404", "delivered_statuses = { DELETE = [404] }"),
        ("retry_schedule = '5s, 1 min'", "retry_schedule = ['5s', '1m']"),
        ("retry_schedule = ''", "retry_schedule = []"),
        ("event_types = ['a.*, b']", "event_types = ['a.*', 'b']"),
        ("event_types = 'a.*'", "event_types = ['a.*']"),
        ("filter = ' '", ""),
        ("delivered_statuses = '404, 410'", "delivered_statuses = [404, 410]"),
        ("rejected_statuses = 409", "rejected_statuses = ['409']"),
        ("proxy = ' ENV'", "proxy = 'env'"),
    ];
    for (spelling, canonical) in cases {
        assert_eq!(changes(&diff(&webhook("a", spelling), &webhook("a", canonical))), [""; 0], "{spelling}");
    }
    let single = webhook("a", "").replace("[[webhook]]", "[webhook]");
    assert_eq!(parse(&single).unwrap().config, parse(&webhook("a", "")).unwrap().config);
    assert_eq!(parse("relay.max_rate = 7").unwrap().config.relay.max_rate.events, 7);
}

#[test]
fn invalid_value_is_reported_at_its_own_table() {
    let too_long = format!("retry_schedule = [{}]", "'1s',".repeat(101));
    let cases = [
        ("concurrency = 0", "webhook.concurrency must be an integer from 1 to 256, not 0"),
        ("concurrency = 257", "not 257"),
        ("timeout = '0s'", "webhook.timeout must be a duration greater than zero"),
        ("retry_schedule = ['5s', 'soon']", "\"soon\" is not a duration"),
        ("retry_schedule = [5]", "such as [\"5s\", \"1m\"], not 5"),
        (&too_long, "at most 100 durations"),
        ("event_types = []", "not an empty list"),
        ("event_types = ['order.>']", "use '*'"),
        ("event_types = ['order.#']", "use '*'"),
        ("event_types = 'a, order.%'", "use '*'"),
        ("filter = 'total >'", "webhook.filter must be a string (an SQL expression"),
        ("filter = ':evnt_type = 1'", ":evnt_type"),
        ("body = '(SELECT name FROM users)'", "users"),
        ("method = 'GET'", "must be POST, PUT, PATCH or DELETE"),
        ("method = 'iif(:evnt_type, 1, 2)'", ":evnt_type"),
        ("path = '/docs/{id}'", "such as json_array('documents', :aggregate_id)"),
        ("path = 'json_array(id)'", "no such column: id"),
        ("batch = 1001", "webhook.batch must be an integer from 0 to 1000"),
        ("batch_format = 'jsonl'", "one of \"array\", \"ndjson\""),
        ("delivered_statuses = [404, 600]", "such as { DELETE = [404] }, not 600"),
        ("delivered_statuses = { GET = [404] }", "must be POST, PUT, PATCH or DELETE, not \"GET\""),
        ("max_rate = '30/day'", "with /s, /min or /h"),
        ("batch_body = \"'{}'\"", "it must use :batch"),
        ("batch_body = ':batch || :data'", "a batch has only the parameters :batch, :source and :tenant"),
        ("delivered_statuses = [503]", "503 asks to try again later"),
        ("rejected_statuses = [200]", "from 300 to 599"),
        ("max_rate = 0.5", "webhook.max_rate.events must be an integer"),
        ("max_rate.event = 1", "did you mean \"events\"?"),
        ("proxy = 'socks5://proxy.example'", "must start with https:// or http://"),
        ("concurency = 2", "did you mean \"concurrency\"?"),
        ("secret = 'x'", "put the value in a file and set secret_file to its path"),
        ("cert_file = 'c'", "webhook \"b\": cert_file and key_file must be set together"),
        ("key_file = 'k'", "must be set together"),
    ];
    for (line, fragment) in cases {
        assert_one(&problems(&(webhook("a", "") + &webhook("b", line))), "8:", &[fragment]);
    }
}

#[test]
fn problems_of_all_tables_are_reported_at_once() {
    let text = "[[webhook]]\nurl = 'ftp://a'\n[[webhook]]\nname = 'b'\n[[webhook]]\nname = 'b'\nurl = 'https://b'\n\
                url_file = 'u'\n[[webhook]]\nurl_file = 'u'\n";
    let starts = [
        "1:1: this [[webhook]] is missing name",
        "2:7: webhook.url must be ",
        "3:1: webhook \"b\" needs url",
        "6:8: two webhooks are named \"b\"",
        "7:7: webhook \"b\" has both url and url_file",
        "9:1: this [[webhook]] is missing name",
    ];
    let found = problems(text);
    assert_eq!(found.len(), starts.len(), "{found:#?}");
    for (found, start) in found.iter().zip(starts) {
        assert!(found.starts_with(start), "{found}\n{start}");
    }
}

#[test]
fn status_cannot_both_deliver_and_reject() {
    let text = webhook("a", "delivered_statuses = [404, 409]\nrejected_statuses = [409]");
    assert_one(&problems(&text), "4:", &["has 409 in delivered_statuses and in rejected_statuses"]);
}

#[test]
fn settings_without_an_effect_draw_a_warning() {
    assert_one(&warnings(&with_url("https://a.example/{tenant}/events")), "3:", &["json_array(:tenant)"]);
    assert_one(&warnings(&webhook("a", "batch_format = 'ndjson'")), "4:", &["set batch"]);
}

#[test]
fn expression_with_the_wrong_kind_of_result_draws_a_warning() {
    for path in [":aggregate_id", "'docs/' || :aggregate_id", ":data"] {
        assert_one(&warnings(&webhook("a", &format!("path = {path:?}"))), "4:", &["must be a JSON array"]);
    }
    for body in ["'hello'", "'order ' || :aggregate_id"] {
        assert_one(&warnings(&webhook("a", &format!("body = {body:?}\nbatch = 5"))), "4:", &["must be JSON"]);
    }
    for valid in [
        "path = \"json_array(:tenant, :data ->> 'id')\"",
        "path = \":data -> 'segments'\"",
        "body = \"'order ' || :aggregate_id\"",
        "body = \"json_object('id', :aggregate_id) -- one item\"\nbatch = 5",
        "body = ':data'\nbatch = 5",
    ] {
        assert_eq!(warnings(&webhook("a", valid)), Vec::<String>::new(), "{valid}");
    }
}

#[test]
fn misspelled_table_gets_a_suggestion() {
    assert_one(&problems("[[webhooks]]\nname = 'a'\n"), "1:3: ", &["unknown table", "did you mean \"webhook\"?"]);
    assert_one(&problems("'webhook.name' = 'a'\n"), "1:1: ", &["unknown key"]);
    assert_one(&problems("'webhook.max_rate' = 1\n"), "1:1: ", &["unknown key"]);
}

#[test]
fn entry_with_a_comma_and_a_capital_letter_is_both_a_type_and_a_list() {
    let loaded = parse(&webhook("a", "event_types = ['Shop.Placed, Shop']")).unwrap();
    assert_eq!(loaded.config.webhooks[0].settings().event_types, ["Shop.Placed, Shop", "Shop.Placed", "Shop"]);
}

#[test]
fn names_are_safe_in_commands_and_labels() {
    let named = |name: &str| format!("[webhook]\nname = '{name}'\nurl = 'https://a.example'\n");
    for name in ["a", "Billing_v2.eu-1", "7", &"x".repeat(64)] {
        assert_eq!(parse(&named(name)).unwrap().config.webhooks[0].name, name);
    }
    for name in ["", "a b", "-a", "..", "a/b", "a\"b", "a]", "größe", &"x".repeat(65)] {
        assert_one(&problems(&named(name)), "2:8: webhook.name must be ", &[]);
    }
}

#[test]
fn number_of_webhooks_is_limited() {
    let tables = |count: usize| (0..count).map(|n| webhook(&format!("w{n}"), "")).collect::<String>();
    assert_eq!(parse(&tables(MAX_WEBHOOKS)).unwrap().config.webhooks.len(), MAX_WEBHOOKS);
    let line = format!("{}:1: ", MAX_WEBHOOKS * 4 + 1);
    assert_one(&problems(&tables(MAX_WEBHOOKS + 50)), &line, &["more than 256 [[webhook]] tables"]);
}

#[test]
fn link_local_urls_are_errors_and_remote_plain_http_is_a_warning() {
    for url in ["http://169.254.7.1/a", "https://[fe80::1]/a"] {
        assert_one(&problems(&with_url(url)), "3:7: ", &["link-local"]);
    }
    for url in ["https://10.0.0.7/a", "http://localhost:3000/a", "http://[::1]/a"] {
        assert_eq!(warnings(&with_url(url)), [""; 0], "{url}");
    }
    assert_one(&warnings(&with_url("http://shop:3000/a")), "3:7: ", &["http://shop:3000 is plain HTTP", "unencrypted"]);
    assert_one(&warnings(&(with_url("http://localhost") + "ca_file = 'ca'")), "3:7: ", &["files are not used"]);
}

#[test]
fn events_need_a_destination_and_an_inbox_needs_nats() {
    let hook = webhook("a", "");
    assert_one(&problems("nats.enabled = false"), "1:16: ", &["no destination", "[[webhook]]"]);
    assert_one(&problems(&format!("relay.enabled = false\n{hook}")), "1:17: ", &["webhooks would receive nothing"]);
    let inbox =
        "[[inbox]]\n[[inbox]]\nenabled = true\ndurable = 'b'\nhandler = [{ event_type = '*', apply = 'store' }]";
    assert_one(&problems(&format!("nats.enabled = false\n{inbox}\n{hook}")), "4:11: ", &["needs NATS"]);
}

#[test]
fn relations_of_nats_are_checked_only_with_nats() {
    let text = "relay.lease = '2s'\nrelay.subject = 'x.{event}'\nstream.replicas = 2\nnats.user = 'bob'\n\
                retention.published = '1s'\n"
        .to_owned()
        + &webhook("a", "");
    assert_eq!(problems(&text).len(), 2);
    assert_eq!(warnings(&format!("nats.enabled = false\n{text}")), [""; 0]);
}

#[test]
fn relay_key_without_a_stream_points_to_the_webhook_key() {
    let text = format!("relay.format = 'cloudevents'\n{}", webhook("a", ""));
    assert_eq!(warnings(&text), [""; 0]);
    let found = warnings(&format!("nats.enabled = false\n{text}"));
    assert_one(&found, "2:16: relay.format applies only to the stream", &["set format in [[webhook]]"]);
}

#[test]
fn listing_masks_urls_and_parses_again() {
    let handler = "[[inbox.handler]]\nevent_type = '*'\napply = 'http'\nsecret_file = 's'\n\
                   url = 'https://app.example/Hunter2'\nproxy = 'http://Hunter2@proxy.example'\n";
    let loaded = parse(&format!("{ALL_KEYS}{handler}")).unwrap();
    let text = loaded.to_toml();
    let values = loaded.effective_values();
    assert!(!format!("{text}{values:?}").to_lowercase().contains("hunter2"), "{text}");
    let url = values.iter().find(|value| value.key == "webhook[billing].url").unwrap();
    assert_eq!(url.value, "\"https://***@billing.example:8443/***\"");
    assert_eq!(url.origin, format!("{PATH}:7:7"));
    let masked: Vec<String> = diff(&format!("{ALL_KEYS}{handler}"), &text).changed.into_iter().map(|c| c.key).collect();
    assert_eq!(masked, ["webhook[billing].url", "webhook[billing].proxy", "inbox.handler"]);
}

#[test]
fn errors_never_quote_a_secret() {
    let lines = [
        "url = 'ftp://a.example/hunter2'",
        "url = 'a.example/hunter2'",
        "url = 'https://a.example/hunter2 x'",
        "url = 'https://bob:hunter2'",
        "url = https://a.example/hunter2",
        "url = a.example/hunter2",
        "url = ['https://a.example/hunter2']",
        "url = 'https://a.example/hunter2",
        "https://a.example/hunter2",
        "timeout = 'https://a.example/hunter2'",
        "format = 'https://a.example/hunter2'",
        "url_file = 'https://a.example/hunter2'",
        "proxy = 'bob:hunter2@proxy.example'",
        "secret_file = 'whsec_hunter2r8GKYqrTwjUPD8ILPZIo2LaLaSw'",
        "secret = whsec_hunter2",
        "headers_file = 'Authorization: Bearer hunter2'",
        "headers = { Authorization = 'Bearer hunter2' }",
    ];
    let tables = lines.map(|line| format!("[webhook]\nname = 'a'\n{line}\n"));
    for text in tables.iter().map(String::as_str).chain(["webhook = 'https://a.example/hunter2'"]) {
        let found = problems(text);
        assert!(!found.concat().contains("hunter2"), "{found:#?}");
    }
}

#[test]
fn reload_matches_webhooks_by_name() {
    let old = webhook("a", "") + &webhook("a.b", "") + &webhook("c", "");
    let new = webhook("d", "") + &webhook("a.b", "max_rate = 3") + &webhook("a", "");
    let plan = diff(&old, &new);
    let expected = [
        "webhook[a.b].max_rate.events: 0 -> 3",
        "webhook[c]: (configured) -> (absent)",
        "webhook[d]: (absent) -> (configured)",
    ];
    assert_eq!(changes(&plan), expected);
    assert_eq!(plan.rejection_reason(), None);
    assert_eq!(["a", "a.b", "c", "d"].map(|name| plan.affects_webhook(name)), [false, true, true, true]);

    let one = webhook("a", "") + &webhook("b", "");
    let other = webhook("b", "") + &webhook("a", "");
    assert!(diff(&one, &other).is_empty());
    assert_eq!(parse(&one).unwrap().digest, parse(&other).unwrap().digest);
    let refusal = diff(&one, &format!("nats.enabled = false\n{one}")).rejection_reason().unwrap();
    assert!(refusal.contains("a restart is required to change nats.enabled"), "{refusal}");
}

#[test]
fn reload_detects_changed_secrets_without_showing_them() {
    let text = |secret: &str| with_url(&format!("https://a.example/{secret}")) + &format!("body = \"'{secret}'\"");
    let expected = [
        "webhook[a].url: \"https://a.example/***\" -> \"https://a.example/***\"",
        "webhook[a].body: (old content) -> (new content)",
    ];
    assert_eq!(changes(&diff(&text("hunter2"), &text("hunter3"))), expected);
}

#[test]
fn files_of_a_webhook_are_part_of_a_reload() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let options = LoadOptions { path: Some(dir.path().join("config.toml")), ..LoadOptions::default() };
    // The missing token is ignored, because NATS is disabled.
    let nats = "nats = { enabled = false, token_file = 'missing' }\n";
    write("config.toml", &format!("{nats}{}{}", webhook("a", ""), webhook("b", "headers_file = 'headers'")));
    write("headers", "Authorization: one");
    let running = config::load(&options).unwrap();
    assert_eq!(running.warnings, []);

    write("headers", "Authorization: two");
    let plan = config::plan(&running, &config::load(&options).unwrap());
    assert_eq!(changes(&plan), ["webhook[b].headers_file: (old content) -> (new content)"]);
    assert_eq!(plan.changed[0].class, ReloadClass::Hot);

    std::fs::remove_file(dir.path().join("headers")).unwrap();
    let next = config::load(&options).unwrap();
    assert!(
        next.warnings[0].to_string().contains(":9:16: webhook[b].headers_file: cannot read "),
        "{:?}",
        next.warnings
    );
    assert!(config::plan(&running, &next).rejection_reason().unwrap().contains("webhook[b].headers_file"));
}

#[test]
fn schema_accepts_one_table_or_a_list_and_a_plain_rate() {
    let webhook = &config::schema()["properties"]["webhook"];
    assert_eq!(webhook["type"], serde_json::json!(["object", "array"]));
    assert_eq!(webhook["maxItems"], MAX_WEBHOOKS);
    for table in [webhook, &webhook["items"]] {
        assert_eq!(table["required"], serde_json::json!(["name"]));
        assert_eq!(table["properties"]["max_rate"]["type"], serde_json::json!(["object", "integer", "string"]));
    }
}
