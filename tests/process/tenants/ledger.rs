//! Writes to many files through kills, outages and file churn, and then accounts for every event.

use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Request};
use outboxd_lab::tenants::{self, FLAT, NESTED, Tenants};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::workload::Workload;
use crate::support::{World, eventually, s};

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillDaemon,
    StopServer,
    /// The daemon never learns whether the events that it sent to the frozen server were stored.
    FreezeServerAndKillDaemon,
    StopReceiver,
}

struct Run {
    workload: Workload,
    nodes: Vec<Node>,
    receiver: Receiver,
    world: World,
}

impl Run {
    fn start(pattern: &str, files: usize, daemons: usize) -> Self {
        let world = World::new();
        let receiver = Receiver::start().expect("start receiver");
        let mut node = world.node("saas");
        node.add_webhook("billing", &receiver.url()).limit_descriptors(1_024);
        let tenants = Tenants::configure(&mut node, pattern).expect("configure tenants");
        let mut nodes = vec![node];
        for index in 1..daemons {
            let mut other = nodes[0].copy_to(&world.path().join(format!("saas-{index}"))).expect("create node");
            other.set("database.path", tenants.pattern().display().to_string());
            other.set("admin.socket", other.dir().join("socket").display().to_string());
            nodes.push(other);
        }
        let workload = Workload::new(tenants, files);
        nodes.iter_mut().for_each(|node| node.start().expect("daemon starts"));
        Self { workload, nodes, receiver, world }
    }

    /// Injects the faults in random order. Every file is written to, before or during one of them.
    fn inject(&mut self, faults: &[Fault]) {
        let writes = self.workload.file_count().div_ceil(2 * faults.len()).max(6);
        let mut faults = faults.to_vec();
        faults.shuffle(&mut self.workload.rng);
        self.workload.write_backlog();
        for fault in faults {
            self.keep_daemons_busy(writes);
            println!("{fault:?}");
            match fault {
                Fault::KillDaemon => {
                    let node = self.kill_daemon();
                    self.workload.write_in_turn(writes);
                    self.workload.churn();
                    self.nodes[node].spawn().expect("daemon starts");
                }
                Fault::StopServer => {
                    self.world.nats.stop().expect("server stops");
                    self.workload.write_in_turn(writes);
                    self.world.nats.restart().expect("server restarts");
                }
                Fault::FreezeServerAndKillDaemon => {
                    self.world.nats.freeze().expect("server freezes");
                    self.workload.write_in_turn(writes);
                    let node = self.kill_daemon();
                    self.world.nats.thaw().expect("server thaws");
                    self.nodes[node].spawn().expect("daemon starts");
                }
                Fault::StopReceiver => {
                    self.receiver.stop();
                    self.workload.write_in_turn(writes);
                    self.receiver.restart().expect("receiver restarts");
                }
            }
        }
    }

    /// Returns while events are being published, so that the next fault interrupts something.
    fn keep_daemons_busy(&mut self, writes: usize) {
        let client = self.world.client();
        let count = || eventually("the stream", s(30), || client.count("EVENTS"));
        let before = count();
        self.workload.churn();
        self.workload.write_in_turn(1);
        eventually("publishing to resume", s(60), || if count() > before { Ok(()) } else { Err(before) });
        self.workload.write_in_turn(writes);
    }

    /// Kills a random daemon and returns its index.
    fn kill_daemon(&mut self) -> usize {
        let index = self.workload.rng.random_range(0..self.nodes.len());
        let node = &mut self.nodes[index];
        assert_eq!(node.daemon().expect("started").try_wait(), None, "{}", node.log());
        node.kill().expect("killed");
        index
    }

    fn verify(mut self) {
        let client = self.world.client();
        let mut remaining = usize::MAX;
        // The timeout is for each step, so that it tells a stall from a slow machine.
        while remaining > 0 {
            remaining = eventually("more events to arrive", s(50), || {
                let messages = client.messages("EVENTS").map_err(|error| error.to_string())?;
                let stream = self.workload.missing(messages.iter().map(|message| message.header("ce-id")));
                let webhook = self.workload.missing(self.receiver.accepted().iter().map(Request::event_id));
                match stream.len() + webhook.len() {
                    count if count < remaining => Ok(count),
                    _ => Err(format!("the stream lacks {stream:?}, and the webhook {webhook:?}")),
                }
            });
        }
        for node in &mut self.nodes {
            tenants::wait_until_idle(node, self.workload.file_count()).expect("no tenant is in trouble");
            assert!(node.stop(s(30)).expect("daemon stops").success(), "{}", node.log());
            assert!(!node.log().contains("crashed"), "{}", node.log());
        }
        self.workload.verify_stream(&client.messages("EVENTS").expect("read stream"));
        self.workload.verify_requests(&self.receiver.accepted());
        self.workload.verify_files();
    }
}

#[test]
fn two_hundred_files_lose_nothing_through_kills_outages_and_churn() {
    use Fault::*;
    let mut run = Run::start(FLAT, 200, 1);
    run.inject(&[KillDaemon, KillDaemon, KillDaemon, StopServer, FreezeServerAndKillDaemon, StopReceiver]);
    run.verify();
}

#[test]
fn directories_are_renamed_while_their_files_are_open() {
    let mut run = Run::start(NESTED, 12, 1);
    run.inject(&[Fault::KillDaemon, Fault::FreezeServerAndKillDaemon]);
    (0..10).for_each(|_| run.workload.churn());
    run.verify();
}

#[test]
fn two_daemons_on_one_directory_publish_each_event_once() {
    let mut run = Run::start(FLAT, 16, 2);
    run.inject(&[Fault::KillDaemon, Fault::FreezeServerAndKillDaemon]);
    // The survivor also has to finish the files that the other daemon had open.
    run.nodes.iter_mut().for_each(|node| node.wait_until_ready().expect("daemon starts"));
    run.workload.write_backlog();
    run.workload.write_in_turn(16);
    let killed = run.kill_daemon();
    run.nodes.remove(killed);
    run.verify();
}
