//! Logs a tenant's problem once, however often its file is retried, and logs when it is over.

use outboxd_store::sqlite::error::StoreError;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;
use outboxd_tenants::types::Condition;

#[derive(Default)]
pub(super) struct ProblemLog {
    /// Why the file cannot be opened now.
    current: Option<Box<str>>,
    /// The problem in the last warning, until the file has done its work.
    logged: Option<Box<str>>,
}

impl ProblemLog {
    pub(super) fn record(&mut self, tenant: &str, condition: &Condition) {
        self.current = match condition {
            Condition::Locked(reason) | Condition::Failed(reason) => Some(reason.as_str().into()),
            Condition::Duplicate { of } => {
                let fix = format!(
                    "give the file a new source with `{}`",
                    suggest!(DbNewSource).render(&Target::for_tenant(tenant))
                );
                Some(format!("its file has the same source as the file of tenant {of}; {fix}").into())
            }
            Condition::Uninitialized => {
                let init = suggest!(DbInit).render(&Target::for_tenant(tenant));
                Some(format!("its file has no outboxd tables; run `{init}`").into())
            }
            Condition::Unknown | Condition::Idle | Condition::Waiting | Condition::Active => None,
        };
        if *condition == Condition::Idle && self.logged.take().is_some() {
            tracing::info!(tenant, "the tenant is served again");
        }
        // Every file is uninitialized for a moment while it is created.
        if let Some(problem) = self.current.as_deref()
            && *condition != Condition::Uninitialized
            && self.logged.replace(problem.into()).as_deref() != Some(problem)
        {
            tracing::warn!(tenant, reason = problem, "a tenant cannot be served; the others are not affected");
        }
    }

    /// Returns the error for an operator's request if the file cannot be opened.
    pub(super) fn refusal(&self, tenant: &str) -> Option<StoreError> {
        self.current.as_ref().map(|problem| StoreError::Refused(format!("tenant {tenant} is unavailable: {problem}")))
    }
}
