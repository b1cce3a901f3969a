//! Who comes in: strangers and tokens on a loopback address and beyond it, names of the listener, and connections that ask for
//! nothing.

use std::time::Instant;

use axum::http::Method;

use super::routes::Role;
use super::write_tests::event;
use super::*;
use crate::limits;

const JSON: &str = "Content-Type: application/json\r\n";

fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}\r\n{JSON}")
}

fn under(listen: &str, tokens: &std::path::Path) -> Http {
    Http { listen: listen.into(), tokens: Some(tokens.into()), ..Http::default() }
}

#[tokio::test]
async fn a_stranger_on_this_machine_looks_and_writes_nothing_and_is_told_which_line_to_add() {
    let world = world("127.0.0.1:0").await;
    for path in ["/", "/livez", "/metrics", "/v1/status", "/v1/history", "/v1/events", "/v1/audit"] {
        assert_eq!(world.send(Method::GET, path, "", "").await.status, 200, "{path}");
    }
    let refused = world.send(Method::POST, "/v1/events", JSON, &event("e1", 1)).await.problem(401);
    let detail = refused["detail"].as_str().unwrap();
    for part in [
        "add `tokens = \"tokens\"` under [http]",
        "`outboxd token NAME produce`",
        "`http.produce_without_token = true`",
    ] {
        assert!(detail.contains(part), "{detail}");
    }
    world.send(Method::PUT, "/v1/assets/a", &format!("{JSON}If-None-Match: *\r\n"), "{}").await.problem(401);
}

#[tokio::test]
async fn produce_without_token_admits_local_producers_and_nothing_else() {
    let world =
        world_under(Http { listen: "127.0.0.1:0".into(), produce_without_token: true, ..Http::default() }).await;
    let post =
        async |headers: &str, id, version| world.send(Method::POST, "/v1/events", headers, &event(id, version)).await;
    assert_eq!(post(JSON, "e1", 1).await.status, 201);
    assert_eq!(post(&bearer("left-over"), "e2", 2).await.status, 201, "an unknown token is ignored");
    let (create, asset) = (format!("{JSON}If-None-Match: *\r\n"), "{\"name\":\"n\",\"material\":\"m\"}");
    assert_eq!(world.send(Method::PUT, "/v1/assets/a", &create, asset).await.status, 201);
    for path in ["/v1/assets/a", "/v1/events/e1"] {
        assert_eq!(world.send(Method::GET, path, "", "").await.status, 200, "{path}");
    }

    world.send(Method::GET, "/v1/events/e1/payload", "", "").await.problem(401);
    world.send(Method::POST, "/v1/operate", JSON, "{\"verb\":\"resume\"}").await.problem(401);
    for page in ["Origin: http://other.example\r\n", "Sec-Fetch-Site: cross-site\r\n"] {
        post(&format!("{JSON}{page}"), "e3", 3).await.problem(403);
    }
    post("Content-Type: text/plain\r\n", "e3", 3).await.problem(415);
    let foreign_host = "POST /v1/events HTTP/1.1\r\nHost: other.example\r\nConnection: close\r\n\r\n";
    assert_eq!(world.ask(foreign_host).await.0, 421);
    assert_eq!(world.events(), 3);
}

#[tokio::test]
async fn produce_without_token_does_not_apply_to_a_unix_socket() {
    let folder = tempfile::tempdir().unwrap();
    let listen = format!("unix:{}", folder.path().join("http.sock").display());
    let world =
        world_under(Http { produce_without_token: true, ..under(&listen, &folder.path().join("tokens")) }).await;
    let refused = world.send(Method::POST, "/v1/events", JSON, &event("e1", 1)).await.problem(401);
    assert!(refused["detail"].as_str().unwrap().contains("only while http.listen is a loopback address"), "{refused}");
}

