//! Temporary access keys for the dashboard.
//!
//! A user with access to the control socket gets a key from `outboxd dashboard`. The key grants the same rights in a
//! browser, and the audit log attributes its actions to that user.
//!
//! A key consists of 256 random bits from the kernel. It exists only in the daemon's memory, expires after
//! [`limits::DASHBOARD_KEY_TTL`] and is never logged.

use std::io;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::limits;

/// The set of valid keys. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct DashboardKeys(Arc<Mutex<Vec<DashboardKey>>>);

struct DashboardKey {
    secret: String,
    actor: String,
    expires_at: Instant,
}

impl DashboardKeys {
    /// Issues a key for `actor`, revoking the oldest key if the limit is reached.
    ///
    /// # Errors
    /// Fails if the kernel cannot provide random bytes.
    pub(crate) fn issue(&self, actor: &str) -> io::Result<String> {
        let secret = random_hex()?;
        let mut keys = self.0.lock();
        let now = Instant::now();
        keys.retain(|key| key.expires_at > now);
        if keys.len() == limits::DASHBOARD_KEYS {
            keys.remove(0);
        }
        keys.push(DashboardKey {
            secret: secret.clone(),
            actor: actor.to_owned(),
            expires_at: now + limits::DASHBOARD_KEY_TTL,
        });
        Ok(secret)
    }

    /// Returns the actor of the unexpired key for which `matches` returns true.
    pub(crate) fn find_actor(&self, matches: impl Fn(&[u8]) -> bool) -> Option<String> {
        let keys = self.0.lock();
        let now = Instant::now();
        keys.iter().find(|key| key.expires_at > now && matches(key.secret.as_bytes())).map(|key| key.actor.clone())
    }
}

/// Returns 256 random bits from the kernel as hexadecimal digits.
///
/// # Errors
/// Fails if the kernel cannot provide random bytes.
pub(crate) fn random_hex() -> io::Result<String> {
    let mut bytes = [0_u8; 32];
    ring::rand::SecureRandom::fill(&ring::rand::SystemRandom::new(), &mut bytes)
        .map_err(|_| io::Error::other("the kernel provides no random bytes"))?;
    Ok(HEXLOWER.encode(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn key_is_valid_until_it_expires_or_is_evicted() {
        let keys = DashboardKeys::default();
        let holder = |key: &str| keys.find_actor(|known| known == key.as_bytes());
        let first = keys.issue("uid 0").unwrap();
        assert_eq!((first.len(), holder(&first), holder("")), (64, Some("uid 0".into()), None));
        tokio::time::advance(limits::DASHBOARD_KEY_TTL).await;
        assert_eq!(holder(&first), None);
        let all: Vec<String> = (0..=limits::DASHBOARD_KEYS).map(|n| keys.issue(&n.to_string()).unwrap()).collect();
        assert_eq!((holder(&all[0]), holder(&all[1])), (None, Some("1".into())));
    }
}
