//! Credential and TLS files in the encodings that editors and shells produce.

use std::path::{Path, PathBuf};

use super::{Operator, Pki, TOKEN, UNLIMITED, USER, nkey};
use crate::jetstream::{TestBroker, TestServer};
use outboxd::nats::PublishSettings;

/// Returns `text` in various encodings, line endings and paddings.
fn saved_forms(text: &str) -> Vec<Vec<u8>> {
    let windows = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
    let padded: String = text.lines().map(|line| format!(" \t{line} \n")).collect();
    vec![
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        windows.into(),
        format!("\n{padded}\n").into(),
        format!("\u{feff}{padded}").into(),
    ]
}

fn assert_connects(settings: &PublishSettings, what: &str) {
    let link = TestBroker::start(settings.clone()).await_state(what, |link| !link.is_connecting());
    assert!(link.capabilities().is_some(), "{what}: {link:?}");
}

/// Rewrites the file in every form, and connects with each.
fn assert_every_form_connects(settings: &PublishSettings, path: &Path) {
    let clean = std::fs::read_to_string(path).expect("readable");
    for (index, form) in saved_forms(&clean).into_iter().enumerate() {
        std::fs::write(path, form).expect("written");
        assert_connects(settings, &format!("form {index} of {}", path.display()));
    }
}

fn check_login(server: &str, secret: &str, key: fn(&mut PublishSettings) -> &mut Option<PathBuf>) {
    let site = TestServer::with_config(server);
    let mut settings = site.settings();
    let path = site.write_file("secret", secret);
    *key(&mut settings) = Some(path.clone());
    assert_every_form_connects(&settings, &path);
}

#[test]
fn token_password_and_seed_files_work_in_any_encoding() {
    check_login(TOKEN, "s3cr3t-token", |settings| &mut settings.nats.token_file);
    check_login(USER, "s3cr3t-password", |settings| {
        settings.nats.user = "app".into();
        &mut settings.nats.password_file
    });
    let (public, seed) = nkey();
    let server = format!("authorization {{ users: [ {{ nkey: {public} }} ] }}");
    check_login(&server, &seed, |settings| &mut settings.nats.nkey_seed_file);
}

#[test]
fn credentials_file_works_in_any_encoding() {
    let (site, settings) = Operator::new().start(UNLIMITED, -1);
    assert_every_form_connects(&settings, &site.path().join("app.creds"));
}

#[test]
fn tls_files_work_in_any_encoding() {
    let pki = Pki::new();
    let site = TestServer::with_config(&pki.server_config(true));
    let mut settings = site.settings();
    let paths = ["ca.pem", "client.pem", "client.key"].map(|name| pki.path(name));
    let tls = &mut settings.nats.tls;
    [tls.ca_file, tls.cert_file, tls.key_file] = paths.clone().map(Some);
    for path in paths {
        assert_every_form_connects(&settings, &path);
    }
}

#[test]
fn password_may_contain_a_space() {
    let server = "authorization { user: app, password: \"inner space\" }";
    check_login(server, "inner space", |settings| {
        settings.nats.user = "app".into();
        &mut settings.nats.password_file
    });
}
