//! `outboxd asset`: commands for the example table.
//!
//! Each command writes the row and its event directly to the database in one transaction. A running daemon detects the
//! commit like any application's.

use std::path::Path;

use serde_json::json;

use crate::cli::{CliError, Exit, context, render};
use outboxd_core::example::assets::{self, Asset, AssetWrite};
use outboxd_core::maintenance::direct;
use outboxd_core::suggest;

/// Runs `asset get`.
pub fn get(path: &Path, id: &str, json: bool) -> Result<Exit, CliError> {
    match direct::read(path, |conn| assets::get(conn, id))? {
        Some(asset) => show(&asset, None, json),
        None => Err(missing(path, id)),
    }
}

/// Runs `asset create`.
pub fn create(path: &Path, id: &str, name: &str, material: &str, json: bool) -> Result<Exit, CliError> {
    let now = context::now();
    match direct::write(path, |tx| assets::create(tx, id, name, material, now))? {
        AssetWrite::Written { asset, event_id } => show(&asset, Some(&event_id), json),
        AssetWrite::Conflict { current } => {
            Err(CliError::failure(format!("asset {id} already exists at version {current}; nothing was written"))
                .fix(suggest!(AssetUpdate, id, "--expected-version", current, "--name", "..", "--material", "..")))
        }
        AssetWrite::Missing => Err(missing(path, id)),
    }
}

/// Runs `asset update`.
pub fn update(path: &Path, id: &str, expected: i64, name: &str, material: &str, json: bool) -> Result<Exit, CliError> {
    let now = context::now();
    match direct::write(path, |tx| assets::update(tx, id, expected, name, material, now))? {
        AssetWrite::Written { asset, event_id } => show(&asset, Some(&event_id), json),
        AssetWrite::Conflict { current } => Err(CliError::failure(format!(
            "version conflict: asset {id} is at version {current}, not {expected}; nothing was written"
        ))
        .fix(format!("check its current state with `{get}` and try again", get = suggest!(AssetGet, id)))),
        AssetWrite::Missing => Err(missing(path, id)),
    }
}

fn missing(path: &Path, id: &str) -> CliError {
    CliError::failure(format!("asset {id} not found in {}; nothing was written", path.display())).fix(suggest!(
        AssetCreate,
        id,
        "--name",
        "..",
        "--material",
        ".."
    ))
}

fn show(asset: &Asset, event_id: Option<&str>, json: bool) -> Result<Exit, CliError> {
    if json {
        let mut value = json!(asset);
        if let Some(event_id) = event_id {
            value["event_id"] = event_id.into();
        }
        return render::json(&value);
    }
    let event = event_id.map(|id| format!(", event {id}")).unwrap_or_default();
    let Asset { asset_id, name, material, version, updated_at } = asset;
    let text = format!("{asset_id}: {name} / {material}, version {version}, {updated_at}{event}");
    render::text(&(render::escape_control(&text) + "\n"))
}
