//! Notifies the runner when a maintenance of all tenants starts and ends. Its request is a lock, which nothing announces.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::mpsc;

use super::runner::RunnerMsg;
use crate::daemon::maintenance::POLL_INTERVAL;
use outboxd_admin::maintenance::lock;

/// Runs until the runner has ended.
pub(super) async fn follow_maintenance(root: PathBuf, runner: mpsc::UnboundedSender<RunnerMsg>) {
    let root = Arc::<Path>::from(root);
    let mut was_requested = false;
    while !runner.is_closed() {
        let root = root.clone();
        let Ok(request) = tokio::task::spawn_blocking(move || lock::check_directory(&root).err()).await else { return };
        if std::mem::replace(&mut was_requested, request.is_some()) != request.is_some() {
            let _ = runner.send(RunnerMsg::Maintenance(request));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
