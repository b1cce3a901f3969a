//! What a daemon with many files holds and needs, as seen in `/proc`.

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use outboxd_lab::tenants::{self, FLAT, Tenants, Waker};
use serde_json::Value;

use crate::support::{World, await_in, eventually, executable, s};

#[test]
fn descriptors_threads_and_memory_stay_flat_over_many_wakes() {
    const FILES: usize = 24;
    const MAX_ACTIVE: usize = 4;
    let world = World::new();
    let mut node = world.node("saas");
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure tenants");
    let names = tenants.create_many(FILES).expect("create tenants");
    node.set("tenants.max_active", MAX_ACTIVE as i64).start().expect("daemon starts");
    let mut waker = Waker::new(&tenants, &names, &world.client()).expect("subscribe");
    let mut wake = |node: &mut Node, count: usize| {
        waker.wake(count).expect("every event is published");
        tenants::wait_until_idle(node, FILES).expect("every file is closed");
        node.resource_usage().expect("read usage")
    };
    let before = wake(&mut node, 2 * FILES);
    wake(&mut node, 200);

    // The connection of the last status request and idle threads of the blocking pool are closed a little later.
    let after = eventually("descriptors and threads to return", s(60), || {
        let now = node.resource_usage().expect("read usage");
        let is_flat = now.descriptors <= before.descriptors && now.threads <= before.threads + 2 * MAX_ACTIVE;
        if is_flat { Ok(now) } else { Err(format!("{before:?} grew to {now:?}")) }
    });
    // One connection leaked per wake would take over 50 MiB.
    assert!(after.resident_bytes < before.resident_bytes + (24 << 20), "{before:?} grew to {after:?}");
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", node.daemon().expect("started").id()));
    let open = descriptors.expect("readable").filter_map(|entry| entry.ok()?.path().read_link().ok());
    let databases: Vec<_> = open.filter(|path| path.to_string_lossy().contains(".db")).collect();
    assert!(databases.is_empty(), "idle files are open: {databases:?}");
}

/// The allocators keep the memory of a thread until it exits.
#[test]
fn threads_of_a_burst_exit_although_the_daemon_keeps_polling() {
    const FILES: usize = 64;
    const IDLE_THREADS: usize = 8;
    let world = World::new();
    let mut node = world.node("saas");
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure tenants");
    let names = tenants.create_many(FILES).expect("create tenants");
    node.start().expect("daemon starts");
    Waker::new(&tenants, &names, &world.client()).expect("subscribe").wake(FILES).expect("every event is published");
    await_in("the threads to exit", ..=IDLE_THREADS, s(60), || node.resource_usage().expect("read usage").threads);
}

#[test]
fn benchmark_reports_every_measurement() {
    let dir = outboxd_lab::workdir::Workdir::new("test").expect("create temp dir");
    let output = dir.path().join("output");
    let mut command = isolated_command(executable());
    command.args(["bench", "tenants", "--files=20", "--wakes=20", "--events=800", "--pending=2000"]);
    command.args(["--rounds=1", "--duration=300ms", "--json"]).env("TMPDIR", dir.path());
    command.stdout(std::fs::File::create(&output).expect("create file"));
    let status = Process::spawn(&mut command, "outboxd bench").expect("spawn").wait(s(300)).expect("exits");
    assert!(status.success(), "{status}");

    let result: Value = serde_json::from_slice(&std::fs::read(output).expect("read output")).expect("JSON");
    for field in [
        "/idle/many/resident_mib",
        "/idle/start_per_file_ratio",
        "/latency/alone/max_ms",
        "/latency/beside_backlog/events",
        "/backlog/ratio_to_single_path",
        "/wakes/per_second",
        "/wakes/descriptors/5",
        "/captures/cpu_ms_per_wake",
    ] {
        let value = result["tenants"].pointer(field).and_then(Value::as_f64);
        assert!(value.is_some_and(|value| value > 0.0), "{field}: {result:#}");
    }
}
