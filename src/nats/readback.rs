//! Reading messages back: what a duplicate ack stands for, and whether a message of unknown fate is in the stream.
//!
//! "It is not there" must be true before something is sent again, so the last word is the leader's
//! (`STREAM.MSG.GET`). A subject with many messages is first walked by batched direct gets: any replica serves them and
//! may lag, but what it has is a prefix of the stream, and the leader is asked from there on. Batches come as messages,
//! and headers that some publisher garbled cost the client its connection: they are read over another one.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde_json::json;
use tokio::sync::OnceCell;

use crate::config::Nats;
use crate::nats::api::{Api, ApiFault, Read};
use crate::nats::connect;
use crate::nats::publish::Kept;
use crate::nats::topology::Shape;
use crate::ports::{Found, Sought, Unreadable, Whereabouts};
use outboxd_core::relay::answers::Compared;
use outboxd_core::relay::search::{self, Walk};

/// Subjects that are walked at the same time.
const WALKS: usize = 64;

/// Messages of a subject that are read one by one before batches are worth their set-up.
const STEPS: usize = 16;

/// Messages of one batch.
const BATCH: usize = 512;

/// Longest look-up; beyond it the caller asks again, with fewer or later.
const LOOK_UP: Duration = Duration::from_secs(20);

/// Compares the message at the sequence of an ack, if there is one, with what was sent.
pub(super) fn compare(read: Option<&Read>, kept: &Kept) -> Compared {
    Compared::of(read.map(|read| (read.msg_id.as_deref(), &*read.payload)), kept.head.msg_id(), &kept.event)
}

/// Where a walk has found messages, by the index of the question.
type Finds = Vec<(usize, Whereabouts)>;

/// A stream whose messages are read back.
pub(super) struct Reader {
    pub(super) api: Arc<Api>,
    pub(super) shape: Shape,
    nats: Nats,
    /// The connection for batches, made where it is first needed.
    aside: OnceCell<Option<Api>>,
}

impl Reader {
    pub(super) fn new(api: Arc<Api>, shape: Shape, nats: Nats) -> Self {
        Self { api, shape, nats, aside: OnceCell::new() }
    }

    /// The API over the connection for batches.
    pub(super) async fn aside(&self) -> Option<&Api> {
        let make = || async {
            // nobody listens to its events: what fails is read from the leader
            let (client, events) = connect::dial(&self.nats, "outboxd look-up").await.ok()?;
            Some(self.api.over(client, events.denials))
        };
        self.aside.get_or_init(make).await.as_ref()
    }

    /// A message has ended the connection for batches: another one is made where it is needed next.
    pub(super) fn renew(&mut self) {
        self.aside = OnceCell::new();
    }

    /// Looks for messages in the stream, by id under each of their subjects.
    ///
    /// What is stored after the look began is not waited for: the connection that could still do so is dropped by then, or
    /// it is this one, whose commands the server takes in order; and the duplicate window covers what is on its way.
    pub(super) async fn look_up(&self, sought: Vec<Sought>) -> Result<Found, Unreadable> {
        let searching = async {
            let info = self.api.info().await?;
            let last = info.state.last_seq;
            let walks = search::walks(self.shape.transformed, &info.created, last, &sought);
            let found: Vec<Finds> = stream::iter(walks)
                .map(|walk| self.follow(walk, last, &sought))
                .buffer_unordered(WALKS)
                .try_collect()
                .await?;
            Ok::<_, ApiFault>(found)
        };
        let found = tokio::time::timeout(LOOK_UP, searching)
            .await
            .map_err(|_| Unreadable(format!("not done within {LOOK_UP:?}")))?
            .map_err(|fault| Unreadable(fault.to_string()))?;
        let places = search::places(sought.len(), found.into_iter().flatten());
        Ok(Found { stream: self.api.stream.as_str().into(), places })
    }

    async fn follow(&self, mut walk: Walk, last: u64, sought: &[Sought]) -> Result<Finds, ApiFault> {
        let mut found = Finds::new();
        let mut batches = self.shape.direct;
        let mut steps = 0;
        while !walk.is_over(last) {
            if batches && steps >= STEPS {
                let mut reads = Vec::new();
                let is_whole = match self.aside().await {
                    Some(aside) => aside.batch(&walk.filter, walk.from, BATCH, |read| reads.push(read)).await.is_ok(),
                    None => false,
                };
                // where it broke off, what came has no gap and counts
                reads.iter().for_each(|read| meet(&mut walk, read, sought, &mut found));
                // nothing more there, or no batches there: the leader goes on
                batches = is_whole && !reads.is_empty();
                continue;
            }
            steps += 1;
            let request = json!({ "next_by_subj": walk.filter, "seq": walk.from });
            let Some(read) = self.api.message(request).await? else { break };
            if read.seq < walk.from {
                let detail = format!("asked for {} or later, got sequence {}", walk.from, read.seq);
                return Err(ApiFault::Garbled { what: "STREAM.MSG.GET", detail });
            }
            meet(&mut walk, &read, sought, &mut found);
        }
        Ok(found)
    }
}

fn meet(walk: &mut Walk, read: &Read, sought: &[Sought], found: &mut Finds) {
    walk.meet(read.seq, read.msg_id.as_deref(), &read.payload, sought, found);
}
