//! Fixtures for tests of webhooks: secrets, a certificate authority, and nodes that run without a broker.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use outboxd_lab::application::{Application, ExpectedEvents};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Request};
use outboxd_lab::workdir::Workdir;
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rusqlite::Connection;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, ServerConfig};
use serde_json::Value;

use super::{eventually, executable, s};

/// The signing secret of the webhooks that these fixtures add.
pub const SECRET: &str = "whsec_Zmlyc3Qtc2VjcmV0LW9mLXRoZS10ZXN0cy0wMDAx";

/// A second secret, for rotation.
pub const NEXT_SECRET: &str = "whsec_b3RoZXItc2VjcmV0LW9mLXRoZS10ZXN0cy0wMDAy";

/// How long to wait for a delivery or a status, allowing for a busy machine.
pub const TIMEOUT: Duration = s(60);

pub const RECIPES: &str = include_str!("../../docs/recipes.md");

/// A temporary directory for nodes that have no broker.
pub struct Site {
    pub expected: ExpectedEvents,
    pub ca: Authority,
    dir: Workdir,
}

impl Site {
    pub fn new() -> Self {
        let dir = Workdir::new("test").expect("create temp dir");
        Self { expected: ExpectedEvents::default(), ca: Authority::new(), dir }
    }

    /// Creates a site with one node, which is not started, and the receiver of its webhook.
    pub fn with_webhook(node_name: &str, webhook: &str) -> (Self, Node, Receiver) {
        let site = Self::new();
        let mut node = site.node(node_name);
        let receiver = site.webhook(&mut node, webhook);
        (site, node, receiver)
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Creates a node with an initialized database, without starting it. It needs a webhook before it can start.
    pub fn node(&self, name: &str) -> Node {
        let node = self.bare_node(name);
        // A configuration with neither a stream nor a webhook is invalid.
        node.write_config_text("database.path = \"app.db\"").expect("write config");
        node.init(&["--example"]).expect("db init");
        node.write_config().expect("write config");
        node
    }

    /// Creates a node without a database. Its lease is short to keep tests fast.
    pub fn bare_node(&self, name: &str) -> Node {
        let mut node = Node::without_nats(&executable(), self.path(), name).expect("create node");
        node.set("relay.lease", "3s").set("log.format", "text");
        node.write_config().expect("write config");
        node
    }

    /// Creates a node with the configuration of docs/recipes.md that has this webhook, whose endpoint is moved to
    /// `origin`. Returns it with a connection to the application's file, in which the recipe's table is created.
    pub fn recipe(&self, webhook: &str, origin: &str) -> (Node, Connection) {
        let block = |text: &'static str, language: &str| {
            let (_, rest) = text.split_once(&format!("```{language}\n")).expect("a block");
            rest.split_once("```").expect("its end").0
        };
        let section =
            RECIPES.split("\n## ").find(|text| text.contains(&format!("name = \"{webhook}\""))).expect("a recipe");
        let mut recipe: toml::Table =
            [RECIPES, section].map(|text| block(text, "toml")).concat().parse().expect("valid TOML");
        let mut node = self.bare_node("shop");
        let mut settings = recipe.remove("webhook").expect("a webhook");
        if let Some(toml::Value::String(url)) = settings[0].get_mut("url") {
            *url = format!("{origin}/{}", url.splitn(4, '/').last().expect("a path"));
        }
        node.set("webhook", settings).set("capture", recipe["capture"].clone());
        let application = Connection::open(node.dir().join("shop.db")).expect("open");
        application
            .busy_timeout(TIMEOUT)
            .and_then(|()| application.execute_batch(block(RECIPES, "sql")))
            .expect("tables");
        (node, application)
    }

    /// Creates a second node with the database and the current settings of `first`, and its own socket and log.
    pub fn standby(&self, first: &Node) -> Node {
        let mut node = first.copy_to(&self.path().join("standby")).expect("create node");
        node.set("database.path", first.database().display().to_string());
        node.set("admin.socket", node.dir().join("socket").display().to_string());
        node.write_config().expect("write config");
        node
    }

    /// Starts an HTTPS receiver and adds it to the node as a signed webhook.
    pub fn webhook(&self, node: &mut Node, name: &str) -> Receiver {
        add_tls_webhook(node, name, &self.ca)
    }

    /// Opens an application that writes to the node's database and adds its commits to the expected events.
    pub fn application(&self, node: &Node) -> Application {
        Application::open(&node.database(), &node.dir().join("committed"), &self.expected).expect("open application")
    }
}

/// Starts an HTTPS receiver and adds it to the node as a webhook with the files `NAME.ca.pem` and `NAME.secret`.
pub fn add_tls_webhook(node: &mut Node, name: &str, ca: &Authority) -> Receiver {
    let receiver = Receiver::start_tls(ca.server(&["127.0.0.1", "localhost"])).expect("start receiver");
    let ca_file = write_file(node, &format!("{name}.ca.pem"), &ca.pem());
    let secret_file = write_file(node, &format!("{name}.secret"), &format!("{SECRET}\n"));
    node.add_webhook(name, &receiver.url());
    node.set_webhook(name, "ca_file", ca_file).set_webhook(name, "secret_file", secret_file);
    node.write_config().expect("write config");
    receiver
}

