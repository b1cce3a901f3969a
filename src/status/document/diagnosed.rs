//! What `doctor` gets from a daemon, or from the files.

use serde::{Deserialize, Serialize};

use super::Status;
use crate::status::problems::{self, Diagnosis};
use crate::status::snapshot::Snapshot;

/// A status, and its problems in the words of `doctor`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Diagnosed {
    pub status: Status,
    pub problems: Vec<Diagnosis>,
}

impl Diagnosed {
    pub(crate) fn new(snapshot: &Snapshot<'_>) -> Self {
        Self { status: Status::new(snapshot), problems: problems::diagnose(snapshot) }
    }
}
