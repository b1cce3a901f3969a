//! Finds the configuration of a service, or drafts a minimal one for `--database`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::files;
use super::lookup::{Service, is_same_path};
use super::refusal::Refusal;
use super::unit::Unit;
use crate::cli::CliError;
use crate::cli::context::report_problems;
use crate::config::{self, Config, LoadOptions, LoadedConfig, PACKAGED};
use crate::http;

/// The configuration as the service will load it: with the unit's flags and variables, and without those of this process.
pub(super) struct ServiceConfig {
    pub(super) options: LoadOptions,
    pub(super) loaded: LoadedConfig,
}

impl ServiceConfig {
    /// Returns the service's configuration, or a draft if `--database` is given and the service has none of its own.
    pub(super) fn choose(load: &LoadOptions, service: &Service) -> Result<Self, CliError> {
        if load.named_file().is_none() {
            service.check_config_file()?;
        }
        service.check_databases(load.database.is_some())?;
        let text = files::read(&service.config)?;
        let has_default_file = service.config == service.unit.default_config();
        if text.is_none() && (load.database.is_none() || !has_default_file) {
            return Err(Refusal::NoConfig(service.config.clone()).into());
        }
        let Some(requested) = Self::requested(load)? else { return Self::existing(service) };
        requested.ensure_no_other_service(service)?;
        if let Some(text) = text {
            let existing = Self::existing(service)?;
            let is_packaged = service.unit == Unit::Main && has_default_file && text == PACKAGED.as_bytes();
            let is_placeholder = is_packaged && !existing.database().exists();
            if !is_placeholder || is_same_path(existing.database(), requested.database()) {
                existing.ensure_serves(service, requested.database())?;
                return Ok(existing);
            }
        }
        // The current directory has no symbolic links any more, and sudo drops `PWD`.
        if let Some(relative) = load.database.as_ref().filter(|database| database.is_relative()) {
            return Err(Refusal::RelativeDatabase(relative.clone()).into());
        }
        let drafted = Self::drafted(service, requested.database())?;
        drafted.ensure_serves(service, requested.database())?;
        Ok(drafted)
    }

    /// Fails if `--database` names another database than the service's configuration does.
    pub(super) fn check_flag(load: &LoadOptions, service: &Service) -> Result<(), CliError> {
        let Some(requested) = Self::requested(load)? else { return Ok(()) };
        requested.ensure_no_other_service(service)?;
        Ok(Self::existing(service)?.ensure_serves(service, requested.database())?)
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

    fn existing(service: &Service) -> Result<Self, CliError> {
        Self::load(service.options())
    }

    fn drafted(service: &Service, database: &Path) -> Result<Self, CliError> {
        let database = database.to_str().ok_or_else(|| Refusal::UnquotablePath(database.to_owned()))?;
        Self::load(LoadOptions { text: Some(minimal_text(&service.unit, database)), ..service.options() })
    }

    /// Fails if this is the database of another installed service, unless `service` is configured as its standby.
    fn ensure_no_other_service(&self, service: &Service) -> Result<(), Refusal> {
        let is_configured =
            |service: &Service| service.database().is_some_and(|own| is_same_path(&own, self.database()));
        if is_configured(service) {
            return Ok(());
        }
        let others = Unit::installed().into_iter().filter(|unit| *unit != service.unit);
        match others.map(Service::of).find(is_configured) {
            Some(other) => Err(Refusal::OtherService { other: other.into(), database: self.database().to_owned() }),
            None => Ok(()),
        }
    }

    fn ensure_serves(&self, service: &Service, database: &Path) -> Result<(), Refusal> {
        if is_same_path(self.database(), database) {
            return Ok(());
        }
        Err(Refusal::OtherDatabase { service: service.clone().into(), configured: self.database().to_owned() })
    }

    /// Fails if one of the `others` has the same address for another database. Whichever service started first would
    /// answer the health checks and the commands of both.
    pub(super) fn ensure_own_addresses(&self, service: &Service, others: &BTreeSet<Unit>) -> Result<(), Refusal> {
        for other in others.iter().filter(|unit| **unit != service.unit).cloned().map(Service::of) {
            let Some(theirs) = config::preview(&other.options()) else { continue };
            if is_same_path(&theirs.database.path, self.database()) {
                continue;
            }
            if let Some(address) = shared_address(&self.loaded.config, &theirs) {
                // A draft does not exist yet, so only the other service's file can be edited.
                let file = if self.draft().is_some() { &other.config } else { &service.config };
                return Err(Refusal::AddressTaken { address, file: file.clone(), other: other.unit });
            }
        }
        Ok(())
    }
}

/// An address that two services have in common.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SharedAddress {
    Http(String),
    ControlSocket(PathBuf),
}

fn shared_address(own: &Config, other: &Config) -> Option<SharedAddress> {
    let ports = own.http.address().zip(other.http.address());
    let has_same_port = ports.is_some_and(|(a, b)| a.port() == b.port() && a.port() != 0 && overlap(a.ip(), b.ip()));
    let socket_of = |config: &Config| http::unix_socket(&config.http.listen).map(|(path, _)| path);
    let has_same_socket = socket_of(own).is_some() && socket_of(own) == socket_of(other);
    if has_same_port || has_same_socket {
        return Some(SharedAddress::Http(own.http.listen.clone()));
    }
    let control = own.admin.socket.clone().filter(|_| own.admin.socket == other.admin.socket);
    control.map(SharedAddress::ControlSocket)
}

/// `0.0.0.0` covers every IPv4 address, and `::` covers both families.
fn overlap(a: IpAddr, b: IpAddr) -> bool {
    let covers = |wildcard: IpAddr, other: IpAddr| wildcard.is_unspecified() && (wildcard.is_ipv6() || other.is_ipv4());
    a == b || covers(a, b) || covers(b, a)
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
        let draft = |unit: Unit| {
            let text = minimal_text(&unit, database.to_str().unwrap());
            config::parse(&unit.default_config(), &text, &[]).unwrap().config
        };
        let main = draft(Unit::Main);
        let instance = draft(Unit::Instance("blog".into()));
        assert_eq!([&main.database.path, &instance.database.path], [database; 2]);
        assert_ne!(main.http.listen, instance.http.listen);
    }

    #[test]
    fn addresses_are_shared_only_if_both_cannot_be_bound() {
        let config = |listen: &str| {
            let text = format!("http.listen = '{listen}'\nhttp.tokens = 'tokens'");
            config::parse(Path::new("/none/config.toml"), &text, &[]).unwrap().config
        };
        let is_shared = |a: &str, b: &str| shared_address(&config(a), &config(b)).is_some();
        for (a, b) in [(":8787", "127.0.0.1:8787"), ("0.0.0.0:80", ":80"), (":80", "[::]:80"), ("unix:/a", "unix:/a")] {
            assert!(is_shared(a, b), "{a} {b}");
        }
        for (a, b) in [(":0", ":0"), ("", ""), (":80", ":81"), (":80", "127.0.0.2:80"), ("0.0.0.0:80", "[::1]:80")] {
            assert!(!is_shared(a, b), "{a} {b}");
        }
    }
}
