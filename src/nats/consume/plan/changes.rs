//! Compares an existing consumer with the inbox's settings.
//!
//! | Difference | Result |
//! |---|---|
//! | A setting that the server can update | It is updated. |
//! | A filter that covers the old one | It is changed, except on a work queue or for a consumer that is not ours. |
//! | Any other filter | Refused. It may be a typo, and the position would move past the events that it leaves out. |
//! | `inbox.deliver` | Refused, because it has no effect. `new` is accepted as the answer to an unknown position. |
//! | A push consumer, or another ack policy | Refused. |
//! | The source of another database | Refused, unless the consumer is idle and this database has its position. |

use super::{ConsumerInfo, DELIVER_KEY, Owner, Refusal, SOURCE_KEY, covers, deliver_name, max_ack_pending};
use crate::config::{Deliver, Inbox};
use crate::nats::api::{StreamInfo, nanos};
use outboxd_inbox::rules::start::Progress;

/// The name of the filter among the fields to update.
pub(super) const FILTER_FIELD: &str = "filter_subjects";

/// A consumer on the server, and the inbox that is about to use it.
#[derive(Clone, Copy)]
pub(super) struct ExistingConsumer<'a> {
    pub(super) inbox: &'a Inbox,
    pub(super) owner: Owner<'a>,
    pub(super) stream: &'a StreamInfo,
    /// The inbox's progress, if it was made with this consumer's name and stream.
    pub(super) recorded: Option<&'a Progress>,
    pub(super) consumer: &'a ConsumerInfo,
}

/// A setting that cannot be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Setting {
    DeliverSubject,
    AckPolicy,
    Deliver,
    Filter,
}

impl Setting {
    fn name(self) -> &'static str {
        match self {
            Self::DeliverSubject => "deliver_subject",
            Self::AckPolicy => "ack_policy",
            Self::Deliver => "inbox.deliver",
            Self::Filter => "inbox.filter_subjects",
        }
    }
}

