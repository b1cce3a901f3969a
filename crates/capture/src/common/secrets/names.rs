//! Guesses from its name whether a column holds a secret.

/// Words that suggest a secret.
const WORDS: &[&str] = &[
    "bearer",
    "cookie",
    "credential",
    "credentials",
    "cvc",
    "cvv",
    "encrypted",
    "jwt",
    "otp",
    "pass",
    "passcode",
    "passhash",
    "pin",
    "pw",
    "pwd",
    "pwhash",
    "rands",
    "salt",
    "secret",
    "secrets",
    "ssn",
    "token",
    "totp",
];

/// Parts of a word that suggest a secret, as in `userpassword`.
const FRAGMENTS: &[&str] = &["password", "passwd", "passphrase"];

/// Endings that suggest a secret, of one word or of two adjacent words: `accesstoken`, `apikey`, `api_key`.
const ENDINGS: &[&str] = &[
    "accesskey",
    "activationkey",
    "apikey",
    "authkey",
    "backupcodes",
    "cardnumber",
    "encryptionkey",
    "masterkey",
    "privatekey",
    "privkey",
    "recoverycode",
    "recoverycodes",
    "resetcode",
    "secret",
    "secretkey",
    "sessiondata",
    "sessionid",
    "sessionkey",
    "signingkey",
    "token",
];

/// First and last words of a column that only describes a secret: `has_password`, `token_expires_at`.
const DESCRIBING_FIRST: &[&str] = &["allow", "has", "is", "max", "min", "must", "num", "require", "use"];
const DESCRIBING_LAST: &[&str] = &[
    "algo",
    "algorithm",
    "at",
    "changed",
    "count",
    "date",
    "enabled",
    "expires",
    "expiry",
    "length",
    "on",
    "order",
    "policy",
    "rate",
    "required",
    "time",
    "type",
    "unix",
];

/// In a table whose name ends with one of these, the columns with a name from [`PLAIN_COLUMNS`] hold the secret.
const SECRET_TABLES: &[&str] = &["apikey", "authorizationcode", "credential", "secret", "session", "token"];
const PLAIN_COLUMNS: &[&str] = &["code", "data", "digest", "hash", "id", "key", "payload", "sess", "sid", "value"];

/// Secrets of Gitea and PocketBase that no name reveals: table and column.
const KNOWN: &[(&str, &str)] = &[
    ("_collections", "options"),
    ("_params", "value"),
    ("hook_task", "request_content"),
    ("login_source", "cfg"),
    ("mirror", "remote_address"),
    ("two_factor", "scratch_hash"),
];

/// Returns true if the names suggest that the column holds a password, a token or a similar secret.
fn suggests_secret(table: &str, column: &str) -> bool {
    if KNOWN.contains(&(table, column)) {
        return true;
    }
    let words = words(column);
    let (Some(first), Some(last)) = (words.first(), words.last()) else { return false };
    if words.len() == 1 && PLAIN_COLUMNS.contains(&first.as_str()) {
        let table = self::words(table).concat();
        return SECRET_TABLES.iter().any(|ending| table.trim_end_matches('s').ends_with(ending));
    }
    let is_reference = last == "id" && !words.concat().ends_with("sessionid");
    if is_reference || DESCRIBING_FIRST.contains(&first.as_str()) || DESCRIBING_LAST.contains(&last.as_str()) {
        return false;
    }
    let pairs = words.windows(2).map(<[String]>::concat);
    words.iter().any(|word| WORDS.contains(&word.as_str()) || FRAGMENTS.iter().any(|part| word.contains(part)))
        || words.iter().cloned().chain(pairs).any(|word| ENDINGS.iter().any(|ending| word.ends_with(ending)))
}

/// What a secret can be for. A name with one of these is a secret if it ends with one of [`VALUE_WORDS`]: `auth_code`.
const PURPOSES: &[&str] = &[
    "access",
    "activation",
    "api",
    "auth",
    "authorization",
    "confirmation",
    "hmac",
    "invitation",
    "invite",
    "login",
    "magic",
    "mfa",
    "oauth",
    "priv",
    "private",
    "recovery",
    "refresh",
    "remember",
    "reset",
    "signing",
    "unlock",
    "verification",
    "verify",
    "vapid",
];
pub(super) const VALUE_WORDS: &[&str] = &["code", "codes", "digest", "hash", "key", "nonce", "pem", "seed", "verifier"];

