//! Decides which of several files with the same source may publish.
//!
//! Message IDs are made of the source and the event ID, and a restored file is recognized by the messages of its
//! source. Two files must therefore never publish under one. The file that has the source under its own name keeps it,
//! and otherwise the one that was read first.

use super::tenant::{Phase, Tenant};
use super::{Scheduler, Stage};
use crate::types::{FileState, Inspection, Ownership, TenantName};

/// Whether a file may publish under its source.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SourceRight {
    Granted,
    /// The file may be a copy of one that has not been read.
    Undecided,
    TakenBy(TenantName),
}

impl Scheduler {
    /// Records the source that an inspection has found. Returns the other tenants whose right may have changed.
    pub(super) fn update_claim(&mut self, name: &TenantName) -> Vec<TenantName> {
        let Some(tenant) = self.tenants.get_mut(name) else { return Vec::new() };
        let (source, is_own) = match &tenant.found {
            Some(Inspection::Ready(FileState { ownership: Ownership::Unpublished, .. }))
            | Some(Inspection::Missing | Inspection::Uninitialized) => (None, false),
            Some(Inspection::Ready(state)) => (Some(state.source.clone()), state.ownership == Ownership::Own),
            // It is probably still the same file.
            Some(Inspection::Unavailable(_) | Inspection::Unusable(_)) | None => return Vec::new(),
        };
        // A relay keeps its source until it has stopped, even if its file is gone.
        let may_be_publishing = tenant.source.is_some() && tenant.phase != Phase::Closed;
        if tenant.source == source || may_be_publishing {
            return Vec::new();
        }
        let mut rivals = Vec::new();
        if let Some(previous) = std::mem::replace(&mut tenant.source, source.clone())
            && let Some(mut claimants) = self.sources.remove(&previous)
        {
            claimants.retain(|claimant| claimant != name);
            rivals.clone_from(&claimants);
            if !claimants.is_empty() {
                self.sources.insert(previous, claimants);
            }
        }
        if let Some(source) = source {
            let claimants = self.sources.entry(source).or_insert_with(|| Vec::with_capacity(1));
            let first = claimants.first().and_then(|first| self.tenants.get(first));
            if is_own && first.is_some_and(is_unused_newcomer) {
                rivals.extend_from_slice(claimants);
                claimants.insert(0, name.clone());
            } else {
                claimants.push(name.clone());
            }
        }
        rivals
    }

    pub(super) fn right_to_source(&self, name: &TenantName) -> SourceRight {
        let Some(tenant) = self.tenants.get(name) else { return SourceRight::Undecided };
        let first = tenant.source.as_ref().and_then(|source| self.sources.get(source)?.first());
        if let Some(first) = first.filter(|first| *first != name) {
            return SourceRight::TakenBy(first.clone());
        }
        let Some(FileState { ownership: Ownership::Moved { from }, .. }) = tenant.state() else {
            return SourceRight::Granted;
        };
        let original = from.as_ref().and_then(|from| self.tenants.get(from));
        if self.stage < Stage::Running || original.is_some_and(has_unknown_source) {
            SourceRight::Undecided
        } else {
            SourceRight::Granted
        }
    }
}

/// Returns whether the file came from elsewhere and has not been opened under its present name.
fn is_unused_newcomer(tenant: &Tenant) -> bool {
    let is_moved = tenant.state().is_some_and(|state| matches!(state.ownership, Ownership::Moved { .. }));
    is_moved && tenant.phase == Phase::Closed && !tenant.is_outdated
}

fn has_unknown_source(tenant: &Tenant) -> bool {
    let is_unread = matches!(tenant.found, None | Some(Inspection::Unavailable(_)));
    // Opening gives a file its source.
    tenant.source.is_none() && (is_unread || tenant.phase != Phase::Closed || tenant.is_outdated)
}
