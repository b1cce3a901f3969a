//! Converts configuration tables to the types that the rest of the program uses.
//!
//! The conversions cannot fail for a loaded configuration, because it has been validated.

use std::net::SocketAddr;
use std::time::Duration;

use crate::config::keys::{
    self, Capture, CaptureQuery, CaptureTable, Config, Handler, Http, Inbox, MaxRate, Relay, Webhook,
};
use crate::config::value::{Apply, OnFailed};
use crate::config::{endpoint_url, normalize, validate};
use outboxd_capture::declared::{Declarations, QueryDeclaration};
use outboxd_capture::{CaptureOptions, Image};
use outboxd_event::backoff::Backoff;
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_event::rate_limiter::RequestRate;
use outboxd_inbox::types::{HandlerAction, HandlerRetryPolicy, HttpTarget, InboxSettings, TableTarget};
use outboxd_relay::publisher::next_action::RetryPolicy;
use outboxd_relay::webhook::settings::WebhookSettings;

impl MaxRate {
    /// Describes the limit for `status`. Returns an empty string if there is none.
    pub(crate) fn describe(&self) -> String {
        let events = (self.events > 0).then(|| format!("{} events", self.events));
        let bytes = (self.bytes > 0).then(|| format!("{} bytes", self.bytes));
        let limits: Vec<String> = events.into_iter().chain(bytes).collect();
        if limits.is_empty() { String::new() } else { format!("at most {} per second", limits.join(" and ")) }
    }
}

impl Capture {
    /// Returns the declared captures, wherever their tables are.
    pub fn declarations(&self) -> Declarations {
        let options = |table: &CaptureTable| {
            let list = |names: &Vec<String>| (!names.is_empty()).then(|| names.clone());
            CaptureOptions {
                table: table.name.clone(),
                key: list(&table.key),
                aggregate_type: (!table.r#type.is_empty()).then(|| table.r#type.clone()),
                image: (table.image != Image::After).then_some(table.image),
                exclude: list(&table.exclude),
                include: list(&table.include),
                columns: list(&table.columns),
                skip_unchanged: table.skip_unchanged.then_some(true),
                follow: (!table.follow).then_some(false),
                by_name: table.by_name.then_some(true),
                inbound: table.inbound.then_some(true),
                refresh: false,
            }
        };
        let query = |query: &CaptureQuery| QueryDeclaration {
            aggregate_type: query.r#type.clone(),
            sql: query.sql.clone(),
            key: query.key.clone(),
            include: query.include.clone(),
        };
        Declarations {
            tables: self.tables.clone(),
            skip_tables: self.skip_tables.clone(),
            backfill: self.backfill,
            options: self.table.iter().map(options).collect(),
            queries: self.query.iter().map(query).collect(),
        }
    }

    /// Returns the declared captures of the tables in `database.path`.
    pub fn inline_declarations(&self) -> Declarations {
        if self.database.is_some() { Declarations::default() } else { self.declarations() }
    }
}

impl Relay {
    /// Returns the retry policy: the backoff between attempts, and when an event is marked failed.
    ///
    /// # Panics
    /// Panics if the backoff settings are invalid, which loading rules out.
    pub fn retry_policy(&self) -> RetryPolicy {
        let keys::Backoff { initial, factor, cap, jitter } = self.backoff;
        let backoff = Backoff::new(initial, factor, cap, jitter)
            .expect("initial <= cap and factor >= 1 were checked when the configuration was loaded");
        RetryPolicy { backoff, max_attempts: self.max_attempts, min_failing_for: self.min_failing_for }
    }

    /// Returns the parsed subject template.
    ///
    /// # Panics
    /// Panics if the template is invalid, which loading rules out.
    pub fn template(&self) -> SubjectTemplate {
        SubjectTemplate::parse(&self.subject).expect("the template was checked when the configuration was loaded")
    }
}

impl Webhook {
    /// Returns the patterns of `event_types`. An entry such as `Shop.Placed, Shop.Paid` can be a .NET type with its
    /// assembly or a list, so it stands for both.
    pub(super) fn patterns(&self) -> Vec<String> {
        let lists = self.event_types.iter().filter(|entry| entry.contains(','));
        let parts = lists.flat_map(|list| normalize::split_list(list)).map(str::to_owned);
        self.event_types.iter().cloned().chain(parts).collect()
    }

