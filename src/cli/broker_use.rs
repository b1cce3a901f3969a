//! Resolves whether a command has a broker to talk to.
//!
//! The configuration alone cannot tell, because `run --webhook` turns NATS off without changing it. The database
//! records whether its last leader had a stream.

use std::path::Path;

use crate::config::{Config, LoadedConfig};
use outboxd_relay::webhook::store::is_summarizing;
use outboxd_setup::direct;

/// What the configuration says about a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BrokerSetting {
    Enabled,
    Disabled,
    /// NATS is on by default, and the configuration may be that of a daemon that was started with `--webhook`.
    Undecided,
}

/// Whether a database has a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BrokerUse {
    Used,
    Disabled,
    /// The configuration does not say, and the last daemon had none.
    LastRunHadNone,
}

impl BrokerSetting {
    pub(super) fn of(loaded: &LoadedConfig) -> Self {
        let config = &loaded.config;
        let has_nats_table = !loaded.is_without_file() && loaded.origins.keys().any(|key| key.starts_with("nats."));
        // The default file and the packaged one name a server whether or not there is one.
        let has_chosen_server = has_nats_table && config.nats != Config::default().nats;
        let is_decided = has_chosen_server
            || loaded.origins.contains_key("nats.enabled")
            || !config.webhooks.is_empty()
            || config.inboxes().any(|inbox| inbox.enabled);
        match Self::without_origins(config) {
            Self::Undecided if is_decided => Self::Enabled,
            setting => setting,
        }
    }

    /// Returns the setting of a configuration that has errors, whose keys cannot be told from defaults.
    pub(super) fn without_origins(config: &Config) -> Self {
        if config.nats.enabled { Self::Undecided } else { Self::Disabled }
    }

    /// Returns whether a daemon that starts with this configuration connects to a broker.
    pub(super) fn is_on(self) -> bool {
        self != Self::Disabled
    }

    /// `files` are the database and its copies. The first readable one decides what the configuration leaves open.
    pub(super) fn resolve(self, files: &[&Path]) -> BrokerUse {
        let was_without_stream = || files.iter().find_map(|file| direct::read(file, is_summarizing).ok());
        match self {
            Self::Disabled => BrokerUse::Disabled,
            Self::Undecided if was_without_stream() == Some(true) => BrokerUse::LastRunHadNone,
            Self::Undecided | Self::Enabled => BrokerUse::Used,
        }
    }
}
