//! Applies the environment variables and the command-line flags, which override the file.

use std::path::Path;
use std::time::Duration;

use crate::config::coerce::{list, parse_env_value, string};
use crate::config::keys::{self, Capture, Config, ENV_PREFIX, Handler, KEYS, Key, Nats, RESERVED_ENV_VARS, Stream};
use crate::config::load::{LoadOptions, PrivateBroker};
use crate::config::parser::{ConfigParser, DATABASE_PATH, ValueSource};
use crate::config::problem::{Problem, did_you_mean};
use crate::config::tables::{CAPTURE_QUERY, CAPTURE_TABLE, WEBHOOK, shorthand};
use crate::config::value::Apply;
use crate::config::{normalize, tenants};

/// The name of the webhook that `--webhook` adds.
pub(crate) const DEFAULT_WEBHOOK: &str = "default";

/// How long the stream of `outboxd dev` keeps messages, unless `stream.max_age` is set.
const PRIVATE_MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3_600);

fn key(path: &str) -> &'static Key {
    keys::find(path).expect("the key exists")
}

fn is_webhook_key(key: &Key) -> bool {
    key.path.starts_with("webhook.")
}

/// Returns whether a key says how to reach the configured server.
fn describes_server(path: &str) -> bool {
    path.starts_with("nats.") && path != "nats.enabled"
}

impl Config {
    /// Replaces the configured server with the single, local one of `outboxd dev`.
    pub(crate) fn use_private_broker(&mut self, PrivateBroker { port, token_file }: PrivateBroker) {
        let default = Self::default();
        let urls = vec![format!("nats://127.0.0.1:{port}")];
        self.nats = Nats { enabled: self.nats.enabled, urls, token_file, ..default.nats };
        let Stream { domain, manage, replicas, .. } = default.stream;
        self.stream = Stream { domain, manage, replicas, ..self.stream.clone() };
        if self.stream.max_age.is_zero() {
            self.stream.max_age = PRIVATE_MAX_AGE;
        }
    }
}

/// Returns the key that a variable sets.
fn key_of_variable(name: &str) -> Option<&'static Key> {
    name.strip_prefix(ENV_PREFIX)?;
    let key = KEYS.iter().find(|key| key.env_var() == name);
    key.or_else(|| keys::tables().into_iter().find(|table| keys::env_var(table) == name).and_then(shorthand))
}

/// Returns whether outboxd reads a variable with the `OUTBOXD_` prefix.
pub(crate) fn is_known_variable(name: &str) -> bool {
    key_of_variable(name).is_some() || RESERVED_ENV_VARS.contains(&name)
}

impl ConfigParser {
    pub(super) fn read_overrides(&mut self, options: &LoadOptions) {
        if let Some(inherited) = &options.inherited {
            let service_home = inherited.options.variable("HOME").map(str::to_owned);
            let own_home = std::mem::replace(&mut self.home, service_home);
            self.service = Some(inherited.clone());
            self.read_own_overrides(&inherited.options);
            self.service = None;
            self.home = own_home;
        }
        self.read_own_overrides(options);
    }

    fn read_own_overrides(&mut self, options: &LoadOptions) {
        // The flag's webhook is added first, so that the variables apply to it and not to one from the file.
        let flag = ValueSource::Argument("--webhook");
        let mut webhook = self.config.webhooks.iter().position(|webhook| webhook.name == DEFAULT_WEBHOOK);
        if options.webhook.is_some() {
            webhook = webhook.or_else(|| self.add_default_webhook(&flag));
        }
        self.read_environment(options, webhook.or((!self.config.webhooks.is_empty()).then_some(0)));
        if let Some(database) = &options.database {
            self.read_database_flag(database);
            // The captures are declared for outboxd's own file, and the command is meant for the application's.
            if self.config.captures_own_database() {
                self.config.capture = Capture::default();
            }
        }
        if self.config.tenant_pattern().is_some() && !self.keys.locations.contains_key(&("relay.subject", 0)) {
            self.config.relay.subject = tenants::DEFAULT_SUBJECT.into();
        }
        if let Some(broker) = &options.private_broker {
            self.config.use_private_broker(broker.clone());
            self.keys.locations.retain(|(path, _), _| !describes_server(path));
        }
        self.read_capture_flags(options);
        if options.copy {
            self.read_copy_flag(options.source_column.as_deref());
        }
        let Some((url, index)) = options.webhook.as_ref().zip(webhook) else { return };
        self.read_key(&flag, key("webhook.url_file"), index, &string(""));
        self.read_key(&flag, key("webhook.url"), index, &string(url));
        if url.trim().is_empty() {
            self.add_problem(&flag, 0..0, "the URL is empty; pass one such as https://example.com/events".into());
            self.keys.invalid.insert(("webhook.url", index));
        }
        if let Some(path) = &options.webhook_secret_file {
            let source = ValueSource::Argument("--webhook-secret-file");
            self.read_key(&source, key("webhook.secret_file"), index, &string(&path.to_string_lossy()));
        }
        self.disable_unconfigured_nats(&flag);
    }

