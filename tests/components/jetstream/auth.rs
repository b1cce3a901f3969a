//! Authentication and TLS against a real nats-server: each key of `[nats]` with valid and invalid values, and files
//! that change at runtime.

mod account_limits;
mod encodings;

use std::path::PathBuf;

use super::recovery::assert_backs_off;
use super::{TIMEOUT, TestBroker, TestServer, message, stored};
use crate::proxy::Proxy;
use outboxd::nats::PublishSettings;
use outboxd::ports::ConnectionState;
use outboxd_lab::wait;
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};

const TOKEN: &str = "authorization { token: \"s3cr3t-token\" }";
const USER: &str = "authorization { user: app, password: \"s3cr3t-password\" }";

fn assert_publishes(settings: PublishSettings) {
    let mut fixture = TestBroker::connected(settings);
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
}

fn assert_rejected(settings: PublishSettings) {
    let fixture = TestBroker::start(settings);
    fixture.await_down("refuses the credentials in [nats]");
    let shown = format!("{:?}", fixture.state());
    assert!(!shown.contains("s3cr3t") && !shown.contains("wrong-one"), "a secret is shown: {shown}");
}

#[test]
fn authenticates_with_a_password_file() {
    let site = TestServer::with_config(USER);
    let mut settings = site.settings();
    settings.nats.user = "app".into();
    settings.nats.password_file = Some(site.write_file("password", "s3cr3t-password\n"));
    assert_publishes(settings.clone());
    settings.nats.password_file = Some(site.write_file("wrong", "wrong-one\n"));
    assert_rejected(settings);
    assert_rejected(site.settings());
}

#[test]
fn authenticates_with_a_token_file() {
    let site = TestServer::with_config(TOKEN);
    let mut settings = site.settings();
    settings.nats.token_file = Some(site.write_file("token", "s3cr3t-token\n"));
    assert_publishes(settings.clone());
    settings.nats.token_file = Some(site.write_file("wrong", "wrong-one"));
    assert_rejected(settings);
}

#[test]
fn authenticates_with_an_nkey_seed_file() {
    let (public, seed) = nkey();
    let site = TestServer::with_config(&format!("authorization {{ users: [ {{ nkey: {public} }} ] }}"));
    let mut settings = site.settings();
    settings.nats.nkey_seed_file = Some(site.write_file("seed", &format!("{seed}\n")));
    assert_publishes(settings.clone());
    let (_, other) = nkey();
    settings.nats.nkey_seed_file = Some(site.write_file("other", &other));
    assert_rejected(settings.clone());
    settings.nats.nkey_seed_file = Some(site.write_file("garbage", "no seed"));
    assert_rejected(settings);
}

const UNLIMITED: &str = r#""mem_storage":-1,"disk_storage":-1,"streams":-1,"consumer":-1"#;

/// The keys of a server in operator mode with one account and one user.
struct Operator {
    operator: nkeys::KeyPair,
    system: nkeys::KeyPair,
    account: nkeys::KeyPair,
    user: nkeys::KeyPair,
}

impl Operator {
    fn new() -> Self {
        let system = nkeys::KeyPair::new_account();
        let account = nkeys::KeyPair::new_account();
        Self { operator: nkeys::KeyPair::new_operator(), system, account, user: nkeys::KeyPair::new_user() }
    }

