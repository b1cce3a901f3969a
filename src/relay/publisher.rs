//! A publisher: one share of the aggregates, from the outbox to the stream.
//!
//! [`Machine`] decides. This actor only performs: it tells the machine what has happened and how the world is, and does what
//! the machine asks for. No handler waits for anything, so a lost ack delays nobody: whatever takes time runs in a task of its
//! own, and its answer is the next message. This is the only place of a publisher with a clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use ractor::{Actor, ActorRef, RpcReplyPort};
use rusqlite::{Connection, Transaction};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::database::pool::Store;
use crate::database::writer::Kind;
use crate::database::{ActorResult, follow};
use crate::ports::{Link, Outlet};
use crate::relay::reporter::Reporter;
use crate::relay::{RelayArgs, RelayMsg};
use crate::telemetry::progress::Heart;
use crate::telemetry::trace;
use outboxd_core::event::Millis;
use outboxd_core::outbox::lease::{Epoch, Fenced};
use outboxd_core::outbox::rows;
use outboxd_core::relay::machine::{Effect, Facts, Input, Machine};
use outboxd_core::relay::owner::OwnerInput;
use outboxd_core::sqlite::error::Result;

/// Messages of a publisher.
#[derive(Debug)]
pub enum PublisherMsg {
    /// Something has happened.
    Hear(Input),
    /// Give everything back and answer when nothing of it is under way.
    Quiesce(RpcReplyPort<()>),
}

/// When any publisher of this daemon last got an ack, in wall-clock milliseconds.
#[derive(Debug, Default)]
pub struct Pulse(AtomicI64);

/// The parts of a publisher.
pub struct PublisherArgs {
    pub machine: Machine,
    pub epoch: Epoch,
    pub pulse: Arc<Pulse>,
    pub reporter: Reporter,
    pub heart: Heart,
    pub relay: ActorRef<RelayMsg>,
    /// Those of the relay.
    pub parts: RelayArgs,
}

/// The actor; see the module.
pub struct Publisher;

/// State of a publisher.
pub struct PublisherState {
    args: PublisherArgs,
    began: Instant,
    myself: ActorRef<PublisherMsg>,
    link: watch::Receiver<Link>,
    outlet: Box<dyn Outlet>,
    /// Empty between two messages; kept for its room.
    effects: Vec<Effect>,
    /// The instant of the next [`Input::Tick`], and the task that waits for it.
    alarm: Option<(Millis, AbortHandle)>,
    /// These wait for the end of the drain.
    draining: Vec<RpcReplyPort<()>>,
}

/// Beyond `ack_wait`: something of what is in flight is acked, or given up, within this time.
const ANSWER: Duration = Duration::from_secs(20);

impl Actor for Publisher {
    type Msg = PublisherMsg;
    type State = PublisherState;
    type Arguments = PublisherArgs;

    async fn pre_start(&self, myself: ActorRef<PublisherMsg>, args: PublisherArgs) -> ActorResult<PublisherState> {
        let to = myself.clone();
        let outlet = args.parts.broker.outlet(Arc::new(move |group| {
            // a publisher that is gone needs none: its leases are rescued
            let _ = to.cast(PublisherMsg::Hear(Input::Reports(group)));
        }));
        let link = args.parts.broker.link();
        tokio::spawn(follow(link.clone(), myself.clone(), |_| PublisherMsg::Hear(Input::Wake)));
        let (began, effects, draining) = (Instant::now(), Vec::new(), Vec::new());
        Ok(PublisherState { args, began, myself, link, outlet, effects, alarm: None, draining })
    }

    async fn handle(
        &self,
        _: ActorRef<PublisherMsg>,
        message: PublisherMsg,
        state: &mut PublisherState,
    ) -> ActorResult {
        state.args.heart.beat();
        let input = match message {
            PublisherMsg::Hear(input) => input,
            PublisherMsg::Quiesce(reply) => {
                state.draining.push(reply);
                Input::Drain
            }
        };
        if matches!(input, Input::Tick) {
            state.alarm = None;
        }
        state.step(input);
        let PublisherArgs { machine, heart, .. } = &state.args;
        if machine.awaits_stream() {
            heart.wait(ANSWER + machine.rules().ack_wait * 2);
        } else {
            heart.rest();
        }
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<PublisherMsg>, state: &mut PublisherState) -> ActorResult {
        // dismissed: the next one may wait for the lock of the database, or belong to another daemon
        state.args.heart.retire();
        Ok(())
    }
}

