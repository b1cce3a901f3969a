//! A maintenance of all tenants. One lock covers their directory, and only a few files are open at a time.

use std::time::{Duration, Instant};

use super::{Steps, is_gone};
use crate::cli::context::{self, Context};
use crate::cli::tenants::{FileUse, TenantSet};
use crate::cli::{CliError, Exit};
use crate::control::client::RequestOutcome;
use crate::control::protocol::Request;
use crate::status::document::Status;
use crate::telemetry::shared_status::DaemonState;
use outboxd_admin::maintenance::lock::{DirectoryLock, ExclusiveLock};
use outboxd_admin::maintenance::session::Observer;
use outboxd_store::sqlite::error::{StoreError, chain};

/// How long a daemon may take to notice the lock, and how often it is asked.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Takes the files from the daemons and prepares each. If that fails for one, the others are restored.
pub(super) fn prepare(tenants: &TenantSet, steps: &Steps<'_>) -> Result<DirectoryLock, CliError> {
    let lock = DirectoryLock::acquire(tenants.pattern().root())?;
    wait_for_daemon(tenants.context())?;
    let exit = tenants.repeat_step("prepare", "prepared", FileUse::Write, |context| {
        let _lock = ExclusiveLock::acquire(context.database())?;
        steps.collect(|messages| {
            match steps.prepare(context, messages) {
                // No daemon serves such a file, and it must not keep all other tenants from being migrated.
                Err(error) if is_skipped(&error) => messages.warn(&chain(&error)),
                prepared => prepared?,
            }
            Ok(())
        })
    })?;
    if exit == Exit::Ok {
        return Ok(lock);
    }
    // Its errors are printed, and a daemon finishes what is left.
    let _ = finish(tenants, steps);
    Err(CliError::failure("not every tenant could be prepared for the maintenance")
        .fix("correct the errors above, or move those files out of the directory, and try again"))
}

/// Finishes the files that were prepared. Those that the command has created need nothing.
pub(super) fn finish(tenants: &TenantSet, steps: &Steps<'_>) -> Result<(), CliError> {
    // A file that has lost our tables is not skipped.
    let exit = tenants.repeat_step("finish", "finished", FileUse::Initialize, |context| {
        steps.collect(|messages| {
            match steps.finish(context, messages) {
                // An earlier maintenance has left the file like this, and this one has skipped it.
                Err(error) if is_skipped(&error) && !steps.has_prepared(context) => messages.warn(&chain(&error)),
                finished => finished?,
            }
            Ok(())
        })
    })?;
    let paths = tenants.names().iter().map(|name| tenants.pattern().path(name));
    paths.filter(|path| is_gone(path)).try_for_each(|path| steps.forget(&path, &steps.terminal()))?;
    if exit == Exit::Ok { Ok(()) } else { Err(CliError::failure("see the errors above")) }
}

fn is_skipped(error: &StoreError) -> bool {
    error.is_corruption() || matches!(error, StoreError::NoTables { .. })
}

/// Waits until the daemon has noticed the directory's lock, so that it opens no file again.
fn wait_for_daemon(context: &Context) -> Result<(), CliError> {
    let started = Instant::now();
    loop {
        let status = match context.send(&Request::Status) {
            RequestOutcome::Replied(reply) => context::parse_reply::<Status>(reply).ok(),
            // Nothing shows that such a daemon heeds the lock.
            RequestOutcome::OtherVersion(mismatch) => return Err(mismatch.into()),
            // The locks work even if this user may not ask the daemon.
            RequestOutcome::NoDaemon
            | RequestOutcome::Forbidden(_)
            | RequestOutcome::Unresponsive(_)
            | RequestOutcome::Unknown(_) => None,
        };
        if status.is_none_or(|status| status.state == DaemonState::Maintenance) {
            return Ok(());
        }
        if started.elapsed() > NOTICE_TIMEOUT {
            let seconds = NOTICE_TIMEOUT.as_secs();
            let message = format!("the daemon has not noticed the maintenance of all tenants within {seconds} s");
            return Err(CliError::failure(message).fix("check the daemon's log, or stop the daemon, and try again"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
