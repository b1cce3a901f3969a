//! What the TLS clients of NATS and of HTTP endpoints share: PEM files, the system's root certificates, and the
//! explanation of a failed handshake in terms of configuration keys.

use std::error::Error;
use std::io;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{AlertDescription as Alert, CertificateError, RootCertStore};

/// Why a PEM file is unusable. The parser's own errors are dropped, because they may quote a key.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub(crate) enum PemError {
    #[error(
        "contains no certificate in PEM format (-----BEGIN CERTIFICATE-----); convert a DER file with `openssl x509 \
         -inform der`"
    )]
    NoCertificate,
    #[error("a PEM section is incomplete or damaged; copy the file again")]
    Damaged,
    #[error(
        "contains no complete, unencrypted private key in PEM format (-----BEGIN PRIVATE KEY-----); convert or \
         decrypt it with `openssl pkey`"
    )]
    NoPrivateKey,
}

pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let found = found.map_err(|_| PemError::Damaged)?;
    if found.is_empty() { Err(PemError::NoCertificate) } else { Ok(found) }
}

pub(crate) fn private_key(pem: &str) -> Result<PrivateKeyDer<'static>, PemError> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|_| PemError::NoPrivateKey)
}

/// The system's root certificates, or those that `SSL_CERT_FILE` and `SSL_CERT_DIR` name.
pub(crate) struct SystemRoots {
    /// The certificates that are usable as trust anchors.
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    /// Why the first unreadable or damaged file was skipped.
    pub(crate) skipped: Option<rustls_native_certs::Error>,
}

impl SystemRoots {
    pub(crate) fn load() -> Self {
        let found = rustls_native_certs::load_native_certs();
        let mut certificates = found.certs;
        certificates.retain(|certificate| RootCertStore::empty().add(certificate.clone()).is_ok());
        Self { certificates, skipped: found.errors.into_iter().next() }
    }
}

/// The advice that differs between clients.
pub(crate) struct Advice {
    /// What precedes `ca_file`, `cert_file` and `key_file` in the name of the key.
    pub(crate) key_prefix: &'static str,
    /// Where the server's host name is configured.
    pub(crate) url: &'static str,
    /// What to do if the server does not answer the handshake with TLS.
    pub(crate) if_plaintext: &'static str,
    /// What to do if the server presents the certificate of a CA as its own.
    pub(crate) if_ca_as_server: &'static str,
}

impl Advice {
    /// Says why a handshake failed, and what to do.
    pub(crate) fn explain(&self, error: &rustls::Error) -> String {
        let Self { key_prefix, if_plaintext, .. } = self;
        let client_keys = format!("{key_prefix}cert_file and {key_prefix}key_file");
        match error {
            rustls::Error::InvalidCertificate(error) => {
                format!("the server's TLS certificate {}", self.explain_certificate(error))
            }
            rustls::Error::InvalidMessage(_) => format!("the server does not speak TLS on this port; {if_plaintext}"),
            rustls::Error::AlertReceived(Alert::CertificateRequired) => {
                format!("the server requires a client certificate; set {client_keys}")
            }
            rustls::Error::AlertReceived(alert) if refuses_client(error) => {
                format!("the server refused the client certificate ({alert:?}); check {client_keys}")
            }
            _ => format!(
                "the TLS handshake failed ({error}); check that the server supports TLS 1.2 or 1.3 for this host name, \
                 and whether it requires {client_keys}"
            ),
        }
    }

    fn explain_certificate(&self, error: &CertificateError) -> String {
        use CertificateError::*;
        let Self { key_prefix, url, if_ca_as_server, .. } = self;
        match error {
            Expired | ExpiredContext { .. } => "has expired; renew it, or correct this machine's clock".into(),
            NotValidYet | NotValidYetContext { .. } => "is not valid yet; check this machine's clock".into(),
            NotValidForName | NotValidForNameContext { .. } => {
                format!("is not valid for this host name; use a name from its subjectAltName in {url}, or reissue it")
            }
            UnknownIssuer | BadSignature => format!(
                "is from an unknown issuer; set {key_prefix}ca_file to the certificate of its CA, and check that the \
                 server sends its intermediate certificates"
            ),
            _ if is_ca_as_server(error) => format!("is self-signed or a CA's; {if_ca_as_server}"),
            _ => format!("is invalid ({error}); reissue it"),
        }
    }
}

/// Returns whether the server has refused the client's certificate, or the lack of one.
pub(crate) fn refuses_client(error: &rustls::Error) -> bool {
    use Alert::*;
    matches!(
        error,
        rustls::Error::AlertReceived(
            CertificateRequired
                | BadCertificate
                | UnsupportedCertificate
                | CertificateRevoked
                | CertificateExpired
                | CertificateUnknown
                | UnknownCA
                | DecryptError
                | AccessDenied
        )
    )
}

/// Returns whether a server's certificate was refused because it is marked as that of a CA.
pub(crate) fn is_ca_as_server(error: &CertificateError) -> bool {
    // rustls has no variant for this error of webpki.
    matches!(error, CertificateError::Other(cause) if format!("{cause:?}").contains("CaUsedAsEndEntity"))
}

/// Iterates over an error and its causes. [`io::Error::source`] skips the error that it wraps, such as one of rustls.
pub(crate) fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| match error.downcast_ref::<io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => error.source(),
    })
}
