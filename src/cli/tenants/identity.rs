//! The sources of tenants: `db new-source`, finding duplicates, and the source of a restored file.

use std::collections::BTreeMap;
use std::path::Path;

use rusqlite::Connection;
use serde::Serialize;

use super::selection;
use crate::cli::CliError;
use crate::cli::context::{self, Context};
use crate::cli::report::{Output, Report};
use outboxd_admin::maintenance::lock::ExclusiveLock;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::lock_file;
use outboxd_tenants::identity;
use outboxd_tenants::types::{Ownership, TenantName};

/// The tenants that have each source.
#[derive(Default)]
pub(in crate::cli) struct Sources(BTreeMap<String, Vec<(Claim, TenantName)>>);

/// How strong a file's claim to its source is, strongest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    UnderOwnName,
    Moved,
}

impl Sources {
    /// A file that has never published is ignored. It may carry its template's source, and gets a new one first.
    pub(in crate::cli) fn add(&mut self, name: &TenantName, source: &str, ownership: &Ownership) {
        let claim = match ownership {
            Ownership::Own => Claim::UnderOwnName,
            Ownership::Moved { .. } => Claim::Moved,
            Ownership::Unpublished => return,
        };
        self.0.entry(source.to_owned()).or_default().push((claim, name.clone()));
    }

    /// Returns each tenant that a daemon would hold, with the tenant that keeps the source.
    pub(in crate::cli) fn duplicates(self) -> Vec<(TenantName, TenantName)> {
        let mut duplicates = Vec::new();
        for mut claims in self.0.into_values() {
            claims.sort();
            duplicates.extend(claims[1..].iter().map(|(_, name)| (name.clone(), claims[0].1.clone())));
        }
        duplicates
    }
}

#[derive(Serialize)]
pub(in crate::cli) struct NewSource {
    path: String,
    source: String,
    previous_source: String,
}

impl Report for NewSource {
    fn text(&self, out: &mut Output) {
        let Self { path, source, previous_source } = self;
        out.line(format!("{path}: the source is now {source} instead of {previous_source}"));
        out.line(
            "its pending events are published under the new source, even if the file that it was copied from has \
             published them too",
        );
    }
}

/// Runs `db new-source`.
pub(in crate::cli) fn new_source(context: &Context) -> Result<NewSource, CliError> {
    let Some(name) = &context.config().tenant else {
        let error = selection::no_tenants(context.config());
        return Err(error.fix("to give a single database another source, set `source` in the configuration"));
    };
    let path = context.database();
    // This fails before a file without our tables is changed in any way.
    let previous_source = direct::read(path, identity::source)?;
    // A relay keeps its source for as long as it has the file open.
    let _lock = ExclusiveLock::acquire(path)?;
    let source = direct::write(path, |tx| identity::assign_new_source(tx, name, &context::actor()))?;
    Ok(NewSource { path: path.display().to_string(), source, previous_source })
}

/// How a tenant's backup relates to what the tenant has published.
pub(in crate::cli) enum RestoredSource {
    /// The file has the source under which the tenant has published.
    Known,
    /// Neither the backup nor the tenant has published, so the source may be that of a template.
    Unused,
    /// The backup was made under another tenant's name.
    Foreign(TenantName),
}

/// Prepares the copy of a backup in `file` to replace a tenant's `database`.
///
/// A backup from before the tenant's first event would get a new source, and repeat versions that consumers have seen.
/// It gets the source that the tenant has used since instead.
pub(in crate::cli) fn keep_source(name: &str, database: &Path, file: &Path) -> Result<RestoredSource, StoreError> {
    match direct::read(file, |conn| identity::ownership(conn, name))? {
        Ownership::Own | Ownership::Moved { from: None } => return Ok(RestoredSource::Known),
        Ownership::Moved { from: Some(other) } => return Ok(RestoredSource::Foreign(other)),
        Ownership::Unpublished => {}
    }
    let own_source = |conn: &Connection| {
        (identity::ownership(conn, name)? == Ownership::Own).then(|| identity::source(conn)).transpose()
    };
    // SQLite would delete the WAL of an empty file.
    let has_content = database.metadata().is_ok_and(|file| file.len() > 0);
    let stored = has_content.then(|| direct::read(database, own_source).ok()).flatten();
    // The lock file of a deleted database may be that of a file that was renamed, and still has its source.
    let source = match stored {
        Some(source) => source,
        None if database.exists() => lock_file::last_source(database),
        None => None,
    };
    let Some(source) = source else {
        return Ok(RestoredSource::Unused);
    };
    direct::write(file, |tx| identity::assign(tx, name, &source))?;
    Ok(RestoredSource::Known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_stays_with_the_file_that_has_it_under_its_own_name() {
        let mut sources = Sources::default();
        sources.add(&"copy".into(), "s", &Ownership::Moved { from: Some("original".into()) });
        sources.add(&"original".into(), "s", &Ownership::Own);
        sources.add(&"renamed".into(), "t", &Ownership::Moved { from: Some("gone".into()) });
        for name in ["new", "newer"] {
            sources.add(&name.into(), "s", &Ownership::Unpublished);
        }
        assert_eq!(sources.duplicates(), [("copy".into(), "original".into())]);
    }
}
