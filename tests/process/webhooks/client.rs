//! The HTTP client, against servers on the loopback interface.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use outboxd::http_client::{ClientOptions, HttpClient, UrlSource};
use outboxd::ports::WebhookEndpoint;
use outboxd_relay::webhook::types::{PostResult, ResultClass, WebhookRequest};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;

use super::*;
use crate::support::webhooks::crypto_provider;

/// The path and query of every URL here. No message may contain them.
const TARGET: &str = "/hooks/hunter2-path?token=hunter2-query";

struct Fixture {
    dir: tempfile::TempDir,
    runtime: tokio::runtime::Runtime,
}

impl Fixture {
    fn new() -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        Self { dir: tempfile::tempdir().unwrap(), runtime }
    }

    /// With one thread, a connection is back in the pool before the next request starts.
    fn on_one_thread() -> Self {
        Self { runtime: tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap(), ..Self::new() }
    }

    fn file(&self, name: &str, contents: impl AsRef<[u8]>) -> Option<PathBuf> {
        let path = self.dir.path().join(name);
        let temporary = self.dir.path().join("new");
        std::fs::write(&temporary, contents).unwrap();
        std::fs::rename(temporary, &path).unwrap();
        Some(path)
    }

    fn trusting(&self, receiver: &Receiver, ca: &str) -> ClientOptions {
        ClientOptions { ca_file: self.file("ca", ca), ..options(&receiver.origin()) }
    }

    fn post(&self, client: &HttpClient) -> PostResult {
        self.post_at(client, jiff::Timestamp::now().as_millisecond())
    }

    fn post_at(&self, client: &HttpClient, now: i64) -> PostResult {
        let headers = [("Content-Type", "application/json")].into_iter().collect();
        let request = WebhookRequest { id: "shop:e-1".into(), headers, body: "{}".into(), ..WebhookRequest::default() };
        let result = self.runtime.block_on(client.post(request.into(), now));
        assert!(!result.describe().contains("hunter2"), "{result:?}");
        result
    }

    fn post_with(&self, options: ClientOptions) -> PostResult {
        self.post(&HttpClient::new(options).unwrap())
    }

    /// Posts until the result is as expected, and returns it.
    fn post_until(&self, client: &HttpClient, what: &str, predicate: impl Fn(&PostResult) -> bool) -> PostResult {
        eventually(what, TIMEOUT, || match self.post(client) {
            result if predicate(&result) => Ok(result),
            result => Err(result.describe()),
        })
    }
}

fn options(origin: &str) -> ClientOptions {
    ClientOptions { timeout: TIMEOUT, idle_timeout: TIMEOUT, ..ClientOptions::new(format!("{origin}{TARGET}")) }
}

fn is_delivered(result: &PostResult) -> bool {
    result.class() == ResultClass::Delivered
}

#[track_caller]
fn assert_delivered(result: PostResult) {
    assert!(is_delivered(&result), "{result:?}");
}

#[track_caller]
fn assert_not_sent(result: PostResult, expected: &str) {
    assert!(matches!(&result, PostResult::NotSent(reason) if reason.contains(expected)), "{result:?}");
}

#[track_caller]
fn assert_no_response(result: PostResult, expected: &str) {
    assert!(matches!(&result, PostResult::NoResponse(reason) if reason.contains(expected)), "{result:?}");
}

/// Starts a TCP server that passes each connection to `serve`, and returns its address.
fn tcp_server(serve: impl Fn(TcpStream) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let serve = Arc::new(serve);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let serve = Arc::clone(&serve);
            std::thread::spawn(move || serve(stream));
        }
    });
    address
}

fn read_head(stream: &TcpStream) -> String {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n")
}

/// Waits until the client closes the connection.
fn await_close(mut stream: &TcpStream) {
    let _ = std::io::copy(&mut stream, &mut std::io::sink());
}

