//! Keeps a copy of a database from acting as its original, which publishes under the same source.
//!
//! An established database only warns of such a twin. A [new file](new_file) is *held*: its daemon does not become the
//! leader, so neither the relay nor an inbox runs. The takeover that follows a hold compares the file with the stream.
//!
//! | A new file | Held | May publish to the stream |
//! |---|---|---|
//! | has yet to listen for other relays | for at most [`LISTEN_HOLD`], so that webhooks do not depend on NATS | no |
//! | detects no twin | no | yes |
//! | detects a twin, or its inbox has met a twin's event | yes | no |

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join};
use rusqlite::Transaction;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::config::Config;
use crate::daemon::{StartError, store_failure};
use crate::database::DatabaseContext;
use crate::database::pool::Store;
use crate::database::writer::JobKind;
use crate::nats::JetStream;
use crate::nats::publish::duplicate_source::{Claim, Detection, Monitor};
use crate::status::problems::source_taken_fix;
use crate::telemetry::shared_status::RelayRole;
use outboxd_event::Millis;
use outboxd_inbox::store::twin;
use outboxd_inbox::types::OwnEventsPolicy;
use outboxd_setup::direct;
use outboxd_store::outbox::generated_source;
use outboxd_store::outbox::new_file::{self, FileStatus, NewFile, Phase, Usage};
use outboxd_store::sqlite::error::{StoreError, chain};

/// How long after its first start a file without a twin is established.
const NEW_FOR: Duration = Duration::from_secs(86_400);

/// The shortest run that establishes a file. An inbox has that long to meet a twin's events.
const MIN_RUN: Duration = Duration::from_secs(60);

/// How long a new file waits for a connection on which it can listen, and for an answer.
const LISTEN_HOLD: Duration = Duration::from_secs(5);

/// How often a file that a twin has stopped looks for a `resume` that another daemon has executed.
const STOPPED_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The delay before retrying after a database error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Gives a database that has never been used a generated source of its own. Call it before the writer starts.
///
/// A database that cannot be written keeps its source. If it is a copy, a twin then stops it.
pub(super) async fn replace_generated_source(config: &Config, store: &Store) -> Result<(), StartError> {
    if !config.source.is_empty() {
        return Ok(());
    }
    let path = store.path().to_owned();
    let is_needed = store.read(move |conn| generated_source::needs_replacement(conn, &path));
    if !is_needed.await.map_err(store_failure)? {
        return Ok(());
    }
    let path = store.path().to_owned();
    let replace = move || direct::write(&path, |tx| generated_source::replace(tx, &path));
    let replaced = tokio::task::spawn_blocking(replace).await;
    if let Err(error) = replaced.unwrap_or_else(|error| Err(StoreError::Crashed(error.to_string()))) {
        tracing::warn!(error = %chain(&error), "cannot give the database a source of its own; keeping the stored one");
    }
    Ok(())
}

/// Watches for a twin of one database.
pub(super) struct TwinWatch {
    context: DatabaseContext,
    usage: Usage,
    /// The durable consumers of the configured inboxes.
    durables: Vec<String>,
    is_held_at_start: bool,
    may_publish: watch::Sender<bool>,
}

impl TwinWatch {
    pub(super) async fn new(context: &DatabaseContext, config: &Config, source: &str) -> Result<Self, StartError> {
        let skips_own = config.inboxes().any(|inbox| inbox.enabled && inbox.own_events == OwnEventsPolicy::Skip);
        let usage = Usage {
            path: context.store.path().to_owned(),
            source: source.to_owned(),
            is_source_configured: !config.source.is_empty(),
            has_relay: config.relay.enabled,
            can_meet_twin: config.nats.enabled && (config.relay.enabled || skips_own),
        };
        let is_established =
            read_status(&context.store, &usage).await.map_err(store_failure)? == FileStatus::Established;
        Ok(Self {
            context: context.clone(),
            usage,
            durables: config.inboxes().map(|inbox| inbox.durable.clone()).collect(),
            is_held_at_start: !is_established,
            may_publish: watch::Sender::new(is_established),
        })
    }

    pub(super) fn is_held_at_start(&self) -> bool {
        self.is_held_at_start
    }

    /// Returns whether the relay may begin to use the stream.
    pub(super) fn may_publish(&self) -> watch::Receiver<bool> {
        self.may_publish.subscribe()
    }