impl ExistingConsumer<'_> {
    /// Returns the settings that need an update, or the reason why the consumer cannot be used.
    pub(super) fn fields_to_update(&self) -> Result<Vec<&'static str>, Refusal> {
        let inbox = self.inbox;
        let current = &self.consumer.config;
        let has_other_owner = self.check_owner()?;
        if !current.deliver_subject.is_empty() {
            let old = format!("{:?} (a push consumer)", current.deliver_subject);
            return Err(self.refuse(Setting::DeliverSubject, &old, "empty (pull)"));
        }
        if current.ack_policy != "explicit" {
            return Err(self.refuse(Setting::AckPolicy, &current.ack_policy, "explicit"));
        }
        let has_other_deliver = self.check_deliver()?;
        let has_other_filter = self.check_filter()?;
        let differs = [
            (FILTER_FIELD, has_other_filter),
            ("ack_wait", current.ack_wait != nanos(inbox.ack_wait)),
            (
                "max_ack_pending",
                current.ack_pending_limit().is_none() && current.max_ack_pending != max_ack_pending(inbox.batch),
            ),
            ("max_deliver", current.max_deliver != -1),
            ("backoff", !current.backoff.is_empty()),
            ("headers_only", current.headers_only),
            ("priority_groups", !current.priority_groups.is_empty()),
            ("metadata", has_other_owner || has_other_deliver),
        ];
        Ok(differs.into_iter().filter_map(|(field, differs)| differs.then_some(field)).collect())
    }

    /// Returns the source of the database for which outboxd has set the consumer up.
    pub(super) fn marked_source(&self) -> Option<&str> {
        self.consumer.config.metadata.get(SOURCE_KEY).map(String::as_str)
    }

    fn is_ours(&self) -> bool {
        self.marked_source().map_or(self.recorded.is_some(), |source| source == self.owner.source)
    }

    /// Returns whether the consumer has to be marked as this database's.
    fn check_owner(&self) -> Result<bool, Refusal> {
        let stores_metadata = self.stream.is_from_2_10() || !self.consumer.config.metadata.is_empty();
        let Some(source) = self.marked_source() else { return Ok(stores_metadata) };
        if source == self.owner.source {
            return Ok(false);
        }
        if self.consumer.num_waiting == 0 && self.recorded.is_some() {
            return Ok(true);
        }
        let Inbox { durable, stream, .. } = self.inbox;
        Err(Refusal {
            problem: format!(
                "durable {durable} on stream {stream} belongs to another database ({source}), and each would receive \
                 only some of the events"
            ),
            advice: format!(
                "set a different inbox.durable for this database, or run `nats consumer rm {stream} {durable}` if the \
                 other database is gone; either applies every event of the stream, so if these tables already have \
                 them, first set inbox.deliver = \"new\""
            ),
        })
    }

    /// Returns whether `inbox.deliver` has changed.
    fn check_deliver(&self) -> Result<bool, Refusal> {
        let current = &self.consumer.config;
        let previous = match current.metadata.get(DELIVER_KEY) {
            Some(previous) => Some(previous.as_str()),
            None => Some(current.deliver_policy.as_str()).filter(|policy| matches!(*policy, "all" | "new")),
        };
        let requested = deliver_name(self.inbox.deliver);
        let Some(previous) = previous.filter(|previous| *previous != requested) else { return Ok(false) };
        let is_settled = self.recorded.is_some_and(|recorded| recorded.passed.has_settled_start());
        let settles_position = self.recorded.is_none() && self.is_ours() && self.inbox.deliver == Deliver::New;
        if is_settled || settles_position {
            return Ok(true);
        }
        if self.recorded.is_none() {
            let Inbox { durable, stream, .. } = self.inbox;
            return Err(Refusal {
                problem: format!(
                    "durable {durable} on stream {stream} was created to deliver {previous:?}, but inbox.deliver is \
                     {requested:?}"
                ),
                advice: format!(
                    "set inbox.deliver = {previous:?} to start where that consumer starts, or choose another inbox.durable"
                ),
            });
        }
        Err(self.refuse(Setting::Deliver, &format!("{previous:?}"), &format!("{requested:?}")))
    }

    /// Returns whether the filter has been widened.
    fn check_filter(&self) -> Result<bool, Refusal> {
        let mut old = self.consumer.config.filters();
        let mut new = self.inbox.filter_subjects.clone();
        old.sort();
        new.sort();
        if old == new {
            return Ok(false);
        }
        // On a work queue, the added subjects have messages before the position, which would be acked as duplicates.
        if self.is_ours() && !self.stream.is_work_queue() && self.keeps_every_subject(&old) {
            return Ok(true);
        }
        Err(self.refuse(Setting::Filter, &format!("{old:?}"), &format!("{new:?}")))
    }

    /// Returns whether the inbox's filters match every message that the `old` ones can still deliver.
    fn keeps_every_subject(&self, old: &[String]) -> bool {
        let new = &self.inbox.filter_subjects;
        if old.is_empty() {
            return covers(new, ">");
        }
        // A backlog may have a subject that the stream no longer takes.
        let has_backlog = self.consumer.num_pending + self.consumer.num_ack_pending > 0;
        old.iter().all(|filter| covers(new, filter) || !has_backlog && !self.stream.may_match(filter))
    }

    fn refuse(&self, setting: Setting, old: &str, new: &str) -> Refusal {
        let Inbox { durable, stream, .. } = self.inbox;
        let name = setting.name();
        let problem = format!("durable {durable} on stream {stream}: {name} is {old} and cannot be changed to {new}");
        Refusal { problem, advice: self.advice(setting) }
    }

    fn advice(&self, setting: Setting) -> String {
        let Inbox { durable, stream, .. } = self.inbox;
        let Some(recorded) = self.recorded else {
            return "this database has no position for that consumer, so choose another inbox.durable".into();
        };
        let has_received = recorded.position.last_seen.stream_seq > 0;
        match setting {
            Setting::Deliver => "restore the value, which only says where a new inbox starts".into(),
            Setting::Filter if !self.is_ours() => {
                "restore the value and start the daemon once, so that this database takes the consumer over".into()
            }
            Setting::Filter if self.stream.is_work_queue() && has_received => {
                "restore the value; to consume other subjects of a work queue, add an [[inbox]] for them".into()
            }
            // Deleting the consumer would delete its messages.
            Setting::Filter if self.stream.has_interest_retention() => format!(
                "restore the value, or if the change is intended, give the consumer the same filter with `nats \
                 consumer edit {stream} {durable}`"
            ),
            Setting::Filter => format!(
                "restore the value, or if the change is intended, run `nats consumer rm {stream} {durable}`; the inbox \
                 then continues at its stored position"
            ),
            Setting::DeliverSubject | Setting::AckPolicy => format!(
                "another program has replaced the consumer; give that program its own, and run `nats consumer rm \
                 {stream} {durable}`; the inbox then continues at its stored position"
            ),
        }
    }
}
