//! Status, metrics, logs and the HTTP API of a daemon with tenants.

use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::http::HttpClient;
use outboxd_lab::node::Node;
use outboxd_lab::tenants::{FLAT, Tenants};
use serde_json::{Value, json};

use crate::support::{World, await_status, create_tenants, eventually, http_get, s};

/// A name that needs escaping in a query.
const ODD: &str = "b&c d";
const ODD_QUERY: &str = "tenant=b%26c+d";

/// Starts a daemon with the tenants `a` and [`ODD`], a damaged file and an empty one.
fn start(world: &World) -> (Node, Tenants) {
    let mut node = world.node("saas");
    node.set("http.listen", "127.0.0.1:0").set("log.level", "info").set("log.format", "json");
    let tenants = create_tenants(&mut node, FLAT, &["a", ODD]);
    std::fs::write(tenants.path("damaged"), "not a database ".repeat(500)).expect("write");
    std::fs::write(tenants.path("empty"), "").expect("write");
    node.start().expect("start");
    await_status(&node, "every file is read", s(30), |status| {
        status["tenants"]["total"] == 4 && status["tenants"]["unread"] == 0
    });
    (node, tenants)
}

fn get(http: &mut HttpClient, path: &str) -> (u16, Value) {
    let response = http.send("GET", path, &[], b"").expect("GET");
    (response.status, serde_json::from_str(&response.body).expect("JSON"))
}

fn envelope(id: &str, version: i64) -> String {
    NewEvent::asset(id, "pump", version, "Pump").payload
}

#[test]
fn totals_and_the_failed_tenant_are_reported_while_the_daemon_stays_ready() {
    let world = World::new();
    let (node, tenants) = start(&world);
    for (name, id) in [("a", "evt-1"), (ODD, "evt-2")] {
        let mut application = tenants.application(name, &world.expected).expect("open");
        application.commit(&[NewEvent::asset(id, "pump", 1, "Pump")]).expect("commit");
    }
    let status = await_status(&node, "both are published and closed", s(30), |status| {
        status["outbox"]["published"] == 2 && status["tenants"]["idle"] == 2
    });
    let summary = &status["tenants"];
    assert_eq!([&summary["failed"], &summary["uninitialized"]], [1, 1], "{summary}");
    assert_eq!([&summary["worst"][0]["name"], &summary["worst"][0]["state"]], ["damaged", "failed"], "{summary}");
    assert_eq!(status["troubles"][0]["text"], "1 tenant is not served");
    assert!(status["doing"].to_string().contains("4 tenants, 1 not served (damaged)"), "{status}");

    let address = node.http_address().expect("an address");
    assert_eq!([http_get(&address, "/livez").0, http_get(&address, "/readyz").0], [200, 200]);
    let (_, metrics) = http_get(&address, "/metrics");
    for line in [
        "outboxd_tenants{state=\"failed\"} 1.0",
        "outboxd_events{state=\"published\"} 2.0",
        "outboxd_published_total 2",
    ] {
        assert!(metrics.lines().any(|found| found == line), "{line} in {metrics}");
    }
    assert!(!metrics.contains("damaged") && !metrics.contains("outboxd_tenant_opens_total 0"), "{metrics}");
}