/// Starts a proxy that tunnels to `port` for the user `me:hunter2`. Returns its address and the requests it has seen.
pub(super) fn tunnel_proxy(port: u16) -> (String, Arc<Mutex<Vec<String>>>) {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let heads = Arc::clone(&seen);
    let address = tcp_server(move |mut client| {
        let head = read_head(&client);
        heads.lock().unwrap().push(head.clone());
        if !head.contains("Basic bWU6aHVudGVyMg==") {
            return client.write_all(b"HTTP/1.1 407 No\r\n\r\n").unwrap();
        }
        let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else {
            return client.write_all(b"HTTP/1.1 502 No\r\n\r\n").unwrap();
        };
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
        std::thread::scope(|scope| {
            for (mut from, mut to) in [(&client, &server), (&server, &client)] {
                scope.spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
        });
    });
    (address, seen)
}

#[test]
fn request_is_signed_with_each_secret_and_has_the_configured_headers() {
    let fixture = Fixture::new();
    let ca = Authority::new();
    let receiver = Receiver::start_tls(ca.server(&["localhost"])).unwrap();
    assert_delivered(fixture.post_with(ClientOptions {
        url: UrlSource::Inline(format!("https://me:p%40ss@localhost:{}{TARGET}", receiver.port())),
        secret_file: fixture.file("secret", format!("{SECRET}\n{NEXT_SECRET}\n")),
        headers_file: fixture.file("headers", "X-Api-Key: k\nContent-Type: text/plain\nUser-Agent: shop"),
        ..fixture.trusting(&receiver, &ca.pem())
    }));
    let request = &receiver.requests()[0];
    assert!(is_signed(request, SECRET) && is_signed(request, NEXT_SECRET));
    let values = ["authorization", "x-api-key", "content-type", "user-agent"].map(|name| request.header(name));
    assert_eq!((&*request.target, values), (TARGET, ["Basic bWU6cEBzcw==", "k", "text/plain", "shop"]));
}

#[test]
fn connections_are_reused_after_responses_with_small_bodies() {
    let fixture = Fixture::new();
    let receiver = Receiver::start().unwrap();
    let client = HttpClient::new(options(&receiver.origin())).unwrap();
    for status in [200, 204, 500].repeat(20) {
        receiver.always(Response::status(status).body(vec![b'x'; if status == 204 { 0 } else { 30_000 }]));
        assert!(fixture.post(&client).describe().starts_with(&format!("HTTP {status}")));
    }
    // A request may start just before the previous connection is back in the pool.
    assert!(receiver.connections() < 10, "{}", receiver.connections());
}

#[test]
fn busy_connection_is_replaced_after_a_minute() {
    let fixture = Fixture::new();
    let receiver = Receiver::start().unwrap();
    let client = HttpClient::new(options(&receiver.origin())).unwrap();
    let connections_after = |seconds: std::ops::Range<i64>| {
        seconds.for_each(|second| assert_delivered(fixture.post_at(&client, second * 1_000)));
        receiver.connections()
    };
    assert!(connections_after(0..60) < 10);
    for minute in 1..20 {
        let before = receiver.connections();
        assert!(connections_after(minute * 60..minute * 60 + 1) > before, "minute {minute}");
    }
}

const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\n\r\n";

/// Reads a request of [`Fixture::post`], and returns its head. It is empty if the client has closed the connection.
fn read_request(stream: &TcpStream) -> String {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head = lines.take_while(|line| !line.is_empty()).collect::<Vec<_>>().join("\n");
    let _ = reader.read_exact(&mut [0; 2]);
    head
}

/// The client's port and the head of each request.
type SeenRequests = Arc<Mutex<Vec<(u16, String)>>>;

/// Starts a server that writes the next of `replies` for each request, and closes the connection unless that is a
/// response. Returns a client for it.
fn scripted_server(replies: &'static [&str]) -> (HttpClient, SeenRequests) {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let requests = Arc::clone(&seen);
    let address = tcp_server(move |mut stream| {
        while let Some(head) = Some(read_request(&stream)).filter(|head| !head.is_empty()) {
            let mut requests = requests.lock().unwrap();
            let reply = replies[requests.len()];
            requests.push((stream.peer_addr().unwrap().port(), head));
            stream.write_all(reply.as_bytes()).unwrap();
            if reply != NO_CONTENT {
                return;
            }
        }
    });
    (HttpClient::new(options(&format!("http://{address}"))).unwrap(), seen)
}

#[test]
fn request_is_repeated_once_on_a_new_connection_if_a_reused_one_closes() {
    let fixture = Fixture::on_one_thread();
    let (client, seen) = scripted_server(&[NO_CONTENT, "", NO_CONTENT, NO_CONTENT, "", ""]);
    (0..3).for_each(|_| assert_delivered(fixture.post(&client)));
    assert_no_response(fixture.post(&client), "closed without a response");
    let (ports, heads): (Vec<_>, Vec<_>) = seen.lock().unwrap().iter().cloned().unzip();
    let is_reused: Vec<bool> = ports.windows(2).map(|pair| pair[0] == pair[1]).collect();
    assert_eq!(is_reused, [true, false, false, true, false]);
    assert_eq!(heads[1], heads[2]);
}

#[test]
fn request_is_not_repeated_after_a_new_connection_closes_or_a_response_is_invalid() {
    let fixture = Fixture::on_one_thread();
    let (client, seen) = scripted_server(&["", NO_CONTENT, "nonsense\r\n"]);
    assert_no_response(fixture.post(&client), "closed without a response");
    assert_delivered(fixture.post(&client));
    assert_no_response(fixture.post(&client), "not valid HTTP");
    assert_eq!(seen.lock().unwrap().len(), 3);
}

#[test]
fn request_that_stops_the_server_is_not_reported_as_unsent() {
    let fixture = Fixture::on_one_thread();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = HttpClient::new(options(&format!("http://{}", listener.local_addr().unwrap()))).unwrap();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        drop(listener);
        read_request(&stream);
        stream.write_all(NO_CONTENT.as_bytes()).unwrap();
        read_request(&stream);
    });
    assert_delivered(fixture.post(&client));
    assert_no_response(fixture.post(&client), "closed without a response");
}

