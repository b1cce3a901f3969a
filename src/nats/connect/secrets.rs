//! Reads the credential and TLS files of `[nats]`.
//!
//! The files may have a byte order mark, UTF-16 encoding, any line endings or stray whitespace, as editors and shells
//! produce them.
//!
//! Errors name the key and the file, and never quote the contents.

use std::fmt::Display;
use std::path::{Path, PathBuf};

use async_nats::rustls::pki_types::pem::{PemObject, SectionKind};

use super::{DialError, dial_error};
use crate::config::Nats;
use crate::platform::PrivateCopy;
use outboxd_event::text;

/// The contents of the files. Deliberately not `Debug`, so that they cannot be logged.
#[derive(Clone, Default, PartialEq, Eq)]
pub(in crate::nats) struct Secrets {
    /// The [`secret_candidates`] of the password file. Empty if none is configured.
    pub(super) password: Vec<String>,
    /// The [`secret_candidates`] of the token file. Empty if none is configured.
    pub(super) token: Vec<String>,
    pub(super) nkey_seed: Option<String>,
    pub(super) credentials: Option<String>,
    pub(super) ca: Option<Pem>,
    pub(super) cert: Option<Pem>,
    pub(super) key: Option<Pem>,
}

impl Secrets {
    /// Reads every file that the configuration names.
    pub(in crate::nats) fn read(nats: &Nats) -> Result<Self, DialError> {
        let seed = |_: &Path, bytes: &[u8]| not_empty(text::decode_trimmed(bytes).map_err(|error| error.to_string())?);
        let credentials = |_: &Path, bytes: &[u8]| {
            not_empty(text::normalize_lines(&text::decode(bytes).map_err(|error| error.to_string())?))
        };
        Ok(Self {
            password: read_file("password_file", &nats.password_file, |_, bytes| secret_candidates(bytes))?
                .unwrap_or_default(),
            token: read_file("token_file", &nats.token_file, |_, bytes| secret_candidates(bytes))?.unwrap_or_default(),
            nkey_seed: read_file("nkey_seed_file", &nats.nkey_seed_file, seed)?,
            credentials: read_file("credentials_file", &nats.credentials_file, credentials)?,
            ca: read_file("tls.ca_file", &nats.tls.ca_file, Pem::certificates)?,
            cert: read_file("tls.cert_file", &nats.tls.cert_file, Pem::certificates)?,
            key: read_file("tls.key_file", &nats.tls.key_file, Pem::private_key)?,
        })
    }

    /// Returns the number of password or token candidates to try.
    pub(super) fn candidate_count(&self) -> usize {
        self.password.len().max(self.token.len())
    }
}

fn read_file<T>(
    key: &str,
    path: &Option<PathBuf>,
    parse: impl FnOnce(&Path, &[u8]) -> Result<T, String>,
) -> Result<Option<T>, DialError> {
    let Some(path) = path else { return Ok(None) };
    let file_error = |cause: &dyn Display| dial_error(format!("nats.{key} {}: {cause}", path.display()));
    let bytes = std::fs::read(path).map_err(|error| file_error(&error))?;
    parse(path, &bytes).map(Some).map_err(|cause| file_error(&cause))
}

fn not_empty(text: String) -> Result<String, String> {
    if text.is_empty() { Err("is empty".into()) } else { Ok(text) }
}

/// Returns the possible values of a password or token file, most likely first. Whitespace and even a byte order mark
/// can be part of a password, and only the server can tell whether they are.
fn secret_candidates(bytes: &[u8]) -> Result<Vec<String>, String> {
    const LINE_END: [char; 2] = ['\r', '\n'];
    let decoded = text::decode(bytes).map_err(|error| error.to_string())?;
    let mut candidates = vec![not_empty(decoded.trim_end_matches(LINE_END).to_owned())?];
    let verbatim = std::str::from_utf8(bytes).unwrap_or_default().trim_end_matches(LINE_END);
    for candidate in [decoded.trim(), verbatim] {
        if !candidate.is_empty() && !candidates.iter().any(|known| known == candidate) {
            candidates.push(candidate.to_owned());
        }
    }
    Ok(candidates)
}

/// A PEM file.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Pem {
    path: PathBuf,
    /// The normalised contents.
    text: String,
    /// Whether the client would miss a section if it parsed the original file.
    needs_copy: bool,
}

