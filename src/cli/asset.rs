//! `outboxd asset`: commands for the example table.
//!
//! Each command writes the row and its event directly to the database in one transaction. A running daemon detects the
//! commit like any application's.

use std::path::Path;

use serde::Serialize;

use crate::cli::args::AssetCommand;
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit, context};
use outboxd_inbox::example::assets::{self, Asset, AssetWrite};
use outboxd_setup::direct;
use outboxd_store::suggest;

pub(super) fn dispatch(path: &Path, command: AssetCommand) -> Result<Exit, CliError> {
    match command {
        AssetCommand::Get { id, json } => json.print(&get(path, &id)?),
        AssetCommand::Create { id, name, material, json } => json.print(&create(path, &id, &name, &material)?),
        AssetCommand::Update { id, expected_version, name, material, json } => {
            json.print(&update(path, &id, expected_version, &name, &material)?)
        }
    }
}

#[derive(Serialize)]
struct AssetReport {
    #[serde(flatten)]
    asset: Asset,
    /// The event of a write.
    #[serde(skip_serializing_if = "Option::is_none")]
    event_id: Option<String>,
}

fn get(path: &Path, id: &str) -> Result<AssetReport, CliError> {
    let asset = direct::read(path, |conn| assets::get(conn, id))?.ok_or_else(|| missing(path, id))?;
    Ok(AssetReport { asset, event_id: None })
}

fn create(path: &Path, id: &str, name: &str, material: &str) -> Result<AssetReport, CliError> {
    let now = context::now();
    match direct::write(path, |tx| assets::create(tx, id, name, material, now))? {
        AssetWrite::Written { asset, event_id } => Ok(AssetReport { asset, event_id: Some(event_id) }),
        AssetWrite::Conflict { current } => {
            Err(CliError::failure(format!("asset {id} already exists at version {current}; nothing was written"))
                .fix(suggest!(AssetUpdate, id, "--expected-version", current, "--name", "..", "--material", "..")))
        }
        AssetWrite::Missing => Err(missing(path, id)),
    }
}

fn update(path: &Path, id: &str, expected: i64, name: &str, material: &str) -> Result<AssetReport, CliError> {
    let now = context::now();
    match direct::write(path, |tx| assets::update(tx, id, expected, name, material, now))? {
        AssetWrite::Written { asset, event_id } => Ok(AssetReport { asset, event_id: Some(event_id) }),
        AssetWrite::Conflict { current } => Err(CliError::failure(format!(
            "version conflict: asset {id} is at version {current}, not {expected}; nothing was written"
        ))
        .fix(format!("check its current state with `{}` and try again", suggest!(AssetGet, id)))),
        AssetWrite::Missing => Err(missing(path, id)),
    }
}

fn missing(path: &Path, id: &str) -> CliError {
    let create = suggest!(AssetCreate, id, "--name", "..", "--material", "..");
    CliError::failure(format!("asset {id} not found in {}; nothing was written", path.display())).fix(create)
}

impl Report for AssetReport {
    fn text(&self, out: &mut Output) {
        let event = self.event_id.as_ref().map(|id| format!(", event {id}")).unwrap_or_default();
        let Asset { asset_id, name, material, version, updated_at } = &self.asset;
        out.line(format!("{asset_id}: {name} / {material}, version {version}, {updated_at}{event}"));
    }
}
