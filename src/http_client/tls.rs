//! Builds the TLS configuration from `ca_file`, `cert_file`, `key_file` and the system's root certificates.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use super::ClientError;
use super::files::{Files, SettingFile};
use crate::tls::{SystemRoots, certificates, is_ca_as_server, private_key};

/// Builds the configuration. The system's root certificates are loaded only if `is_used` and there is no `ca_file`.
pub(super) fn client_config(files: &Files, is_used: bool) -> Result<ClientConfig, ClientError> {
    #[allow(deprecated, reason = "ring lacks post-quantum algorithms, but is the provider that async-nats uses too")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default TLS versions");
    let builder = match &files.ca {
        Some(file) => builder.dangerous().with_custom_certificate_verifier(Arc::new(CaFile::new(file, provider)?)),
        None if is_used => builder.with_root_certificates(system_roots()?),
        None => builder.with_root_certificates(RootCertStore::empty()),
    };
    match (&files.cert, &files.key) {
        (None, None) => Ok(builder.with_no_client_auth()),
        (Some(cert), Some(key)) => {
            let chain = cert.parse_pem(certificates)?;
            builder.with_client_auth_cert(chain, key.parse_pem(private_key)?).map_err(|error| match error {
                Error::InconsistentKeys(_) => {
                    key.error("the key does not belong to the first certificate in cert_file; use a matching pair")
                }
                Error::InvalidCertificate(_) => cert.error(format!("{error}; use an X.509 version 3 certificate")),
                _ => key.error(format!("{error}; use an RSA key of 2048 bits or more, P-256, P-384 or Ed25519")),
            })
        }
        (Some(file), None) | (None, Some(file)) => Err(file.error("set both cert_file and key_file, or neither")),
    }
}

fn system_roots() -> Result<RootCertStore, ClientError> {
    let found = SystemRoots::load();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certificates);
    if roots.is_empty() {
        let cause = found.skipped.map(|error| format!(" ({error})")).unwrap_or_default();
        return Err(ClientError(format!(
            "this system has no root certificates{cause}; install the ca-certificates package, or set ca_file or \
             SSL_CERT_FILE"
        )));
    }
    Ok(roots)
}

/// Verifies servers against `ca_file`.
///
/// `openssl req -x509` marks a self-signed certificate as a CA, and webpki refuses that from a server. Like curl, this
/// accepts it if the file lists exactly that certificate.
#[derive(Debug)]
struct CaFile {
    listed: Vec<CertificateDer<'static>>,
    webpki: Arc<WebPkiServerVerifier>,
}

impl CaFile {
    fn new(file: &SettingFile, provider: Arc<CryptoProvider>) -> Result<Self, ClientError> {
        let listed = file.parse_pem(certificates)?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(listed.iter().cloned());
        let webpki = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
        Ok(Self { listed, webpki: webpki.map_err(|_| file.error("no certificate is valid; copy the file again"))? })
    }
}

impl ServerCertVerifier for CaFile {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.webpki.verify_server_cert(certificate, intermediates, name, ocsp, now) {
            // webpki has checked the validity period before it reports this.
            Err(Error::InvalidCertificate(error)) if is_ca_as_server(&error) && self.listed.contains(certificate) => {
                verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
                Ok(ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}
