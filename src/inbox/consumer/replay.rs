//! Gives a session the state of the inbox's replay, and logs how a replay ends.

use std::sync::Arc;

use ractor::RpcReplyPort;

use super::ConsumerState;
use crate::database::writer::JobKind;
use crate::ports::SinkError;
use outboxd_inbox::store::replay::{self, Interruption, Replay, ReplayCounts};
use outboxd_store::sqlite::error::Result;
use outboxd_store::suggest;

type Reply = RpcReplyPort<Result<Option<Replay>, SinkError>>;

impl ConsumerState {
    /// Lets the session start anew if the replay has changed.
    pub(super) fn check_replay(&self) {
        if let Some(subscription) = &self.subscription {
            subscription.check_replay();
        }
    }

    pub(super) fn read_replay(&self, reply: Reply) {
        let running = self.running_replay();
        tokio::spawn(async move {
            // The session may have ended.
            let _ = reply.send(running.await.map_err(SinkError::Store));
        });
    }

    pub(super) fn resume_replay(&self, obstacle: Option<Interruption>, reply: Reply) {
        let running = self.running_replay();
        let writer = self.args.context.writer.clone();
        let inbox = Arc::clone(&self.args.inbox);
        let resume = async move {
            // An inbox without a replay can start while the database is locked.
            if running.await?.is_none() {
                return Ok(None);
            }
            let job = move |tx: &rusqlite::Transaction<'_>| replay::resume(tx, &inbox.settings, obstacle);
            match writer.write(JobKind::Apply, job).await? {
                Some(replay) if replay.interruption.is_some() => {
                    log_end(&replay);
                    Ok(None)
                }
                resumed => Ok(resumed),
            }
        };
        tokio::spawn(async move {
            let resumed: Result<Option<Replay>> = resume.await;
            let _ = reply.send(resumed.map_err(SinkError::Store));
        });
    }

    fn running_replay(&self) -> impl Future<Output = Result<Option<Replay>>> + use<> {
        let store = self.args.context.store.clone();
        let inbox = Arc::clone(&self.args.inbox);
        async move { store.check(move |conn| replay::read_running(conn, &inbox.settings)).await }
    }
}

/// Logs the result of a replay that is complete or was interrupted.
pub(super) fn log_end(replay: &Replay) {
    let Replay { durable, selection, counts, .. } = replay;
    let ReplayCounts { events, unchanged, deferred, skipped } = *counts;
    if let Some(reason) = replay.interruption {
        return tracing::error!(
            durable,
            %selection,
            events,
            replayed_seq = replay.cursor,
            end_seq = replay.end,
            missing_messages = replay.shortfall(),
            %reason,
            "inbox: the replay was interrupted, and the inbox continues with new events; see `{}`",
            suggest!(Doctor)
        );
    }
    tracing::info!(
        durable,
        %selection,
        events,
        unchanged,
        deferred,
        skipped_applied = skipped.applied,
        skipped_no_handler = skipped.no_handler,
        skipped_discarded = skipped.discarded,
        skipped_classic = skipped.classic,
        skipped_expired = skipped.expired,
        "inbox: the replay is complete"
    );
}