#[test]
fn tls_connection_through_a_proxy_is_recognized_as_reused() {
    let fixture = Fixture::on_one_thread();
    let ca = Authority::new();
    let receiver = Receiver::start_tls(ca.server(&["127.0.0.1"])).unwrap();
    let proxy = Some(format!("http://me:hunter2@{}", tunnel_proxy(receiver.port()).0));
    let client = HttpClient::new(ClientOptions { proxy, ..fixture.trusting(&receiver, &ca.pem()) }).unwrap();
    let mut responses = [Response::close(), Response::ok(), Response::close(), Response::ok()].into_iter();
    receiver.respond(move |_| responses.next().unwrap());
    assert_no_response(fixture.post(&client), "closed without a response");
    (0..2).for_each(|_| assert_delivered(fixture.post(&client)));
    assert_eq!((receiver.requests().len(), receiver.connections()), (4, 3));
}

#[test]
fn endless_huge_and_stalled_bodies_do_not_change_the_result() {
    let fixture = Fixture::new();
    let receiver = Receiver::start().unwrap();
    let client = HttpClient::new(options(&receiver.origin())).unwrap();
    for (status, class) in [(200, ResultClass::Delivered), (422, ResultClass::Rejected)] {
        let response = || Response::status(status);
        for response in [response().endless_body(), response().stalled_body(), response().body(vec![b'x'; 3 << 20])] {
            receiver.always(response);
            let result = fixture.post(&client);
            assert!(result.class() == class && result.describe().len() < 250, "{result:?}");
        }
    }
}

#[test]
fn connections_with_stalled_bodies_are_closed() {
    let fixture = Fixture::new();
    let (closed, closures) = std::sync::mpsc::channel();
    let address = tcp_server(move |mut stream| {
        read_head(&stream);
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 50\r\n\r\nok").unwrap();
        await_close(&stream);
        closed.send(()).unwrap();
    });
    let client = HttpClient::new(ClientOptions { concurrency: 1, ..options(&format!("http://{address}")) }).unwrap();
    (0..4).for_each(|_| assert_delivered(fixture.post(&client)));
    (0..4).for_each(|_| closures.recv_timeout(TIMEOUT).unwrap());
}

