//! What a claim leaves behind, also when its file is renamed or replaced.

use std::path::{Path, PathBuf};

use outboxd_admin::maintenance::restore::PreparedRestore;
use outboxd_setup::direct;
use outboxd_store::sqlite::claim::FileClaim;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, sidecar};
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::orphaned_wal;
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::removal::{self, TenantFiles};
use outboxd_tenants::types::Inspection;
use rusqlite::Connection;

use super::{TenantFile, events};

/// Claims the file and commits an event, which stays in the WAL.
fn claim_with_event(file: &TenantFile) -> (FileClaim, Connection) {
    let claim = FileClaim::acquire(&file.path).unwrap();
    let conn = file.connect();
    conn.execute_batch(&events("a", 1)).unwrap();
    (claim, conn)
}

fn wal_bytes(path: &Path) -> Option<u64> {
    sidecar(path, "-wal").metadata().ok().map(|wal| wal.len())
}

fn count_events(path: &Path) -> i64 {
    let conn = Connection::open(path).unwrap();
    assert_eq!(conn.query_row("PRAGMA integrity_check", [], |row| row.get::<_, String>(0)).unwrap(), "ok");
    conn.query_row("SELECT count(*) FROM outbox_events", [], |row| row.get(0)).unwrap()
}

#[test]
fn file_and_path_are_claimed_once() {
    let file = TenantFile::new();
    let other = TenantFile::new();
    let claim = FileClaim::acquire(&file.path).unwrap();
    let renamed = file.dir.path().join("b.db");
    std::fs::rename(&file.path, &renamed).unwrap();
    std::fs::copy(&other.path, &file.path).unwrap();
    for path in [&renamed, &file.path] {
        assert!(matches!(FileClaim::acquire(path), Err(StoreError::Busy(_))), "{path:?}");
    }
    drop(claim);
    let _claims = [&renamed, &file.path].map(|path| FileClaim::acquire(path).unwrap());
}

#[test]
fn wal_is_emptied_without_the_exclusive_lock_that_deletes_it() {
    let file = TenantFile::new();
    let (claim, conn) = claim_with_event(&file);
    drop(conn);
    claim.release(false);
    assert!(wal_bytes(&file.path) > Some(0), "the WAL belongs to a replicator");
    FileClaim::acquire(&file.path).unwrap().release(true);
    assert_eq!(wal_bytes(&file.path), Some(0));

    let (claim, conn) = claim_with_event(&file);
    let copy = file.dir.path().join("copy.db");
    let wal = claim.wal_identity();
    claim.close(conn, wal, true);
    assert_eq!(wal_bytes(&file.path), Some(0));
    std::fs::copy(&file.path, &copy).unwrap();
    assert_eq!(count_events(&copy), 2);
}

#[track_caller]
fn only_orphaned_wal(database: &Path) -> PathBuf {
    let [wal] = orphaned_wal::of_database(database).try_into().unwrap();
    wal
}

/// Renames the file to `b.db` while an event is in its WAL, and returns the new path of the WAL.
fn rename_without_wal(file: &mut TenantFile) -> PathBuf {
    let (claim, conn) = claim_with_event(file);
    let renamed = file.dir.path().join("b.db");
    let wal = claim.wal_identity();
    let before = std::fs::read(&file.path).unwrap();
    std::fs::rename(&file.path, &renamed).unwrap();
    claim.close(conn, wal, true);
    assert!(std::fs::read(&renamed).unwrap() == before, "a file that has moved is not written");
    assert_eq!([wal_bytes(&file.path), wal_bytes(&renamed)], [None, None]);
    let kept = only_orphaned_wal(&file.path);
    file.path = renamed;
    kept
}

#[test]
fn renamed_file_is_not_served_until_its_wal_is_put_back() {
    let mut file = TenantFile::new();
    let kept = rename_without_wal(&mut file);
    assert!(matches!(file.inspect().inspection, Inspection::Unavailable(why) if why.contains("without its WAL")));
    assert!(matches!(direct::write(&file.path, |_| Ok(())), Err(StoreError::Unsuitable { .. })));
    let pattern = TenantPattern::parse(&file.dir.path().join("{tenant}")).unwrap().unwrap();
    assert_eq!(pattern.list().unwrap(), ["b.db".into()]);
    assert_eq!(TenantFiles::new(&pattern, "b.db").backups(), [kept.canonicalize().unwrap()]);
    std::fs::rename(kept, sidecar(&file.path, "-wal")).unwrap();
    file.state();
    assert_eq!(count_events(&file.path), 1);
}

#[test]
fn renamed_file_is_served_once_its_wal_is_deleted() {
    let mut file = TenantFile::new();
    let kept = rename_without_wal(&mut file);
    std::fs::remove_file(kept).unwrap();
    file.state();
    assert_eq!(file.file_names(), ["b.db"]);
}

#[test]
fn replacement_of_a_renamed_file_is_served() {
    let mut file = TenantFile::new();
    rename_without_wal(&mut file);
    std::fs::rename(&TenantFile::new().path, &file.path).unwrap();
    file.state();
}

