//! Tests of access control: tokens and anonymous callers on each kind of listener, host names, and idle connections.

use axum::http::Method;

use super::routes::Role;
use super::*;
use crate::http::tests::write::event;
use crate::limits;

const JSON: &str = "Content-Type: application/json\r\n";

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}\r\n{JSON}")
}

fn config_with_tokens(listen: &str, tokens: &std::path::Path) -> Http {
    Http { listen: listen.into(), tokens: Some(tokens.into()), ..Http::default() }
}

#[tokio::test]
async fn anonymous_local_caller_gets_no_data_and_cannot_write() {
    const OPEN: [&str; 6] = ["/", "/page/{file}", "/livez", "/readyz", "/metrics", "/v1/openapi.json"];
    let server = start_server("127.0.0.1:0").await;
    server.set_running();
    let paths = openapi::DOCUMENT["paths"].as_object().unwrap();
    for (path, _) in paths.iter().filter(|(_, item)| item.get("get").is_some()) {
        let concrete = path.replace("{file}", "page.js").replace(['{', '}'], "");
        let expected = if OPEN.contains(&path.as_str()) { 200 } else { 401 };
        assert_eq!(server.send(Method::GET, &concrete, "", "").await.status, expected, "{path}");
    }
    let rejected = server.send(Method::POST, "/v1/events", JSON, &event("e1", 1)).await.problem(401);
    let detail = rejected["detail"].as_str().unwrap();
    for part in [
        "add `tokens = \"tokens\"` under [http]",
        "`outboxd token NAME produce`",
        "`http.produce_without_token = true`",
    ] {
        assert!(detail.contains(part), "{detail}");
    }
    server.send(Method::PUT, "/v1/assets/a", &format!("{JSON}If-None-Match: *\r\n"), "{}").await.problem(401);
}

#[tokio::test]
async fn produce_without_token_admits_local_producers_and_nothing_else() {
    let server =
        start_server_with(Http { listen: "127.0.0.1:0".into(), produce_without_token: true, ..Http::default() }).await;
    let post =
        async |headers: &str, id, version| server.send(Method::POST, "/v1/events", headers, &event(id, version)).await;
    assert_eq!(post(JSON, "e1", 1).await.status, 201);
    assert_eq!(post(&bearer("left-over"), "e2", 2).await.status, 201, "an unknown token is ignored");
    let create = format!("{JSON}If-None-Match: *\r\n");
    let asset = "{\"name\":\"n\",\"material\":\"m\"}";
    assert_eq!(server.send(Method::PUT, "/v1/assets/a", &create, asset).await.status, 201);
    assert_eq!(server.send(Method::GET, "/v1/assets/a", "", "").await.status, 200);

    for path in ["/v1/status", "/v1/events/e1", "/v1/events/e1/payload"] {
        server.send(Method::GET, path, "", "").await.problem(401);
    }
    server.send(Method::POST, "/v1/operate", JSON, "{\"verb\":\"resume\"}").await.problem(401);
    for page in ["Origin: http://other.example\r\n", "Sec-Fetch-Site: cross-site\r\n"] {
        post(&format!("{JSON}{page}"), "e3", 3).await.problem(403);
    }
    post("Content-Type: text/plain\r\n", "e3", 3).await.problem(415);
    let foreign_host = "POST /v1/events HTTP/1.1\r\nHost: other.example\r\nConnection: close\r\n\r\n";
    assert_eq!(server.send_raw(foreign_host).await.0, 421);
    assert_eq!(server.event_count(), 3);
}

#[tokio::test]
async fn produce_without_token_does_not_apply_to_a_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let listen = format!("unix:{}", dir.path().join("http.sock").display());
    let server = start_server_with(Http {
        produce_without_token: true,
        ..config_with_tokens(&listen, &dir.path().join("tokens"))
    })
    .await;
    let rejected = server.send(Method::POST, "/v1/events", JSON, &event("e1", 1)).await.problem(401);
    assert!(
        rejected["detail"].as_str().unwrap().contains("only while http.listen is a loopback address"),
        "{rejected}"
    );
}

