//! Recognizes private keys, password hashes and passwords by their form.
//!
//! A form is listed only if no harmless value looks like it. For example, hexadecimal digests, certificates and public
//! keys are not listed.

use std::sync::LazyLock;

use memchr::memmem::Finder;
use rusqlite::Connection;

use super::{embedded, json};
use outboxd_store::sqlite::sql_text::quote;

/// How many rows at the start of a table are examined.
pub(super) const SAMPLE_ROWS: u32 = 100;

/// No private key or password hash is shorter.
const MIN_BYTES: usize = 30;

/// A longer value may contain a key, but is not a key by itself.
pub(super) const MAX_KEY_BYTES: usize = 64 * 1024;

const MAX_HASH_BYTES: usize = 512;

/// The shortest encoded digest or key: 128 bits in Base64.
pub(super) const MIN_ENCODED_BYTES: usize = 22;

/// How the private keys of BIND, PuTTY and age begin.
const KEY_FILES: &[&str] = &["Private-key-format: v", "PuTTY-User-Key-File-", "AGE-SECRET-KEY-1"];

/// How password hashes begin.
#[rustfmt::skip]
pub(super) const HASH_SCHEMES: &[&str] = &[
    // crypt(3) and the PHC string format
    "$1$", "$2a$", "$2b$", "$2x$", "$2y$", "$5$", "$6$", "$7$", "$gy$", "$y$",
    "$apr1$", "$argon2", "$bcrypt", "$pbkdf2", "$scrypt$", "$sha1$",
    // phpass, Drupal, WordPress and MediaWiki
    "$H$", "$P$", "$S$", "$wp$", ":pbkdf2:",
    // Django and Werkzeug
    "argon2$", "bcrypt$", "bcrypt_sha256$", "md5$", "pbkdf2_sha", "scrypt$", "sha1$", "pbkdf2:sha", "scrypt:",
    // LDAP, Dovecot, Spring Security and PostgreSQL
    "{ARGON2", "{BLF-CRYPT}", "{CRYPT}", "{PBKDF2", "{PKCS5S2}", "{SHA256-CRYPT}", "{SHA512-CRYPT}", "{SSHA",
    "{argon2", "{bcrypt}", "{pbkdf2", "{scrypt", "SCRAM-SHA-256$",
];

const PEM_START: &[u8] = b"-----BEGIN ";

/// Returns whether a text or a blob is a private key or a password hash.
fn is_secret(value: &[u8]) -> bool {
    let text = trimmed(value);
    let is_pem_file = text.starts_with(PEM_START) && pem_key_bodies(text).any(|body| !body.is_empty());
    is_pem_file || starts_with_any(text, KEY_FILES) || is_password_hash(text) || is_der_key(value)
}

/// Like [`is_secret`], but also finds a PEM key, a password hash or a URL with a password inside other text, and a
/// secret member inside JSON.
pub fn contains_secret(value: &[u8]) -> bool {
    let has_key_or_hash =
        || is_secret(value) || pem_key_bodies(value).any(has_key_material) || embedded::has_hash(value);
    value.len() >= MIN_BYTES && has_key_or_hash()
        || embedded::has_url_with_password(value)
        || json::has_secret_member(trimmed(value))
}

fn trimmed(value: &[u8]) -> &[u8] {
    value.strip_prefix("\u{feff}".as_bytes()).unwrap_or(value).trim_ascii()
}

/// Returns the `columns` that have a secret in one of the table's first rows. The result is empty if the rows cannot be
/// read, as when a column needs a function that only the application defines.
pub(crate) fn secret_columns(conn: &Connection, table: &str, columns: &[String]) -> Vec<String> {
    if columns.is_empty() {
        return Vec::new();
    }
    read_sample(conn, table, columns).unwrap_or_default()
}

fn read_sample(conn: &Connection, table: &str, columns: &[String]) -> rusqlite::Result<Vec<String>> {
    let candidate = |name: &String| {
        format!("iif(octet_length({0}) BETWEEN {MIN_BYTES} AND {MAX_KEY_BYTES}, {0}, NULL)", quote(name))
    };
    let candidates = Vec::from_iter(columns.iter().map(candidate)).join(", ");
    let sql = format!("SELECT {candidates} FROM {} NOT INDEXED LIMIT {SAMPLE_ROWS}", quote(table));
    let mut statement = conn.prepare(&sql)?;
    let mut rows = statement.query([])?;
    let mut found = Vec::new();
    while let Some(row) = rows.next()? {
        for (index, column) in columns.iter().enumerate() {
            if row.get_ref(index)?.as_bytes().is_ok_and(is_secret) && !found.contains(column) {
                found.push(column.clone());
            }
        }
    }
    Ok(found)
}

fn starts_with_any(text: &[u8], prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| text.starts_with(prefix.as_bytes()))
}

fn is_password_hash(text: &[u8]) -> bool {
    if text.len() > MAX_HASH_BYTES {
        return false;
    }
    let Some(separator) = memchr::memrchr3(b'$', b':', b'}', text) else { return false };
    let digest = &text[separator + 1..];
    digest.len() >= MIN_ENCODED_BYTES && starts_with_any(text, HASH_SCHEMES) && text.iter().all(u8::is_ascii_graphic)
}