    fn read_capture_flags(&mut self, options: &LoadOptions) {
        if let Some(path) = &options.capture_from {
            let flag = ValueSource::Argument("--capture-from");
            match path.to_str().filter(|text| !text.trim().is_empty()) {
                Some(text) => self.read_key(&flag, key("capture.database"), 0, &string(text)),
                None => self.add_problem(
                    &flag,
                    0..0,
                    "the path is empty or not UTF-8; name the application's database".into(),
                ),
            }
        }
        if options.read_only {
            self.read_key(&ValueSource::Argument("--read-only"), key("capture.read_only"), 0, &string("true"));
        }
        if !options.capture.is_empty() {
            self.read_key(&ValueSource::Argument("--capture"), key("capture.tables"), 0, &list(&options.capture));
        }
        for query in &options.capture_query {
            self.read_query_flag(query);
        }
    }

    fn read_query_flag(&mut self, text: &str) {
        let flag = ValueSource::Argument("--capture-query");
        let parts = text.split_once('=').filter(|(name, _)| !name.trim().contains(char::is_whitespace));
        let Some((aggregate_type, sql)) = parts else {
            return self.add_problem(&flag, 0..0, "put the type before the query, as in 'order=SELECT ...'".into());
        };
        let queries = &self.config.capture.query;
        let declared = queries.iter().position(|query| query.r#type == aggregate_type.trim());
        let index = declared.unwrap_or(queries.len());
        if declared.is_some() || self.open_table(&flag, 0..0, &CAPTURE_QUERY, index) {
            self.read_key(&flag, key("capture.query.type"), index, &string(aggregate_type));
            self.read_key(&flag, key("capture.query.sql"), index, &string(sql));
        }
    }

    /// Adds the handler of `--copy` to those of the first inbox, in place of any other for `*`.
    fn read_copy_flag(&mut self, source_column: Option<&str>) {
        let flag = ValueSource::Argument("--copy");
        self.read_key(&flag, key("inbox.enabled"), 0, &string("true"));
        let handlers = &mut self.config.inbox.handler;
        handlers.retain(|handler| handler.event_type != "*");
        handlers.push(Handler {
            event_type: "*".into(),
            apply: Apply::Table,
            source_column: source_column.map(normalize::trim).unwrap_or_default(),
            ..Handler::default()
        });
        self.keys.locations.entry(("inbox.handler", 0)).or_insert_with(|| flag.location(0..0));
        // The source's daemon may run on the same machine, and have the default port.
        if !self.keys.locations.contains_key(&("http.listen", 0)) {
            self.read_key(&flag, key("http.listen"), 0, &string("127.0.0.1:0"));
        }
    }

    fn read_database_flag(&mut self, database: &Path) {
        let source = ValueSource::Argument("--database");
        match database.to_str() {
            Some(text) => self.read_key(&source, key(DATABASE_PATH), 0, &string(text)),
            None => {
                self.config.database.path = std::path::absolute(database).unwrap_or_else(|_| database.to_owned());
                self.keys.locations.insert((DATABASE_PATH, 0), source.location(0..0));
                self.keys.invalid.remove(&(DATABASE_PATH, 0));
                if let Err(reason) = tenants::check_path(&self.config.database.path) {
                    self.add_problem(&source, 0..0, format!("invalid path: {reason}"));
                    self.keys.invalid.insert((DATABASE_PATH, 0));
                }
            }
        }
    }

    /// Applies the variables that have the `OUTBOXD_` prefix. Those of webhook keys apply to the table at `webhook`,
    /// or to a new one.
    fn read_environment(&mut self, options: &LoadOptions, webhook: Option<usize>) {
        // Templates leave unused variables blank, which must not add a webhook.
        let needs_webhook = |(name, text): &(&str, &str)| {
            key_of_variable(name).is_some_and(is_webhook_key) && !normalize::unquote(text.trim()).is_empty()
        };
        let webhook = webhook.or_else(|| {
            let (name, _) = options.variables().find(needs_webhook)?;
            self.add_default_webhook(&ValueSource::Variable(name))
        });
        for (name, text) in options.variables() {
            if !name.starts_with(ENV_PREFIX) || RESERVED_ENV_VARS.contains(&name) {
                continue;
            }
            let of_service = self.service.as_ref().map(|inherited| format!("{name} of {}", inherited.service));
            let source = ValueSource::Variable(of_service.as_deref().unwrap_or(name));
            if let Some(path) = keys::IGNORED_KEYS.iter().find(|path| keys::env_var(path) == name) {
                self.warn(&source, 0..0, format!("{path} has no effect; remove the variable"));
                continue;
            }
            let Some(key) = key_of_variable(name) else {
                let known: Vec<String> = KEYS.iter().map(Key::env_var).collect();
                let hint = did_you_mean(name, known.iter().map(String::as_str).chain(RESERVED_ENV_VARS));
                self.warn(&source, 0..0, format!("ignored because it matches no configuration key{hint}"));
                continue;
            };
            if options.private_broker.is_some() && describes_server(key.path) {
                continue;
            }
            let (table, _) = key.split();
            if [CAPTURE_TABLE.name, CAPTURE_QUERY.name].contains(&table) {
                self.warn(&source, 0..0, format!("ignored, because [[{table}]] can only be set in the file"));
                continue;
            }
            let Some(index) = (if is_webhook_key(key) { webhook } else { Some(0) }) else { continue };
            if text.contains(char::REPLACEMENT_CHARACTER) {
                self.add_problem(&source, 0..0, "the value is not UTF-8".into());
                self.keys.invalid.insert((key.path, index));
                continue;
            }
            self.read_key(&source, key, index, &parse_env_value(&key.kind, text));
        }
    }

    /// Returns the index of the new webhook, or `None` if there are too many.
    fn add_default_webhook(&mut self, source: &ValueSource<'_>) -> Option<usize> {
        let index = self.config.webhooks.len();
        self.open_table(source, 0..0, &WEBHOOK, index).then(|| {
            self.read_key(source, key("webhook.name"), index, &string(DEFAULT_WEBHOOK));
            index
        })
    }

    /// Turns NATS off for `--webhook`, unless `nats.enabled` is set or an inbox needs it. Other keys do not count,
    /// because a packaged configuration names a server whether or not there is one.
    fn disable_unconfigured_nats(&mut self, flag: &ValueSource<'_>) {
        let enabled = key("nats.enabled");
        let locations = &mut self.keys.locations;
        if locations.contains_key(&(enabled.path, 0)) || self.config.inboxes().any(|inbox| inbox.enabled) {
            return;
        }
        let is_for_nats = |path: &str| path.starts_with("nats.") || path.starts_with("stream.");
        let server = locations.get_key_value(&("nats.urls", 0));
        if let Some(((path, _), location)) =
            server.or_else(|| locations.iter().find(|((path, _), _)| is_for_nats(path)))
        {
            let message = format!(
                "{path} has no effect, because --webhook runs without a broker; set nats.enabled (or {}) to true to \
                 publish to the stream as well, or to false to silence this warning",
                enabled.env_var()
            );
            self.warnings.push(Problem { location: location.clone(), message });
        }
        locations.insert((enabled.path, 0), flag.location(0..0));
        self.config.nats.enabled = false;
        self.is_nats_implicitly_disabled = true;
    }
}
