//! `outboxd webhook test`.

use std::process::Stdio;

use outboxd_lab::process::Process;
use serde_json::{Value, json};

use super::client::tunnel_proxy;
use super::*;

/// Runs the command for the webhook `billing`, and returns its exit code and its report.
fn test(node: &Node) -> (Option<i32>, Value) {
    test_with(node, &[])
}

fn test_with(node: &Node, environment: &[(&str, &str)]) -> (Option<i32>, Value) {
    let mut command = node.command(&["webhook", "test", "billing", "--json"]);
    let output = command.envs(environment.iter().copied()).output().unwrap();
    let error = json!(String::from_utf8_lossy(&output.stderr));
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or(error))
}

#[test]
fn sample_is_signed_and_marked_and_bypasses_the_filters() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    node.set_webhook("billing", "event_types", vec!["order.*"]).set_webhook("billing", "filter", "0");
    node.write_config().unwrap();
    let text = run_args(&node, &["webhook", "test", "billing"]);
    assert!(text.contains("HTTP 204") && text.contains("as delivered") && !text.contains("/events"), "{text}");
    let (code, report) = test(&node);
    let [first, second] = &receiver.requests()[..] else { panic!("expected two requests") };
    assert!(is_signed(first, SECRET) && first.header("webhook-id") != second.header("webhook-id"));
    assert_eq!((first.header("ce-type"), &first.json()["data"]["test"]), ("outboxd.test", &json!(true)));
    assert_eq!((code, &report["webhook_id"]), (Some(0), &json!(second.header("webhook-id"))));
    assert_eq!(run_args(&node, &["events", "list", "--json"]).trim(), "[]");
}

#[test]
fn exit_code_and_report_follow_the_response() {
    let site = Site::new();
    let mut node = site.bare_node("shop");
    let mut receiver = site.webhook(&mut node, "billing");
    for (status, exit, result) in [(422, 1, "rejected"), (401, 1, "ambiguous"), (410, 1, "gone"), (503, 69, "outage")] {
        receiver.always(Response::status(status).header("retry-after", "7").body("not now"));
        let (code, report) = test(&node);
        assert_eq!((code, &report["result"], &report["status"]), (Some(exit), &json!(result), &json!(status)));
        assert_eq!(report["response"], format!("HTTP {status}: not now"));
        assert!(report["fix"].is_string() && report["retry_after_seconds"] == 7, "{report}");
    }
    receiver.stop();
    let (code, report) = test(&node);
    assert!(code == Some(69) && report["response"].as_str().unwrap().contains("connection refused"), "{report}");

    write_file(&node, "billing.secret", "");
    let (code, error) = test(&node);
    assert!(code == Some(78) && error.as_str().unwrap().contains("billing.secret: the file is empty"), "{error}");
    let unknown = node.cli(&["webhook", "test", "biling"]).unwrap();
    assert!(unknown.code == Some(1) && unknown.stderr.contains("use one of: billing"), "{unknown:?}");
    let from_flag = node.cli(&["webhook", "test", "default"]).unwrap();
    assert!(from_flag.stderr.contains("OUTBOXD_WEBHOOK_URL=URL outboxd webhook test default"), "{from_flag:?}");
    assert!(!node.database().exists());
}

