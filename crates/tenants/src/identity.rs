//! Keeps the sources of tenants distinct, although their files are often copies of one template.
//!
//! The name of a tenant is stored beside its source. Under another name, a file that has never published gets a new
//! source. One that has published was renamed or moved in, and keeps its source, which consumers know.

use std::path::Path;

use rusqlite::{Connection, Transaction, TransactionBehavior};

use crate::types::{FileState, Ownership};
use outboxd_store::outbox::audit;
use outboxd_store::outbox::destinations;
use outboxd_store::outbox::origin::may_have_published;
pub use outboxd_store::outbox::origin::source;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::lock_file;

/// Returns the name of the tenant that the file was last assigned to.
pub fn tenant(conn: &Connection) -> Result<Option<String>> {
    meta::TENANT.get(conn)
}

/// Returns how the file's source relates to the tenant `name`.
pub fn ownership(conn: &Connection, name: &str) -> Result<Ownership> {
    let stored = tenant(conn)?;
    let source = source(conn)?;
    if source.is_empty() {
        return Ok(Ownership::Unpublished);
    }
    if stored.as_deref() == Some(name) {
        return Ok(Ownership::Own);
    }
    // After our tables were dropped, `db init` takes the source from the lock file, and no other evidence is left.
    let was_served_here =
        || stored.is_none() && conn.path().and_then(|path| lock_file::last_source(Path::new(path))) == Some(source);
    let has_published = may_have_published(conn)? || was_served_here();
    Ok(if has_published { Ownership::Moved { from: stored.map(Into::into) } } else { Ownership::Unpublished })
}

/// Makes the file belong to the tenant `name`, and returns its source. This writes only under a new name, and for
/// the first events of a file.
///
/// # Errors
/// Returns [`StoreError::Conflict`] if the file is no longer the `expected` one.
pub fn adopt(conn: &mut Connection, name: &str, expected: &FileState) -> Result<String> {
    const STEP: &str = "record the name of the tenant";
    let is_own = expected.ownership == Ownership::Own;
    let has_first_events = expected.last_seq > 0 && !meta::TENANT_HAS_EVENTS.exists(conn)?;
    let behavior =
        if is_own && !has_first_events { TransactionBehavior::Deferred } else { TransactionBehavior::Immediate };
    let tx = conn.transaction_with_behavior(behavior).step(STEP)?;
    let mut source = source(&tx)?;
    if source != *expected.source || ownership(&tx, name)? != expected.ownership {
        return Err(StoreError::Conflict(format!("the file of tenant {name} changed while it was being opened")));
    }
    if expected.ownership == Ownership::Unpublished {
        source = new_source();
    }
    if !is_own {
        assign(&tx, name, &source)?;
    }
    if has_first_events {
        meta::TENANT_HAS_EVENTS.set(&tx)?;
    }
    tx.commit().step(STEP).map(|()| source)
}

/// Stores the name of the tenant together with its source.
pub fn assign(tx: &Transaction<'_>, name: &str, source: &str) -> Result<()> {
    if self::source(tx)? != source {
        destinations::forget(tx)?;
    }
    meta::SOURCE.set(tx, source)?;
    meta::TENANT.set(tx, name)
}

/// Gives a file a source of its own, and returns it. This releases a file that is held because it is a copy.
pub fn assign_new_source(tx: &Transaction<'_>, name: &str, actor: &str) -> Result<String> {
    let old = source(tx)?;
    let new = new_source();
    assign(tx, name, &new)?;
    audit::write(tx, actor, "new source", &format!("tenant {name}"), &format!("{old} was replaced by {new}"))?;
    Ok(new)
}

fn new_source() -> String {
    uuid::Uuid::now_v7().to_string()
}
