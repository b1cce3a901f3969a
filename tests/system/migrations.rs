//! Runs real migration tools on a database with outboxd's tables.
//!
//! The tests check that the advice of `db init` and of the daemon works, and that the tables can be recovered if it was
//! ignored. Needs Python with pip, and sqlite3.

use std::path::Path;
use std::process::{Command, Stdio};

use outboxd_lab::application;
use outboxd_lab::node::Node;

use super::frameworks::python;
use super::http::console_commands;
use super::support::{World, await_published, await_status, eventually, query_string, run_args, s};

const MODELS: &str = "
from sqlalchemy import Column, Integer, MetaData, Table, Text
metadata = MetaData()
Table('orders', metadata, Column('id', Integer, primary_key=True), Column('state', Text))
";

const DJANGO: &str = "
import sys, django
from django.conf import settings
from django.core.management import execute_from_command_line
settings.configure(INSTALLED_APPS=['shop'], DATABASES={'default': {'ENGINE': 'django.db.backends.sqlite3', 'NAME': 'app.db'}})
django.setup()
execute_from_command_line(sys.argv)
";

/// A stub of `php artisan schema:dump`, which saves this output of the SQLite shell without SQLite's own tables.
const ARTISAN: &str =
    r#"php() { sqlite3 -cmd '.timeout 30000' "$DB_DATABASE" '.schema --indent --nosys' > schema.sql; }"#;

/// Runs a tool in the node's directory and returns its output. Panics if the tool fails.
fn run(node: &Node, program: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(node.dir()).env("CHECKPOINT_DISABLE", "1").stdin(Stdio::null());
    let output = command.output().expect("the tool starts");
    let text = [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat();
    assert!(output.status.success(), "{command:?}: {text}");
    text
}

fn write(node: &Node, name: &str, text: &str) {
    let path = node.dir().join(name);
    std::fs::create_dir_all(path.parent().expect("a parent directory")).expect("a directory");
    std::fs::write(path, text).expect("written");
}

fn replace_in_file(node: &Node, name: &str, from: &str, to: &str) {
    let text = std::fs::read_to_string(node.dir().join(name)).expect(name);
    assert!(text.contains(from), "{name} does not contain {from:?}");
    write(node, name, &text.replace(from, to));
}

fn tables(node: &Node) -> String {
    let sql = "SELECT group_concat(name, ' ') FROM (SELECT name FROM sqlite_master WHERE type = 'table'
        AND (name LIKE 'outbox%' OR name IN ('inbox_events', 'processed_events')) ORDER BY name)";
    query_string(node, sql)
}

/// Returns the advice that `db init` prints for `tool`.
fn advice(node: &Node, tool: &str) -> String {
    let output = run_args(node, &["db", "init"]);
    let line = output.lines().find_map(|line| line.strip_prefix(&format!("{tool}: ")));
    line.unwrap_or_else(|| panic!("no line for {tool} in {output}")).to_owned()
}

fn alembic(node: &Node, arguments: &[&str]) -> String {
    run(node, &python().join("alembic"), arguments)
}

/// Sets up Alembic, and lets it create the table `orders`.
fn create_with_alembic(node: &Node) {
    write(node, "models.py", MODELS);
    alembic(node, &["init", "migrations"]);
    replace_in_file(node, "alembic.ini", "driver://user:pass@localhost/dbname", "sqlite:///app.db");
    let models = "import sys; sys.path.insert(0, '.'); from models import metadata as target_metadata";
    replace_in_file(node, "migrations/env.py", "target_metadata = None", models);
    alembic(node, &["revision", "--autogenerate", "-m", "first"]);
    alembic(node, &["upgrade", "head"]);
}

fn configure_alembic(node: &Node, advice: &str) {
    let argument = advice.split_once("this argument: ").expect("an argument").1;
    replace_in_file(node, "migrations/env.py", "context.configure(", &format!("context.configure({argument}, "));
}

#[test]
fn tables_dropped_by_alembic_are_restored_and_the_advice_prevents_it() {
    let world = World::new();
    let mut node = world.bare_node("shop");
    create_with_alembic(&node);
    let advice = advice(&node, "Alembic");
    let outboxd_tables = tables(&node);
    run_args(&node, &["capture", "add", "orders", "--type", "order"]);
    node.start().expect("up");
    let database = node.database();
    let sql = |sql: &str| application::open(&database).expect("open").execute_batch(sql);
    sql("INSERT INTO orders VALUES (1, 'placed')").expect("placed");
    await_published(&node, 1, s(20));

    // Without the advised setting, Alembic drops outboxd's tables.
    alembic(&node, &["revision", "--autogenerate", "-m", "second"]);
    alembic(&node, &["upgrade", "head"]);
    assert!(sql("UPDATE orders SET state = 'paid'").is_err(), "writes to the captured table should fail");
    await_status(&node, "the status reports the dropped tables", s(30), |status| {
        status["troubles"][0]["about"] == "dropped"
    });
    let output = run_args(&node, &["db", "init"]);
    assert!(output.contains("orders is captured as before"), "{output}");
    assert_eq!(tables(&node), outboxd_tables);
    sql("UPDATE orders SET state = 'shipped'").expect("writes succeed again");
    // The comparison that follows the reset can add a snapshot, if the update races with it.
    let messages = eventually("the update is published", s(30), || {
        let messages = world.client().messages("EVENTS").map_err(|error| error.to_string())?;
        let types = messages.iter().map(|message| message.header("ce-type"));
        let changes = Vec::from_iter(types.filter(|event_type| *event_type != "order.snapshot"));
        if changes == ["order.created", "order.updated"] { Ok(messages) } else { Err(format!("{changes:?}")) }
    });
    for (message, version) in messages.iter().zip(1..) {
        assert_eq!(message.header("Outboxd-Aggregate-Version"), version.to_string(), "a version was reused");
    }
    let last = messages.last().expect("a message");
    assert!(String::from_utf8_lossy(&last.payload).contains("shipped"));
    assert_eq!(messages[0].header("ce-source"), messages[1].header("ce-source"));

    configure_alembic(&node, &advice);
    alembic(&node, &["revision", "--autogenerate", "-m", "third"]);
    alembic(&node, &["upgrade", "head"]);
    assert_eq!(tables(&node), outboxd_tables);
}