#[test]
fn redirect_is_reported_and_not_followed() {
    let fixture = Fixture::new();
    let receiver = Receiver::start().unwrap();
    let other = Receiver::start().unwrap();
    for (location, expected) in
        [(format!("{}{TARGET}", other.origin()), other.origin()), ("/hunter2/".into(), "another path".into())]
    {
        receiver.always(Response::status(307).header("location", location));
        let result = fixture.post_with(options(&receiver.origin()));
        assert!(result.describe().starts_with(&format!("HTTP 307: the redirect to {expected}")), "{result:?}");
    }
    assert_eq!((receiver.requests().len(), other.connections()), (2, 0));
}

#[test]
fn secrets_that_the_receiver_echoes_are_removed() {
    let fixture = Fixture::new();
    let receiver = Receiver::start().unwrap();
    receiver.respond(|request| {
        let key = request.header("x-api-key");
        let basic = request.header("authorization");
        let echo = format!("no route {}; key {key}; auth {basic}; expected {SECRET}", request.target);
        Response::status(429).header("retry-after", "7").body(echo)
    });
    let result = fixture.post_with(ClientOptions {
        secret_file: fixture.file("secret", SECRET),
        headers_file: fixture.file("headers", "X-Api-Key: hunter2"),
        ..options(&format!("http://me:hunter2@127.0.0.1:{}", receiver.port()))
    });
    let detail = "no route ***?***; key ***; auth ***; expected whsec_***".into();
    assert_eq!(result, PostResult::Response { status: 429, retry_after: Some(s(7)), detail });
}

#[test]
fn certificate_problems_are_explained() {
    let fixture = Fixture::new();
    let ca = Authority::new();
    for (server, expected) in [
        (Authority::new().server(&["127.0.0.1"]), "unknown issuer; set ca_file"),
        (ca.server(&["other.example"]), "not valid for this host name"),
        (ca.expired_server(), "has expired; renew it"),
    ] {
        let receiver = Receiver::start_tls(server).unwrap();
        assert_not_sent(fixture.post_with(fixture.trusting(&receiver, &ca.pem())), expected);
        assert!(receiver.requests().is_empty());
    }
}

/// Starts a server with a certificate like that of `openssl req -x509`, and returns it with the certificate.
fn self_signed_server(host: &str, last_year: i32) -> (Receiver, String) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
    let certificate = params.self_signed(&key).unwrap();
    let config = rustls::ServerConfig::builder_with_provider(crypto_provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into());
    (Receiver::start_tls(config.unwrap().into()).unwrap(), certificate.pem())
}

#[test]
fn self_signed_certificate_is_trusted_only_if_listed_valid_and_for_the_host() {
    let fixture = Fixture::new();
    let post = |(receiver, pem): (Receiver, String)| fixture.post_with(fixture.trusting(&receiver, &pem));
    assert_delivered(post(self_signed_server("127.0.0.1", 4000)));
    assert_not_sent(post(self_signed_server("127.0.0.1", 2001)), "has expired");
    assert_not_sent(post(self_signed_server("other.example", 4000)), "not valid for this host name");
    let [(receiver, _), (_, other)] = [(); 2].map(|()| self_signed_server("127.0.0.1", 4000));
    assert_not_sent(post((receiver, other)), "set ca_file to a copy of it");
}

#[test]
fn client_certificate_is_presented_and_can_be_rotated() {
    let fixture = Fixture::new();
    let ca = Authority::new();
    let receiver = Receiver::start_tls(ca.server_requiring_client_certificate()).unwrap();
    // These checks are repeated, because the server's alert can be lost when it resets the connection.
    let says = |text| move |it: &PostResult| it.class() == ResultClass::Outage && it.describe().contains::<&str>(text);
    let anonymous = fixture.trusting(&receiver, &ca.pem());
    fixture.post_until(&HttpClient::new(anonymous.clone()).unwrap(), "a refusal", says("set cert_file and key_file"));

    let install = |(cert, key): (String, String)| (fixture.file("cert", cert), fixture.file("key", key));
    let (cert_file, key_file) = install(Authority::new().client());
    let client = HttpClient::new(ClientOptions { cert_file, key_file, ..anonymous }).unwrap();
    fixture.post_until(&client, "a refusal", says("refused the client certificate"));
    assert!(receiver.requests().is_empty());
    install(ca.client());
    fixture.post_until(&client, "the new certificate", is_delivered);
}

