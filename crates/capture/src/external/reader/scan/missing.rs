//! The ids that have left their ranges, and whose rows have either moved or been deleted. Pure.

use std::collections::BTreeMap;

use super::timer::Since;

/// No range of a capture is compared while the capture has this many missing ids.
const MAX_IDS: usize = 50_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The id waits for its lookup.
    New,
    /// The lookup has failed, and the id waits for a scan of the table to begin.
    Unconfirmed,
    /// The current scan has not found the id so far.
    Scanning,
    /// The scan has not found the id. A last lookup precedes its deletion.
    Confirmed,
}

#[derive(Debug, Default)]
pub(super) struct MissingIds(BTreeMap<Vec<u8>, (Stage, Since)>);

impl MissingIds {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= MAX_IDS
    }

    /// Adds an id, unless it is missing already.
    pub(super) fn add(&mut self, id: &[u8], since: Since) {
        self.0.entry(id.into()).or_insert((Stage::New, since));
    }

    pub(super) fn remove(&mut self, id: &[u8]) {
        self.0.remove(id);
    }

    /// Records that the lookup of an id has failed without proving anything.
    pub(super) fn await_scan(&mut self, id: &[u8], since: Since) {
        let (stage, _) = self.0.entry(id.into()).or_insert((Stage::New, since));
        if *stage == Stage::New {
            *stage = Stage::Unconfirmed;
        }
    }

    pub(super) fn stage_of(&self, id: &[u8]) -> Option<Stage> {
        self.0.get(id).map(|(stage, _)| *stage)
    }

    /// Moves all ids of one stage to another stage.
    pub(super) fn advance(&mut self, from: Stage, to: Stage) {
        for (stage, _) in self.0.values_mut().filter(|(stage, _)| *stage == from) {
            *stage = to;
        }
    }

    /// Returns the ids that wait for a lookup.
    pub(super) fn to_look_up(&self) -> impl Iterator<Item = &[u8]> {
        let waiting = self.0.iter().filter(|(_, (stage, _))| matches!(stage, Stage::New | Stage::Confirmed));
        waiting.map(|(id, _)| id.as_slice())
    }

    /// Returns since when an id in one of these stages has been missing.
    pub(super) fn oldest(&self, stages: [Stage; 2]) -> Option<Since> {
        self.0.values().filter(|(stage, _)| stages.contains(stage)).map(|(_, since)| *since).min()
    }
}
