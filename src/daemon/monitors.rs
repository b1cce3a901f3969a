//! The tasks that follow the application's migrations: [`capture_monitor`] and [`schema_repair`].
//!
//! With a single file they always run. For a tenant, inspections notice migrations, and the tasks start only when there
//! is something to repair.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::daemon::{capture_monitor, schema_repair};
use crate::database::DatabaseContext;
use outboxd_core::suggestion::Target;
use outboxd_core::tenants::inspect::SettledSchema;

/// How long closing a file waits for an update of its captures, which may scan a table.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(20);

/// A handle to the tasks, which are aborted when it is dropped.
pub(super) struct Monitors {
    context: DatabaseContext,
    may_update_captures: bool,
    /// Names the tenant in the commands that the tasks suggest.
    target: Arc<Target>,
    /// Held during an update of the captures.
    updating: Arc<Mutex<()>>,
    tasks: JoinSet<()>,
}

impl Monitors {
    pub(super) fn new(context: DatabaseContext, may_update_captures: bool) -> Self {
        Self {
            context,
            may_update_captures,
            target: Target::current(),
            updating: Arc::default(),
            tasks: JoinSet::new(),
        }
    }

    /// Starts the tasks unless they are running. They do not wait again for a schema that is known to have `settled`.
    pub(super) fn start(&mut self, settled: Option<SettledSchema>) {
        if self.tasks.is_empty() {
            let (context, updating) = (self.context.clone(), self.updating.clone());
            self.tasks.spawn(self.target.clone().scope(capture_monitor::run(
                context,
                self.may_update_captures,
                settled,
                updating,
            )));
            self.tasks.spawn(self.target.clone().scope(schema_repair::run(self.context.clone(), settled)));
        }
    }

    /// Waits for an update in progress. Its first commit makes the file look idle, before missed changes are recorded.
    pub(super) async fn finish_update(&self) {
        let _ = tokio::time::timeout(UPDATE_TIMEOUT, self.updating.lock()).await;
    }

    pub(super) async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }
}
