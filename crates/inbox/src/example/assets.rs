//! The `assets` example: writes a row and its event in one transaction, with optimistic concurrency control.
//!
//! The event always has the same version as the row, and a conflict writes nothing. The caller supplies the time.

use std::borrow::Cow;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use outboxd_event::envelope::Envelope;
use outboxd_event::{Millis, limits, time};
use outboxd_store::outbox::version_base;
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;

/// A row of `assets`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Asset {
    pub asset_id: String,
    pub name: String,
    pub material: String,
    pub version: i64,
    pub updated_at: String,
}

/// The result of creating or updating an asset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AssetWrite {
    /// The row and its event were written. The caller must commit.
    Written { asset: Asset, event_id: String },
    /// The asset has a different version than expected, or already exists. Nothing was written.
    Conflict { current: i64 },
    /// The asset does not exist. Nothing was written.
    Missing,
}

/// The `data` member of an asset event.
#[derive(Serialize, Deserialize)]
pub(crate) struct AssetData<'a> {
    pub(crate) name: Cow<'a, str>,
    pub(crate) material: Cow<'a, str>,
}

/// Reads an asset.
///
/// # Errors
/// Returns [`StoreError::UnsupportedTable`] if the application has its own, unrelated `assets` table.
pub fn get(conn: &Connection, id: &str) -> Result<Option<Asset>> {
    if schema::has_assets(conn)? { read(conn, id) } else { Ok(None) }
}

fn read(conn: &Connection, id: &str) -> Result<Option<Asset>> {
    const SQL: &str = "SELECT asset_id, name, material, version, updated_at FROM assets WHERE asset_id = ?1";
    let asset = |r: &rusqlite::Row<'_>| {
        Ok(Asset {
            asset_id: r.get(0)?,
            name: r.get(1)?,
            material: r.get(2)?,
            version: r.get(3)?,
            updated_at: r.get(4)?,
        })
    };
    conn.fetch_optional(SQL, [id], asset).step("read an asset")
}

/// Creates an asset and its `asset.created` event. The version is 1, unless an asset with this id has existed before,
/// in which case it continues from there.
pub fn create(tx: &Transaction<'_>, id: &str, name: &str, material: &str, now: Millis) -> Result<AssetWrite> {
    const SQL: &str =
        "INSERT INTO assets (asset_id, name, material, version, updated_at) VALUES (?1, ?2, ?3, 1 + max(?7,
        coalesce((SELECT version FROM outboxd_versions
            WHERE aggregate_type = 'asset' AND aggregate_id = ?1 AND version < ?6), 0),
        coalesce((SELECT max(aggregate_version) FROM outbox_events
            WHERE aggregate_type = 'asset' AND aggregate_id = ?1 AND aggregate_version < ?5), 0)), ?4)";
    validate(id, name, material)?;
    schema::create_assets(tx)?;
    if let Some(existing) = read(tx, id)? {
        return Ok(AssetWrite::Conflict { current: existing.version });
    }
    let base = version_base::read(tx)?;
    let values =
        (id, name, material, time::format_stored(now), limits::MAX_FOLLOWED_VERSION, limits::MAX_VERSION, base);
    tx.execute_cached(SQL, values).step("create an asset")?;
    write_event(tx, id, "asset.created", now)
}

/// Updates an asset if its version is `expected`, and writes an `asset.updated` event with the next version.
pub fn update(
    tx: &Transaction<'_>,
    id: &str,
    expected: i64,
    name: &str,
    material: &str,
    now: Millis,
) -> Result<AssetWrite> {
    const SQL: &str = "UPDATE assets SET name = ?2, material = ?3, version = version + 1, updated_at = ?4
        WHERE asset_id = ?1 AND version = ?5";
    validate(id, name, material)?;
    let Some(existing) = get(tx, id)? else { return Ok(AssetWrite::Missing) };
    let values = (id, name, material, time::format_stored(now), expected);
    match tx.execute_cached(SQL, values).step("update an asset")? {
        0 => Ok(AssetWrite::Conflict { current: existing.version }),
        _ => write_event(tx, id, "asset.updated", now),
    }
}

/// The state that an asset must be in for [`put`] to write it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// The asset must not exist.
    Absent,
    /// The asset must exist, at any version.
    Exists,
    /// The asset must be at one of these versions.
    Versions(Vec<i64>),
}

