//! Pastes whole pages into a shell, from top to bottom. The tests supply no file, variable or wait that the page does not.

mod terminal;

use outboxd_lab::receiver::Receiver;

use super::machine::Machine;
use super::package::run_documented;
use super::support::{executable, s};
use terminal::Terminal;

/// Returns the inline code of `text` that begins with `kill`.
fn kill_command(text: &str) -> &str {
    text.split('`').find(|code| code.starts_with("kill %")).expect("a command that stops the jobs")
}

#[test]
fn readme_leads_from_a_clone_to_a_second_database_and_a_webhook() {
    let mut terminal = Terminal::in_clone();
    let receiver = Receiver::start().unwrap();
    let readme = include_str!("../../README.md").replace("https://example.com/events", &receiver.url());
    let (_, after_demo) = readme.split_once("docs/picture.png").unwrap();
    let (walkthrough, rest) = after_demo.split_once("## How it works").unwrap();
    terminal.follow(walkthrough);
    terminal.run(kill_command(walkthrough));
    terminal.run("wait");

    terminal.follow(rest);
    terminal.run("sqlite3 -cmd '.timeout 5000' shop.db 'DELETE FROM orders'");
    let requests = receiver.wait_for_accepted(2, s(60)).unwrap();
    for event_type in ["orders.deleted", "invoice.deleted"] {
        assert!(requests.iter().any(|request| request.json()["event_type"] == event_type), "{event_type}");
    }
    terminal.run("outboxd config check && outboxd status");
}

#[test]
fn walkthrough_leads_from_a_classic_table_to_the_service() {
    let page = include_str!("../../docs/walkthrough.md");
    let (by_hand, as_service) = page.split_once("One command [installs").unwrap();
    let mut terminal = Terminal::in_clone();
    terminal.follow(by_hand);

    let machine = Machine::boot_bare();
    machine.copy_file("root/.cargo/bin/outboxd", &executable());
    terminal.run(&format!("mv plant.db* '{}'", machine.path("root").display()));
    run_documented(&machine, as_service.split("```").nth(1).unwrap().trim_start_matches("sh"));

    run_documented(&machine, "outboxd asset update pump-7 --expected-version 2 --name Pump --material iron");
    terminal.repeat("sqlite3 office.db 'SELECT material, version FROM assets'", "iron|3");
    terminal.run(kill_command(as_service));
}

#[test]
fn inline_capture_page_runs_in_an_empty_directory() {
    let mut terminal = Terminal::with_installed_programs();
    terminal.follow(include_str!("../../docs/capture/inline.md"));
    assert_eq!(terminal.run("sqlite3 shop.db 'SELECT count(*) FROM outbox_events'"), "7\n");
}

#[test]
fn own_table_named_outbox_events_is_refused_with_a_way_that_works() {
    let page = include_str!("../../docs/producing/existing.md");
    let (_, section) = page.split_once("### A table named `outbox_events`").unwrap();
    let mut terminal = Terminal::with_installed_programs();
    terminal.run("nats-server -js -a 127.0.0.1 -sd nats -l nats.log &");
    terminal.follow(section);
    let insert = "INSERT INTO outbox_events (topic, entity, body) VALUES ('invoice.sent', 'inv-7', '{}')";
    terminal.run(&format!("sqlite3 -cmd '.timeout 5000' app.db \"{insert}\""));
    terminal.repeat("outboxd events list --database outboxd.db --status published", "invoice/inv-7");
    let plan = terminal.run("outboxd db uninstall --database outboxd.db");
    let kept = Vec::from_iter(plan.lines().filter(|line| line.contains("uses outboxd_emit")));
    assert!(kept.len() == 1 && kept[0].contains("outbox_events_forward"), "{plan}");
    terminal.run("sqlite3 new.db 'CREATE TABLE outbox_events (id INTEGER PRIMARY KEY, topic TEXT)'");
    for command in ["db init", "db migrate"] {
        let refusal = terminal.run(&format!("outboxd {command} new.db 2>&1 || true"));
        assert!(refusal.contains("db schema --emit-table") && refusal.contains("--capture outboxd_emit"), "{refusal}");
        assert!(refusal.contains("trigger") && !refusal.contains("WAL mode"), "{refusal}");
    }
}

#[test]
fn copy_page_runs_in_an_empty_directory() {
    let (single, merged) = include_str!("../../docs/copy.md").split_once("## Merging several sources").unwrap();
    let mut terminal = Terminal::with_installed_programs();
    terminal.follow(single);
    terminal.repeat("outboxd copy compare shop.db remote.db", "the copy is equal: 5 rows");
    terminal.follow(merged);
    assert_eq!(terminal.run("sqlite3 hub.db 'SELECT site FROM orders ORDER BY total'"), "north\nsouth\n");
}