impl Pem {
    fn certificates(path: &Path, bytes: &[u8]) -> Result<Self, String> {
        Self::parse(path, bytes, &[SectionKind::Certificate], "certificate (-----BEGIN CERTIFICATE-----)")
    }

    fn private_key(path: &Path, bytes: &[u8]) -> Result<Self, String> {
        let kinds = [SectionKind::PrivateKey, SectionKind::RsaPrivateKey, SectionKind::EcPrivateKey];
        Self::parse(path, bytes, &kinds, "unencrypted private key (-----BEGIN PRIVATE KEY-----)")
    }

    fn parse(path: &Path, bytes: &[u8], kinds: &[SectionKind], expected: &str) -> Result<Self, String> {
        let count = |pem: &[u8]| {
            let sections = <(SectionKind, Vec<u8>)>::pem_slice_iter(pem).map_while(Result::ok);
            sections.filter(|(kind, _)| kinds.contains(kind)).count()
        };
        let text = text::normalize_pem(bytes);
        match (count(bytes), count(text.as_bytes())) {
            (0, 0) => {
                let cause = text::decode(bytes).err().map(|error| format!(": {error}")).unwrap_or_default();
                Err(format!("contains no {expected} in PEM format{cause}"))
            }
            (as_saved, normalised) => Ok(Self { path: path.to_owned(), text, needs_copy: normalised > as_saved }),
        }
    }

    /// Returns a path for the client, which cannot take the contents directly.
    ///
    /// If the client cannot parse the original, the path refers to a normalised private copy that stays valid as long
    /// as `copies` holds it.
    pub(super) fn path(&self, copies: &mut Vec<PrivateCopy>) -> Result<PathBuf, DialError> {
        if !self.needs_copy {
            return Ok(self.path.clone());
        }
        let copy = PrivateCopy::new(self.text.as_bytes()).map_err(|error| {
            let path = self.path.display();
            dial_error(format!(
                "cannot convert {path} ({error}); save it as UTF-8 without a byte order mark or indentation"
            ))
        })?;
        let path = copy.path();
        copies.push(copy);
        Ok(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";

    #[test]
    fn password_is_tried_with_whitespace_first() {
        let read = |text: &str| secret_candidates(text.as_bytes()).unwrap();
        assert_eq!(read("p w\r\n"), ["p w"]);
        assert_eq!(read(" p w \r\n"), [" p w ", "p w"]);
        assert_eq!(read("\u{feff}p w\n"), ["p w", "\u{feff}p w"]);
        assert_eq!(read("  \n"), ["  "]);
    }

    #[test]
    fn secret_file_errors_name_key_and_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let nats = Nats { token_file: Some(path.clone()), ..Config::default().nats };
        let reason = || Secrets::read(&nats).err().map(|error| error.reason).unwrap_or_default();
        assert!(reason().starts_with(&format!("nats.token_file {}: ", path.display())), "{}", reason());
        for (contents, cause) in [
            (&b"\n"[..], "is empty"),
            (b"\xEF\xBB\xBF\r\n", "is empty"),
            (b"t\0o\0k\0", "line 1 is not UTF-8 text; save the file as UTF-8"),
        ] {
            std::fs::write(&path, contents).unwrap();
            assert_eq!(reason(), format!("nats.token_file {}: {cause}", path.display()));
        }
    }

    #[test]
    fn pem_file_is_copied_only_if_needed() {
        let needs_copy = |bytes: &[u8]| Pem::certificates(Path::new("ca.pem"), bytes).map(|pem| pem.needs_copy);
        assert_eq!(needs_copy(CERTIFICATE.as_bytes()), Ok(false));
        assert_eq!(needs_copy(CERTIFICATE.replace('\n', "\r\n").as_bytes()), Ok(false));
        assert_eq!(needs_copy(&[b"subject=M\xFCller\n", CERTIFICATE.as_bytes()].concat()), Ok(false));
        assert_eq!(needs_copy(format!("{CERTIFICATE}\u{feff}{CERTIFICATE}").as_bytes()), Ok(true));
    }

    #[test]
    fn error_names_the_missing_pem_section() {
        let path = Path::new("file");
        let cause = Pem::private_key(path, CERTIFICATE.as_bytes()).err().unwrap();
        assert!(cause.starts_with("contains no unencrypted private key"), "{cause}");
        let cause = Pem::certificates(path, b"\x30\x82\x01\x00").err().unwrap();
        assert!(cause.starts_with("contains no certificate") && cause.contains("not UTF-8"), "{cause}");
    }
}