/// Creates or updates an asset if the precondition holds.
pub fn put(
    tx: &Transaction<'_>,
    id: &str,
    precondition: &Precondition,
    name: &str,
    material: &str,
    now: Millis,
) -> Result<AssetWrite> {
    let versions = match precondition {
        Precondition::Absent => return create(tx, id, name, material, now),
        Precondition::Exists => None,
        Precondition::Versions(versions) => Some(versions),
    };
    match get(tx, id)? {
        None => Ok(AssetWrite::Missing),
        Some(existing) if existing.version >= limits::MAX_VERSION => {
            Err(StoreError::Refused(format!("asset {id} has reached the highest version allowed")))
        }
        Some(existing) if versions.is_none_or(|versions| versions.contains(&existing.version)) => {
            update(tx, id, existing.version, name, material, now)
        }
        Some(existing) => Ok(AssetWrite::Conflict { current: existing.version }),
    }
}

/// Returns the id of the event for this version of an asset. Returns `None` if the event has been pruned or the asset
/// came from another database.
pub fn find_event_id(conn: &Connection, id: &str, version: i64) -> Result<Option<String>> {
    const SQL: &str = "SELECT event_id FROM outbox_events
        WHERE aggregate_type = 'asset' AND aggregate_id = ?1 AND aggregate_version = ?2";
    conn.fetch_optional(SQL, (id, version), |r| r.get(0)).step("read the event of an asset")
}

fn validate(id: &str, name: &str, material: &str) -> Result<()> {
    for (field, text) in [("id", id), ("name", name), ("material", material)] {
        if text.is_empty() {
            return Err(StoreError::Refused(format!("the {field} of an asset must not be empty")));
        }
        if text.contains('\0') {
            return Err(StoreError::Refused(format!("the {field} of an asset must not contain a zero byte")));
        }
    }
    Ok(())
}

