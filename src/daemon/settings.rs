//! Derives the settings of each component from the configuration, at startup and on every reload.
//!
//! A test changes each reloadable key and checks that the settings of at least one component change with it.

use std::sync::Arc;

use crate::config::{Checkpoint, Config, Http, OnFailed, Ordering};
use crate::database::retention_worker::RetentionPeriods;
use crate::database::writer::Durability;
use crate::nats::PublishSettings;
use outboxd_admin::maintenance::retention::RetentionClass;
use outboxd_event::rate_limiter::MaxRate;
use outboxd_relay::publisher::settings::{Partitioning, RelaySettings};
use outboxd_tenants::inspect::InspectSettings;

pub(super) fn durability(config: &Config) -> Durability {
    Durability { record_results: config.database.synchronous, barrier: config.relay.barrier }
}

pub(super) fn publisher_counts(config: &Config) -> Partitioning {
    Partitioning::new(config.relay.publishers)
}

impl From<&Config> for InspectSettings {
    fn from(config: &Config) -> Self {
        let RelaySettings { has_stream, webhooks, block_on_failure, ordered, .. } = relay_settings(config, "");
        Self {
            has_stream,
            webhooks,
            block_on_failure,
            ordered,
            retention: retention_policy(config),
            updates_captures: config.capture.restore,
            declarations: Arc::new(config.capture.inline_declarations()),
            checkpoints: config.database.checkpoint != Checkpoint::Off,
            empties_abandoned_wal: true,
        }
    }
}

/// Returns the relay's settings.
pub(super) fn relay_settings(config: &Config, source: &str) -> RelaySettings {
    let relay = &config.relay;
    RelaySettings {
        barrier: config.relay.barrier,
        source: source.to_owned(),
        tenant: config.tenant.clone(),
        stream: config.stream.name.clone(),
        template: relay.template(),
        previous_templates: Vec::new(),
        has_stream: config.nats.enabled,
        webhooks: super::webhooks::settings(config),
        format: relay.format,
        ordered: relay.ordering == Ordering::Aggregate,
        block_on_failure: relay.on_failed == OnFailed::Hold,
        batch: relay.batch,
        batch_bytes: usize::try_from(relay.batch_bytes).unwrap_or(usize::MAX),
        linger: relay.linger,
        max_rate: MaxRate { events: relay.max_rate.events.into(), bytes: relay.max_rate.bytes },
        lease: relay.lease,
        ack_wait: relay.ack_wait,
        retry: relay.retry_policy(),
    }
}

/// Returns the retention periods, for the retention worker and `db prune`.
pub(crate) fn retention_policy(config: &Config) -> RetentionPeriods {
    let retention = &config.retention;
    [
        (RetentionClass::Published, retention.published),
        (RetentionClass::Processed, retention.processed),
        (RetentionClass::Inbox, retention.inbox),
        (RetentionClass::Audit, retention.audit),
    ]
}

/// Returns the HTTP settings. Host names are lowercased, so that a reload that only changes their case has no effect.
pub(super) fn http_settings(config: &Config) -> Http {
    let hosts = config.http.hosts.iter().map(|host| host.to_ascii_lowercase()).collect();
    Http { hosts, ..config.http.clone() }
}

/// Returns the settings of the relay's NATS connection. `doctor` connects with the same settings.
pub(crate) fn broker_settings(config: &Config) -> PublishSettings {
    let template = config.relay.template();
    let source = config.source.clone();
    PublishSettings {
        nats: config.nats.clone(),
        stream: config.stream.clone(),
        ack_wait: config.relay.ack_wait,
        lease: config.relay.lease,
        subject: config.relay.subject.clone(),
        covers_subjects: Arc::new(move |subjects| template.covered_by(subjects, &source)),
        has_relay: config.relay.enabled,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys::{KEYS, Key, ReloadClass, ValueKind};
    use crate::config::rate::Rate;
    use crate::config::value::Value;
    use crate::config::{Apply, Handler, Webhook};
    use crate::http_client::ClientOptions;
    use crate::nats::consume::PullSettings;
    use outboxd_relay::webhook::settings::MethodStatuses;

    /// Returns all settings that a reload passes to the components. The options of a client hide secrets from `Debug`.
    fn component_settings(config: &Config) -> (String, Vec<ClientOptions>) {
        let PublishSettings { nats, stream, ack_wait, lease, subject, covers_subjects: _, has_relay: _ } =
            broker_settings(config);
        let connection = (nats, stream, ack_wait, lease, subject);
        let inbox = config.inbox.settings("plant-a");
        let subscription = PullSettings::new(config, &config.inbox, "plant-a").normalized();
        let rules = relay_settings(config, "plant-a");
        let durability = durability(config);
        let keep = retention_policy(config);
        let text = format!(
            "{connection:?} {inbox:?} {subscription:?} {rules:?} {durability:?} {keep:?} {:?} {:?} {}",
            crate::daemon::capture::external::settings(config, "outboxd.db".as_ref()),
            http_settings(config),
            config.log.level
        );
        (text, config.webhooks.iter().map(ClientOptions::from).collect())
    }

    /// Returns a value that differs from `value`. It need not pass validation.
    fn different(key: &Key, value: Value) -> Value {
        match (value, &key.kind) {
            (Value::Text(old), ValueKind::Choice(names)) => {
                let different = names().into_iter().find(|name| *name != old);
                Value::Text(different.expect("a choice has at least two values").into())
            }
            (Value::Text(old), _) => Value::Text(format!("x{old}")),
            (Value::Bool(old), _) => Value::Bool(!old),
            (Value::Count(old), _) => Value::Count(old + 1),
            (Value::Bytes(old), _) => Value::Bytes(old + 1),
            (Value::Float(old), _) => Value::Float(old + 1.0),
            (Value::Duration(old), _) => Value::Duration(old * 2 + std::time::Duration::from_secs(1)),
            (Value::List(old), _) => Value::List([old, vec!["x.>".into()]].concat()),
            (Value::Durations(old), _) => Value::Durations(old[1..].to_vec()),
            (Value::Statuses(old), _) => Value::Statuses([old, vec![404]].concat()),
            (Value::MethodStatuses(_), _) => Value::MethodStatuses(MethodStatuses::AnyMethod(vec![404])),
            (Value::Rate(old), _) => Value::Rate(Rate { count: old.count + 1, ..old }),
            (Value::Handlers(_), _) => {
                Value::Handlers(vec![Handler { event_type: "*".into(), apply: Apply::Store, ..Handler::default() }])
            }
        }
    }

    #[test]
    fn every_reloadable_key_reaches_a_component() {
        for key in KEYS.iter().filter(|key| key.class != ReloadClass::Restart) {
            let mut config = Config { webhooks: vec![Webhook::default()], ..Config::default() };
            config.capture.table.push(Default::default());
            config.capture.query.push(Default::default());
            config.capture.database = Some("shop.db".into());
            let before = component_settings(&config);
            let field = (key.field)(&mut config, 0);
            let value = different(key, field.value());
            field.set(value);
            assert_ne!(
                component_settings(&config),
                before,
                "{} is {}, but no component receives it",
                key.path,
                key.class
            );
        }
    }
}
