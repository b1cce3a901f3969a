//! Reads the credential and TLS files of `[nats]`. Errors name the key and the file, and never quote the contents.

use std::path::PathBuf;

use super::{DialError, dial_error};
use crate::config::Nats;
use crate::config::text_file::{ReadError, TextFile, normalize_lines};
use crate::tls::{self, PemError};

/// The contents of the files. Deliberately not `Debug`, so that they cannot be logged.
#[derive(Clone, Default, PartialEq, Eq)]
pub(in crate::nats) struct Secrets {
    pub(super) password: Option<String>,
    pub(super) token: Option<String>,
    pub(super) nkey_seed: Option<String>,
    pub(super) credentials: Option<String>,
    pub(super) ca: Option<String>,
    pub(super) cert: Option<String>,
    pub(super) key: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum FileError {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Pem(#[from] PemError),
    #[error("is empty")]
    Empty,
}

impl Secrets {
    /// Reads every file that the configuration names.
    pub(in crate::nats) fn read(nats: &Nats) -> Result<Self, DialError> {
        let value = |file: &TextFile| not_empty(file.text()?.trim().to_owned());
        let lines = |file: &TextFile| not_empty(normalize_lines(file.text()?));
        Ok(Self {
            password: read_file("password_file", &nats.password_file, value)?,
            token: read_file("token_file", &nats.token_file, value)?,
            nkey_seed: read_file("nkey_seed_file", &nats.nkey_seed_file, value)?,
            credentials: read_file("credentials_file", &nats.credentials_file, lines)?,
            ca: read_file("tls.ca_file", &nats.tls.ca_file, |file| pem(file, tls::certificates))?,
            cert: read_file("tls.cert_file", &nats.tls.cert_file, |file| pem(file, tls::certificates))?,
            key: read_file("tls.key_file", &nats.tls.key_file, |file| pem(file, tls::private_key))?,
        })
    }
}

fn read_file(
    key: &str,
    path: &Option<PathBuf>,
    parse: fn(&TextFile) -> Result<String, FileError>,
) -> Result<Option<String>, DialError> {
    let Some(path) = path else { return Ok(None) };
    let contents = TextFile::read(path).map_err(FileError::from).and_then(|file| parse(&file));
    contents.map(Some).map_err(|error| dial_error(format!("nats.{key} {}: {error}", path.display())))
}

fn not_empty(text: String) -> Result<String, FileError> {
    if text.is_empty() { Err(FileError::Empty) } else { Ok(text) }
}

/// Returns the normalized text of a PEM file that `check` accepts.
fn pem<T>(file: &TextFile, check: fn(&str) -> Result<T, PemError>) -> Result<String, FileError> {
    let text = normalize_lines(file.lossy_text());
    check(&text)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    /// Reads `contents` as the file of one key. An error has `FILE` in place of the path.
    fn read(key: fn(&mut Nats) -> &mut Option<PathBuf>, contents: &[u8]) -> Result<Secrets, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, contents).unwrap();
        let mut nats = Config::default().nats;
        *key(&mut nats) = Some(file.path().into());
        Secrets::read(&nats).map_err(|error| error.reason.replace(file.path().to_str().unwrap(), "FILE"))
    }

    #[test]
    fn password_loses_only_the_white_space_around_it() {
        for saved in ["p w", "p w\r\n", " p w \r\n", "\u{feff}p w\n"] {
            let secrets = read(|nats| &mut nats.password_file, saved.as_bytes()).unwrap();
            assert_eq!(secrets.password.as_deref(), Some("p w"), "{saved:?}");
        }
    }

    #[test]
    fn secret_file_errors_name_key_and_file() {
        let nats = Nats { token_file: Some("/nonexistent/token".into()), ..Config::default().nats };
        let reason = Secrets::read(&nats).err().unwrap().reason;
        assert!(reason.starts_with("nats.token_file /nonexistent/token: "), "{reason}");
        for (contents, cause) in [
            (&b"\n"[..], "is empty"),
            (b"\xEF\xBB\xBF\r\n", "is empty"),
            (b"t\0o\0k\0", "line 1 is not UTF-8 text; save the file as UTF-8"),
        ] {
            let reason = read(|nats| &mut nats.token_file, contents).err().unwrap();
            assert_eq!(reason, format!("nats.token_file FILE: {cause}"));
        }
    }

    #[test]
    fn pem_file_may_be_concatenated_and_have_comments_in_any_encoding() {
        let second = format!("\u{feff}{}", CERTIFICATE.replace('\n', "\r\n"));
        let saved = [b"subject=M\xFCller\n", CERTIFICATE.as_bytes(), second.as_bytes()].concat();
        let ca = read(|nats| &mut nats.tls.ca_file, &saved).unwrap().ca.unwrap();
        assert_eq!(tls::certificates(&ca).unwrap().len(), 2);
    }

    #[test]
    fn error_names_the_missing_pem_section() {
        let reason = read(|nats| &mut nats.tls.key_file, CERTIFICATE.as_bytes()).err().unwrap();
        assert!(reason.contains("FILE: contains no complete, unencrypted private key"), "{reason}");
        let reason = read(|nats| &mut nats.tls.ca_file, b"\x30\x82\x01\x00").err().unwrap();
        assert!(reason.contains("FILE: contains no certificate") && reason.contains("DER"), "{reason}");
    }
}
