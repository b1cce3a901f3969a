//! What the parts of the daemon are given of a configuration: at the start, and again by a reload.
//!
//! A test changes every key that a reload may change and looks whether some part is given something else.

use std::sync::Arc;

use crate::config::{Config, Http, OnFailed, Ordering};
use crate::database::janitor::Keep;
use crate::database::writer::Durability;
use crate::nats::Settings;
use outboxd_core::outbox::retention::Class;
use outboxd_core::relay::rules::{Crew, MaxRate, RelayRules};

pub(super) fn durability(config: &Config) -> Durability {
    Durability { settle: config.database.synchronous, barrier: config.relay.barrier }
}

pub(super) fn crew(config: &Config) -> Crew {
    Crew::new(config.relay.publishers)
}

/// The relay's rules as the configuration says them.
pub(super) fn rules(config: &Config, source: &str) -> RelayRules {
    let relay = &config.relay;
    RelayRules {
        barrier: config.relay.barrier,
        source: source.to_owned(),
        stream: config.stream.name.clone(),
        template: relay.template(),
        formerly: Vec::new(),
        format: relay.format,
        ordered: relay.ordering == Ordering::Aggregate,
        hold: relay.on_failed == OnFailed::Hold,
        batch: relay.batch,
        batch_bytes: usize::try_from(relay.batch_bytes).unwrap_or(usize::MAX),
        linger: relay.linger,
        max_rate: MaxRate { events: relay.max_rate.events.into(), bytes: relay.max_rate.bytes },
        lease: relay.lease,
        ack_wait: relay.ack_wait,
        retry: relay.retry_rules(),
    }
}

/// For the janitor, and for `db prune`.
pub fn keep(config: &Config) -> Keep {
    let kept = &config.retention;
    [
        (Class::Published, kept.published),
        (Class::Processed, kept.processed),
        (Class::Inbox, kept.inbox),
        (Class::Audit, kept.audit),
    ]
}

/// What HTTP is served by. Its names are in lower case, so that a reload with another case changes nothing.
pub(super) fn http_rules(config: &Config) -> Http {
    let hosts = config.http.hosts.iter().map(|host| host.to_ascii_lowercase()).collect();
    Http { hosts, ..config.http.clone() }
}

/// What the relay's connection is made from; `doctor` looks with the same.
pub fn broker_settings(config: &Config) -> Settings {
    let (template, source) = (config.relay.template(), config.source.clone());
    Settings {
        nats: config.nats.clone(),
        stream: config.stream.clone(),
        ack_wait: config.relay.ack_wait,
        lease: config.relay.lease,
        subject: config.relay.subject.clone(),
        covers: Arc::new(move |subjects| template.covered_by(subjects, &source)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::keys::{Class, KEYS, Key, Kind};
    use crate::config::value::Value;
    use crate::config::{Apply, Handler};
    use crate::daemon::inboxes::settings;

    /// All that a reload hands to a part, as text.
    fn given(config: &Config) -> String {
        let Settings { nats, stream, ack_wait, lease, subject, covers: _ } = broker_settings(config);
        let link = (nats, stream, ack_wait, lease, subject);
        let (inbox, inlet) = (config.inbox.rules("plant-a"), settings(config, &config.inbox, "plant-a").of_pulling());
        let (rules, durability, keep) = (rules(config, "plant-a"), durability(config), keep(config));
        format!(
            "{link:?} {inbox:?} {inlet:?} {rules:?} {durability:?} {keep:?} {:?} {}",
            http_rules(config),
            config.log.level
        )
    }

    /// A value that differs from the one before, whether a load would take it or not.
    fn other(key: &Key, value: Value) -> Value {
        match (value, &key.kind) {
            (Value::Text(old), Kind::Choice(names)) => {
                let other = names().into_iter().find(|name| *name != old);
                Value::Text(other.expect("a choice has two names").into())
            }
            (Value::Text(old), _) => Value::Text(format!("x{old}")),
            (Value::Bool(old), _) => Value::Bool(!old),
            (Value::Count(old), _) => Value::Count(old + 1),
            (Value::Bytes(old), _) => Value::Bytes(old + 1),
            (Value::Float(old), _) => Value::Float(old + 1.0),
            (Value::Duration(old), _) => Value::Duration(old * 2 + std::time::Duration::from_secs(1)),
            (Value::List(old), _) => Value::List([old, vec!["x.>".into()]].concat()),
            (Value::Handlers(_), _) => {
                let (sql, url, secret_file) = Default::default();
                let handler = Handler { event_type: "*".into(), apply: Apply::Store, sql, url, secret_file };
                Value::Handlers(vec![handler])
            }
        }
    }

    #[test]
    fn every_key_that_a_reload_may_change_reaches_a_part() {
        let is_void = |key: &Key| ["inbox.on_gap", "inbox.gap_wait"].contains(&key.path);
        for key in KEYS.iter().filter(|key| key.class != Class::Restart && !is_void(key)) {
            let mut config = Config::default();
            let before = given(&config);
            let field = (key.field)(&mut config);
            let value = other(key, field.value());
            field.put(value);
            assert_ne!(given(&config), before, "{} is {}, and nobody is told", key.path, key.class.as_str());
        }
    }
}
