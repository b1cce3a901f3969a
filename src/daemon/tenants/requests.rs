//! Counts the operators' requests that need a tenant's file to be open, and queues them until it is.

use std::collections::HashMap;

use tokio::sync::mpsc;

use super::active::HandleReply;
use super::runner::RunnerMsg;
use outboxd_store::sqlite::error::StoreError;
use outboxd_tenants::types::TenantName;

/// One request. Dropping it tells the runner that the request has ended.
pub(super) struct RequestGuard {
    name: TenantName,
    runner: mpsc::UnboundedSender<RunnerMsg>,
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let _ = self.runner.send(RunnerMsg::Release(self.name.clone()));
    }
}

#[derive(Default)]
struct TenantRequests {
    /// The number of guards, including those in `waiting`.
    count: usize,
    waiting: Vec<(HandleReply, RequestGuard)>,
}

pub(super) struct Requests {
    by_tenant: HashMap<TenantName, TenantRequests>,
    runner: mpsc::UnboundedSender<RunnerMsg>,
}

impl Requests {
    pub(super) fn new(runner: mpsc::UnboundedSender<RunnerMsg>) -> Self {
        Self { by_tenant: HashMap::new(), runner }
    }

    pub(super) fn add(&mut self, name: &TenantName, reply: HandleReply) {
        let requests = self.by_tenant.entry(name.clone()).or_default();
        requests.waiting.retain(|(reply, _)| !reply.is_closed());
        requests.waiting.push((reply, RequestGuard { name: name.clone(), runner: self.runner.clone() }));
        requests.count += 1;
    }

    pub(super) fn take_waiting(&mut self, name: &str) -> Vec<(HandleReply, RequestGuard)> {
        self.by_tenant.get_mut(name).map(|requests| std::mem::take(&mut requests.waiting)).unwrap_or_default()
    }

    /// Records the end of a request, and returns whether it was the tenant's last.
    pub(super) fn release(&mut self, name: &str) -> bool {
        let Some(requests) = self.by_tenant.get_mut(name) else { return false };
        requests.count -= 1;
        requests.count == 0 && self.by_tenant.remove(name).is_some()
    }

    /// Fails the requests that wait for a tenant's file.
    pub(super) fn fail(&mut self, name: &str, error: &StoreError) {
        for (reply, _) in self.take_waiting(name) {
            drop(reply.send(Err(error.clone())));
        }
    }

    pub(super) fn fail_all(&mut self, error: &StoreError) {
        let names: Vec<_> = self.by_tenant.keys().cloned().collect();
        for name in &names {
            self.fail(name, error);
        }
    }
}
