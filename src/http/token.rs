//! Bearer token authentication.
//!
//! `http.tokens` lists named tokens, each with a role. On a Unix socket, a line can name a local user instead of a
//! token. `http.token_file` holds a single token that has every role.
//!
//! # Invariants
//!
//! - Only the hash of a named token is stored.
//! - A file is reloaded when it changes, so tokens can be issued and revoked without `outboxd reload`.
//! - If a file cannot be read, its tokens are rejected.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use parking_lot::Mutex;
use rustix::fs::OFlags;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use crate::config::text_file::{self, ReadError, TextFile};
use crate::control::dashboard_keys;
use crate::control::socket::OVERFLOW_UID;
use crate::http::problem::Problem;
use crate::http::routes::{Caller, Role};
use crate::limits;
use outboxd_store::suggest;

/// The configured token files and their cached contents. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Tokens {
    token_file: Option<Arc<WatchedFile<Vec<u8>>>>,
    named: Option<Arc<WatchedFile<Vec<NamedToken>>>>,
}

/// A line of `http.tokens`.
#[derive(Debug, PartialEq, Eq)]
struct NamedToken {
    name: String,
    role: Role,
    credential: Credential,
}

#[derive(Debug, PartialEq, Eq)]
enum Credential {
    /// The SHA-256 hash of the token, in hexadecimal.
    Hash(String),
    /// The user ID of a Unix socket's peer, as reported by the kernel.
    User(u32),
}

impl Tokens {
    pub(super) fn new(one: Option<PathBuf>, named: Option<PathBuf>) -> Self {
        let tokens = Self {
            token_file: one.map(|path| WatchedFile::new(path, parse_token_file)),
            named: named.map(|path| WatchedFile::new(path, parse_named_tokens)),
        };
        // Read the files now, so that problems are logged at startup and not at the first request.
        let _ = (tokens.token_file.as_ref().map(|file| file.current()), tokens.named_tokens());
        tokens
    }

    /// Identifies the caller by its bearer token or, without one, by the user ID of the Unix socket's peer. Also
    /// returns the caller's name for the audit log.
    pub(super) fn caller(&self, headers: &HeaderMap, user: Option<u32>) -> Result<(Caller, String), Problem> {
        let Some(presented) = bearer(headers) else {
            return match user {
                Some(user) => self.look_up(&Credential::User(user)),
                None => Ok((Caller::Anonymous, String::new())),
            };
        };
        if let Some(file) = &self.token_file
            && bool::from(presented.ct_eq(&file.current()?))
        {
            return Ok((Caller::Trusted, "token".into()));
        }
        if presented.len() < limits::MIN_TOKEN_BYTES {
            return Ok((Caller::Anonymous, String::new()));
        }
        self.look_up(&Credential::Hash(format!("{:x}", Sha256::digest(presented))))
    }

    fn look_up(&self, credential: &Credential) -> Result<(Caller, String), Problem> {
        let known = self.named_tokens()?;
        let found = known.iter().find(|named| named.credential == *credential);
        Ok(found.map_or((Caller::Anonymous, String::new()), |named| (Caller::Token(named.role), named.name.clone())))
    }

    /// Returns the named tokens. There are none until `outboxd token` creates the file.
    fn named_tokens(&self) -> Result<Arc<Vec<NamedToken>>, Problem> {
        match &self.named {
            Some(file) if !matches!(file.path.try_exists(), Ok(false)) => file.current(),
            _ => Ok(Arc::default()),
        }
    }

    pub(super) fn has_named_file(&self) -> bool {
        self.named.is_some()
    }
}

/// Returns the bearer token of a request, which is never empty.
fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let (scheme, presented) = headers.get(header::AUTHORIZATION)?.as_bytes().split_at_checked(7)?;
    let presented = presented.trim_ascii();
    // A client that reads the token file without decoding it sends the byte order mark too.
    let presented = presented.strip_prefix("\u{feff}".as_bytes()).unwrap_or(presented).trim_ascii();
    Some(presented).filter(|presented| scheme.eq_ignore_ascii_case(b"bearer ") && !presented.is_empty())
}

/// Returns whether the request's bearer token is `key`. The comparison takes constant time.
pub(super) fn has_bearer(headers: &HeaderMap, key: &[u8]) -> bool {
    bearer(headers).is_some_and(|presented| presented.ct_eq(key).into())
}

fn parse_token_file(path: &Path, file: &TextFile) -> Result<Vec<u8>, ReadError> {
    let token = file.text()?.trim().as_bytes();
    if token.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t') {
        tracing::warn!(
            path = %path.display(),
            "http.token_file has several lines, so no request can match it; save only the token"
        );
    }
    if token.len() < limits::MIN_TOKEN_BYTES {
        tracing::warn!(
            path = %path.display(),
            "the token in http.token_file is shorter than {} characters and can be guessed; generate one with \
             `openssl rand -hex 32`",
            limits::MIN_TOKEN_BYTES
        );
    }
    Ok(token.to_vec())
}