    /// Returns the server configuration. `jetstream` holds the account's JetStream limits as JSON members.
    fn server_config(&self, jetstream: &str) -> String {
        let Self { operator, system, account, .. } = self;
        let operator_jwt = jwt(operator, operator, "operator", r#"{"type":"operator","version":2}"#);
        let limits =
            r#""subs":-1,"data":-1,"payload":-1,"imports":-1,"exports":-1,"wildcards":true,"conn":-1,"leaf":-1"#;
        let claims = format!(r#"{{"type":"account","version":2,"limits":{{{limits},{jetstream}}}}}"#);
        let account_jwt = jwt(operator, account, "account", &claims);
        let system_jwt = jwt(operator, system, "system", r#"{"type":"account","version":2}"#);
        format!(
            "operator: {operator_jwt}\nsystem_account: {0}\nresolver: MEMORY\n\
             resolver_preload: {{ {0}: {system_jwt}, {1}: {account_jwt} }}",
            system.public_key(),
            account.public_key()
        )
    }

    /// Returns a credentials file for the user, issued by `account`. A `payload` limit of -1 means unlimited.
    fn credentials(&self, account: &nkeys::KeyPair, payload: i64) -> String {
        let claims = format!(r#"{{"type":"user","version":2,"subs":-1,"data":-1,"payload":{payload}}}"#);
        let user_jwt = jwt(account, &self.user, "user", &claims);
        let seed = self.user.seed().expect("a seed");
        format!(
            "-----BEGIN NATS USER JWT-----\n{user_jwt}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{seed}\n------END USER NKEY SEED------\n"
        )
    }

    /// Starts a server and returns it with the settings for its user.
    fn start(&self, jetstream: &str, payload: i64) -> (TestServer, PublishSettings) {
        let site = TestServer::with_config(&self.server_config(jetstream));
        let mut settings = site.settings();
        settings.nats.credentials_file = Some(site.write_file("app.creds", &self.credentials(&self.account, payload)));
        (site, settings)
    }
}

#[test]
fn authenticates_with_a_credentials_file() {
    let keys = Operator::new();
    let (site, mut settings) = keys.start(UNLIMITED, -1);
    assert_publishes(settings.clone());
    let path = site.write_file("broken.creds", "nothing of the kind");
    settings.nats.credentials_file = Some(path.clone());
    let fixture = TestBroker::start(settings.clone());
    fixture.await_down(&format!("nats.credentials_file {}", path.display()));
    drop(fixture);
    let foreign = keys.credentials(&nkeys::KeyPair::new_account(), -1);
    settings.nats.credentials_file = Some(site.write_file("foreign.creds", &foreign));
    assert_rejected(settings);
}

#[test]
fn corrected_password_is_used_without_a_restart() {
    let site = TestServer::with_config(USER);
    let mut settings = site.settings();
    settings.nats.user = "app".into();
    settings.nats.password_file = Some(site.write_file("password", "wrong-one"));
    let mut fixture = TestBroker::start(settings);
    fixture.await_down("refuses the credentials");
    // Wait until the delay between attempts has grown.
    let rejections = || site.server.log().matches("authentication error").count();
    wait::until("three rejections", TIMEOUT, || {
        let count = rejections();
        if count >= 3 { Ok(()) } else { Err(count) }
    })
    .unwrap_or_else(|timeout| panic!("{timeout}"));
    site.write_file("password", "s3cr3t-password");
    fixture.await_up();
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
    assert!(rejections() <= 4, "it was tried {} times", rejections());
}

#[test]
fn missing_secret_file_is_reported_and_read_once_it_exists() {
    let site = TestServer::with_config(TOKEN);
    let path = site.path().join("token");
    let mut settings = site.settings();
    settings.nats.token_file = Some(path.clone());
    let fixture = TestBroker::start(settings);
    fixture.await_down(&format!("nats.token_file {}: ", path.display()));
    site.write_file("token", "s3cr3t-token");
    fixture.await_up();
}

#[test]
fn revoked_password_disconnects_until_the_file_is_updated() {
    let mut site = TestServer::with_config(USER);
    let mut settings = site.settings();
    settings.nats.user = "app".into();
    settings.nats.password_file = Some(site.write_file("password", "s3cr3t-password"));
    let mut fixture = TestBroker::connected(settings);
    site.server.reconfigure("authorization { user: app, password: \"s3cr3t-second\" }").expect("reloaded");
    fixture.await_down("");
    site.write_file("password", "s3cr3t-second");
    fixture.await_up();
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
}

#[test]
fn tls_with_a_private_ca() {
    let pki = Pki::new();
    let site = TestServer::with_config(&pki.server_config(false));
    let mut settings = site.settings();
    settings.nats.tls.ca_file = Some(pki.path("ca.pem"));
    assert_publishes(settings.clone());
    let other = Pki::new();
    settings.nats.tls.ca_file = Some(other.path("ca.pem"));
    let fixture = TestBroker::start(settings.clone());
    fixture.await_down("certificate");
    drop(fixture);
    settings.nats.tls.ca_file = Some(pki.path("absent.pem"));
    TestBroker::start(settings.clone()).await_down(&format!("nats.tls.ca_file {}", pki.path("absent.pem").display()));
    settings.nats.tls.ca_file = None;
    TestBroker::start(settings).await_down("certificate");
}

#[test]
fn tls_errors_name_configuration_keys() {
    let pki = Pki::new();
    let other = Pki::new();
    let assert_advises = |site: &TestServer, key: &str, change: &dyn Fn(&mut PublishSettings)| {
        let mut settings = site.settings();
        settings.nats.tls.ca_file = Some(pki.path("ca.pem"));
        change(&mut settings);
        let fixture = TestBroker::start(settings);
        fixture.await_down(key);
        let shown = format!("{:?}", fixture.state());
        assert!(!shown.contains("()") && !shown.contains("(true)"), "a method is named: {shown}");
    };
    let plain = TestServer::with_config("");
    assert_advises(&plain, "use nats:// in nats.urls and remove [nats.tls]", &|_| ());
    assert_advises(&plain, "set nats.tls.first = false", &|settings| settings.nats.tls.first = true);

    let secure = TestServer::with_config(&pki.server_config(false));
    assert_advises(&secure, "set nats.tls.ca_file", &|settings| settings.nats.tls.ca_file = Some(other.path("ca.pem")));
    assert_advises(&secure, "nats.tls.key_file has the key", &|settings| {
        settings.nats.tls.cert_file = Some(pki.path("client.pem"));
        settings.nats.tls.key_file = Some(other.path("client.key"));
    });

    let misnamed = TestServer::with_config(&pki.server_config(false).replace("/server.", "/misnamed."));
    assert_advises(&misnamed, "subjectAltName in nats.urls", &|_| ());
}

#[test]
fn untrusted_certificate_is_retried_with_backoff() {
    let pki = Pki::new();
    let other = Pki::new();
    let site = TestServer::with_config(&pki.server_config(false));
    let proxy = Proxy::start(site.server.port());
    let mut settings = site.settings();
    settings.nats.urls = vec![proxy.url()];
    settings.nats.tls.ca_file = Some(other.path("ca.pem"));
    let fixture = TestBroker::start(settings);
    fixture.await_down("certificate");
    assert_backs_off(&proxy);
    std::fs::copy(pki.path("ca.pem"), other.path("ca.pem")).expect("copied");
    fixture.await_up();
}

#[test]
fn tls_with_a_client_certificate() {
    let pki = Pki::new();
    let site = TestServer::with_config(&pki.server_config(true));
    let mut settings = site.settings();
    settings.nats.tls.ca_file = Some(pki.path("ca.pem"));
    settings.nats.tls.cert_file = Some(pki.path("client.pem"));
    settings.nats.tls.key_file = Some(pki.path("client.key"));
    assert_publishes(settings.clone());
    settings.nats.tls.key_file = None;
    TestBroker::start(settings.clone()).await_down("must be set together");
    settings.nats.tls.cert_file = None;
    TestBroker::start(settings).await_down("");
}

#[test]
fn replaced_certificate_is_used_for_the_next_connection() {
    let pki = Pki::new();
    let mut site = TestServer::with_config(&pki.server_config(true));
    let other = Pki::new();
    for name in ["ca.pem", "client.pem", "client.key"] {
        std::fs::copy(other.path(name), site.path().join(name)).expect("copied");
    }
    let mut settings = site.settings();
    settings.nats.tls.ca_file = Some(site.path().join("ca.pem"));
    settings.nats.tls.cert_file = Some(site.path().join("client.pem"));
    settings.nats.tls.key_file = Some(site.path().join("client.key"));
    let fixture = TestBroker::start(settings);
    fixture.await_down("certificate");
    for name in ["ca.pem", "client.pem", "client.key"] {
        std::fs::copy(pki.path(name), site.path().join(name)).expect("copied");
    }
    fixture.await_up();
    site.server.kill().expect("killed");
    fixture.await_down("");
    site.server.restart().expect("started");
    fixture.await_up();
}

#[test]
fn tls_handshake_first() {
    let pki = Pki::new();
    // In this mode the server sends INFO first if the client stays silent, which the test server's readiness check
    // relies on.
    let mut site = TestServer::with_config(&pki.server_config_with("handshake_first: \"300ms\""));
    let mut settings = site.settings();
    settings.nats.tls.ca_file = Some(pki.path("ca.pem"));
    site.server.reconfigure(&pki.server_config_with("handshake_first: true")).expect("reloaded");
    wait::until("the reload", TIMEOUT, || {
        let log = site.server.log();
        if log.contains("Reloaded server configuration") { Ok(()) } else { Err(log) }
    })
    .unwrap_or_else(|timeout| panic!("{timeout}"));
    let fixture = TestBroker::start(settings.clone());
    fixture.await_down("cannot connect");
    drop(fixture);
    settings.nats.tls.first = true;
    assert_publishes(settings);
}

#[test]
fn missing_permission_is_named() {
    let password = "password: \"s3cr3t-password\"";
    for (permissions, expected) in [
        (
            "publish: { deny: \"$JS.API.STREAM.INFO.>\" }",
            "the user in [nats] may not publish to $JS.API.STREAM.INFO.EVENTS",
        ),
        ("subscribe: { deny: \"_INBOX.>\" }", "the user in [nats] may not subscribe to _INBOX."),
        (
            "publish: { deny: \"$JS.API.STREAM.CREATE.>\" }",
            "cannot be created: the user in [nats] may not publish to $JS.API.STREAM.CREATE.EVENTS",
        ),
    ] {
        let site = TestServer::with_config(&format!(
            "authorization {{ users: [ {{ user: app, {password}, permissions: {{ {permissions} }} }} ] }}"
        ));
        let mut settings = site.settings();
        settings.nats.user = "app".into();
        settings.nats.password_file = Some(site.write_file("password", "s3cr3t-password"));
        TestBroker::start(settings).await_unusable(expected);
    }
}

#[test]
fn granted_permission_is_used_without_a_restart() {
    let user = |permissions: &str| {
        format!("authorization {{ users: [ {{ user: app, password: \"s3cr3t-password\"{permissions} }} ] }}")
    };
    let mut site = TestServer::with_config(&user(", permissions: { subscribe: { deny: \"_INBOX.>\" } }"));
    let mut settings = site.settings();
    settings.nats.user = "app".into();
    settings.nats.password_file = Some(site.write_file("password", "s3cr3t-password"));
    let mut fixture = TestBroker::start(settings);
    fixture.await_unusable("may not subscribe to _INBOX.");
    site.server.reconfigure(&user("")).expect("reloaded");
    fixture.await_up();
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
}

#[test]
fn new_configuration_connects_before_it_takes_over() {
    let site = TestServer::with_config(TOKEN);
    let other = TestServer::with_config(USER);
    let mut settings = site.settings();
    settings.nats.token_file = Some(site.write_file("token", "s3cr3t-token"));
    let mut fixture = TestBroker::connected_to_existing_stream(settings.clone());
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
    let before = fixture.state();
    let mut wrong = other.settings();
    wrong.nats.user = "app".into();
    wrong.nats.password_file = Some(other.write_file("wrong", "wrong-one"));
    let error = fixture.reconfigure(wrong.clone()).expect_err("rejected");
    assert!(error.contains("refuses the credentials") && error.contains("keeping the previous one"), "{error}");
    let mut no_stream = settings.clone();
    no_stream.stream.name = "OTHER".into();
    no_stream.stream.subjects = vec!["orders.>".into()];
    let error = fixture.reconfigure(no_stream).expect_err("rejected");
    assert!(error.contains("subjects"), "{error}");
    assert_eq!(fixture.state(), before, "nothing has changed");
    assert_eq!(fixture.send(2, message("a", "2", "{}")), stored(2));

    // These are in flight on the old server while the new connection takes over.
    for request_id in 100..600 {
        fixture.submit(request_id, message("b", &request_id.to_string(), "{}"));
    }
    let mut right = wrong;
    right.nats.password_file = Some(other.write_file("right", "s3cr3t-password"));
    fixture.reconfigure(right).expect("applied");
    assert_eq!(fixture.send(3, message("a", "3", "{}")), stored(1), "the first message of the other server");
    fixture.await_results(503);
    for request_id in 100..600 {
        assert_eq!(fixture.result(request_id), stored(request_id - 97), "the old connection finishes its requests");
    }
    let ConnectionState::Up { generation, .. } = fixture.state() else { panic!("{:?}", fixture.state()) };
    assert!(generation > 1, "{generation}");
}

/// Generates a user key and returns its public key and seed.
fn nkey() -> (String, String) {
    let pair = nkeys::KeyPair::new_user();
    (pair.public_key(), pair.seed().expect("a seed"))
}

/// Returns a JWT signed as NATS does it (ed25519-nkey).
fn jwt(issuer: &nkeys::KeyPair, subject: &nkeys::KeyPair, name: &str, nats: &str) -> String {
    let header = base64_url(br#"{"typ":"JWT","alg":"ed25519-nkey"}"#);
    let claims = format!(
        r#"{{"jti":"{name}","iat":1700000000,"iss":"{}","name":"{name}","sub":"{}","nats":{nats}}}"#,
        issuer.public_key(),
        subject.public_key()
    );
    let signed = format!("{header}.{}", base64_url(claims.as_bytes()));
    let signature = issuer.sign(signed.as_bytes()).expect("signed");
    format!("{signed}.{}", base64_url(&signature))
}

/// Encodes as URL-safe base64 without padding.
fn base64_url(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = String::new();
    for chunk in bytes.chunks(3) {
        let word = chunk.iter().fold(0u32, |word, b| word << 8 | u32::from(*b)) << (8 * (3 - chunk.len()));
        for i in 0..=chunk.len() {
            text.push(char::from(ALPHABET[(word >> (18 - 6 * i)) as usize & 63]));
        }
    }
    text
}

/// A private certificate authority with a server and a client certificate, in a temporary directory.
struct Pki {
    dir: tempfile::TempDir,
}

impl Pki {
    fn new() -> Self {
        let pki = Self { dir: tempfile::tempdir().expect("a directory") };
        let key = KeyPair::generate().expect("a key");
        let mut ca = CertificateParams::new(vec![]).expect("parameters");
        ca.distinguished_name.push(DnType::CommonName, "test ca");
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        pki.write("ca.pem", &ca.self_signed(&key).expect("signed").pem());
        let issuer = Issuer::new(ca, key);
        pki.issue(&issuer, "server", &["127.0.0.1", "localhost"], ExtendedKeyUsagePurpose::ServerAuth);
        pki.issue(&issuer, "misnamed", &["other.invalid"], ExtendedKeyUsagePurpose::ServerAuth);
        pki.issue(&issuer, "client", &[], ExtendedKeyUsagePurpose::ClientAuth);
        pki
    }

    fn issue(&self, issuer: &Issuer<'_, KeyPair>, name: &str, hosts: &[&str], usage: ExtendedKeyUsagePurpose) {
        let key = KeyPair::generate().expect("a key");
        let hosts: Vec<String> = hosts.iter().map(|h| (*h).to_owned()).collect();
        let mut params = CertificateParams::new(hosts).expect("parameters");
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages.push(usage);
        let cert = params.signed_by(&key, issuer).expect("signed");
        self.write(&format!("{name}.pem"), &cert.pem());
        self.write(&format!("{name}.key"), &key.serialize_pem());
    }

    fn write(&self, name: &str, contents: &str) {
        std::fs::write(self.path(name), contents).expect("written");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a server's TLS block. `verify` requires client certificates.
    fn server_config(&self, verify: bool) -> String {
        self.server_config_with(&format!("verify: {verify}"))
    }

    fn server_config_with(&self, more: &str) -> String {
        let path = |name: &str| self.path(name).display().to_string();
        let cert = path("server.pem");
        let key = path("server.key");
        let ca = path("ca.pem");
        format!("tls {{ cert_file: \"{cert}\", key_file: \"{key}\", ca_file: \"{ca}\", {more} }}")
    }
}
