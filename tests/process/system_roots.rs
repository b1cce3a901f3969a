//! NATS over TLS without `nats.tls.ca_file`.

use outboxd_lab::application::EventGenerator;
use outboxd_lab::server::unused_port;

use super::support::{World, await_published, await_status, s};

#[test]
fn unreadable_file_among_the_system_roots_is_skipped() {
    let dir = tempfile::tempdir().expect("create temp dir");
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).expect("write file");
        path.display().to_string()
    };
    let server = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("generate certificate");
    let certificate = write("server.pem", &server.cert.pem());
    let key = write("server.key", &server.signing_key.serialize_pem());
    let world = World::with_server_config(&format!("tls {{ cert_file: {certificate:?}, key_file: {key:?} }}"));

    // Root can read a file of any mode, but nobody can read this one.
    write("damaged.pem", "-----BEGIN CERTIFICATE-----\n!\n");
    std::fs::remove_file(&certificate).expect("remove file");
    let mut node = world.node("plant-a");
    node.set_env("SSL_CERT_DIR", dir.path().display().to_string());
    node.set_env(
        "SSL_CERT_FILE",
        write("invalid.pem", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"),
    );
    node.start().expect("start daemon");
    await_status(&node, "advice for a system without roots", s(20), |status| {
        status["nats"]["reason"].as_str().is_some_and(|reason| reason.contains("or set nats.tls.ca_file"))
    });

    write("server.pem", &server.cert.pem());
    world.application(&node).commit(&EventGenerator::new("a", 1).take(1)).expect("commit");
    await_published(&node, 1, s(60));

    // The client tries the servers in random order, and reports only the last error.
    let stopped = format!("nats://127.0.0.1:{}", unused_port().expect("find port"));
    node.set("nats.urls", vec![world.nats.url(), stopped]).write_config().expect("write config");
    for _ in 0..5 {
        let mut verify = node.command(&["verify"]);
        let output = verify.env("SSL_CERT_DIR", dir.path()).output().expect("run command");
        assert!(output.status.success(), "{output:?}");
    }
}