fn parse_named_tokens(path: &Path, file: &TextFile) -> Result<Vec<NamedToken>, ReadError> {
    // A comment in another encoding must not invalidate the tokens.
    let lines = text_file::trimmed_lines(file.lossy_text()).filter(|(_, line)| !line.starts_with('#'));
    let parsed = lines.filter_map(|(number, line)| {
        let named = parse_line(line);
        if named.is_none() {
            // Do not log the line itself, because it may contain a plaintext token.
            tracing::warn!(
                path = %path.display(),
                line = number,
                "ignoring a line of http.tokens that is not `NAME ROLE HASH` or `NAME ROLE uid:NUMBER`; `{token}` \
                 writes a valid one", token = suggest!(Token, "NAME", "ROLE"));
        }
        named
    });
    Ok(parsed.collect())
}

fn parse_line(line: &str) -> Option<NamedToken> {
    let mut words = line.split_whitespace();
    let name = words.next()?;
    let role = words.next()?.parse().ok()?;
    let credential = words.next()?;
    let credential = match credential.strip_prefix("uid:") {
        // The kernel reports this ID for every user that is not mapped into our user namespace.
        Some(uid) => Credential::User(uid.parse().ok().filter(|uid| *uid != OVERFLOW_UID)?),
        None if credential.len() != 64 || !credential.bytes().all(|byte| byte.is_ascii_hexdigit()) => return None,
        None => Credential::Hash(credential.to_ascii_lowercase()),
    };
    words.next().is_none().then(|| NamedToken { name: name.to_owned(), role, credential })
}

/// Generates a token and appends its hash to the file. The token itself is not stored.
///
/// # Errors
/// Fails if the file cannot be written, in which case no token was issued.
pub(crate) fn issue(path: &Path, name: &str, role: Role) -> io::Result<String> {
    let token = dashboard_keys::random_hex()?;
    let hash = Sha256::digest(token.as_bytes());
    let existing = std::fs::read(path).unwrap_or_default();
    if let [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] = existing[..] {
        return Err(io::Error::other("the file is UTF-16; save it as UTF-8 to add a token"));
    }
    let lacks_newline = !existing.is_empty() && !existing.ends_with(b"\n");
    let separator = if lacks_newline { "\n" } else { "" };
    // The file is world-readable so that the daemon's user can read it. The hash does not reveal a 256-bit random
    // token.
    let mut file = File::options()
        .create(true)
        .append(true)
        .mode(0o644)
        .custom_flags(OFlags::NOFOLLOW.bits().cast_signed())
        .open(path)?;
    file.write_all(format!("{separator}{name} {role} {hash:x}\n").as_bytes())?;
    Ok(token)
}

/// A parsed file that is reloaded when it changes.
#[derive(Debug)]
struct WatchedFile<T> {
    path: PathBuf,
    parse: fn(&Path, &TextFile) -> Result<T, ReadError>,
    cached: Mutex<Option<(FileStamp, Arc<T>)>>,
}

/// Device, inode, modification time and size. One of them changes when the file is written or replaced.
type FileStamp = (u64, u64, i64, i64, u64);

impl<T> WatchedFile<T> {
    fn new(path: PathBuf, parse: fn(&Path, &TextFile) -> Result<T, ReadError>) -> Arc<Self> {
        Arc::new(Self { path, parse, cached: Mutex::default() })
    }

    fn current(&self) -> Result<Arc<T>, Problem> {
        self.reload_if_changed().map_err(|error| {
            tracing::warn!(path = %self.path.display(), %error, "cannot read the token file; its tokens are rejected");
            let detail = "the daemon cannot read a token file; see its log for the reason";
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail).retry_after(10)
        })
    }

    fn reload_if_changed(&self) -> Result<Arc<T>, ReadError> {
        let meta = std::fs::metadata(&self.path)?;
        let stamp = (meta.dev(), meta.ino(), meta.mtime(), meta.mtime_nsec(), meta.len());
        let mut cached = self.cached.lock();
        if let Some((known, parsed)) = &*cached
            && *known == stamp
        {
            return Ok(parsed.clone());
        }
        let file = TextFile::read(&self.path)?;
        let parsed = Arc::new((self.parse)(&self.path, &file)?);
        *cached = Some((stamp, parsed.clone()));
        Ok(parsed)
    }
}

