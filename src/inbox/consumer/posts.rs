//! The consumer's HTTP deliveries: starts them and buffers their results for the writer.
//!
//! Only the oldest waiting event of an aggregate is eligible for delivery, so events of different aggregates can be
//! delivered concurrently without reordering. An event's row stays in the database until its result is committed, so it
//! is delivered again after a crash. No transaction is open during a request.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{ConsumerMsg, ConsumerState};
use crate::database::pool::Store;
use crate::inbox::client::Client;
use outboxd_core::event::Millis;
use outboxd_core::inbox::application::{Answer, Application};
use outboxd_core::inbox::apply::{self, Inbox, Posted};
use outboxd_core::inbox::identity::identify;
use outboxd_core::sqlite::error::{Result, chain};
use outboxd_core::time;

/// How many row ids are prefetched.
const AHEAD: usize = 1_024;

/// How many results may wait for the writer before new deliveries are suspended.
const UNWRITTEN: usize = 64;

/// The outcome of trying to deliver one row.
#[derive(Debug)]
pub enum Came {
    Answer(Answer),
    /// The event no longer has an HTTP handler.
    Elsewhere,
    /// The row is gone, or is no longer eligible for delivery.
    Over,
}

/// The HTTP delivery state of one consumer.
#[derive(Debug, Default)]
pub(super) struct Posts {
    client: Client,
    application: Application,
    away_since: Millis,
    /// Ids of rows that have been read but not yet sent.
    ahead: VecDeque<i64>,
    /// The last id that was prefetched. The scan continues after it, and restarts from 0 at the end.
    read_up_to: i64,
    /// Whether the database may have more eligible rows.
    has_more: bool,
    is_reading: bool,
    /// Dropping the consumer aborts these requests.
    tasks: JoinSet<()>,
    /// Results that are not committed yet. Some of them may already be with the writer.
    pub(super) answers: Vec<Posted>,
    /// When the timer that ends the current backoff fires.
    look: Option<Instant>,
    /// Set during shutdown, when no new delivery starts. Notified once all results are committed.
    ending: Option<Arc<Notify>>,
}

impl Posts {
    /// Notes that the database has events to deliver.
    pub(super) fn expect_more(&mut self) {
        self.has_more = true;
    }

    /// Aborts all deliveries and discards their results, after this daemon has lost leadership.
    pub(super) fn forget(&mut self) {
        (self.tasks, self.application) = Default::default();
        self.ahead.clear();
        self.answers.clear();
        (self.read_up_to, self.has_more) = (0, true);
    }

    /// Stops starting deliveries. The returned `Notify` fires when the last result is committed.
    pub(super) fn end(&mut self) -> Arc<Notify> {
        self.ending.get_or_insert_default().clone()
    }

    pub(super) fn is_ending(&self) -> bool {
        self.ending.is_some()
    }

    pub(super) fn tell_the_end(&self) {
        if let Some(ending) = &self.ending
            && self.application.is_idle()
            && self.answers.is_empty()
        {
            ending.notify_one();
        }
    }

    /// Describes the application's current outage, if there is one.
    pub(super) fn trouble(&self) -> Option<String> {
        let reason = self.application.trouble()?;
        Some(format!("the application has not accepted events since {}: {reason}", time::rfc3339(self.away_since)))
    }
}

impl ConsumerState {
    /// Starts as many deliveries as the limits allow.
    pub(super) fn post(&mut self) {
        let posts = &mut self.posts;
        if self.tap.is_none() || posts.is_ending() {
            return;
        }
        while posts.tasks.try_join_next().is_some() {}
        let now = Instant::now();
        let std_now = now.into_std();
        while let Some(id) = self.posts.ahead.front().copied()
            && self.posts.answers.len() < UNWRITTEN
            && self.posts.application.begin(id, std_now)
        {
            self.posts.ahead.pop_front();
            self.begin(id);
        }
        let posts = &self.posts;
        if posts.ahead.is_empty() && posts.has_more && !posts.is_reading {
            self.read_ahead();
        }
        let next = self.posts.application.next().map(Instant::from_std).filter(|next| *next > now);
        if let Some(next) = next
            && self.posts.look != Some(next)
        {
            self.posts.look = Some(next);
            self.myself.send_after(next - now, || ConsumerMsg::Look);
        }
    }