#[tokio::test]
async fn event_too_large_for_the_nats_server_is_rejected() {
    let server = start_server("127.0.0.1:0").await;
    server.services.process_status.update(|status| status.max_message_bytes = Some(2_000));
    let large = event("e1", 1).replace("{\"n\":1}", &format!("{{\"n\":\"{}\"}}", "x".repeat(2_000)));
    let headers = format!("{}{JSON}", server.key);
    let rejected = server.send(Method::POST, "/v1/events", &headers, &large).await.problem(422);
    assert!(rejected["detail"].as_str().unwrap().contains("accepts at most 2000"), "{rejected}");
    assert_eq!(server.send(Method::POST, "/v1/events", &headers, &event("e1", 1)).await.status, 201);
}

#[tokio::test]
async fn named_token_is_limited_to_its_role_and_audited_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens");
    let server = start_server_with(config_with_tokens("127.0.0.1:0", &file)).await;
    let token = |name, role| bearer(&issue(&file, name, role).unwrap());
    let shop = token("shop", Role::Produce);
    let grafana = token("grafana", Role::Read);
    let ann = token("ann", Role::Operate);
    assert_eq!(server.send(Method::POST, "/v1/events", &shop, &event("e1", 1)).await.status, 201);
    for other in [&grafana, &ann] {
        let rejected = server.send(Method::POST, "/v1/events", other, &event("e2", 2)).await.problem(403);
        assert!(rejected["detail"].as_str().unwrap().contains("`outboxd token NAME produce`"), "{rejected}");
    }
    let tokens = [&shop, &grafana, &ann];
    for (path, expected) in [("/v1/events", [403, 200, 200]), ("/v1/events/e1/payload", [403, 403, 200])] {
        for (token, status) in tokens.iter().zip(expected) {
            assert_eq!(server.send(Method::GET, path, token, "").await.status, status, "{path} {token}");
        }
    }
    let resume = "{\"verb\":\"resume\"}";
    server.send(Method::POST, "/v1/operate", &shop, resume).await.problem(403);
    let command = "{\"verb\":\"events_discard\",\"ids\":[\"e1\"],\"reason\":\"a test\"}";
    assert_eq!(server.send(Method::POST, "/v1/operate", &ann, command).await.status, 200);
    let audit = server.send(Method::GET, "/v1/audit", &grafana, "").await.json();
    assert_eq!(audit[0]["actor"], "ann, http", "{audit}");
}

#[tokio::test]
async fn only_health_and_static_files_are_open_on_a_public_address() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens");
    let server = start_server_with(config_with_tokens("0.0.0.0:0", &file)).await;
    let any = bearer(&issue(&file, "shop", Role::Produce).unwrap());
    server.set_running();
    for path in ["/", "/page/page.js", "/livez", "/readyz"] {
        assert_eq!(server.send(Method::GET, path, "", "").await.status, 200, "{path}");
    }
    for path in ["/metrics", "/v1/status", "/v1/history"] {
        server.send(Method::GET, path, "", "").await.problem(401);
        assert_eq!(server.send(Method::GET, path, &any, "").await.status, 200, "{path}");
    }
    server.send(Method::GET, "/v1/assets/a", "", "").await.problem(401);
    server.send(Method::GET, "/v1/assets/a", &any, "").await.problem(404);
}

