//! Signs requests according to [Standard Webhooks 1.0](https://www.standardwebhooks.com/).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::hmac;

use super::redact::Redactor;
use crate::config::text_file;

const FORM: &str = "each line must be whsec_ followed by 24 to 64 random bytes in base64, as printed by `echo \
                    whsec_$(openssl rand -base64 32)`";

/// The maximum number of secrets. Each adds a signature to every request.
const MAX_SECRETS: usize = 16;

/// The keys of a secret file. Listing two secrets allows rotation without downtime.
pub(super) struct Signer(Vec<hmac::Key>);

impl Signer {
    /// Parses a file with one secret per line.
    pub(super) fn parse(text: &str, redactor: &mut Redactor) -> Result<Self, String> {
        let mut keys = Vec::new();
        for (number, line) in text_file::trimmed_lines(text) {
            let encoded = line.strip_prefix("whsec_").unwrap_or_default();
            let key = BASE64.decode(encoded).ok().filter(|key| (24..=64).contains(&key.len()));
            let key = key.ok_or_else(|| format!("line {number} is not a secret; {FORM}"))?;
            if keys.len() == MAX_SECRETS {
                return Err(format!("there are more than {MAX_SECRETS} secrets; remove those that are out of use"));
            }
            keys.push(hmac::Key::new(hmac::HMAC_SHA256, &key));
            redactor.add(encoded);
        }
        if keys.is_empty() { Err(format!("the file is empty; {FORM}")) } else { Ok(Self(keys)) }
    }

    /// Returns the value of `webhook-signature`, which has one signature for each secret.
    pub(super) fn sign(&self, id: &str, seconds: i64, body: &[u8]) -> String {
        let mut signatures = String::with_capacity(48 * self.0.len());
        for key in &self.0 {
            let mut context = hmac::Context::with_key(key);
            for part in [id.as_bytes(), b".", itoa::Buffer::new().format(seconds).as_bytes(), b".", body] {
                context.update(part);
            }
            signatures.push_str(if signatures.is_empty() { "v1," } else { " v1," });
            BASE64.encode_string(context.sign(), &mut signatures);
        }
        signatures
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This test vector comes from the Standard Webhooks reference implementation.
    const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    const SIGNATURE: &str = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";

    fn signed(secrets: &str) -> Result<String, String> {
        let signer = Signer::parse(secrets, &mut Redactor::default())?;
        Ok(signer.sign("msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, br#"{"test": 2432232314}"#))
    }

    #[test]
    fn signature_matches_the_reference_implementation() {
        assert_eq!(signed(SECRET).as_deref(), Ok(SIGNATURE));
        assert_eq!(signed(&format!(" {SECRET}\r\n\r\n\u{feff}{SECRET}\n")), Ok(format!("{SIGNATURE} {SIGNATURE}")));
    }

    #[test]
    fn malformed_secret_is_rejected_without_being_quoted() {
        for bad in ["", "\n", "hunter2", "whsec_hunter2", "whsec_aHVudGVyMg==", "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"] {
            let error = signed(bad).unwrap_err();
            assert!(error.contains("whsec_ followed by 24 to 64") && !error.contains("hunter2"), "{bad}: {error}");
        }
        assert!(signed(&format!("{SECRET}\r\n\r\nx")).unwrap_err().starts_with("line 3 "));
        assert!(signed(&format!("{SECRET}\n").repeat(MAX_SECRETS + 1)).unwrap_err().contains("more than 16"));
    }
}
