//! Makes up for two faults in the TLS support of async-nats.
//!
//! - Without a CA file, the client loads the system's root certificates, and fails if any one file is unreadable. It
//!   does so even if it is given a complete rustls configuration.
//! - Its errors advise methods of `ConnectOptions`, which an operator cannot call.

use async_nats::{ConnectError, ConnectErrorKind};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::CertificateError;

use crate::nats::permissions;
use crate::platform::PrivateCopy;
use crate::tls::{self, Advice, SystemRoots};

const ADVICE: Advice = Advice {
    key_prefix: "nats.tls.",
    url: "nats.urls",
    if_plaintext: "correct the port in nats.urls, or set nats.tls.first = false unless the server sets handshake_first",
    if_ca_as_server: "reissue it without CA:TRUE, and set nats.tls.ca_file to the certificate that signs it",
};

/// The client's TLS errors that have only a text: a part of that text, and the explanation that replaces it.
const UNTYPED_ERRORS: [(&str, &str); 4] = [
    (
        "does not offer it",
        "the server does not offer TLS; enable TLS on the server, or use nats:// in nats.urls and remove [nats.tls]",
    ),
    (
        "could not load platform certs",
        "the system's root certificates cannot be read; install the ca-certificates package, or set nats.tls.ca_file",
    ),
    ("could not load certs", "nats.tls.ca_file contains an invalid certificate; copy the file again"),
    (
        "could not add certificate or key",
        "the client certificate is unusable; check that nats.tls.key_file has the key of the first certificate in \
         nats.tls.cert_file",
    ),
];

/// Returns whether a failure to load the system's root certificates may be the cause of `error`.
pub(super) fn may_lack_roots(error: &ConnectError, address_count: usize) -> bool {
    // The client reports only the error of the last address that it has tried.
    let may_hide_errors = address_count > 1 && !permissions::is_auth_failure(error.kind());
    error.kind() == ConnectErrorKind::Tls || may_hide_errors
}

/// Returns a CA file with the system's readable root certificates, if there are both readable and unreadable ones.
pub(super) fn readable_roots() -> Option<PrivateCopy> {
    let SystemRoots { certificates, skipped } = SystemRoots::load();
    let skipped = skipped?;
    if certificates.is_empty() {
        return None;
    }
    tracing::debug!(error = %skipped, "skipping a file of the system's root certificates");
    let to_pem = |der| format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", STANDARD.encode(der));
    let bundle: String = certificates.iter().map(to_pem).collect();
    let copy = PrivateCopy::new(bundle.as_bytes());
    copy.inspect_err(|error| tracing::debug!(%error, "cannot copy the system's root certificates")).ok()
}

/// Says why TLS failed and which keys to change. Returns `None` if `error` is not about TLS.
pub(super) fn explain(error: &ConnectError) -> Option<String> {
    // The client reports most failed handshakes as I/O errors.
    if let Some(cause) = tls::causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>()) {
        return Some(explain_handshake(cause));
    }
    if error.kind() != ConnectErrorKind::Tls {
        return None;
    }
    let cause = tls::causes(error).last()?.to_string();
    let explanation = match UNTYPED_ERRORS.iter().find(|(part, _)| cause.contains(part)) {
        Some((_, explanation)) => (*explanation).to_owned(),
        None => format!("{cause}; check nats.urls and the files in [nats.tls]"),
    };
    Some(explanation)
}

fn explain_handshake(error: &rustls::Error) -> String {
    let explanation = ADVICE.explain(error);
    match error {
        // The names tell which of several servers is meant.
        rustls::Error::InvalidCertificate(names @ CertificateError::NotValidForNameContext { .. }) => {
            format!("{explanation} ({names})")
        }
        _ => explanation,
    }
}