/// Secrets of two words, written together.
const PHRASES: &[&str] = &[
    "authheader",
    "authorizationheader",
    "codechallenge",
    "codeverifier",
    "connectionstring",
    "databaseurl",
    "hashedkey",
    "keydigest",
    "keyhash",
    "securitystamp",
    "sessiontokens",
    "webhookurl",
];

/// A table whose name has one of these, in one word or two, stores secrets.
const TABLE_WORDS: &[&str] = &[
    "accesskey",
    "apikey",
    "authcode",
    "authorizationcode",
    "backupcode",
    "credential",
    "devicecode",
    "invitation",
    "invite",
    "jwk",
    "magiclink",
    "mfa",
    "oauth",
    "otp",
    "password",
    "recoverycode",
    "secret",
    "signingkey",
    "token",
    "totp",
    "twofactor",
    "verification",
    "verificationcode",
];

/// In a table that stores secrets, a column holds the secret if its name ends with one of these words or with one of
/// [`VALUE_WORDS`].
const CONTENT_WORDS: &[&str] = &["checksum", "data", "dek", "hashed", "payload", "signature", "value"];

/// Like [`KNOWN`], for django-allauth, n8n, Laravel Passport, Gitea and Web Push.
const ALSO_KNOWN: &[(&str, &str)] = &[
    ("account_emailconfirmation", "key"),
    ("execution_data", "data"),
    ("oauth_auth_codes", "id"),
    ("push_mirror", "remote_address"),
    ("push_subscriptions", "auth"),
    ("socialaccount_socialapp", "key"),
    ("task", "payload_content"),
];

/// Like [`DESCRIBING_LAST`]: `token_symbol`, `password_protected`.
const ALSO_DESCRIBING: &[&str] = &["address", "budget", "decimals", "limit", "protected", "symbol", "usage"];

/// Like [`suggests_secret`], but also judges by what a value is for, and by every word of the table's name.
pub(crate) fn may_be_secret(table: &str, column: &str) -> bool {
    if KNOWN.iter().chain(ALSO_KNOWN).any(|known| *known == (table, column)) {
        return true;
    }
    let words = words(column);
    let is_in = |list: &[&str], word: &String| list.contains(&word.as_str());
    let (Some(first), Some(last)) = (words.first(), words.last()) else { return false };
    if identifies_cookie(table, &words) || belongs_to_session(table, &words) {
        return true;
    }
    if suggests_secret(table, column) || last == "dsn" {
        return !is_in(ALSO_DESCRIBING, last);
    }
    if is_in(DESCRIBING_FIRST, first) || words.iter().any(|word| word == "public" || word == "pub") {
        return false;
    }
    let is_value = is_in(VALUE_WORDS, last);
    is_value && words.iter().any(|word| is_in(PURPOSES, word))
        || words.last_chunk::<2>().is_some_and(|pair| is_in(PHRASES, &pair.concat()))
        || (is_value || is_in(CONTENT_WORDS, last)) && stores_secrets(table)
}

/// The id or the value of a login cookie is enough to log in.
fn identifies_cookie(table: &str, column: &[String]) -> bool {
    let is_about_cookies = || words(table).concat().trim_end_matches('s').ends_with("cookie");
    match column {
        [only] if PLAIN_COLUMNS.contains(&only.as_str()) => is_about_cookies(),
        _ => column.concat().ends_with("cookieid"),
    }
}

/// Returns whether a column has an abbreviated name for the id or the contents of a session, as `sess_id` and
/// `session.vars` do.
fn belongs_to_session(table: &str, column: &[String]) -> bool {
    const ANYWHERE: &[&str] = &["sessdata", "sessid", "sessionsid", "sessionvars", "sesskey", "sessvars", "sesdata"];
    const IN_SESSION_TABLES: &[&str] = &["sesid", "sid", "vars"];
    let name = column.concat();
    if IN_SESSION_TABLES.contains(&name.as_str()) {
        return words(table).iter().any(|word| ["sess", "session", "sessions"].contains(&word.as_str()));
    }
    // Whole words must match, because `assess_id` is not about a session.
    name == "phpsessid" || (0..column.len()).any(|start| ANYWHERE.contains(&column[start..].concat().as_str()))
}

fn stores_secrets(table: &str) -> bool {
    let words = words(table);
    let mut names = words.iter().cloned().chain(words.windows(2).map(<[String]>::concat));
    names.any(|name| TABLE_WORDS.iter().any(|word| name.trim_end_matches('s').ends_with(word)))
}