/// Writes an event with the current state of the row.
fn write_event(tx: &Transaction<'_>, id: &str, event_type: &str, now: Millis) -> Result<AssetWrite> {
    const SQL: &str =
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json) VALUES (?1, 'asset', ?2, ?3, ?4, 1, ?5)";
    let asset = read(tx, id)?.ok_or_else(|| StoreError::NotFound(format!("asset {id} no longer exists")))?;
    let event_id = uuid::Uuid::now_v7().to_string();
    let envelope = Envelope {
        event_id: &event_id,
        event_type,
        schema_version: 1,
        aggregate_type: "asset",
        aggregate_id: id,
        aggregate_version: asset.version,
        occurred_at: &time::rfc3339(now),
        data: AssetData { name: asset.name.as_str().into(), material: asset.material.as_str().into() },
    };
    let payload =
        serde_json::to_string(&envelope).map_err(|e| StoreError::Refused(format!("cannot write the event: {e}")))?;
    tx.execute_cached(SQL, (&event_id, id, asset.version, event_type, payload)).step("write the event of an asset")?;
    Ok(AssetWrite::Written { asset, event_id })
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
    use outboxd_store::test_support::create_outbox;
    use rusqlite::TransactionBehavior;

    const NOW: Millis = 1_791_336_000_250;

    fn new_database() -> (tempfile::TempDir, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        create_outbox(&path, "test").unwrap();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        (dir, conn)
    }

    fn in_transaction<T>(conn: &mut Connection, job: impl FnOnce(&Transaction<'_>) -> T) -> T {
        let tx = conn.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
        let result = job(&tx);
        tx.commit().unwrap();
        result
    }

    fn events(conn: &Connection) -> Vec<String> {
        let sql =
            "SELECT event_type || ' ' || aggregate_id || ' ' || aggregate_version FROM outbox_events ORDER BY seq";
        conn.prepare(sql).unwrap().query_map([], |r| r.get(0)).unwrap().map(Result::unwrap).collect()
    }

    #[test]
    fn row_and_event_are_written_together() {
        let (_dir, mut conn) = new_database();
        assert_eq!(get(&conn, "asset-042").unwrap(), None, "no table yet");
        in_transaction(&mut conn, |tx| create(tx, "asset-042", "油圧ユニットB", "S45C", NOW)).unwrap();
        let change =
            in_transaction(&mut conn, |tx| update(tx, "asset-042", 1, "Hydraulic unit B", "S50C", NOW)).unwrap();
        let AssetWrite::Written { asset, event_id } = change else { panic!("{change:?}") };
        assert_eq!((asset.version, asset.updated_at.as_str()), (2, "2026-10-07 01:20:00.250"));
        assert_eq!(events(&conn), ["asset.created asset-042 1", "asset.updated asset-042 2"]);
        let payload: String = conn
            .query_row("SELECT payload_json FROM outbox_events WHERE event_id = ?1", [&event_id], |r| r.get(0))
            .unwrap();
        assert_eq!(
            payload,
            format!(
                "{{\"event_id\":\"{event_id}\",\"event_type\":\"asset.updated\",\"schema_version\":1,\
                 \"aggregate_type\":\"asset\",\"aggregate_id\":\"asset-042\",\"aggregate_version\":2,\
                 \"occurred_at\":\"2026-10-07T01:20:00.250Z\",\"data\":{{\"name\":\"Hydraulic unit B\",\"material\":\"S50C\"}}}}"
            )
        );
        let first: String =
            conn.query_row("SELECT payload_json FROM outbox_events WHERE seq = 1", [], |r| r.get(0)).unwrap();
        assert!(first.contains("油圧ユニットB"), "{first}");
    }

    #[test]
    fn conflict_and_missing_asset_write_nothing() {
        let (_dir, mut conn) = new_database();
        assert_eq!(in_transaction(&mut conn, |tx| update(tx, "a", 1, "n", "m", NOW)).unwrap(), AssetWrite::Missing);
        in_transaction(&mut conn, |tx| create(tx, "a", "n", "m", NOW)).unwrap();
        assert_eq!(
            in_transaction(&mut conn, |tx| create(tx, "a", "other", "m", NOW)).unwrap(),
            AssetWrite::Conflict { current: 1 }
        );
        for expected in [0, 2, 7] {
            let change = in_transaction(&mut conn, |tx| update(tx, "a", expected, "other", "m", NOW)).unwrap();
            assert_eq!(change, AssetWrite::Conflict { current: 1 });
        }
        assert_eq!(in_transaction(&mut conn, |tx| update(tx, "b", 1, "n", "m", NOW)).unwrap(), AssetWrite::Missing);
        assert!(in_transaction(&mut conn, |tx| create(tx, "", "n", "m", NOW)).is_err());
        assert_eq!(get(&conn, "a").unwrap().unwrap().name, "n");
        assert_eq!(events(&conn), ["asset.created a 1"]);
    }

    #[test]
    fn put_checks_the_precondition() {
        let (_dir, mut conn) = new_database();
        let mut put = |precondition: Precondition| {
            in_transaction(&mut conn, |tx| put(tx, "a", &precondition, "n", "m", NOW)).unwrap()
        };
        let version = |change: AssetWrite| match change {
            AssetWrite::Written { asset, .. } => asset.version,
            other => panic!("{other:?}"),
        };
        assert_eq!(put(Precondition::Exists), AssetWrite::Missing);
        assert_eq!(put(Precondition::Versions(vec![1])), AssetWrite::Missing);
        assert_eq!(version(put(Precondition::Absent)), 1);
        assert_eq!(put(Precondition::Absent), AssetWrite::Conflict { current: 1 });
        assert_eq!(put(Precondition::Versions(vec![2, 3])), AssetWrite::Conflict { current: 1 });
        assert_eq!(put(Precondition::Versions(vec![])), AssetWrite::Conflict { current: 1 });
        assert_eq!(version(put(Precondition::Versions(vec![7, 1]))), 2);
        assert_eq!(version(put(Precondition::Exists)), 3);
        let id = find_event_id(&conn, "a", 3).unwrap().unwrap();
        assert!(find_event_id(&conn, "a", 4).unwrap().is_none() && !id.is_empty());
        conn.execute("UPDATE assets SET version = ?1", [limits::MAX_VERSION]).unwrap();
        let error =
            in_transaction(&mut conn, |tx| super::put(tx, "a", &Precondition::Exists, "n", "m", NOW)).unwrap_err();
        assert!(error.to_string().contains("highest version"), "{error}");
    }

    #[test]
    fn unrelated_assets_table_is_rejected() {
        let (_dir, mut conn) = new_database();
        conn.execute_batch("CREATE TABLE assets (isin TEXT, price REAL)").unwrap();
        let error = in_transaction(&mut conn, |tx| create(tx, "a", "n", "m", NOW)).unwrap_err();
        assert!(error.to_string().contains("incompatible table assets"), "{error}");
        assert!(get(&conn, "a").is_err());
        assert_eq!(events(&conn), [] as [&str; 0]);
    }
}
