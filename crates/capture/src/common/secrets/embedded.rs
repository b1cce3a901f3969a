//! Finds a password hash, or the password of a URL, anywhere in a text.

use std::sync::LazyLock;

use regex::bytes::Regex;

use super::values::{HASH_SCHEMES, MIN_ENCODED_BYTES};

/// The schemes whose digest follows at once. Any other scheme is followed by a cost or a salt.
const WITHOUT_FIELDS: &[&str] = &["$H$", "$P$", "$S$"];

/// The passwords of the examples in manuals.
const EXAMPLE_PASSWORDS: &[&str] = &["changeme", "example", "letmein", "mypassword", "mysecretpassword", "secret"];

/// Matches the whole form of a hash, so that a text which only mentions a scheme does not match. Some JSON encoders put
/// a backslash before a slash.
static HASH: LazyLock<Regex> = LazyLock::new(|| {
    const FIELD: &str = r"(?:[[:alnum:]./+=,_\\-]*[$:}])";
    let has_fields = |scheme: &&str| !scheme.ends_with('}') && !WITHOUT_FIELDS.contains(scheme);
    let (with_fields, without_fields): (Vec<_>, Vec<_>) = HASH_SCHEMES.iter().copied().partition(has_fields);
    let any_of = |schemes: Vec<&str>| Vec::from_iter(schemes.into_iter().map(regex::escape)).join("|");
    let with_fields = any_of(with_fields);
    let without_fields = any_of(without_fields);
    compile(&format!(r"(?:(?:{with_fields}){FIELD}+|{without_fields})[[:alnum:]./+=\\]{{{MIN_ENCODED_BYTES}}}"))
});

/// Captures the password in `scheme://user:password@host`, or a URL's parameter such as `password`.
static URL_PASSWORD: LazyLock<Regex> = LazyLock::new(|| {
    const USER_INFO: &str = r#"(?<user>[^\s/:"\\?#]*):(?<password>[^\s/@"\\?#]+)@[[:alnum:]\[]"#;
    const PARAMETER: &str =
        r#"[^\s"]*(?:[?&;]|\\u0026)(?i:password|access_token|client_secret)=(?<parameter>[^\s&;"\\#]+)"#;
    compile(&format!(r":\\*/\\*/(?:{USER_INFO}|{PARAMETER})"))
});

/// Matches what follows the host in a list such as `http://host:8080,ann@example.com`.
static PORT_IN_LIST: LazyLock<Regex> = LazyLock::new(|| compile(r"^\d{1,5}[,;|)>'\]]"));

static PLACEHOLDER: LazyLock<Regex> = LazyLock::new(|| {
    const MASK: &str = r"(?:[*xX.#_-]|\xE2\x80\xA2)+";
    const VARIABLE: &str = r"<.*>|\[.*\]|[=$#]?\{.*\}|\$[A-Z_]+|%s|%\(\w+\)s";
    const WORD: &str = r"(?i:(?:your[_-]?)?(?:password|passwd|pass|pwd)|redacted|filtered)";
    const SCHEMA: &str = r"(?i:string|text|true|false|null|none|(?:required|optional|nullable)(?:\|.*)?)";
    const VERSION: &str = r"[~^<>= ]*\d+\.[\dx]+\.[\dx]+(?:[- ].*)?|[~^]\d[\d.]*";
    compile(&format!("^(?:{MASK}|{VARIABLE}|{WORD}|{SCHEMA}|{VERSION})$"))
});

fn compile(pattern: &str) -> Regex {
    Regex::new(&format!("(?-u){pattern}")).expect("the pattern is valid")
}

pub(super) fn has_hash(text: &[u8]) -> bool {
    memchr::memchr3(b'$', b':', b'}', text).is_some() && HASH.is_match(text)
}