/// Returns what follows each line like `-----BEGIN RSA PRIVATE KEY-----`.
fn pem_key_bodies(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    static FINDER: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(PEM_START));
    FINDER.find_iter(text).filter_map(|start| {
        let rest = &text[start + PEM_START.len()..];
        let (label, rest) = rest.split_at(memchr::memchr(b'-', rest)?);
        let is_private = label.ends_with(b"PRIVATE KEY") || label.ends_with(b"PRIVATE KEY BLOCK");
        if is_private { rest.strip_prefix(b"-----") } else { None }
    })
}

/// Distinguishes a key from a text that only mentions its first line. Headers may precede the Base64 data.
fn has_key_material(body: &[u8]) -> bool {
    const EXAMINED_BYTES: usize = 256;
    const MIN_LINE_BYTES: usize = 40;
    let start = &body[..body.len().min(EXAMINED_BYTES)];
    // Some JSON encoders escape a slash.
    let mut runs = start.split(|byte| !byte.is_ascii_alphanumeric() && !b"+/\\".contains(byte));
    runs.any(|run| run.len() >= MIN_LINE_BYTES)
}

/// Returns whether the value is one DER sequence that begins like a private key.
fn is_der_key(value: &[u8]) -> bool {
    let (length, content) = match value {
        [0x30, 0x82, high, low, content @ ..] => (u16::from_be_bytes([*high, *low]), content),
        [0x30, 0x81, length, content @ ..] | [0x30, length @ 0..=0x7f, content @ ..] => (u16::from(*length), content),
        _ => return false,
    };
    // Each format begins with its version. The version is followed by an algorithm (PKCS #8), a modulus (PKCS #1) or
    // the scalar of a curve (SEC 1).
    let is_pkcs8 = matches!(content, [0x02, 1, 0, 0x30, _, 0x06, ..]);
    let is_pkcs1 = matches!(content, [0x02, 1, 0, 0x02, 0x81 | 0x82, ..]);
    let is_sec1 = matches!(content, [0x02, 1, 1, 0x04, 32 | 48 | 66, ..]);
    usize::from(length) == content.len() && (is_pkcs8 || is_pkcs1 || is_sec1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA: &str = "aW52ZW50ZWQgZm9yIHRoaXMgdGVzdCwgYW5kIG5vIGtleSBhdCBhbGwgLi4uLi4u";

    fn pem(label: &str) -> String {
        format!("-----BEGIN {label}-----\n{DATA}\n-----END {label}-----\n")
    }

    #[test]
    fn keys_and_hashes_are_secrets() {
        for value in [
            pem("PRIVATE KEY"),
            pem("PGP PRIVATE KEY BLOCK"),
            format!("\u{feff}\r\n{}", pem("OPENSSH PRIVATE KEY").replace('\n', "\r\n")),
            pem("CERTIFICATE") + &pem("EC PRIVATE KEY"),
            format!("Private-key-format: v1.2\nAlgorithm: 13\nPrivateKey: {DATA}"),
            format!("$2b$12${}", &DATA[..53]),
            format!("$argon2id$v=19$m=65536,t=3,p=4$c2FsdA${DATA}"),
            format!("pbkdf2_sha256$870000$salt${DATA}"),
            format!("scrypt:32768:8:1$salt${DATA}"),
            format!("$P${}", &DATA[..31]),
            format!("{{SSHA}}{DATA}"),
        ] {
            assert!(is_secret(value.as_bytes()) && contains_secret(value.as_bytes()), "{value}");
        }
    }

    #[test]
    fn der_key_must_have_its_stated_length() {
        let ed25519 = [&[0x30, 46, 2, 1, 0, 0x30, 5, 6, 3, 43, 101, 112, 4, 34, 4, 32][..], &[7; 32]].concat();
        assert!(contains_secret(&ed25519));
        assert!(!contains_secret(&ed25519[..40]));
    }

    #[test]
    fn text_around_a_key_contains_a_secret_but_is_not_one() {
        let json = serde_json::json!({"private_key": pem("PRIVATE KEY")}).to_string();
        assert!(contains_secret(json.as_bytes()) && !is_secret(json.as_bytes()));
    }

    #[test]
    fn similar_values_are_not_secrets() {
        for value in [
            &pem("CERTIFICATE"),
            &pem("RSA PUBLIC KEY"),
            "The file must begin with -----BEGIN PRIVATE KEY----- and end with the matching line.",
            "-----BEGIN OPENSSH PRIVATE KEY-----",
            "$2b$ is the prefix of bcrypt, which we use for all passwords",
            "$1$2$3$4$5$6$7$8$9$10$11$12$13$14",
            "$argon2id$v=19$m=65536,t=3,p=4",
            "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
            DATA,
        ] {
            assert!(!contains_secret(value.as_bytes()), "{value}");
        }
    }
}
