//! The daemon and its commands in PID and user namespaces, as in a container.

use outboxd_lab::application::EventGenerator;
use outboxd_lab::isolation::isolated_command;
use outboxd_lab::node::Node;
use outboxd_lab::process::write_script;
use outboxd_lab::tenants::{self, NESTED, Tenants};

use crate::support::{World, assert_delivered, await_status, eventually, executable, open, run, s};

#[test]
fn restore_is_refused_while_a_process_in_another_container_has_the_database_open() {
    let world = World::new();
    let node = world.node("shop");
    run(&node, "db backup copy.db");
    let application = open(&node);
    application.execute_batch("SELECT count(*) FROM outbox_events").expect("read");

    let restore = node.command(&["db", "restore", "copy.db"]);
    let mut unshare = isolated_command("unshare");
    unshare.args(["--pid", "--fork", "--mount-proc"]).current_dir(node.dir());
    let output = unshare.arg(restore.get_program()).args(restore.get_args()).output().expect("unshare is installed");
    assert!(!output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("a process in another container has"), "{output:?}");
}

#[test]
fn files_beyond_the_kernels_watch_limit_are_polled() {
    const FILES: usize = 8;
    // A user namespace has a limit of its own, so other processes are not affected.
    const LIMITED: &str =
        r#"unshare --user --map-root-user sh -c 'echo 4 > /proc/sys/user/max_inotify_watches && exec "$@"' sh"#;
    let world = World::new();
    let wrapper = world.path().join("limited");
    write_script(&wrapper, &format!("#!/bin/sh\nexec {LIMITED} '{}' \"$@\"\n", executable().display()))
        .expect("written");
    let mut node = Node::new(&wrapper, world.path(), "saas", &world.nats.url()).expect("create node");
    let tenants = Tenants::configure(&mut node, NESTED).expect("configure tenants");
    let names = tenants.create_many(FILES).expect("create tenants");
    node.start().expect("daemon starts");
    tenants::wait_until_idle(&node, FILES).expect("every file is read");

    // The root and three tenants' directories are watched.
    let status = await_status(&node, "five polled tenants", s(30), |status| status["tenants"]["polled"] == FILES - 3);
    for text in [status["tenants"]["watch_problem"].to_string(), node.log()] {
        assert!(text.contains("fs.inotify.max_user_watches"), "{text}");
    }
    for name in &names {
        let mut application = tenants.application(name, &world.expected).expect("open tenant");
        application.commit(&EventGenerator::new(name, 1).take(2)).expect("committed");
    }
    // This ends before the first periodic sweep would find the commits.
    eventually("all events", s(40), || match world.check_delivery() {
        report if report.lost.is_empty() => Ok(()),
        report => Err(report.to_string()),
    });
    assert_delivered(&world);
}
