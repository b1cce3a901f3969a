//! Verifies Standard Webhooks signatures for the demo and the benchmarks, independently of the product's signer.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ring::hmac;

use crate::receiver::Request;
use crate::{LabError, cannot};

/// The key that a webhook and its receiver share.
pub(crate) struct SigningSecret(Vec<u8>);

impl SigningSecret {
    pub(crate) fn generate() -> Self {
        Self(rand::random::<[u8; 32]>().to_vec())
    }

    /// Creates a private file for `secret_file`.
    pub(crate) fn write(&self, path: &Path) -> Result<(), LabError> {
        let file = File::options().write(true).create_new(true).mode(0o600).open(path);
        let written = file.and_then(|mut file| writeln!(file, "whsec_{}", BASE64_STANDARD.encode(&self.0)));
        written.map_err(cannot(format!("write {}", path.display())))
    }

    /// Returns whether one of the request's signatures was made with this key.
    pub(crate) fn has_signed(&self, request: &Request) -> bool {
        let prefix = format!("{}.{}.", request.header("webhook-id"), request.header("webhook-timestamp"));
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.0), &[prefix.as_bytes(), &request.body].concat());
        let expected = format!("v1,{}", BASE64_STANDARD.encode(tag));
        request.header("webhook-signature").split(' ').any(|signature| signature == expected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_the_reference_signature_for_its_body_only() {
        // This test vector comes from the Standard Webhooks reference implementation.
        let secret = SigningSecret(BASE64_STANDARD.decode("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").expect("base64"));
        let headers = [
            ("webhook-id", "msg_p5jXN8AQM9LWM0D4loKWxJek"),
            ("webhook-timestamp", "1614265330"),
            ("webhook-signature", "v1,other v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="),
        ];
        let headers = headers.map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value")));
        let request = Request {
            method: hyper::Method::POST,
            target: "/".to_owned(),
            headers: headers.into_iter().collect(),
            body: r#"{"test": 2432232314}"#.into(),
            received_ns: 0,
            status: None,
        };
        assert!(secret.has_signed(&request));
        assert!(!SigningSecret::generate().has_signed(&request));
        assert!(!secret.has_signed(&Request { body: "{}".into(), ..request }));
    }
}
