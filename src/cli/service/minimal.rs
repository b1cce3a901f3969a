//! Finds what a daemon has done with a database that a drafted, minimal configuration would not continue.

use std::path::Path;

use super::lookup::Service;
use super::refusal::Refusal;
use crate::cli::config::open_database;
use crate::config::Config;
use outboxd_admin::maintenance::configured::{self, ConfiguredWork, Sender, SenderSetting};
use outboxd_store::sqlite::error::StoreError;

/// What a configuration would change about a database.
#[derive(Default)]
pub(super) struct Differences {
    work: Vec<ConfiguredWork>,
    settings: Vec<SenderSetting>,
}

impl Differences {
    /// Compares `config`, which is that of one file, with what the file has recorded.
    pub(super) fn read(config: &Config) -> Result<Self, StoreError> {
        let conn = open_database(&config.database.path)?;
        let subject = config.relay.template().to_string();
        let sender = Sender { stream: &config.stream.name, subject: &subject, source: &config.source };
        Ok(Self {
            work: configured::configured_work(&conn)?,
            settings: configured::other_settings(&conn, &config.database.path, sender)?,
        })
    }

    pub(super) fn ensure_none(self, service: &Service, database: &Path) -> Result<(), Refusal> {
        let Self { work, settings } = self;
        if work.is_empty() && settings.is_empty() {
            return Ok(());
        }
        Err(Refusal::NeedsConfig { service: service.clone().into(), database: database.to_owned(), work, settings })
    }
}
