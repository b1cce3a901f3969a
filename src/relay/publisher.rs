//! The publisher actor, which moves one partition of the aggregates from the outbox to the stream.
//!
//! [`PublisherStateMachine`] makes all decisions. This actor feeds it inputs and the current time, and performs its
//! effects. Handlers never wait, so a lost ack does not delay other events. Slow operations run in their own tasks and
//! send their results back as messages.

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

/// A message to a publisher.
#[derive(Debug)]
pub enum PublisherMsg {
    /// An input for the state machine.
    Hear(Input),
    /// Finishes the requests in flight, releases all leases and then replies.
    Quiesce(RpcReplyPort<()>),
}

/// When any publisher of the relay last received an ack, in milliseconds on the system clock.
#[derive(Debug, Default)]
pub struct Pulse(AtomicI64);

/// The dependencies of a publisher.
pub struct PublisherArgs {
    pub machine: Machine,
    pub epoch: Epoch,
    pub pulse: Arc<Pulse>,
    pub reporter: Reporter,
    pub heart: Heart,
    pub relay: ActorRef<RelayMsg>,
    /// The dependencies shared with the supervisor.
    pub parts: RelayArgs,
}

/// The actor that drives one [`PublisherStateMachine`].
pub struct Publisher;

/// The state of a [`Publisher`].
pub struct PublisherState {
    args: PublisherArgs,
    began: Instant,
    myself: ActorRef<PublisherMsg>,
    link: watch::Receiver<Link>,
    outlet: Box<dyn Outlet>,
    /// Empty between messages, and kept to reuse its allocation.
    effects: Vec<Effect>,
    /// The time of the next [`PublisherInput::Tick`] and the task that sends it.
    alarm: Option<(Millis, AbortHandle)>,
    /// The callers that wait for the drain to finish.
    draining: Vec<RpcReplyPort<()>>,
}

/// How much longer than twice `ack_wait` a publisher may wait for the broker before it counts as stuck.
const ANSWER: Duration = Duration::from_secs(20);

impl Actor for Publisher {
    type Msg = PublisherMsg;
    type State = PublisherState;
    type Arguments = PublisherArgs;

    async fn pre_start(&self, myself: ActorRef<PublisherMsg>, args: PublisherArgs) -> ActorResult<PublisherState> {
        let actor = myself.clone();
        let sender = args.parts.broker.outlet(Arc::new(move |completions| {
            // If the publisher has stopped, its leases are recovered and these results are not needed.
            let _ = actor.cast(PublisherMsg::Hear(Input::Reports(completions)));
        }));
        let connection = args.parts.broker.link();
        tokio::spawn(follow(connection.clone(), myself.clone(), |_| PublisherMsg::Hear(Input::Wake)));
        let (started_at, effects, drain_replies) = (Instant::now(), Vec::new(), Vec::new());
        Ok(PublisherState {
            args,
            began: started_at,
            myself,
            link: connection,
            outlet: sender,
            effects,
            alarm: None,
            draining: drain_replies,
        })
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
        let PublisherArgs { machine, heart: heartbeat, .. } = &state.args;
        if machine.awaits_stream() {
            heartbeat.wait(ANSWER + machine.rules().ack_wait * 2);
        } else {
            heartbeat.rest();
        }
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<PublisherMsg>, state: &mut PublisherState) -> ActorResult {
        // Stop the liveness check. A successor may be waiting for the write lock or run in another daemon.
        state.args.heart.retire();
        Ok(())
    }
}

impl PublisherState {
    fn step(&mut self, input: Input) {
        let args = &mut self.args;
        let connection = self.link.borrow().clone();
        let env = Facts {
            now: args.parts.tools.clock.now(),
            steady: self.began.elapsed().as_millis().try_into().unwrap_or(Millis::MAX / 4),
            link: &connection,
            last_ack: args.pulse.0.load(Ordering::Relaxed),
            brief: args.parts.tools.store.writes().brief(),
            traced: trace::is_on(),
        };
        args.machine.step(input, &env, &mut args.parts.dice, &mut self.effects);
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            self.perform(effect, env.now);
        }
        self.effects = effects;
        self.args.reporter.end_span(self.args.machine.rules().template.as_str(), env.now);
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
                    let output = job.run(conn)?;
                    let grant = if let Fenced::Applied(read) = &output { read.grant.as_ref() } else { None };
                    let is_empty = grant.is_some_and(|grant| grant.seqs.is_empty());
                    if barrier && !is_empty {
                        store.sync_log()?;
                    }
                    Ok(output)
                };
                self.read(join, Input::Taken);
            }
            Effect::Lease(job) => self.write(Kind::Lease, move |tx| job.run(tx), Input::Leased),
            Effect::Renew(job) => self.write(Kind::Lease, move |tx| job.run(tx), Input::Renewed),
            Effect::Settle(job) => self.write(Kind::Settle(job.follows), move |tx| job.run(tx), Input::Settled),
            Effect::Identify(seq) => self.read(move |_, conn| rows::read_key(conn, seq), Input::Identified),
            Effect::Release(job) => self.write(Kind::Release, move |tx| job.run(tx), Input::Released),
            Effect::Ship { over: generation, shipments: requests } => self.outlet.ship(generation, requests),
            Effect::LookUp { asked: groups, sought: lookups } => {
                let broker = args.parts.broker.clone();
                self.then(async move { Input::Found(groups, broker.look_up(lookups).await) });
            }
            Effect::LookAtStream => args.parts.broker.suspect(),
            Effect::Acked(at) => {
                args.pulse.0.fetch_max(at, Ordering::Relaxed);
            }
            Effect::SetBack(at) => {
                args.pulse.0.fetch_min(at, Ordering::Relaxed);
            }
            Effect::WakeAt(at) => self.wake_at(at, now),
            Effect::Tell(event) => args.reporter.tell(event, now),
            Effect::Drained => self.draining.drain(..).for_each(|reply| {
                let _ = reply.send(());
            }),
            Effect::Lost => {
                let _ = args.relay.cast(RelayMsg::Hear(OwnerInput::Lost(args.epoch)));
            }
        }
    }

    /// Runs `work` in a task and sends its output to this actor.
    fn then(&self, work: impl Future<Output = Input> + Send + 'static) {
        let actor = self.myself.clone();
        tokio::spawn(async move {
            let _ = actor.cast(PublisherMsg::Hear(work.await));
        });
    }

    fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Store, &Connection) -> Result<T> + Send + 'static,
        into_input: fn(Result<T>) -> Input,
    ) {
        let store = self.args.parts.tools.store.clone();
        let job_store = store.clone();
        self.then(async move { into_input(store.read(move |conn| job(&job_store, conn)).await) });
    }

    fn write<T: Send + 'static>(
        &self,
        kind: Kind,
        job: impl FnMut(&Transaction<'_>) -> Result<T> + Send + 'static,
        into_input: fn(Result<T>) -> Input,
    ) {
        let writer = self.args.parts.tools.writer.clone();
        self.then(async move { into_input(writer.write(kind, job).await) });
    }

    /// Arms the timer, unless it will already fire earlier. After an early tick the state machine requests another.
    fn wake_at(&mut self, at: Millis, now: Millis) {
        if self.alarm.as_ref().is_some_and(|(armed, _)| *armed <= at && *armed > now) {
            return;
        }
        if let Some((_, timer)) = self.alarm.take() {
            timer.abort();
        }
        let wait = Duration::from_millis((at - now).max(1).unsigned_abs());
        let timer = self.myself.send_after(wait, || PublisherMsg::Hear(Input::Tick));
        self.alarm = Some((at, timer.abort_handle()));
    }
}