#[test]
fn change_log_dropped_by_alembic_is_restored_and_the_advice_prevents_it() {
    let world = World::new();
    let mut node = world.bare_node("shop");
    node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["orders"]);
    create_with_alembic(&node);
    node.start().expect("up");
    let advice = eventually("the advice is logged", s(30), || {
        node.log().lines().find(|line| line.contains("Alembic: ")).map(str::to_owned).ok_or_else(|| node.log())
    });
    let database = node.database();
    let sql = |sql: &str| application::open(&database).expect("open").execute_batch(sql);
    let await_events = |expected: &[&str]| {
        eventually("the events are published", s(30), || {
            let messages = world.client().messages("EVENTS").map_err(|error| error.to_string())?;
            let types: Vec<&str> = messages.iter().map(|message| message.header("ce-type")).collect();
            if types == expected { Ok(()) } else { Err(format!("{types:?}")) }
        })
    };
    sql("INSERT INTO orders VALUES (1, 'placed')").expect("placed");
    await_events(&["orders.created"]);

    alembic(&node, &["revision", "--autogenerate", "-m", "second"]);
    alembic(&node, &["upgrade", "head"]);
    eventually("writes succeed again", s(30), || sql("UPDATE orders SET state = 'paid'"));
    await_events(&["orders.created", "orders.updated"]);
    assert!(node.log().contains("the change log has a gap"), "{}", node.log());

    configure_alembic(&node, &advice);
    assert!(alembic(&node, &["check"]).contains("No new upgrade operations detected"));
}

#[test]
fn django_leaves_outboxd_tables_unchanged() {
    let world = World::new();
    let python = python().join("python");
    let node = world.bare_node("shop");
    write(&node, "manage.py", DJANGO);
    write(&node, "shop/__init__.py", "");
    let model = "from django.db import models\nclass Order(models.Model):\n    state = models.TextField()\n";
    write(&node, "shop/models.py", model);
    let manage = |arguments: &[&str]| run(&node, &python, &[&["manage.py"], arguments].concat());
    manage(&["makemigrations", "shop"]);
    manage(&["migrate"]);
    assert!(advice(&node, "Django").contains("no configuration is needed"));
    let outboxd_tables = tables(&node);
    write(&node, "shop/models.py", &format!("{model}    note = models.TextField(default='')\n"));
    manage(&["makemigrations", "shop"]);
    manage(&["migrate"]);
    assert_eq!(tables(&node), outboxd_tables);
}

/// Runs a script that can call `outboxd` and `php artisan schema:dump`.
fn laravel_shell(node: &Node, script: &str) -> String {
    let outboxd = format!("outboxd() {{ '{}' --config config.toml \"$@\"; }}", env!("CARGO_BIN_EXE_outboxd"));
    run(node, Path::new("bash"), &["-ec", &[ARTISAN, &outboxd, script].join("\n")])
}

#[test]
fn documented_laravel_dump_has_no_log_and_leaves_the_capture_intact() {
    const DUMP_ORIGINAL: &str = "DB_DATABASE=database/database.sqlite php artisan schema:dump; cat schema.sql";
    let world = World::new();
    let mut node = world.bare_node("shop");
    node.set("database.path", "outboxd.db").set("capture.database", "database/database.sqlite");
    node.set("capture.tables", vec!["orders"]).write_config().expect("written");
    laravel_shell(
        &node,
        "mkdir database
        sqlite3 database/database.sqlite 'CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT)'
        outboxd db schema --emit-table | sqlite3 database/database.sqlite",
    );
    node.start().expect("up");
    node.stop(s(60)).expect("stopped");
    let original = laravel_shell(&node, DUMP_ORIGINAL);
    assert!(original.contains("CREATE TABLE outboxd_changes") && original.contains("CREATE TRIGGER"), "{original}");

    let recipe = console_commands(include_str!("../../docs/capture/migrations.md"));
    laravel_shell(&node, &Vec::from_iter(recipe.into_iter().map(|(command, _)| command)).join("\n"));
    let load = "sqlite3 new.db '.read schema.sql' \"SELECT name FROM sqlite_master WHERE name NOT GLOB 'sqlite_*' ORDER BY 1\"";
    assert_eq!(laravel_shell(&node, load), "orders\noutboxd_emit\n");
    assert_eq!(laravel_shell(&node, DUMP_ORIGINAL), original);
}

#[test]
fn db_init_completes_an_outbox_from_a_laravel_dump() {
    let world = World::new();
    let mut node = world.node("shop");
    laravel_shell(
        &node,
        "sqlite3 app.db 'CREATE TABLE orders (id INTEGER PRIMARY KEY AUTOINCREMENT)'
        outboxd capture add orders
        DB_DATABASE=app.db php artisan schema:dump
        rm app.db*
        sqlite3 app.db < schema.sql
        outboxd db init
        sqlite3 app.db 'INSERT INTO orders VALUES (1)'",
    );
    node.start().expect("up");
    await_published(&node, 1, s(60));
}