#[test]
fn wal_is_kept_for_a_file_that_was_written_under_its_new_name() {
    let file = TenantFile::new();
    let (claim, conn) = claim_with_event(&file);
    let renamed = file.dir.path().join("b.db");
    let wal = claim.wal_identity();
    std::fs::rename(&file.path, &renamed).unwrap();
    let contents = std::fs::read(&renamed).unwrap();
    std::fs::write(&renamed, contents).unwrap();
    claim.close(conn, wal, true);
    assert_eq!(wal_bytes(&renamed), None);
    only_orphaned_wal(&file.path);
}

#[test]
fn wal_of_a_file_that_was_moved_to_another_disk_can_be_put_back() {
    let file = TenantFile::new();
    let moved = TenantFile::missing();
    let (claim, conn) = claim_with_event(&file);
    let wal = claim.wal_identity();
    std::fs::copy(&file.path, &moved.path).unwrap();
    std::fs::remove_file(&file.path).unwrap();
    claim.close(conn, wal, true);
    std::fs::rename(only_orphaned_wal(&file.path), sidecar(&moved.path, "-wal")).unwrap();
    assert_eq!(count_events(&moved.path), 1);
}

#[test]
fn wals_of_one_name_and_time_are_all_kept_and_found_in_a_nested_directory() {
    let dir = tempfile::tempdir().unwrap();
    let pattern = TenantPattern::parse(&dir.path().join("{tenant}/app.db")).unwrap().unwrap();
    std::fs::create_dir(dir.path().join("a")).unwrap();
    for contents in ["first", "", "second"] {
        std::fs::write(sidecar(&pattern.path("a"), "-wal"), contents).unwrap();
        removal::clear_name(&pattern.path("a"), 0).unwrap();
    }
    let kept = pattern.orphaned_wals().into_iter().map(|wal| std::fs::read_to_string(wal).unwrap());
    assert_eq!(Vec::from_iter(kept), ["first", "second"]);
}

#[test]
fn restore_does_not_overwrite_the_wal_that_an_earlier_restore_has_kept() {
    let file = TenantFile::missing();
    let backup = TenantFile::new();
    let restore = |wal: &str| {
        std::fs::write(sidecar(&file.path, "-wal"), wal).unwrap();
        PreparedRestore::prepare(&file.path, &backup.path).unwrap().install(0)
    };
    restore("first").unwrap();
    std::fs::remove_file(&file.path).unwrap();
    restore("second").unwrap_err();
    assert_eq!(std::fs::read_to_string(only_orphaned_wal(&file.path)).unwrap(), "first");
}

#[test]
fn init_keeps_the_wal_of_a_moved_file() {
    let file = TenantFile::new();
    let moved = TenantFile::missing();
    drop(claim_with_event(&file));
    std::fs::rename(&file.path, &moved.path).unwrap();
    let report = outboxd_setup::init(&file.path, "", false).unwrap();
    assert!(report.notes.iter().any(|note| note.contains("set aside")), "{report:?}");
    std::fs::rename(only_orphaned_wal(&file.path), sidecar(&moved.path, "-wal")).unwrap();
    assert_eq!([count_events(&file.path), count_events(&moved.path)], [0, 1]);
}

#[test]
fn empty_file_with_a_wal_is_not_opened() {
    let file = TenantFile::new();
    drop(claim_with_event(&file));
    std::fs::write(&file.path, "").unwrap();
    direct::open(&file.path).unwrap_err();
    outboxd_setup::init(&file.path, "", false).unwrap_err();
    assert!(wal_bytes(&file.path) > Some(0));
}

#[test]
fn inspection_that_uses_the_wal_needs_the_maintenance_lock() {
    let mut file = TenantFile::new();
    drop(claim_with_event(&file));
    let lock = std::fs::File::create(sidecar(&file.path, ".outboxd.maintenance")).unwrap();
    lock.lock().unwrap();
    assert!(matches!(file.inspect().inspection, Inspection::Unavailable(_)));
    lock.unlock().unwrap();
    file.state();
}

#[test]
fn wal_is_not_applied_to_a_replacement() {
    let file = TenantFile::new();
    let replacement = TenantFile::new();
    replacement.execute(&events("b", 50));
    let (claim, conn) = claim_with_event(&file);
    let wal = claim.wal_identity();
    std::fs::rename(&replacement.path, &file.path).unwrap();
    let late = connection::open(&file.path, Access::Read, &ConnectionSettings::default());
    assert!(matches!(late, Err(StoreError::Replaced { .. })), "{late:?}");
    claim.close(conn, wal, true);
    assert_eq!(count_events(&file.path), 50);
    only_orphaned_wal(&file.path);
}

#[test]
fn replacement_keeps_the_wal_that_came_with_it() {
    let file = TenantFile::new();
    let replacement = TenantFile::new();
    replacement.execute(&events("b", 50));
    drop(claim_with_event(&replacement));
    let (claim, conn) = claim_with_event(&file);
    let wal = claim.wal_identity();
    for suffix in ["-wal", ""] {
        std::fs::rename(sidecar(&replacement.path, suffix), sidecar(&file.path, suffix)).unwrap();
    }
    claim.close(conn, wal, true);
    assert_eq!(count_events(&file.path), 51);
}