#[tokio::test]
async fn what_the_connected_server_cannot_take_is_refused_at_the_door() {
    let world = world("127.0.0.1:0").await;
    world.services.board.write(|facts| facts.nats_takes = Some(2_000));
    let large = event("e1", 1).replace("{\"n\":1}", &format!("{{\"n\":\"{}\"}}", "x".repeat(2_000)));
    let headers = format!("{}{JSON}", world.key);
    let refused = world.send(Method::POST, "/v1/events", &headers, &large).await.problem(422);
    assert!(refused["detail"].as_str().unwrap().contains("takes 2000"), "{refused}");
    assert_eq!(world.send(Method::POST, "/v1/events", &headers, &event("e1", 1)).await.status, 201);
}

#[tokio::test]
async fn a_named_token_does_what_its_role_says_under_its_name() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("tokens");
    let world = world_under(under("127.0.0.1:0", &file)).await;
    let token = |name, role| bearer(&issue(&file, name, role).unwrap());
    let (shop, grafana, ann) =
        (token("shop", Role::Produce), token("grafana", Role::Read), token("ann", Role::Operate));
    assert_eq!(world.send(Method::POST, "/v1/events", &shop, &event("e1", 1)).await.status, 201);
    for other in [&grafana, &ann] {
        let refused = world.send(Method::POST, "/v1/events", other, &event("e2", 2)).await.problem(403);
        assert!(refused["detail"].as_str().unwrap().contains("`outboxd token NAME produce`"), "{refused}");
    }
    let seen = [&shop, &grafana, &ann];
    for (path, wanted) in [("/v1/events", [403, 200, 200]), ("/v1/events/e1/payload", [403, 403, 200])] {
        for (token, status) in seen.iter().zip(wanted) {
            assert_eq!(world.send(Method::GET, path, token, "").await.status, status, "{path} {token}");
        }
    }
    let pause = "{\"verb\":\"resume\"}";
    world.send(Method::POST, "/v1/operate", &shop, pause).await.problem(403);
    let order = "{\"verb\":\"events_discard\",\"ids\":[\"e1\"],\"reason\":\"a test\"}";
    assert_eq!(world.send(Method::POST, "/v1/operate", &ann, order).await.status, 200);
    let audit = world.send(Method::GET, "/v1/audit", &grafana, "").await.json();
    assert_eq!(audit[0]["actor"], "ann, http", "{audit}");
}

#[tokio::test]
async fn beyond_this_machine_only_health_and_the_empty_page_need_no_token() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("tokens");
    let world = world_under(under("0.0.0.0:0", &file)).await;
    let any = bearer(&issue(&file, "shop", Role::Produce).unwrap());
    world.running();
    for path in ["/", "/page/page.js", "/livez", "/readyz"] {
        assert_eq!(world.send(Method::GET, path, "", "").await.status, 200, "{path}");
    }
    for path in ["/metrics", "/v1/status", "/v1/history"] {
        world.send(Method::GET, path, "", "").await.problem(401);
        assert_eq!(world.send(Method::GET, path, &any, "").await.status, 200, "{path}");
    }
    world.send(Method::GET, "/v1/assets/a", "", "").await.problem(401);
    world.send(Method::GET, "/v1/assets/a", &any, "").await.problem(404);
}

