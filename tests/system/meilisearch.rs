//! Keeps an index of a real Meilisearch equal to a table, with nothing but the recipe in docs/recipes.md.
//!
//! Needs micromamba, which installs the server from conda-forge.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use outboxd_lab::LabError;
use outboxd_lab::http::HttpClient;
use outboxd_lab::node::CommandOutput;
use outboxd_lab::process::Process;
use outboxd_lab::server::unused_port;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rusqlite::Connection;
use serde_json::{Value, json};

use super::applications::conda_program;
use super::support::eventually;
use super::support::webhooks::{Site, TIMEOUT, await_webhook, write_file};

const KEY: &str = "master-key-of-the-test";

/// The name and the price of each product, by ID.
type Products = BTreeMap<String, Value>;

struct Meilisearch {
    address: String,
    _process: Process,
}

impl Meilisearch {
    fn start(dir: &Path) -> Self {
        let address = format!("127.0.0.1:{}", unused_port().expect("a port"));
        let mut command = Command::new(conda_program("meilisearch", "1.5.1"));
        command.args(["--no-analytics", "--http-addr", &address, "--master-key", KEY]).current_dir(dir);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let process = Process::spawn(&mut command, "meilisearch").expect("spawn");
        let server = Self { address, _process: process };
        eventually("Meilisearch to start", TIMEOUT, || server.get("/health"));
        server
    }

    fn get(&self, path: &str) -> Result<Value, LabError> {
        let response = HttpClient::connect(&self.address)?.with_key(KEY).send("GET", path, &[], b"")?;
        Ok(serde_json::from_str(&response.body).unwrap_or_default())
    }

    /// Runs the commands of the recipe that create the index, and waits for their tasks.
    fn create_index(&self) {
        let (_, rest) = include_str!("../../docs/recipes.md").split_once("```sh\n").expect("a script");
        let script = rest.split_once("```").expect("its end").0.replace("127.0.0.1:7700", &self.address);
        let output = Command::new("sh").args(["-e", "-c", &script]).env("KEY", KEY).output().expect("sh");
        assert!(output.status.success(), "{output:?}");
        eventually("the index", TIMEOUT, || match self.get("/tasks?statuses=succeeded").expect("the tasks") {
            tasks if tasks["total"] == 2 => Ok(()),
            tasks => Err(tasks.to_string()),
        });
    }

    fn products(&self) -> Products {
        let page = self.get("/indexes/products/documents?limit=10000").expect("the documents");
        let product = |it: &Value| (it["id"].as_str().expect("an ID").to_owned(), json!([it["name"], it["price"]]));
        page["results"].as_array().into_iter().flatten().map(product).collect()
    }

    fn await_equal(&self, application: &Connection) {
        let mut query = application.prepare("SELECT id, name, price FROM products").expect("a query");
        let rows =
            query.query_map([], |row| Ok((row.get(0)?, json!([row.get::<_, String>(1)?, row.get::<_, f64>(2)?]))));
        let expected: Products = rows.and_then(Iterator::collect).expect("the products");
        eventually("the index to equal the table", TIMEOUT, || match self.products() {
            indexed if indexed == expected => Ok(()),
            indexed => Err(format!("{} documents for {} rows", indexed.len(), expected.len())),
        });
    }
}

/// Changes random rows. Meilisearch would not accept their IDs as they are.
fn write_randomly(application: &Connection, rng: &mut StdRng) {
    const UPSERT: &str = "REPLACE INTO products (id, name, price) VALUES (?1, 'Product ' || ?2, ?2 + 0.5)";
    let transaction = application.unchecked_transaction().expect("begin");
    for _ in 0..200 {
        let id = format!("sku {}/é", rng.random_range(0..150));
        let changed = match rng.random_range(0..3) {
            0 => transaction.execute("DELETE FROM products WHERE id = ?1", [id]),
            _ => transaction.execute(UPSERT, (id, rng.random_range(0..1_000))),
        };
        changed.expect("write");
    }
    transaction.commit().expect("commit");
}

#[test]
fn index_equals_its_table_after_writes_deletions_a_rebuild_and_kills() {
    const REBUILD: &str = "BEGIN IMMEDIATE;
        CREATE TABLE new_products (id TEXT PRIMARY KEY, name TEXT NOT NULL, price REAL);
        INSERT INTO new_products SELECT id, name, iif(price < 300, price + 1, price) FROM products WHERE price < 800;
        DROP TABLE products;
        ALTER TABLE new_products RENAME TO products;
        COMMIT";
    let site = Site::new();
    let rng = &mut StdRng::seed_from_u64(1);
    let server = Meilisearch::start(site.path());
    server.create_index();
    let (mut node, application) = site.recipe("search", &format!("http://{}", server.address));
    write_file(&node, "search.headers", &format!("Authorization: Bearer {KEY}\n"));
    write_randomly(&application, rng);
    node.start().expect("start");
    server.await_equal(&application);

    // Every id starts with these digits, which are "sku" in hexadecimal.
    assert_eq!(server.get("/indexes/products/search?q=736B75").expect("a search")["hits"], json!([]));
    let log = node.cli(&["webhook", "log", "search"]).and_then(CommandOutput::ok).expect("the log");
    assert!(log.contains(r#""indexUid":"products""#) && log.contains("documentAdditionOrUpdate"), "{log}");

    let last_task = || server.get("/tasks?limit=1").expect("the tasks")["results"][0]["uid"].clone();
    for round in 0..4 {
        let before = last_task();
        write_randomly(&application, rng);
        eventually("a request", TIMEOUT, || if last_task() == before { Err("none") } else { Ok(()) });
        node.kill().expect("kill");
        write_randomly(&application, rng);
        if round == 2 {
            application.execute_batch(REBUILD).expect("rebuild");
        }
        node.start().expect("restart");
    }
    server.await_equal(&application);
    application.execute_batch(REBUILD).expect("rebuild");
    server.await_equal(&application);

    application.execute_batch("DELETE FROM products").expect("delete");
    server.await_equal(&application);
    await_webhook(&node, "search", "an empty backlog", |webhook| webhook["pending"] == 0 && webhook["failed"] == 0);
    assert_eq!(server.get("/tasks?statuses=failed").expect("the tasks")["results"], json!([]));
}
