//! Runs the commands of docs/copy.md, which start several daemons.

use outboxd_lab::process::Process;
use rusqlite::Connection;

use super::{Operator, block, commands, page};
use crate::support::{eventually, s};

const SHOP: &str = "
    CREATE TABLE customers (id INTEGER PRIMARY KEY, email TEXT UNIQUE, photo BLOB);
    CREATE TABLE orders (id TEXT PRIMARY KEY, customer INTEGER REFERENCES customers ON DELETE CASCADE, total REAL);
    INSERT INTO customers VALUES (1, 'a@example.com', x'cafe'), (2, 'b@example.com', NULL);
    INSERT INTO orders VALUES ('o1', 1, 2.0), ('o2', 1, 0.1), ('o3', 2, 9e999)";

/// A shell without a configuration file, and the daemons that it has started.
struct Shell {
    daemons: Vec<Process>,
    operator: Operator,
}

impl Shell {
    /// Creates the application's database.
    fn new(database: &str) -> Self {
        let operator = Operator::without_config();
        let shell = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.stdin.read())";
        operator.install_stub("sqlite3", &format!("exec python3 -c '{shell}' \"$@\""));
        let shell = Self { daemons: Vec::new(), operator };
        shell.sql(database, SHOP);
        shell
    }

    fn sql(&self, database: &str, script: &str) {
        let conn = Connection::open(self.operator.home().join(database)).expect("open");
        conn.execute_batch(script).expect(script);
    }

    /// Runs the block of commands that contains `needle`, and returns their number.
    fn run_block(&mut self, needle: &str) -> usize {
        let commands = commands(&format!("```console\n{}", block(&page("docs/copy.md"), "console", needle)));
        for command in &commands {
            if let Some(daemon) = command.strip_suffix(" &") {
                let mut bash = self.operator.command("bash");
                // The source must not take the default port from other tests. A copy finds its own.
                if daemon.contains("--copy") {
                    bash.env_remove("OUTBOXD_HTTP_LISTEN");
                }
                bash.args(["-c", &format!("exec env {daemon} >> daemon.log 2>&1")]);
                self.daemons.push(Process::spawn(&mut bash, daemon).expect("started"));
                if daemon.contains("--capture-from") {
                    self.await_output("outboxd status --database outboxd.db || true", "2 tables of");
                }
            } else if command.contains("copy compare") {
                self.await_output(command, "5 rows in 2 tables\n");
            } else {
                self.operator.run(command);
            }
        }
        commands.len()
    }

    fn await_output(&mut self, command: &str, expected: &str) -> String {
        eventually(expected, s(30), || match self.operator.run(command) {
            output if output.contains(expected) => Ok(output),
            output => Err(output + &self.operator.run("cat daemon.log")),
        })
    }
}

#[test]
fn three_commands_make_a_live_copy() {
    const COMPARE: &str = "outboxd copy compare shop.db copy.db";
    let mut shell = Shell::new("shop.db");
    assert_eq!(shell.run_block("--capture-from shop.db") + shell.run_block("--database copy.db --copy"), 3);
    let promised = block(&page("docs/copy.md"), "console", COMPARE);
    shell.await_output(COMPARE, promised.split_once('\n').expect("output").1);
    let dashboard = shell.operator.run("outboxd dashboard --database copy.db");
    assert!(dashboard.starts_with("http://127.0.0.1:") && !dashboard.contains(":8787/"), "{dashboard}");

    shell.sql("shop.db", "DELETE FROM customers WHERE id = 1; UPDATE orders SET id = 'o4'");
    shell.await_output(COMPARE, "equal: 2 rows");

    shell.sql("shop.db", "ALTER TABLE orders ADD note TEXT");
    shell.sql("shop.db", "UPDATE orders SET note = 'late'");
    shell.await_output(COMPARE, "waiting");
    shell.operator.run("outboxd reload --database copy.db; outboxd copy init shop.db copy.db");
    shell.await_output(COMPARE, "equal: 2 rows");

    shell.sql("copy.db", "INSERT INTO customers (id) VALUES (9)");
    shell.run_block("sent 5 rows");
    shell.await_output(COMPARE, "equal: 2 rows");
    shell.sql("shop.db", "ALTER TABLE orders RENAME note TO remark");
    shell.run_block("--alter");
    shell.await_output(COMPARE, "equal: 2 rows");

    shell.operator.await_clean("--database outboxd.db");
    shell.operator.await_clean("--database copy.db");

    shell.run_block("copy schema");
    shell.await_output("outboxd copy compare shop.db remote.db", "customers: id = 2 is missing from the copy");
}

#[test]
fn merged_copy_names_the_source_of_each_row() {
    let mut shell = Shell::new("north.db");
    shell.run_block("--source-column");
    let hub = Connection::open(shell.operator.home().join("hub.db")).expect("open");
    assert_eq!(hub.query_row("SELECT count(*) FROM orders WHERE site = 'north'", [], |row| row.get(0)), Ok(3));
}