/// Returns true if the name `column` contains all words of `other`, in order, as `pin_hash` contains `pin`.
pub(crate) fn extends(column: &str, other: &str) -> bool {
    let other = words(other);
    !other.is_empty() && words(column).windows(other.len()).any(|part| part == other)
}

/// Splits `snake_case`, `camelCase` and `HTTPServer` into lowercase words. Digits separate words.
pub(crate) fn words(name: &str) -> Vec<String> {
    let mut words = Vec::new();
    for part in name.split(|c: char| !c.is_alphabetic()) {
        let letters: Vec<char> = part.chars().collect();
        let mut word = String::new();
        for (i, letter) in letters.iter().enumerate() {
            let starts_word = i > 0
                && letter.is_uppercase()
                && (letters[i - 1].is_lowercase() || letters.get(i + 1).is_some_and(|next| next.is_lowercase()));
            if starts_word {
                words.push(std::mem::take(&mut word));
            }
            word.extend(letter.to_lowercase());
        }
        if !word.is_empty() {
            words.push(word);
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_recognized_in_every_naming_style() {
        for column in [
            "password",
            "passwd",
            "password_digest",
            "encrypted_password",
            "PasswordHash",
            "PASSWORD2",
            "userpassword",
            "totp_secret",
            "tokenKey",
            "refreshtoken",
            "APIKey",
            "stripe_api_key",
            "private_key_pem",
            "session_key",
            "session_id",
            "pin_hash",
            "two_factor_recovery_codes",
        ] {
            assert!(suggests_secret("users", column), "{column}");
        }
        for (table, column) in [("authtoken_token", "key"), ("Sessions", "id"), ("oauth2_authorization_code", "code")] {
            assert!(suggests_secret(table, column), "{table}");
        }
        assert!(suggests_secret("_collections", "options") && !suggests_secret("products", "options"));
    }

    #[test]
    fn ordinary_columns_are_not_secrets() {
        for column in [
            "id",
            "key",
            "phone",
            "secretary",
            "shipping",
            "passenger",
            "commit_hash",
            "public_key",
            "input_tokens",
            "token_id",
            "token_count",
            "password_changed_at",
            "must_change_password",
            "",
        ] {
            assert!(!suggests_secret("users", column), "{column}");
        }
    }

    #[test]
    fn purpose_or_table_reveals_further_secrets() {
        for (table, column) in [
            ("users", "remember_digest"),
            ("users", "activationDigest"),
            ("users", "email_verification_code"),
            ("wagtailcore_apitoken", "key_hash"),
            ("oauth2_provider_grant", "code"),
            ("oauth2_authorization_code", "code_challenge"),
            ("password_resets", "digest"),
            ("ApiKeys", "hashed_key"),
            ("secrets", "plain_value"),
            ("secrets", "wrapped_dek"),
            ("oauth_auth_codes", "id"),
            ("verification", "value"),
            ("invites", "code"),
            ("webhooks", "auth_header"),
            ("datasources", "dsn"),
            ("users", "cookie_id"),
            ("login_cookies", "id"),
            ("session", "sess_id"),
            ("session", "vars"),
            ("session_attribute", "sid"),
            ("carts", "PHPSESSID"),
            ("AspNetUsers", "SecurityStamp"),
        ] {
            assert!(may_be_secret(table, column) && !suggests_secret(table, column), "{table}.{column}");
        }
    }

    #[test]
    fn hashes_codes_and_keys_of_real_schemas_are_not_secrets() {
        for (table, column) in [
            ("wagtailcore_apitoken", "name"),
            ("wagtailimages_image", "file_hash"),
            ("wagtailcore_page", "translation_key"),
            ("webauthn_credential", "public_key"),
            ("oauth2_authorization_code", "code_challenge_method"),
            ("commit_status", "context_hash"),
            ("email_hash", "hash"),
            ("datasets", "digest"),
            ("results", "assess_id"),
            ("templates", "vars"),
            ("sessions", "sess_lifetime"),
            ("auth_permission", "codename"),
            ("api_requests", "status_code"),
            ("addresses", "zip_code"),
            ("training_sessions", "room_code"),
            ("transfers", "token_symbol"),
            ("llm_calls", "token_limit"),
            ("posts", "password_protected"),
        ] {
            assert!(!may_be_secret(table, column), "{table}.{column}");
        }
    }

    #[test]
    fn a_name_extends_another_by_whole_words() {
        assert!(extends("newBirthDate", "birth_date") && extends("salary2", "salary"));
        assert!(!extends("shipping", "pin") && !extends("a", "_"));
    }
}