    fn read_ahead(&mut self) {
        let after = self.posts.read_up_to;
        (self.posts.is_reading, self.posts.has_more) = (true, false);
        let (store, inbox, myself) = (self.args.tools.store.clone(), Arc::clone(&self.args.inbox), self.myself.clone());
        tokio::spawn(async move {
            let result = store.read(move |conn| apply::to_post(conn, &inbox, after, AHEAD)).await;
            // The consumer may have stopped.
            let _ = myself.cast(ConsumerMsg::ToPost(result));
        });
    }

    /// Queues the prefetched rows that are neither in flight nor completed.
    pub(super) fn line_up(&mut self, result: Result<Vec<i64>>) {
        let posts = &mut self.posts;
        posts.is_reading = false;
        match result {
            Ok(ids) => {
                let is_end = ids.is_empty() && posts.read_up_to > 0;
                posts.has_more |= ids.len() == AHEAD || is_end;
                posts.read_up_to = ids.last().copied().unwrap_or(0);
                let is_known = |id: &i64| {
                    posts.application.is_under_way(*id) || posts.answers.iter().any(|posted| posted.id == *id)
                };
                posts.ahead.extend(ids.into_iter().filter(|id| !is_known(id)));
            }
            // The next retry of waiting events sets `has_more` again.
            Err(error) => tracing::warn!(error = chain(&error), "inbox: cannot read the events awaiting HTTP delivery"),
        }
    }

    fn begin(&mut self, id: i64) {
        let (store, client) = (self.args.tools.store.clone(), self.posts.client.clone());
        let (inbox, now, myself) = (Arc::clone(&self.args.inbox), self.args.tools.clock.now(), self.myself.clone());
        self.posts.tasks.spawn(async move {
            let attempt = bring(&store, &inbox, &client, id, now).await;
            let _ = myself.cast(ConsumerMsg::Came(id, attempt));
        });
    }

    /// Handles the outcome of a delivery.
    pub(super) fn came(&mut self, id: i64, attempt: Came) {
        if !self.posts.application.is_under_way(id) {
            // The delivery started before this daemon lost leadership.
            return;
        }
        let outcome = match attempt {
            Came::Over => return self.posts.application.end(id),
            Came::Elsewhere => {
                self.posts.application.end(id);
                None
            }
            Came::Answer(response) => {
                let was_unavailable = self.posts.application.trouble().is_some();
                let outcome = self.posts.application.hear(id, response, Instant::now().into_std());
                self.tell_of_the_application(was_unavailable);
                if outcome.is_none() {
                    // The event is tried again after all the others.
                    self.posts.has_more = true;
                    return;
                }
                outcome
            }
        };
        self.posts.answers.push(Posted { id, outcome });
    }

    fn tell_of_the_application(&mut self, was_unavailable: bool) {
        let durable = &self.args.inbox.rules.durable;
        match self.posts.application.trouble() {
            Some(reason) if !was_unavailable => {
                tracing::warn!(
                    durable,
                    reason,
                    "inbox: the application is unavailable; events wait without using up attempts"
                );
                self.posts.away_since = self.args.tools.clock.now();
            }
            None if was_unavailable => tracing::info!(durable, "inbox: the application accepts events again"),
            Some(_) | None => {}
        }
        self.show();
    }
}

/// Reads a waiting event and posts it to the application.
async fn bring(store: &Store, inbox: &Inbox, client: &Client, id: i64, now: Millis) -> Came {
    let message = match store.read(move |conn| apply::message_to_post(conn, id)).await {
        Ok(Some(message)) => message,
        Ok(None) => return Came::Over,
        Err(error) => return Came::Answer(Answer::Away { reason: chain(&error), pause: None }),
    };
    let Ok(event) = identify(&message) else { return Came::Elsewhere };
    match inbox.target(&event.event_type) {
        Some(target) => Came::Answer(client.post(target, &message, &event, now).await),
        None => Came::Elsewhere,
    }
}