/// Atomically writes a private file in the node's directory and returns its path.
pub fn write_file(node: &Node, name: &str, text: &str) -> String {
    let path = node.dir().join(name);
    let temporary = node.dir().join(format!("{name}.new"));
    std::fs::write(&temporary, text).expect("write file");
    std::fs::set_permissions(&temporary, Permissions::from_mode(0o600)).expect("set mode");
    std::fs::rename(&temporary, &path).expect("rename file");
    path.display().to_string()
}

/// Returns whether the reference library of Standard Webhooks accepts the request's signature.
pub fn is_signed(request: &Request, secret: &str) -> bool {
    standardwebhooks::Webhook::new(secret).expect("a valid secret").verify(&request.body, &request.headers).is_ok()
}

/// Waits for every expected event, and asserts that all arrived unaltered, in order and signed with [`SECRET`].
pub fn assert_received(receiver: &Receiver, expected: &ExpectedEvents) -> DeliveryReport {
    let report = eventually("all events to be accepted", TIMEOUT, || {
        let report = receiver.check(expected);
        if report.lost.is_empty() { Ok(report) } else { Err(report.to_string()) }
    });
    assert!(report.passed(), "{report}");
    for request in receiver.requests() {
        assert!(is_signed(&request, SECRET), "{request:?}");
    }
    report
}

/// Waits until a webhook's entry in the status satisfies `predicate`, and returns that entry.
pub fn await_webhook(node: &Node, name: &str, what: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    eventually(what, TIMEOUT, || match node.webhook_status(name) {
        Ok(webhook) if predicate(&webhook) => Ok(webhook),
        Ok(webhook) => Err(webhook.to_string()),
        Err(error) => Err(error.to_string()),
    })
}

/// A private certificate authority.
pub struct Authority {
    certificate: rcgen::Certificate,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    pub fn new() -> Self {
        let key = KeyPair::generate().expect("generate key");
        let mut params = CertificateParams::default();
        // With equal names, a certificate of another authority would have a bad signature and not an unknown issuer.
        params.distinguished_name.push(DnType::CommonName, format!("test ca {}", rand::random::<u32>()));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self { certificate: params.self_signed(&key).expect("sign"), issuer: Issuer::new(params, key) }
    }

    /// Returns the authority's certificate, for `ca_file`.
    pub fn pem(&self) -> String {
        self.certificate.pem()
    }

    /// Returns a server configuration with a certificate for `hosts`.
    pub fn server(&self, hosts: &[&str]) -> Arc<ServerConfig> {
        self.server_config(server_params(hosts), WebPkiClientVerifier::no_client_auth())
    }

    /// Returns a server configuration whose certificate for 127.0.0.1 has expired.
    pub fn expired_server(&self) -> Arc<ServerConfig> {
        let mut params = server_params(&["127.0.0.1"]);
        params.not_after = rcgen::date_time_ymd(2001, 1, 1);
        self.server_config(params, WebPkiClientVerifier::no_client_auth())
    }

    /// Returns a server configuration for 127.0.0.1 that accepts only clients with a certificate from [`Self::client`].
    pub fn server_requiring_client_certificate(&self) -> Arc<ServerConfig> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.der().clone()).expect("add root");
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), crypto_provider());
        self.server_config(server_params(&["127.0.0.1"]), verifier.build().expect("build verifier"))
    }

    /// Returns a client certificate and its key, for `cert_file` and `key_file`.
    pub fn client(&self) -> (String, String) {
        let (certificate, key) = self.issue(CertificateParams::default(), ExtendedKeyUsagePurpose::ClientAuth);
        (certificate.pem(), key.serialize_pem())
    }

    fn issue(&self, mut params: CertificateParams, usage: ExtendedKeyUsagePurpose) -> (rcgen::Certificate, KeyPair) {
        let key = KeyPair::generate().expect("generate key");
        params.extended_key_usages.push(usage);
        (params.signed_by(&key, &self.issuer).expect("sign"), key)
    }

    fn server_config(&self, params: CertificateParams, clients: Arc<dyn ClientCertVerifier>) -> Arc<ServerConfig> {
        let (certificate, key) = self.issue(params, ExtendedKeyUsagePurpose::ServerAuth);
        let config = ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .expect("supported versions")
            .with_client_cert_verifier(clients)
            .with_single_cert(vec![certificate.der().clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into());
        Arc::new(config.expect("a matching key"))
    }
}

fn server_params(hosts: &[&str]) -> CertificateParams {
    CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>()).expect("valid host names")
}

#[allow(deprecated, reason = "the daemon has no other provider")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    rustls::crypto::ring::default_provider().into()
}