#[test]
fn daemon_tests_the_webhook_of_its_flag_and_keeps_the_url_to_itself() {
    let site = Site::new();
    let node = site.node("shop");
    let receiver = Receiver::start().unwrap();
    node.write_config_text("database.path = 'app.db'\nhttp.listen = ''").unwrap();
    let url = receiver.url() + "?token=hunter2";
    let secret_file = write_file(&node, "secret", SECRET);
    let mut run = node.command(&["run", "--webhook", &url, "--webhook-secret-file", &secret_file]);
    let _daemon = Process::spawn(run.stderr(Stdio::null()), "outboxd run").unwrap();
    await_webhook(&node, "default", "the daemon", |webhook| webhook["state"] == "active");

    let text = run_args(&node, &["webhook", "test", "default", "--data", r#"{"n": 1}"#]);
    assert!(text.contains("HTTP 204") && text.contains(", signed") && !text.contains("hunter2"), "{text}");
    let [sample] = &receiver.requests()[..] else { panic!("expected one request") };
    assert!(is_signed(sample, SECRET) && sample.json()["data"]["n"] == 1, "{sample:?}");
    let event = NewEvent::asset("evt-1", "tank", 1, "Tank");
    site.application(&node).commit(std::slice::from_ref(&event)).unwrap();
    receiver.wait_for_requests(2, TIMEOUT).unwrap();
    let text = run_args(&node, &["webhook", "test", "default", "--event", "evt-1", "--dry-run"]);
    assert!(text.contains(&event.payload) && !text.contains("hunter2") && receiver.requests().len() == 2, "{text}");
    receiver.always(Response::status(503));
    assert_eq!(node.cli(&["webhook", "test", "default"]).unwrap().code, Some(69));
    let misspelled = node.cli(&["webhook", "test", "defualt"]).unwrap();
    assert!(misspelled.stderr.contains(r#"did you mean "default"?"#), "{misspelled:?}");
}

#[test]
fn body_expression_is_applied_to_the_given_data() {
    let site = Site::new();
    let mut node = site.bare_node("shop");
    let receiver = site.webhook(&mut node, "billing");
    node.set_webhook("billing", "body", "'Total: ' || (:data ->> 'total')").write_config().unwrap();
    let (code, error) = test(&node);
    assert!(code == Some(1) && error.as_str().unwrap().contains("--data"), "{error}");
    assert_eq!(node.cli(&["webhook", "test", "billing", "--data", "[]"]).unwrap().code, Some(2));
    run_args(&node, &["webhook", "test", "billing", "--data", r#"{"total": 7}"#]);
    assert_eq!(receiver.requests().iter().map(Request::text).collect::<Vec<_>>(), ["Total: 7"]);
}

#[test]
fn stored_event_is_previewed_without_secrets_or_sent_without_a_trace() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    let headers_file = write_file(&node, "headers", "Authorization: Bearer hunter2\n");
    node.set_webhook("billing", "url", receiver.url() + "?key=hunter2").set_webhook("billing", "method", "PUT");
    node.set_webhook("billing", "headers_file", headers_file).set_webhook("billing", "batch", 10);
    node.set_webhook("billing", "path", "json_array(:aggregate_id)").set_webhook("billing", "body", ":data -> 'name'");
    node.set_webhook("billing", "filter", ":aggregate_version = 1").set_webhook("billing", "delivered_statuses", 409);
    node.write_config().unwrap();
    let events = [NewEvent::asset("evt-1", "a/b", 1, "Tank"), NewEvent::asset("evt-2", "a/b", 2, "Tank")];
    site.application(&node).commit(&events).unwrap();
    let run = |options: &[&str]| node.cli(&[&["webhook", "test", "billing", "--event"], options].concat()).unwrap();

    let text = run(&["evt-1", "--dry-run"]).ok().unwrap();
    let start =
        format!("PUT {}/***/a%2Fb?***\nauthorization: ***\ncontent-type: application/json\n", receiver.origin());
    assert!(text.starts_with(&start) && text.contains("webhook-signature: ***\n"), "{text}");
    assert!(text.ends_with("\n\n[\"Tank\"]\n") && receiver.requests().is_empty(), "{text}");
    let preview: Value = serde_json::from_str(&run(&["evt-1", "--dry-run", "--json"]).ok().unwrap()).unwrap();

    receiver.always(Response::status(409).body("exists"));
    let text = run(&["evt-1"]).ok().unwrap();
    assert!(text.contains("HTTP 409: exists") && text.contains("as delivered"), "{text}");
    let [request] = &receiver.requests()[..] else { panic!("expected one request") };
    assert_eq!((request.method.as_str(), request.target.as_str()), ("PUT", "/events/a%2Fb?key=hunter2"));
    assert!(preview["body"] == request.text() && preview["headers"]["webhook-id"] == request.header("webhook-id"));
    assert_eq!(crate::support::count_by_status(&node, "pending"), 2);

    for (id, reason) in [("evt-2", "filter is not true for event evt-2"), ("evt-3", "there is no event \"evt-3\"")] {
        let output = run(&[id]);
        assert!(output.code == Some(1) && output.stderr.contains(reason), "{output:?}");
    }
}

#[test]
fn system_roots_come_from_the_environment_and_are_needed_only_for_https() {
    let site = Site::new();
    let secure = Receiver::start_tls(site.ca.server(&["127.0.0.1"])).unwrap();
    let plain = Receiver::start().unwrap();
    let mut node = site.bare_node("shop");
    let roots = write_file(&node, "roots.pem", &site.ca.pem());
    let test = |node: &Node| test_with(node, &[("SSL_CERT_FILE", &roots), ("SSL_CERT_DIR", "")]);
    node.add_webhook("billing", &secure.url()).write_config().unwrap();
    assert_eq!(test(&node).0, Some(0));

    write_file(&node, "roots.pem", "");
    let (code, error) = test(&node);
    assert!(code == Some(78) && error.as_str().unwrap().contains("install the ca-certificates"), "{error}");
    node.set_webhook("billing", "url", plain.url()).write_config().unwrap();
    assert_eq!(test(&node).0, Some(0));
}

#[test]
fn proxy_in_the_environment_is_used_only_if_asked() {
    let site = Site::new();
    let mut node = site.bare_node("shop");
    let receiver = site.webhook(&mut node, "billing");
    let (address, seen) = tunnel_proxy(receiver.port());
    let proxy = format!("http://me:hunter2@{address}");
    let run = |node: &Node, exempt: &str| {
        (test_with(node, &[("HTTPS_PROXY", &proxy), ("NO_PROXY", exempt)]).0, seen.lock().unwrap().len())
    };
    assert_eq!(run(&node, "other.example"), (Some(0), 0));
    node.set_webhook("billing", "proxy", "env").write_config().unwrap();
    assert_eq!(run(&node, "127.0.0.1"), (Some(0), 0));
    assert_eq!(run(&node, "other.example"), (Some(0), 1));
}