#[test]
fn log_names_the_tenant_and_is_silent_about_opening_files() {
    let world = World::with_server_config("max_payload: 64KB");
    let (node, tenants) = start(&world);
    let large = NewEvent::asset("evt-large", "tank", 1, &"x".repeat(100_000));
    tenants.application("a", &world.expected).expect("open").commit(&[large]).expect("commit");
    let status = await_status(&node, "the event fails", s(30), |status| status["outbox"]["failed"] == 1);
    let reason = status["tenants"]["worst"][1]["reason"].to_string();
    assert!(reason.contains("outboxd events list --tenant a --status failed"), "{status}");
    let about_a = eventually("the failure is logged", s(30), || {
        let log = node.log();
        let lines: Vec<String> = log.lines().filter(|line| line.contains(r#""tenant":"a""#)).map(Into::into).collect();
        if lines.is_empty() { Err(log) } else { Ok(lines) }
    });
    assert!(matches!(&about_a[..], [only] if only.contains("event failed")), "{about_a:#?}");
    assert!(!node.log().contains("leader"), "{}", node.log());
}

#[test]
fn routes_work_on_the_selected_tenant() {
    let world = World::new();
    let (node, tenants) = start(&world);
    let mut http = node.http_with_key().expect("connect");
    let mut post = |path: &str, media: &str, body: &str| http.post(path, media, body).expect("POST");
    let paused = post(&format!("/v1/operate?{ODD_QUERY}"), "application/json", r#"{"verb": "pause"}"#);
    assert!(paused.body.contains(r#""obeyed":true"#), "{}", paused.body);
    assert_eq!(post("/v1/events?tenant=a", "application/json", &envelope("evt-a", 1)).status, 201);
    let lines = [envelope("evt-b1", 1), envelope("evt-b2", 2)].join("\n");
    let streamed = post(&format!("/v1/events?{ODD_QUERY}"), "application/x-ndjson", &lines);
    assert_eq!(streamed.body.matches("created").count(), 2, "{}", streamed.body);
    await_status(&node, "only the paused tenant's events wait", s(30), |status| {
        status["outbox"]["published"] == 1 && status["outbox"]["pending"] == 2
    });

    let (_, events) = get(&mut http, &format!("/v1/events?limit=1&{ODD_QUERY}&status=pending"));
    assert_eq!(events["events"].as_array().map(|rows| (rows.len(), &rows[0]["event_id"])), Some((1, &json!("evt-b1"))));
    assert_eq!(get(&mut http, "/v1/events/evt-a?tenant=a").1["event"]["subject"], "events.a.asset.pump.created");
    assert_eq!(get(&mut http, "/v1/events/evt-b1?tenant=a").0, 404);
    let (_, status) = get(&mut http, &format!("/v1/status?{ODD_QUERY}"));
    assert_eq!([&status["state"], &status["tenant"]["name"]], ["paused", ODD]);
    let (_, list) = get(&mut http, "/v1/tenants?limit=2");
    assert_eq!([&list["tenants"][0]["name"], &list["tenants"][1]["name"]], ["damaged", ODD]);
    assert_eq!((&list["matched"], &get(&mut http, "/v1/tenants?search=EMP").1["matched"]), (&json!(4), &json!(1)));

    http.post(&format!("/v1/operate?{ODD_QUERY}"), "application/json", r#"{"verb": "resume"}"#).expect("resume");
    await_status(&node, "all is published", s(30), |status| status["outbox"]["published"] == 3);
    assert_eq!(application::count_by_status(&tenants.path(ODD), "published").expect("count"), 2);
}

#[test]
fn request_without_a_usable_tenant_is_refused() {
    let world = World::new();
    let (node, tenants) = start(&world);
    // The template is a valid database at `../app.db`, as seen from the tenants' directory.
    for (query, expected, hint) in [
        ("", 400, "add ?tenant=NAME"),
        ("?tenant=a&tenant=a", 400, "duplicate"),
        ("?tenant=", 404, "there is no tenant"),
        ("?tenant=new", 404, "there is no tenant"),
        ("?tenant=..%2Fapp", 404, "there is no tenant"),
        ("?tenant=damaged", 503, "tenant damaged is unavailable"),
        ("?tenant=empty", 503, "tenant empty is unavailable"),
    ] {
        let mut http = node.http_with_key().expect("connect");
        let response = http.post(&format!("/v1/events{query}"), "application/json", &envelope("evt-1", 1));
        let response = response.expect("POST");
        assert!(response.status == expected && response.body.contains(hint), "{query}: {}", response.body);
    }
    assert!(!tenants.path("new").exists());
    assert_eq!(std::fs::read(tenants.path("empty")).expect("read"), b"");
    assert_eq!(application::count_by_status(tenants.template(), "pending").expect("count"), 0);
}

#[test]
fn daemon_with_one_database_has_no_tenants() {
    let world = World::new();
    let mut node = world.node("shop");
    node.set("http.listen", "127.0.0.1:0").start().expect("start");
    let mut http = node.http_with_key().expect("connect");
    for path in ["/v1/tenants", "/v1/status?tenant=a", "/v1/events?tenant=a"] {
        let (status, problem) = get(&mut http, path);
        assert!(status == 404 && problem["detail"].to_string().contains("single database"), "{path}: {problem}");
    }
    assert_eq!(get(&mut http, "/v1/status").1.get("tenants"), None);
}