#[tokio::test]
async fn unix_socket_requires_a_token_unless_the_peer_is_listed() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens");
    let socket = dir.path().join("http.sock");
    let me = rustix::process::geteuid().as_raw();
    std::fs::write(&file, format!("shop produce uid:{}\n", me + 1)).unwrap();
    let server = start_server_with(config_with_tokens(&format!("unix:{}", socket.display()), &file)).await;
    assert_eq!(server.send(Method::GET, "/livez", "", "").await.status, 200);
    // A proxy may forward anyone's requests, so the loopback exemptions do not apply.
    for path in ["/metrics", "/v1/status"] {
        server.send(Method::GET, path, "", "").await.problem(401);
    }
    server.send(Method::POST, "/v1/events", JSON, &event("e1", 1)).await.problem(401);
    let token = bearer(&issue(&file, "other", Role::Produce).unwrap());
    assert_eq!(server.send(Method::POST, "/v1/events", &token, &event("e1", 1)).await.status, 201);

    std::fs::write(&file, format!("# the application of this machine\nshop produce uid:{me}\n")).unwrap();
    assert_eq!(server.send(Method::POST, "/v1/events", JSON, &event("e2", 2)).await.status, 201);
    server.send(Method::POST, "/v1/operate", JSON, "{\"verb\":\"resume\"}").await.problem(403);
    server.send(Method::POST, "/v1/events", &token, &event("e3", 3)).await.problem(401);

    std::fs::remove_file(&socket).unwrap();
    wait_until("the socket is recreated", || if socket.exists() { Ok(()) } else { Err("removed".into()) }).await;
    assert_eq!(server.send(Method::GET, "/livez", "", "").await.status, 200);
}

#[tokio::test]
async fn configured_host_is_accepted_as_host_and_origin() {
    let hosts = vec!["outboxd".to_owned(), "events.example".to_owned()];
    let server = start_server_with(Http { listen: "127.0.0.1:0".into(), hosts, ..Http::default() }).await;
    let request = async |host: &str, more: &str| {
        server.send_raw(&format!("GET {more}Host: {host}\r\nConnection: close\r\n\r\n")).await
    };
    for host in ["outboxd:8787", "Events.Example", "localhost"] {
        assert_eq!(request(host, "/metrics HTTP/1.1\r\n").await.0, 200, "{host}");
    }
    let (status, rejected) = request("other:8787", "/livez HTTP/1.1\r\n").await;
    assert!(status == 421 && rejected.contains("add `hosts = [\\\"other\\\"]` under [http]"), "{rejected}");
    let page = |origin: &str| format!("/v1/events HTTP/1.1\r\nOrigin: https://{origin}\r\n{}", server.key);
    assert_eq!(request("127.0.0.1:8787", &page("events.example")).await.0, 200);
    assert_eq!(request("127.0.0.1:8787", &page("evil.example")).await.0, 403);
}

#[tokio::test]
async fn idle_connections_neither_block_new_ones_nor_evict_busy_ones() {
    let server = start_server("127.0.0.1:0").await;
    let address = server.address().await;
    let mut busy = TcpStream::connect(&address).await.unwrap();
    let head = format!(
        "POST /v1/events HTTP/1.1\r\nHost: {address}\r\n{}Content-Type: application/x-ndjson\r\nConnection: close\r\n\
         Transfer-Encoding: chunked\r\n\r\n",
        server.key
    );
    let line = |id: &str, version| {
        let line = format!("{}\n", event(id, version));
        format!("{:x}\r\n{line}\r\n", line.len())
    };
    busy.write_all(format!("{head}{}", line("e1", 1)).as_bytes()).await.unwrap();
    // Once the response has started, the connection counts as busy.
    let mut first_byte = [0; 1];
    busy.read_exact(&mut first_byte).await.unwrap();

    let mut idle = Vec::new();
    for n in 0..limits::HTTP_CONNECTIONS + 50 {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        if n % 2 == 0 {
            stream.write_all(b"GET /livez HTTP/1.1\r\n").await.unwrap();
        }
        idle.push(stream);
    }
    assert_eq!((server.get("/livez").await.0, server.get("/metrics").await.0), (200, 200));
    // If the requests had waited for the idle timeout, it would have closed this connection too.
    let recent = idle[limits::HTTP_CONNECTIONS - 10].try_read(&mut first_byte);
    assert_eq!(recent.map_err(|error| error.kind()), Err(std::io::ErrorKind::WouldBlock));

    busy.write_all(format!("{}0\r\n\r\n", line("e2", 2)).as_bytes()).await.unwrap();
    let mut response = String::new();
    tokio::time::timeout(Duration::from_secs(10), busy.read_to_string(&mut response)).await.unwrap().unwrap();
    assert!(response.contains("\"event_id\":\"e2\""), "{response}");
}