pub(super) fn has_url_with_password(text: &[u8]) -> bool {
    if memchr::memchr2(b'@', b'=', text).is_none() || !URL_PASSWORD.is_match(text) {
        return false;
    }
    // A setting that has only the URL, or JSON, is used as it is, however weak its password.
    let is_prose = !matches!(text.first(), Some(b'{' | b'[')) && text.trim_ascii().contains(&b' ');
    URL_PASSWORD.captures_iter(text).any(|url| {
        let Some(password) = url.name("password").or(url.name("parameter")) else { return false };
        let password = password.as_bytes();
        let repeats_user = url.name("user").is_some_and(|user| user.as_bytes() == password);
        let is_example = repeats_user || EXAMPLE_PASSWORDS.iter().any(|example| example.as_bytes() == password);
        let is_harmless = is_prose && is_example || is_placeholder(password) || PORT_IN_LIST.is_match(password);
        !is_harmless
    })
}

/// Returns whether a text stands in for a secret, as `****`, `${DB_PASSWORD}` and the `string` of a schema do, or is
/// the version of a package such as `jsonwebtoken`.
pub(super) fn is_placeholder(text: &[u8]) -> bool {
    PLACEHOLDER.is_match(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIGEST: &str = "MadeUp0123MadeUp0123/adeUp0123MadeUp0123MadeUp0123Mad";

    #[test]
    fn whole_hash_is_found_in_other_text() {
        for text in [
            format!("---\nid: 1\npassword_digest: \"$2b$12${DIGEST}\"\n"),
            format!(r#"{{"old":"$2y$10${}"}}"#, DIGEST.replace('/', r"\/")),
            format!("ann:$6$salt${DIGEST}:19000:0:99999:7:::"),
            format!("changed from pbkdf2_sha256$870000$salt${DIGEST} today"),
            format!("hash=$argon2id$v=19$m=65536,t=3,p=4$c2FsdA${DIGEST}"),
            format!("userPassword: {{SSHA}}{DIGEST}"),
            format!("('ann', '$P${DIGEST}')"),
        ] {
            assert!(has_hash(text.as_bytes()), "{text}");
        }
        for text in [
            "bcrypt hashes begin with $2b$ or $2b$12$, and Django's with pbkdf2_sha256$",
            "rewrite ^(.*)(.*)$ $1$2/static/assets/images/index.html",
            "$bcryptPasswordHasherFactoryInstance = new Factory();",
            "it costs $5$ or $6$",
        ] {
            assert!(!has_hash(text.as_bytes()), "{text}");
        }
    }

    #[test]
    fn password_of_a_url_is_found_unless_it_is_a_placeholder() {
        for text in [
            "ftp://a:b@c",
            "amqp://guest:guest@queue",
            r#"{"url": "mysql://ann:letmein@db"}"#,
            "redis://:Rb83mz40@cache:6379/0",
            "smtp://ann@example.com:Rb83mz40@[::1]",
            r#"{"feed":"https:\/\/ann:Rb83%21@example.com\/a"}"#,
            "see https://user:password@example.com or https://ann:Rb83mz40@example.com",
            "https://example.com/feed?access_token=Rb83mz40",
            "jdbc:postgresql://db/shop?user=ann&password=Rb83mz40",
        ] {
            assert!(has_url_with_password(text.as_bytes()), "{text}");
        }
        for text in [
            "https://ann@feeds.example.com:8443/news.xml",
            "https://example.com:8443/@ann",
            "https://example.com:8443?to=ann@example.com",
            "http://example.com:8080,ann@example.com",
            "mailto:ann@example.com",
            "For example, use postgres://johndoe:letmein@localhost/trac or postgres://postgres:postgres@db",
            "postgres://USER:PASSWORD@HOST/db",
            "postgres://shop:${DB_PASSWORD}@db",
            "mongodb+srv://ann:<db_password>@cluster",
            "amqp://ann:****@queue",
            "https://example.com/login?password=&next=/",
            "https://example.com/?show_password=1",
        ] {
            assert!(!has_url_with_password(text.as_bytes()), "{text}");
        }
    }
}