pub(super) fn unauthorized(detail: String) -> Problem {
    Problem::new(StatusCode::UNAUTHORIZED, detail)
        .header(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"outboxd\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(value: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        headers
    }

    #[test]
    fn token_must_match_exactly() {
        assert!(has_bearer(&headers("Bearer secret"), b"secret"));
        assert!(has_bearer(&headers("bearer secret "), b"secret"));
        for wrong in ["Bearer secre", "Bearer secrets", "Bearer", "Basic secret", "Bearer ", ""] {
            assert!(!has_bearer(&headers(wrong), b"secret"), "{wrong:?}");
        }
        assert!(!has_bearer(&HeaderMap::new(), b"secret"));
        assert!(!has_bearer(&headers("Bearer "), b""), "an empty token matches nothing");
    }

    #[test]
    fn replaced_token_applies_immediately_and_missing_file_rejects_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        let tokens = Tokens::new(Some(path.clone()), None);
        let caller =
            |value: &str| tokens.caller(&headers(value), None).map(|(caller, _)| caller).map_err(|p| p.status.as_u16());
        let yes = Ok(Caller::Trusted);
        let no = Ok(Caller::Anonymous);
        assert_eq!(caller("Bearer one"), Err(503));
        std::fs::write(&path, "one\n").unwrap();
        assert_eq!((caller("Bearer one"), caller("Bearer two")), (yes, no));
        let other = dir.path().join("other");
        std::fs::write(&other, "two\n").unwrap();
        std::fs::rename(&other, &path).unwrap();
        assert_eq!((caller("Bearer one"), caller("Bearer two")), (no, yes));
        std::fs::write(&path, "").unwrap();
        assert_eq!((caller("Bearer two"), caller("Bearer ")), (no, no));
        std::fs::write(&path, b"tw\xF6").unwrap();
        assert_eq!(caller("Bearer tw\u{fffd}"), Err(503), "a token in Latin-1 is not read as another one");
    }

    /// The ways in which editors and shells save a line.
    fn saved_forms(line: &str) -> Vec<Vec<u8>> {
        let utf16 = format!("\u{feff}{line}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let utf8 = [format!("\u{feff}{line}\r\n"), format!("\n \t{line}\u{a0}\n\n"), format!("{line}\r")];
        utf8.map(String::into_bytes).into_iter().chain([utf16]).collect()
    }

    #[test]
    fn token_files_are_read_however_they_were_saved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let token = "0123456789abcdef".repeat(4);
        let caller = |tokens: Tokens, sent: &str| tokens.caller(&headers(&format!("Bearer {sent}")), None).unwrap().0;
        for saved in saved_forms(&token) {
            std::fs::write(&path, &saved).unwrap();
            for sent in [token.clone(), format!("\u{feff}{token}")] {
                assert_eq!(caller(Tokens::new(Some(path.clone()), None), &sent), Caller::Trusted, "{saved:?}");
            }
        }
        let line = format!("shop produce {:x}", Sha256::digest(&token));
        let latin1_comment = [b"\xEF\xBB\xBF  # f\xFCr den Shop\r", line.as_bytes()].concat();
        for saved in saved_forms(&line).into_iter().chain([latin1_comment]) {
            std::fs::write(&path, &saved).unwrap();
            let named = Tokens::new(None, Some(path.clone())).caller(&headers(&format!("Bearer {token}")), None);
            assert_eq!(named.unwrap(), (Caller::Token(Role::Produce), "shop".into()), "{saved:?}");
        }
    }

    #[test]
    fn token_is_not_appended_to_a_utf16_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tokens");
        let saved = saved_forms("# tokens").pop().unwrap();
        std::fs::write(&path, &saved).unwrap();
        assert!(issue(&path, "shop", Role::Produce).unwrap_err().to_string().contains("UTF-16"));
        assert_eq!(std::fs::read(&path).unwrap(), saved);
    }

    #[test]
    fn named_token_has_its_role_and_only_its_hash_is_stored() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tokens");
        let tokens = Tokens::new(None, Some(path.clone()));
        assert_eq!(tokens.caller(&headers("Bearer any"), None).unwrap().0, Caller::Anonymous, "there is no file yet");
        std::fs::write(&path, "# a comment\n\nnot a valid line").unwrap();
        let issued = [("shop", Role::Produce), ("grafana", Role::Read), ("ann", Role::Operate)]
            .map(|(name, role)| (name, role, issue(&path, name, role).unwrap()));
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text.lines().count(), 6, "{text}");
        for (name, role, token) in &issued {
            assert!(!text.contains(token.as_str()));
            let caller = tokens.caller(&headers(&format!("Bearer {token}")), None).unwrap();
            assert_eq!(caller, (Caller::Token(*role), (*name).to_owned()));
        }
        // A manually added token that is short enough to guess is rejected.
        let short = Sha256::digest(b"hunter2").iter().map(|b| format!("{b:02x}")).collect::<String>();
        std::fs::write(&path, format!("shop produce {short}\n")).unwrap();
        for rejected in ["hunter2", issued[0].2.as_str()] {
            assert_eq!(tokens.caller(&headers(&format!("Bearer {rejected}")), None).unwrap().0, Caller::Anonymous);
        }
        // Symbolic links are not followed, because root may be writing in another user's directory.
        let link = dir.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(issue(&link, "shop", Role::Produce).is_err());
    }
}