    /// Returns the settings that decide what is sent and when.
    pub fn settings(&self) -> WebhookSettings {
        let expression = |text: &String| (!text.is_empty()).then(|| text.clone());
        let requests = RequestRate::per(self.max_rate.events.period.duration(), self.max_rate.events.count);
        WebhookSettings {
            name: self.name.clone(),
            url_digest: None,
            former_names: Vec::new(),
            event_types: self.patterns(),
            filter: expression(&self.filter),
            method: self.method.clone(),
            path: expression(&self.path),
            trailing_slash: self.trailing_slash,
            body: expression(&self.body),
            format: self.format,
            batch: (self.batch > 0).then_some(self.batch),
            batch_format: self.batch_format,
            batch_body: expression(&self.batch_body),
            delivered_statuses: self.delivered_statuses.clone(),
            rejected_statuses: self.rejected_statuses.clone(),
            concurrency: self.concurrency,
            timeout: self.timeout,
            retry_schedule: self.retry_schedule.clone(),
            block_on_failure: self.on_failed == OnFailed::Hold,
            max_rate: RequestRate { bytes_per_second: self.max_rate.bytes, ..requests },
        }
    }
}

impl Config {
    /// Returns the settings of every inbox that is enabled or has handlers, in file order. `has_unprefixed_keys` is a placeholder,
    /// since it depends on what the database has recorded.
    pub fn inbox_settings(&self, source: &str) -> Vec<InboxSettings> {
        let is_used = |inbox: &&Inbox| inbox.enabled || !inbox.handler.is_empty();
        let dedupe_retention = self.retention.processed;
        self.inboxes()
            .filter(is_used)
            .map(|inbox| InboxSettings { dedupe_retention, ..inbox.settings(source) })
            .collect()
    }
}

impl Inbox {
    /// Returns the name under which the inbox's records are stored: `inbox.name`, or the durable if that is empty.
    pub fn name(&self) -> &str {
        if self.name.is_empty() { &self.durable } else { &self.name }
    }

    /// Returns the settings for processing inbound messages. `source` identifies this database.
    pub fn settings(&self, source: &str) -> InboxSettings {
        let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let action = |handler: &Handler| match handler.apply {
            Apply::Assets => HandlerAction::Assets,
            Apply::Store => HandlerAction::Store,
            Apply::Sql => HandlerAction::Sql { statements: handler.sql.clone(), foreign_keys: handler.foreign_keys },
            Apply::Table => HandlerAction::Table(TableTarget {
                table: non_empty(&handler.table),
                source_column: non_empty(&handler.source_column),
                fires_triggers: handler.triggers,
                adds_columns: handler.add_columns,
            }),
            Apply::Http => HandlerAction::Http(HttpTarget {
                url: handler.url.clone(),
                secret_file: handler.secret_file.clone(),
                headers_file: handler.headers_file.clone(),
                ca_file: handler.ca_file.clone(),
                cert_file: handler.cert_file.clone(),
                key_file: handler.key_file.clone(),
                proxy: non_empty(&handler.proxy),
                timeout: handler.timeout,
            }),
        };
        InboxSettings {
            durable: self.durable.clone(),
            name: self.name().to_owned(),
            has_unprefixed_keys: true,
            own_source: source.to_owned(),
            own_events: self.own_events,
            unmatched: self.unmatched,
            on_failed: self.on_failed,
            retry: HandlerRetryPolicy::new(self.max_deliver),
            dedupe_retention: Duration::ZERO,
            handlers: self.handler.iter().map(|handler| (handler.event_type.clone(), action(handler))).collect(),
            filter_subjects: self.filter_subjects.clone(),
        }
    }
}

impl Handler {
    /// Returns `host:port` of the application that an HTTP handler posts to, or `None` for other handlers.
    pub(crate) fn http_authority(&self) -> Option<String> {
        if self.apply != Apply::Http {
            return None;
        }
        endpoint_url::host_and_port(&self.url)
    }
}

impl Http {
    /// Returns the TCP address to listen on, or `None` if HTTP is disabled or uses a Unix socket.
    pub fn address(&self) -> Option<SocketAddr> {
        validate::address(&self.listen).expect("the address was checked when the configuration was loaded")
    }
}