impl PublisherState {
    fn step(&mut self, input: Input) {
        let args = &mut self.args;
        let link = self.link.borrow().clone();
        let facts = Facts {
            now: args.parts.tools.clock.now(),
            steady: self.began.elapsed().as_millis().try_into().unwrap_or(Millis::MAX / 4),
            link: &link,
            last_ack: args.pulse.0.load(Ordering::Relaxed),
            brief: args.parts.tools.store.writes().brief(),
            traced: trace::is_on(),
        };
        args.machine.step(input, &facts, &mut args.parts.dice, &mut self.effects);
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            self.perform(effect, facts.now);
        }
        self.effects = effects;
        self.args.reporter.end_span(self.args.machine.rules().template.as_str(), facts.now);
    }

    fn perform(&mut self, effect: Effect, now: Millis) {
        let args = &mut self.args;
        match effect {
            Effect::Read(job) => {
                let read = move |store: &Store, conn: &Connection| {
                    store.writes().read_begins();
                    job.run(conn)
                };
                self.read(read, Input::Read);
            }
            Effect::Take(job) => {
                let store = args.parts.tools.store.clone();
                let take = move |tx: &Transaction<'_>| {
                    store.writes().read_begins();
                    job.run(tx)
                };
                self.write(Kind::Lease, take, Input::Taken);
            }
            Effect::Join(job) => {
                let barrier = args.machine.rules().barrier;
                let join = move |store: &Store, conn: &Connection| -> Result<_> {
                    store.writes().read_begins();
                    let joined = job.run(conn)?;
                    let grant = if let Fenced::Applied(taken) = &joined { taken.grant.as_ref() } else { None };
                    let is_empty = grant.is_some_and(|grant| grant.seqs.is_empty());
                    if barrier && !is_empty {
                        store.sync_log()?;
                    }
                    Ok(joined)
                };
                self.read(join, Input::Taken);
            }
            Effect::Lease(job) => self.write(Kind::Lease, move |tx| job.run(tx), Input::Leased),
            Effect::Renew(job) => self.write(Kind::Lease, move |tx| job.run(tx), Input::Renewed),
            Effect::Settle(job) => self.write(Kind::Settle(job.follows), move |tx| job.run(tx), Input::Settled),
            Effect::Identify(seq) => self.read(move |_, conn| rows::read_key(conn, seq), Input::Identified),
            Effect::Release(job) => self.write(Kind::Release, move |tx| job.run(tx), Input::Released),
            Effect::Ship { over, shipments } => self.outlet.ship(over, shipments),
            Effect::LookUp { asked, sought } => {
                let broker = args.parts.broker.clone();
                self.then(async move { Input::Found(asked, broker.look_up(sought).await) });
            }
            Effect::LookAtStream => args.parts.broker.suspect(),
            Effect::Acked(at) => {
                args.pulse.0.fetch_max(at, Ordering::Relaxed);
            }
            Effect::SetBack(at) => {
                args.pulse.0.fetch_min(at, Ordering::Relaxed);
            }
            Effect::WakeAt(at) => self.wake_at(at, now),
            Effect::Tell(happening) => args.reporter.tell(happening, now),
            Effect::Drained => self.draining.drain(..).for_each(|reply| {
                let _ = reply.send(());
            }),
            Effect::Lost => {
                let _ = args.relay.cast(RelayMsg::Hear(OwnerInput::Lost(args.epoch)));
            }
        }
    }

    /// Does something that takes time; its end is the next input.
    fn then(&self, work: impl Future<Output = Input> + Send + 'static) {
        let to = self.myself.clone();
        tokio::spawn(async move {
            let _ = to.cast(PublisherMsg::Hear(work.await));
        });
    }

    fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Store, &Connection) -> Result<T> + Send + 'static,
        answer: fn(Result<T>) -> Input,
    ) {
        let store = self.args.parts.tools.store.clone();
        let theirs = store.clone();
        self.then(async move { answer(store.read(move |conn| job(&theirs, conn)).await) });
    }

    fn write<T: Send + 'static>(
        &self,
        kind: Kind,
        job: impl FnMut(&Transaction<'_>) -> Result<T> + Send + 'static,
        answer: fn(Result<T>) -> Input,
    ) {
        let writer = self.args.parts.tools.writer.clone();
        self.then(async move { answer(writer.write(kind, job).await) });
    }

    /// An alarm that rings before is as good: the machine looks, and asks for another one.
    fn wake_at(&mut self, at: Millis, now: Millis) {
        if self.alarm.as_ref().is_some_and(|(armed, _)| *armed <= at && *armed > now) {
            return;
        }
        if let Some((_, alarm)) = self.alarm.take() {
            alarm.abort();
        }
        let wait = Duration::from_millis((at - now).max(1).unsigned_abs());
        let alarm = self.myself.send_after(wait, || PublisherMsg::Hear(Input::Tick));
        self.alarm = Some((at, alarm.abort_handle()));
    }
}
