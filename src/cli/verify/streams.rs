//! The connection of `verify`, which all files of one run share.

use std::collections::HashMap;
use std::time::Duration;

use tokio::runtime::Runtime;

use crate::cli::CliError;
use crate::config::Config;
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::verify::{PublishedEvent, StreamVerifier, VerifyResult};
use outboxd_store::suggest;

/// After this many failed reads in a row, the remaining files fail at once instead of each waiting for a timeout.
const MAX_FAILURES: u32 = 3;

/// The streams that rows refer to. Older rows may have gone to another stream than the configured one.
pub(super) struct Streams<'a> {
    config: &'a Config,
    /// `None` for a stream that does not exist.
    verifiers: HashMap<String, Option<StreamVerifier>>,
    /// `None` until the first use.
    inspector: Option<Result<Inspector, CliError>>,
    /// The errors since the last successful read: their number and the latest.
    failures: Option<(u32, CliError)>,
    runtime: Runtime,
}

impl<'a> Streams<'a> {
    pub(super) fn new(config: &'a Config) -> Result<Self, CliError> {
        Ok(Self { config, verifiers: HashMap::new(), inspector: None, failures: None, runtime: super::runtime()? })
    }

    /// Connects, unless that was tried before.
    pub(super) fn connect(&mut self) -> Result<(), CliError> {
        let connect = || {
            let connected = self.runtime.block_on(Inspector::connect(&self.config.nats));
            connected.map_err(|e| CliError::unavailable(format!("cannot query the stream: {e}")).fix(suggest!(Doctor)))
        };
        self.inspector.get_or_insert_with(connect).as_ref().map(drop).map_err(Clone::clone)
    }

    /// Returns one result per event, in order.
    pub(super) fn verify(&mut self, stream: &str, events: &[PublishedEvent]) -> Result<Vec<VerifyResult>, CliError> {
        if let Some(error) = self.failure() {
            return Err(error);
        }
        let failures = self.failures.as_ref().map_or(0, |(failures, _)| *failures);
        let result = self.read(stream, events);
        self.failures = result.as_ref().err().map(|error| (failures + 1, error.clone()));
        result
    }

    fn read(&mut self, stream: &str, events: &[PublishedEvent]) -> Result<Vec<VerifyResult>, CliError> {
        let incomplete = |error: StreamReadError| {
            CliError::unavailable(error.to_string())
                .fix("try again when NATS is available; the verification is incomplete")
        };
        if !self.verifiers.contains_key(stream) {
            let runtime = &self.runtime;
            let config = self.config;
            let inspector = self.inspector.as_ref().and_then(|connected| connected.as_ref().ok());
            let inspector = inspector.ok_or_else(|| CliError::internal("the stream was read before connecting"))?;
            let mut found = runtime.block_on(inspector.verifier(stream, &config.stream.domain)).map_err(incomplete)?;
            if config.tenant_pattern().is_some() {
                found = found.map(StreamVerifier::for_many_sources);
            }
            self.verifiers.insert(stream.to_owned(), found);
        }
        match self.verifiers.get_mut(stream).and_then(Option::as_mut) {
            Some(verifier) => self.runtime.block_on(verifier.verify(events)).map_err(incomplete),
            None => Ok(vec![VerifyResult::Missing(format!("stream {stream} does not exist")); events.len()]),
        }
    }

    /// Returns the error for which the server was given up, if it was.
    pub(super) fn failure(&self) -> Option<CliError> {
        match (&self.inspector, &self.failures) {
            (Some(Err(error)), _) | (_, Some((MAX_FAILURES, error))) => Some(error.clone()),
            _ => None,
        }
    }

    /// Returns how long a stream remembers message IDs.
    pub(super) fn duplicate_window(&self, stream: &str) -> Duration {
        let verifier = self.verifiers.get(stream).and_then(Option::as_ref);
        verifier.map_or(self.config.stream.duplicate_window, StreamVerifier::duplicate_window)
    }
}
