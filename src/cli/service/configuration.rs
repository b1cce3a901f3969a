//! Finds the configuration of a service, or drafts a minimal one for `--database`.

use std::path::Path;

use super::files;
use super::refusal::Refusal;
use super::unit::Unit;
use crate::cli::CliError;
use crate::cli::context::report_problems;
use crate::config::{self, LoadOptions, LoadedConfig, PACKAGED};

/// The configuration as the service will load it, which is without the flags and variables of this process.
pub(super) struct ServiceConfig {
    pub(super) options: LoadOptions,
    pub(super) loaded: LoadedConfig,
}

impl ServiceConfig {
    /// Returns the unit's configuration, or a draft if `--database` is given and the unit has none of its own.
    pub(super) fn choose(load: &LoadOptions, unit: &Unit) -> Result<Self, CliError> {
        let text = files::read(&unit.config())?;
        let Some(requested) = Self::requested(load)? else {
            return if text.is_some() { Self::existing(unit) } else { Err(Refusal::NoConfig(unit.clone()).into()) };
        };
        requested.ensure_no_other_service(unit)?;
        let Some(text) = text else { return Self::drafted(unit, requested.database()) };
        let existing = Self::existing(unit)?;
        let is_placeholder = *unit == Unit::Main && text == PACKAGED.as_bytes() && !existing.database().exists();
        if is_placeholder && !existing.serves(requested.database()) {
            return Self::drafted(unit, requested.database());
        }
        existing.ensure_serves(unit, requested.database())?;
        Ok(existing)
    }

    /// Fails if `--database` names another database than the unit's configuration does.
    pub(super) fn check_flag(load: &LoadOptions, unit: &Unit) -> Result<(), CliError> {
        let Some(requested) = Self::requested(load)? else { return Ok(()) };
        requested.ensure_no_other_service(unit)?;
        Ok(Self::existing(unit)?.ensure_serves(unit, requested.database())?)
    }

    /// Returns the text to write, unless the file is used as it is.
    pub(super) fn draft(&self) -> Option<&str> {
        self.options.text.as_deref()
    }

    pub(super) fn database(&self) -> &Path {
        &self.loaded.config.database.path
    }

    fn load(options: LoadOptions) -> Result<Self, CliError> {
        let loaded = config::load(&options).map_err(|problems| report_problems(&problems))?;
        Ok(Self { options, loaded })
    }

    /// Interprets `--database` as every other command does.
    fn requested(load: &LoadOptions) -> Result<Option<Self>, CliError> {
        let options = |database| LoadOptions { database: Some(database), ..LoadOptions::default() };
        load.database.clone().map(options).map(Self::load).transpose()
    }

    fn existing(unit: &Unit) -> Result<Self, CliError> {
        Self::load(options_of(unit))
    }

    fn drafted(unit: &Unit, database: &Path) -> Result<Self, CliError> {
        let database = database.to_str().ok_or_else(|| Refusal::UnquotablePath(database.to_owned()))?;
        Self::load(LoadOptions { text: Some(minimal_text(unit, database)), ..LoadOptions::default() })
    }

    /// Fails if this is the database of another installed service, unless the unit is configured as its standby.
    fn ensure_no_other_service(&self, unit: &Unit) -> Result<(), Refusal> {
        let is_configured = |unit: &Unit| {
            let configured = config::load_lenient(&options_of(unit));
            configured.is_some_and(|config| self.serves(&config.database.path))
        };
        if is_configured(unit) {
            return Ok(());
        }
        match Unit::installed().into_iter().find(is_configured) {
            Some(unit) => Err(Refusal::OtherService { unit, database: self.database().to_owned() }),
            None => Ok(()),
        }
    }

    fn serves(&self, database: &Path) -> bool {
        self.database() == database || config::is_same_file(self.database(), database)
    }

    fn ensure_serves(&self, unit: &Unit, database: &Path) -> Result<(), Refusal> {
        if self.serves(database) {
            return Ok(());
        }
        Err(Refusal::OtherDatabase { unit: unit.clone(), configured: self.database().to_owned() })
    }
}

/// Returns the options with which the unit's daemon loads its configuration.
pub(super) fn options_of(unit: &Unit) -> LoadOptions {
    LoadOptions { path: Some(unit.config()), ..LoadOptions::default() }
}

fn minimal_text(unit: &Unit, database: &str) -> String {
    let name = unit.short_name();
    let database = toml::Value::from(database);
    let defaults = outboxd_store::suggest!(ConfigDefault);
    let mut text = format!(
        "# The configuration of {unit}. `{defaults}` describes every key.
# After a change, run `systemctl reload {name}`.

[database]
path = {database}

[nats]
urls = [\"nats://127.0.0.1:4222\"]
# The service's user must be able to read this file, and no other user should.
#credentials_file = \"/etc/outboxd/{name}.creds\"
"
    );
    if *unit != Unit::Main {
        text += "\n[http]\n# Any free port, because each service needs its own.\nlisten = \"127.0.0.1:0\"\n";
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn draft_names_the_database_literally_and_an_instance_leaves_the_default_port_alone() {
        let database = Path::new("/srv/it's 100% \"a\" \\ $HOME/app.db");
        let main = ServiceConfig::drafted(&Unit::Main, database).unwrap();
        let instance = ServiceConfig::drafted(&Unit::Instance("blog".into()), database).unwrap();
        assert_eq!([main.database(), instance.database()], [database; 2]);
        assert_ne!(main.loaded.config.http.listen, instance.loaded.config.http.listen);
    }
}
