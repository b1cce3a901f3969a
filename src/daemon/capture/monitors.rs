//! The tasks that follow the application's migrations: the [`inline`] monitor and [`schema_repair`].
//!
//! With a single file they always run. For a tenant, inspections notice migrations, and the tasks start only when there
//! is something to repair.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use crate::config::keys::Capture;
use crate::daemon::capture::baseline::BaselineWorker;
use crate::daemon::capture::inline;
use crate::daemon::schema_repair;
use crate::database::DatabaseContext;
use outboxd_capture::declared::Declarations;
use outboxd_store::suggestion::Target;
use outboxd_tenants::inspect::SettledSchema;

/// How long closing a file waits for an update of its captures, which may scan a table.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long closing a file works on its baseline.
const BASELINE_TIME: Duration = Duration::from_millis(500);

/// A handle to the tasks, which are aborted when it is dropped.
pub(in crate::daemon) struct Monitors {
    context: DatabaseContext,
    may_update_captures: bool,
    declarations: watch::Sender<Arc<Declarations>>,
    /// The value of `capture.verify`.
    verifies: Arc<AtomicBool>,
    /// Names the tenant in the commands that the tasks suggest.
    target: Arc<Target>,
    /// Held during an update of the captures.
    updating: Arc<Mutex<BaselineWorker>>,
    tasks: JoinSet<()>,
}

impl Monitors {
    pub(super) fn new(context: DatabaseContext, capture: &Capture) -> Self {
        let verifies = Arc::new(AtomicBool::new(capture.verify));
        Self {
            updating: Arc::new(Mutex::new(BaselineWorker::new(context.clone(), verifies.clone()))),
            verifies,
            context,
            may_update_captures: capture.restore,
            declarations: watch::Sender::new(Arc::new(capture.inline_declarations())),
            target: Target::current(),
            tasks: JoinSet::new(),
        }
    }

    /// Starts the tasks unless they are running. They do not wait again for a schema that is known to have `settled`.
    pub(in crate::daemon) fn start(&mut self, settled: Option<SettledSchema>) {
        if self.tasks.is_empty() {
            let context = self.context.clone();
            let updating = self.updating.clone();
            self.tasks.spawn(self.target.clone().scope(inline::run(
                context,
                self.may_update_captures,
                self.declarations.subscribe(),
                settled,
                updating,
            )));
            self.tasks.spawn(self.target.clone().scope(schema_repair::run(self.context.clone(), settled)));
        }
    }

    pub(super) fn reconfigure(&self, capture: &Capture) {
        self.verifies.store(capture.verify, Ordering::Relaxed);
        let next = Arc::new(capture.inline_declarations());
        self.declarations.send_if_modified(|current| std::mem::replace(current, next.clone()) != next);
    }

    /// Waits for an update in progress, whose first commit makes the file look idle before its gap is recorded. Then
    /// brings the baseline up to date.
    pub(in crate::daemon) async fn finish_update(&self) {
        if let Ok(mut baseline) = tokio::time::timeout(UPDATE_TIMEOUT, self.updating.lock()).await {
            baseline.work_before_closing(Instant::now() + BASELINE_TIME).await;
        }
    }

    pub(in crate::daemon) async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }
}