    /// Runs until the task is dropped. `changed` is notified when the file's record may have changed, and `set_held`
    /// is called when a hold begins or ends.
    pub(super) async fn run(self, broker: Option<Arc<JetStream>>, changed: Arc<Notify>, set_held: impl Fn(bool)) {
        let file = if self.is_held_at_start { self.refresh().await } else { None };
        let claim = watch::Sender::new(file.as_ref().map(|file| self.claim(file)));
        let detection = watch::Sender::new(match file.as_ref().map(|file| &file.phase) {
            Some(Phase::Waiting { host }) => Detection::Twin { host: host.clone() },
            Some(_) => Detection::Pending,
            None => Detection::Alone,
        });
        let detected = detection.subscribe();
        let monitor = Monitor {
            source: &self.usage.source,
            claim: claim.subscribe(),
            detection,
            is_active: &|| self.is_active(),
            report: &|host| self.report_other_relay(host),
        };
        let listen = OptionFuture::from(broker.as_deref().map(|broker| monitor.run(broker)));
        let follow = async {
            let is_held = match file {
                Some(file) => self.follow(file, detected, &claim, &changed, &set_held).await,
                None => self.is_held_at_start,
            };
            claim.send_replace(None);
            self.report_twin(None);
            self.may_publish.send_replace(true);
            if is_held {
                set_held(false);
            }
        };
        join(listen, follow).await;
    }

    /// Holds and releases a new file until it is established. Returns whether it is held at that time.
    async fn follow(
        &self,
        mut file: NewFile,
        mut detection: watch::Receiver<Detection>,
        claim: &watch::Sender<Option<Claim>>,
        changed: &Notify,
        set_held: &impl Fn(bool),
    ) -> bool {
        let listen_until = Instant::now() + LISTEN_HOLD;
        let mut established_at = Instant::now() + remaining_time(file.since, self.context.clock.now());
        let mut is_held = true;
        loop {
            let detected = detection.borrow_and_update().clone();
            let now = Instant::now();
            if matches!(file.phase, Phase::Waiting { .. }) {
                established_at = now + NEW_FOR;
            }
            let phase = next_phase(&file.phase, &detected, established_at <= now);
            let twin = describe_twin(&phase, &file.source);
            let is_listening = detected == Detection::Pending;
            let must_hold = twin.is_some() || is_listening && now < listen_until;
            self.may_publish.send_replace(twin.is_none() && !is_listening);
            if std::mem::replace(&mut is_held, must_hold) != must_hold {
                set_held(must_hold);
            }
            // The phase is stored before it is reported, so that `resume` and a restart find what the status shows.
            if phase == file.phase {
                let wake_at = match &twin {
                    Some(_) => now + STOPPED_POLL_INTERVAL,
                    None if is_listening => listen_until,
                    None => established_at,
                };
                self.report_twin(twin);
                claim.send_replace(Some(self.claim(&file)));
                let timer = OptionFuture::from((now < wake_at).then(|| sleep_until(wake_at)));
                tokio::select! {
                    () = changed.notified() => {}
                    Ok(()) = detection.changed() => {}
                    Some(()) = timer => {}
                }
            } else {
                self.store_phase(file.phase, phase).await;
            }
            let Some(current) = self.refresh().await else { return is_held };
            file = current;
        }
    }

    fn claim(&self, file: &NewFile) -> Claim {
        Claim { since: file.since, is_passive: !self.usage.has_relay || file.phase != Phase::Alone }
    }

    fn is_active(&self) -> bool {
        self.context.shared_status.snapshot().relay_role == RelayRole::Active
    }

    /// Brings the stored record up to date, and returns it unless the file is established.
    async fn refresh(&self) -> Option<NewFile> {
        loop {
            match self.try_refresh().await {
                Ok(file) => return file,
                Err(error) => back_off(&error).await,
            }
        }
    }

    async fn try_refresh(&self) -> Result<Option<NewFile>, StoreError> {
        match read_status(&self.context.store, &self.usage).await? {
            FileStatus::Established => Ok(None),
            FileStatus::New(file) => Ok(Some(file)),
            FileStatus::Arrived | FileStatus::Ended { .. } => {
                let usage = self.usage.clone();
                let durables = self.durables.clone();
                let now = self.context.clock.now();
                self.context.writer.write(JobKind::Leadership, move |tx| update(tx, &usage, &durables, now)).await
            }
        }
    }

    async fn store_phase(&self, from: Phase, to: Phase) {
        let job = move |tx: &Transaction<'_>| new_file::change_phase(tx, &from, to.clone());
        if let Err(error) = self.context.writer.write(JobKind::Leadership, job).await {
            back_off(&error).await;
        }
    }

