//! Secrets that only the table's name or its rows reveal: a declared capture withholds them, and `capture add` warns.

use outboxd_core::capture::CaptureOptions;

use super::kinds::Kind;
use super::{file, names, of};

const SETTINGS: &str = "CREATE TABLE settings (setting_key TEXT PRIMARY KEY, setting_value, updated_at);
    INSERT INTO settings VALUES ('theme', 'dark', 0), ('Reset your password', '', 0), ('token_expiry', 60, 0),
        ('token_accuracy', 0.9, 0);";
const SECRET_SETTING: &str = "INSERT INTO settings VALUES ('jwt.signing_key', 'hidden', 0);";
const TOKENS: &str = "CREATE TABLE api_tokens (id INTEGER PRIMARY KEY, name, key_hash);";

#[test]
fn declared_capture_withholds_them() {
    let tokens = Kind::External.captured(TOKENS, &of("api_tokens"));
    assert_eq!(tokens.list()[0].withheld, ["key_hash"]);
    let settings = Kind::External.captured(&format!("{SETTINGS}{SECRET_SETTING}"), &of("settings"));
    assert_eq!(settings.list()[0].withheld, ["setting_value"]);
}

#[test]
fn secret_setting_that_appears_later_gets_a_warning_until_the_declaration_decides() {
    let mut file = Kind::External.captured(SETTINGS, &of("settings"));
    assert!(file.list()[0].withheld.is_empty() && super::warnings(file.outbox()).is_empty());
    file.run(SECRET_SETTING);
    let warnings = super::warnings(file.outbox());
    assert!(warnings[0].1.contains("setting_value (in the row named \"jwt.signing_key\")"), "{warnings:?}");
    file.capture(&CaptureOptions { include: names(&["setting_value"]), ..of("settings") });
    assert_eq!(super::warnings(file.outbox()), []);
}

#[test]
fn capture_add_only_warns_even_about_added_columns() {
    let mut file = file(&format!("{SETTINGS}{SECRET_SETTING}{TOKENS}"));
    for (table, column) in [("api_tokens", "key_hash"), ("settings", "setting_value")] {
        let warnings = file.add(&of(table)).unwrap().warnings;
        assert!(warnings.len() == 1 && warnings[0].ends_with(&format!("--exclude {column}`")), "{warnings:?}");
    }
    file.run("ALTER TABLE api_tokens ADD remember_digest");
    assert_eq!(file.follow()[0].detail, "columns added: remember_digest");
    assert!(super::warnings(&file.conn)[0].1.contains("key_hash, remember_digest"));
}