#[test]
fn network_problems_are_explained() {
    let fixture = Fixture::new();
    let ca = Authority::new();
    let mut plain = Receiver::start().unwrap();
    let https = |address: &str| ClientOptions {
        ca_file: fixture.file("ca", ca.pem()),
        ..options(&format!("https://{address}"))
    };
    let brief = |options| ClientOptions { timeout: Duration::from_millis(400), ..options };
    assert_not_sent(fixture.post_with(https(&format!("127.0.0.1:{}", plain.port()))), "http://");
    let silent = tcp_server(|stream| await_close(&stream));
    let client = HttpClient::new(brief(https(&silent))).unwrap();
    assert_not_sent(fixture.post_until(&client, "the timeout", |it| it.class() == ResultClass::Outage), "timed out");

    let secure = Receiver::start_tls(ca.server(&["127.0.0.1"])).unwrap();
    assert_no_response(fixture.post_with(options(&format!("http://127.0.0.1:{}", secure.port()))), "with https://");
    plain.always(Response::status(400).body("<title>400 The plain HTTP request was sent to HTTPS port</title>"));
    assert_not_sent(fixture.post_with(options(&plain.origin())), "start the URL with https://");

    plain.always(Response::close());
    assert_no_response(fixture.post_with(options(&plain.origin())), "closed without a response");
    plain.always(Response::never());
    let client = HttpClient::new(brief(options(&plain.origin()))).unwrap();
    let result = fixture.post_until(&client, "the timeout", |it| it.class() == ResultClass::Ambiguous);
    assert_no_response(result, "no response within the timeout of 400ms");
    plain.stop();
    assert_not_sent(fixture.post_with(options(&plain.origin())), "connection refused; check that the receiver");

    // A label of this length does not fit into a DNS query, so the lookup fails without using the network.
    assert_not_sent(fixture.post_with(options(&format!("http://{}.invalid", "a".repeat(64)))), "cannot resolve aaa");
}

#[test]
fn https_is_tunneled_through_a_proxy() {
    let fixture = Fixture::new();
    let ca = Authority::new();
    let mut receiver = Receiver::start_tls(ca.server(&["127.0.0.1"])).unwrap();
    let (address, seen) = tunnel_proxy(receiver.port());
    let direct = fixture.trusting(&receiver, &ca.pem());
    let via = |proxy: String| fixture.post_with(ClientOptions { proxy: Some(proxy), ..direct.clone() });
    assert_delivered(via(format!("http://me:hunter2@{address}")));
    assert!(seen.lock().unwrap()[0].starts_with(&format!("CONNECT 127.0.0.1:{} ", receiver.port())));
    assert_eq!(receiver.requests()[0].header("proxy-authorization"), "");

    assert_not_sent(via(format!("http://you:hunter2@{address}")), "the proxy requires valid credentials");
    receiver.stop();
    assert_not_sent(via(format!("http://me:hunter2@{address}")), "the proxy did not open a tunnel");
    assert_not_sent(via(format!("http://me:hunter2@127.0.0.1:{}", receiver.port())), "check that the proxy is running");
}

#[test]
fn http_is_forwarded_through_a_proxy() {
    let fixture = Fixture::new();
    let receiver = Receiver::start().unwrap();
    let proxy = Receiver::start().unwrap();
    let url = format!("http://me:hunter2@127.0.0.1:{}", proxy.port());
    let options = ClientOptions { proxy: Some(url), ..options(&receiver.origin()) };
    assert_delivered(fixture.post_with(options.clone()));
    assert_eq!(proxy.requests()[0].header("proxy-authorization"), "Basic bWU6aHVudGVyMg==");
    assert_eq!(receiver.connections(), 0);
    proxy.always(Response::status(407));
    assert_not_sent(fixture.post_with(options), "the proxy requires valid credentials");
}