    fn report_twin(&self, why: Option<String>) {
        let status = &self.context.shared_status;
        let previous = status.update(|status| std::mem::replace(&mut status.problems.source_taken, why.clone()));
        match (previous, why) {
            (None, Some(why)) => tracing::error!("nothing is published or applied: {why}; {}", source_taken_fix()),
            (Some(_), None) => tracing::info!("continuing as the only database of this source"),
            (None, None) | (Some(_), Some(_)) => {}
        }
    }

    fn report_other_relay(&self, host: Option<String>) {
        let status = &self.context.shared_status;
        let previous = status.update(|status| std::mem::replace(&mut status.duplicate_source_host, host.clone()));
        // A file that is held has logged an error.
        if let (None, Some(host)) = (previous, host)
            && self.is_active()
        {
            tracing::warn!(
                source = self.usage.source,
                host,
                "another relay publishes under the same source, probably from a copy of this machine or database; set \
                 a different `source` in the configuration of the copy"
            );
        }
    }
}

async fn read_status(store: &Store, usage: &Usage) -> Result<FileStatus, StoreError> {
    let usage = usage.clone();
    store.read(move |conn| new_file::status(conn, &usage)).await
}

/// Stores the beginning or the end of a file's time as a new one, and returns its record unless it is established.
fn update(
    tx: &Transaction<'_>,
    usage: &Usage,
    durables: &[String],
    now: Millis,
) -> Result<Option<NewFile>, StoreError> {
    match new_file::status(tx, usage)? {
        FileStatus::Established => Ok(None),
        FileStatus::New(file) => Ok(Some(file)),
        FileStatus::Arrived => new_file::begin(tx, usage, now).map(Some),
        FileStatus::Ended { renamed } => {
            if let Some(file) = renamed {
                twin::rewind(tx, &file, durables)?;
            }
            new_file::end(tx, usage)?;
            Ok(None)
        }
    }
}

/// Returns how much longer a file is new, if it meets no twin.
fn remaining_time(since: Millis, now: Millis) -> Duration {
    let age = Duration::from_millis(now.saturating_sub(since).max(0).unsigned_abs());
    NEW_FOR.saturating_sub(age).max(MIN_RUN)
}

fn next_phase(phase: &Phase, detected: &Detection, is_old_enough: bool) -> Phase {
    match (phase, detected) {
        (Phase::Alone, Detection::Twin { host }) => Phase::Waiting { host: host.clone() },
        (Phase::Alone, Detection::Alone) if is_old_enough => Phase::Confirmed,
        (Phase::Waiting { .. }, Detection::Alone) => Phase::Alone,
        _ => phase.clone(),
    }
}

fn describe_twin(phase: &Phase, source: &str) -> Option<String> {
    let evidence = match phase {
        Phase::Alone | Phase::Confirmed => return None,
        Phase::Waiting { host } => format!("a daemon on {host} publishes under the same source, {source}"),
        Phase::Stopped => format!("the stream has a new event of its source, {source}, that another database has sent"),
    };
    Some(format!("this database is new at its location, and {evidence}"))
}

/// Logs at debug level only, because the writer already reports database errors.
async fn back_off(error: &StoreError) {
    tracing::debug!(error = %chain(error), "cannot read or record whether the database is new; retrying");
    sleep(RETRY_INTERVAL).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_without_a_twin_is_established_by_time() {
        let twin = Detection::Twin { host: "edge-7".into() };
        let waiting = Phase::Waiting { host: "edge-7".into() };
        assert_eq!(next_phase(&Phase::Alone, &Detection::Alone, true), Phase::Confirmed);
        assert_eq!(next_phase(&Phase::Alone, &Detection::Alone, false), Phase::Alone);
        assert_eq!(next_phase(&Phase::Alone, &Detection::Pending, true), Phase::Alone);
        assert_eq!(next_phase(&Phase::Alone, &twin, true), waiting);
        assert_eq!(next_phase(&waiting, &Detection::Alone, true), Phase::Alone);
        assert_eq!(next_phase(&Phase::Stopped, &Detection::Alone, true), Phase::Stopped);
    }

    #[test]
    fn file_is_new_for_at_most_a_day_whatever_the_clock_does() {
        let remaining = [-5_000, 0, 3_600_000, 900_000_000].map(|now| remaining_time(0, now).as_secs());
        assert_eq!(remaining, [86_400, 86_400, 82_800, 60]);
    }
}