#[tokio::test]
async fn on_a_unix_socket_only_a_user_whom_a_line_names_needs_no_token() {
    let folder = tempfile::tempdir().unwrap();
    let (file, socket) = (folder.path().join("tokens"), folder.path().join("http.sock"));
    let me = rustix::process::geteuid().as_raw();
    std::fs::write(&file, format!("shop produce uid:{}\n", me + 1)).unwrap();
    let world = world_under(under(&format!("unix:{}", socket.display()), &file)).await;
    assert_eq!(world.send(Method::GET, "/livez", "", "").await.status, 200);
    // a proxy may have brought anybody, so it is not as on a loopback address
    for path in ["/metrics", "/v1/status"] {
        world.send(Method::GET, path, "", "").await.problem(401);
    }
    world.send(Method::POST, "/v1/events", JSON, &event("e1", 1)).await.problem(401);
    let token = bearer(&issue(&file, "other", Role::Produce).unwrap());
    assert_eq!(world.send(Method::POST, "/v1/events", &token, &event("e1", 1)).await.status, 201);

    std::fs::write(&file, format!("# the application of this machine\nshop produce uid:{me}\n")).unwrap();
    assert_eq!(world.send(Method::POST, "/v1/events", JSON, &event("e2", 2)).await.status, 201);
    world.send(Method::POST, "/v1/operate", JSON, "{\"verb\":\"resume\"}").await.problem(403);
    world.send(Method::POST, "/v1/events", &token, &event("e3", 3)).await.problem(401);

    std::fs::remove_file(&socket).unwrap();
    until("the socket is there again", || if socket.exists() { Ok(()) } else { Err("removed".into()) }).await;
    assert_eq!(world.send(Method::GET, "/livez", "", "").await.status, 200);
}

#[tokio::test]
async fn a_name_of_the_configuration_is_ours_for_health_and_for_the_page_behind_a_proxy() {
    let hosts = vec!["outboxd".to_owned(), "events.example".to_owned()];
    let world = world_under(Http { listen: "127.0.0.1:0".into(), hosts, ..Http::default() }).await;
    let ask =
        async |host: &str, more: &str| world.ask(&format!("GET {more}Host: {host}\r\nConnection: close\r\n\r\n")).await;
    for host in ["outboxd:8787", "Events.Example", "localhost"] {
        assert_eq!(ask(host, "/metrics HTTP/1.1\r\n").await.0, 200, "{host}");
    }
    let (status, refused) = ask("other:8787", "/livez HTTP/1.1\r\n").await;
    assert!(status == 421 && refused.contains("add `hosts = [\\\"other\\\"]` under [http]"), "{refused}");
    let page = |origin: &str| format!("/v1/events HTTP/1.1\r\nOrigin: https://{origin}\r\n");
    assert_eq!(ask("127.0.0.1:8787", &page("events.example")).await.0, 200);
    assert_eq!(ask("127.0.0.1:8787", &page("evil.example")).await.0, 403);
}

#[tokio::test]
async fn idle_connections_keep_nobody_out_and_end_no_work() {
    let world = world("127.0.0.1:0").await;
    let address = world.address().await;
    let mut work = TcpStream::connect(&address).await.unwrap();
    let head = format!(
        "POST /v1/events HTTP/1.1\r\nHost: {address}\r\n{}Content-Type: application/x-ndjson\r\nConnection: close\r\n\
         Transfer-Encoding: chunked\r\n\r\n",
        world.key
    );
    let line = |id: &str, version| {
        let line = format!("{}\n", event(id, version));
        format!("{:x}\r\n{line}\r\n", line.len())
    };
    work.write_all(format!("{head}{}", line("e1", 1)).as_bytes()).await.unwrap();
    // its first answer: the request is at work
    let mut seen = [0; 1];
    work.read_exact(&mut seen).await.unwrap();

    let mut idle = Vec::new();
    for n in 0..limits::HTTP_CONNECTIONS + 50 {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        if n % 2 == 0 {
            stream.write_all(b"GET /livez HTTP/1.1\r\n").await.unwrap();
        }
        idle.push(stream);
    }
    let begun = Instant::now();
    assert_eq!((world.get("/livez").await.0, world.get("/metrics").await.0), (200, 200));
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());

    work.write_all(format!("{}0\r\n\r\n", line("e2", 2)).as_bytes()).await.unwrap();
    let mut answer = String::new();
    tokio::time::timeout(Duration::from_secs(10), work.read_to_string(&mut answer)).await.unwrap().unwrap();
    assert!(answer.contains("\"event_id\":\"e2\""), "{answer}");
}