#[test]
fn replaced_files_take_effect_and_a_missing_one_stops_requests() {
    let fixture = Fixture::new();
    let ca = Authority::new();
    let next_ca = Authority::new();
    let [first, second] = [&ca, &next_ca].map(|ca| Receiver::start_tls(ca.server(&["127.0.0.1"])).unwrap());
    let client = HttpClient::new(ClientOptions {
        url: UrlSource::File(fixture.file("url", first.url()).unwrap()),
        secret_file: fixture.file("secret", SECRET),
        headers_file: fixture.file("headers", "X-Key: 1"),
        ..fixture.trusting(&first, &ca.pem())
    })
    .unwrap();
    assert_delivered(fixture.post(&client));

    std::fs::remove_file(fixture.dir.path().join("secret")).unwrap();
    assert_not_sent(fixture.post_until(&client, "a failure", |it| !is_delivered(it)), "correct secret_file");
    fixture.file("url", second.url());
    fixture.file("ca", next_ca.pem());
    fixture.file("headers", "X-Key: 2");
    fixture.file("secret", NEXT_SECRET);
    fixture.post_until(&client, "the new files", is_delivered);
    let request = &second.requests()[0];
    assert!(is_signed(request, NEXT_SECRET) && !is_signed(request, SECRET) && request.header("x-key") == "2");
    assert!(first.requests().iter().all(|request| is_signed(request, SECRET)));
    assert_eq!(client.origin(), second.origin());
}

#[test]
fn files_work_however_an_editor_saves_them() {
    let fixture = Fixture::new();
    let ca = Authority::new();
    let receiver = Receiver::start_tls(ca.server_requiring_client_certificate()).unwrap();
    let (cert, key) = ca.client();
    for is_utf16 in [false, true] {
        let save = |name: &str, text: &str| {
            let text = format!("\u{feff}\r\n  {} \r\n", text.replace('\n', " \r\n\t"));
            let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            fixture.file(name, if is_utf16 { utf16 } else { text.into_bytes() })
        };
        assert_delivered(fixture.post_with(ClientOptions {
            url: UrlSource::File(save("url", &receiver.url()).unwrap()),
            secret_file: save("secret", SECRET),
            headers_file: save("headers", "X-A: 1\nX-B: 2"),
            ca_file: save("ca", &ca.pem()),
            cert_file: save("cert", &cert),
            key_file: save("key", &key),
            ..options("")
        }));
        let request = receiver.requests().pop().unwrap();
        assert!(is_signed(&request, SECRET) && [request.header("x-a"), request.header("x-b")] == ["1", "2"]);
    }
}

#[test]
fn unusable_file_is_refused_with_its_key_path_and_remedy() {
    let fixture = Fixture::new();
    let ca = Authority::new();
    let base = || options("http://127.0.0.1");
    let url = |text: &str| ClientOptions { url: UrlSource::File(fixture.file("f", text).unwrap()), ..base() };
    let pair = |key: &str| ClientOptions {
        cert_file: fixture.file("cert", ca.client().0),
        key_file: fixture.file("f", key),
        ..base()
    };
    let check = |options: ClientOptions, key: &str, expected: &str| {
        let error = HttpClient::new(options).unwrap_err().to_string();
        assert!(error.starts_with(&format!("{key} {}", fixture.dir.path().display())), "{error}");
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    };
    check(url("\n"), "url_file", "the file is empty");
    check(url("example.com/hunter2"), "url_file", "must start with https://");
    check(url("http://127.0.0.1/\nhunter2"), "url_file", "line 2 is unexpected");
    check(ClientOptions { secret_file: fixture.file("f", "hunter2"), ..base() }, "secret_file", "line 1 is not");
    check(ClientOptions { secret_file: Some(fixture.dir.path().into()), ..base() }, "secret_file", "regular file");
    check(ClientOptions { headers_file: fixture.file("f", vec![b'#'; 2 << 20]), ..base() }, "headers_file", "1 MiB");
    check(ClientOptions { ca_file: fixture.file("f", "hunter2"), ..base() }, "ca_file", "contains no certificate");
    check(ClientOptions { ca_file: fixture.file("f", &ca.pem()[..200]), ..base() }, "ca_file", "incomplete");
    check(ClientOptions { cert_file: fixture.file("f", ca.pem()), ..base() }, "cert_file", "set both");
    check(pair("hunter2"), "key_file", "no complete, unencrypted private key");
    check(pair(&ca.client().1), "key_file", "does not belong to the first certificate");
}
