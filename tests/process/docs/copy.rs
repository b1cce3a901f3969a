//! Runs the commands of docs/copy.md, which start several daemons.

use rusqlite::Connection;

use super::{Operator, block, commands};
use crate::support::page;

const SHOP: &str = "
    CREATE TABLE customers (id INTEGER PRIMARY KEY, email TEXT UNIQUE, photo BLOB);
    CREATE TABLE orders (id TEXT PRIMARY KEY, customer INTEGER REFERENCES customers ON DELETE CASCADE, total REAL);
    INSERT INTO customers VALUES (1, 'a@example.com', x'cafe'), (2, 'b@example.com', NULL);
    INSERT INTO orders VALUES ('o1', 1, 2.0), ('o2', 1, 0.1), ('o3', 2, 9e999)";

impl Operator {
    /// Returns a shell with the application's database, and without a configuration file.
    fn with_application(database: &str) -> Self {
        let shell = Self::without_config();
        shell.change(database, SHOP);
        shell
    }

    fn change(&self, database: &str, script: &str) {
        Connection::open(self.home().join(database)).expect("open").execute_batch(script).expect(script);
    }

    /// Pastes the page's block that contains `needle`, and returns the number of its commands.
    fn follow(&mut self, needle: &str) -> usize {
        self.paste(&block(&page("docs/copy.md"), "console", needle)).len()
    }
}

/// A source and its copy, whose shells share only the source's nats-server.
struct Machines {
    remote: Operator,
    source: Operator,
}

impl Machines {
    fn start() -> Self {
        let mut source = Operator::with_application("shop.db");
        let urls = format!("[\"{}\"]", source.nats.url());
        let mut remote = Operator { location_var: ("OUTBOXD_NATS_URLS", urls.into()), ..Operator::new() };
        source.follow("--capture-from shop.db");
        source.follow("copy schema");
        std::fs::rename(source.home().join("schema.sql"), remote.home().join("schema.sql")).expect("moved");
        remote.follow("< schema.sql");
        let mut machines = Self { remote, source };
        machines.await_equal();
        machines
    }

    /// Only this check sees the files of both machines.
    fn await_equal(&mut self) {
        let compare = format!("outboxd copy compare shop.db '{}/remote.db'", self.remote.home().display());
        self.source.await_output(&compare, "the copy is equal: 5 rows");
    }

    /// Adds a column at the source, and returns the copy's status once it contains `expected`.
    fn add_column(&mut self, expected: &str) -> String {
        self.source.change(
            "shop.db",
            "ALTER TABLE orders ADD COLUMN currency TEXT DEFAULT 'EUR'; UPDATE orders SET currency = 'JPY' WHERE id = 'o1'",
        );
        self.remote.await_output("outboxd status --database remote.db", expected)
    }

    fn await_repaired(&mut self) {
        self.await_equal();
        self.remote.await_clean("--database remote.db");
    }
}

#[test]
fn three_commands_make_a_live_copy() {
    const COMPARE: &str = "outboxd copy compare shop.db copy.db";
    let mut shell = Operator::with_application("shop.db");
    assert_eq!(shell.follow("--capture-from shop.db") + shell.follow("--database copy.db --copy"), 3);
    let promised = block(&page("docs/copy.md"), "console", COMPARE);
    shell.await_output(COMPARE, promised.split_once('\n').expect("output").1);
    let dashboard = shell.run("outboxd dashboard --database copy.db");
    assert!(dashboard.starts_with("http://127.0.0.1:") && !dashboard.contains(":8787/"), "{dashboard}");

    shell.change("shop.db", "DELETE FROM customers WHERE id = 1; UPDATE orders SET id = 'o4'");
    shell.await_output(COMPARE, "equal: 2 rows");

    shell.change("shop.db", "ALTER TABLE orders ADD note TEXT");
    shell.change("shop.db", "UPDATE orders SET note = 'late'");
    shell.await_output(COMPARE, "waiting");
    shell.run("outboxd reload --database copy.db; outboxd copy init shop.db copy.db");
    shell.await_output(COMPARE, "equal: 2 rows");

    shell.change("copy.db", "INSERT INTO customers (id) VALUES (9)");
    shell.follow("sent 5 rows");
    shell.await_output(COMPARE, "equal: 2 rows");
    shell.change("shop.db", "ALTER TABLE orders RENAME note TO remark");
    shell.follow("--alter");
    shell.await_output(COMPARE, "equal: 2 rows");

    shell.await_clean("--database outboxd.db");
    shell.await_clean("--database copy.db");

    shell.follow("copy schema");
    shell.run("sqlite3 remote.db < schema.sql; outboxd db init remote.db");
    shell.await_output("outboxd copy compare shop.db remote.db", "customers: id = 2 is missing from the copy");
}

#[test]
fn merged_copy_names_the_source_of_each_row() {
    let mut shell = Operator::with_application("north.db");
    shell.follow("--capture-from north.db");
    shell.follow("copy init north.db");
    let compare = block(&page("docs/copy.md"), "console", "copy compare north.db");
    shell.await_output(commands(&compare)[0], "5 rows in 2 tables\n");
    let hub = Connection::open(shell.home().join("hub.db")).expect("open");
    assert_eq!(hub.query_row("SELECT count(*) FROM orders WHERE site = 'north'", [], |row| row.get(0)), Ok(3));
}

#[test]
fn remote_copy_gets_a_column_from_the_pages_statement() {
    let mut machines = Machines::start();
    machines.add_column("has no column named currency");
    machines.remote.follow("ADD COLUMN");
    machines.await_repaired();
}

#[test]
fn remote_copy_gets_a_column_from_the_advice_in_its_status() {
    let mut machines = Machines::start();
    let status = machines.add_column("has no column named currency");
    assert!(status.contains("add_columns") && status.contains("command is enough"), "{status}");
    let advised = |start: &str| status.split('`').find(|code| code.starts_with(start)).expect(&status);
    machines.remote.change("remote.db", advised("ALTER TABLE"));
    machines.source.run(&format!("{} --database outboxd.db", advised("outboxd copy resync")));
    machines.await_repaired();
}

#[test]
fn remote_copy_adds_a_column_with_the_pages_configuration() {
    let mut machines = Machines::start();
    machines.remote.stop();
    machines.remote.write_config(&block(&page("docs/copy.md"), "toml", "add_columns"));
    machines.remote.start();
    machines.add_column("older rows have no value for the new column currency");
    machines.source.follow("sent 5 rows");
    machines.await_repaired();
}
