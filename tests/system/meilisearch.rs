//! Keeps an index of a real Meilisearch equal to a table or a query, with nothing but the recipes in docs/recipes.md.
//!
//! Needs micromamba, which installs the server from conda-forge.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use outboxd_lab::LabError;
use outboxd_lab::application::query_i64;
use outboxd_lab::http::HttpClient;
use outboxd_lab::process::Process;
use outboxd_lab::server::unused_port;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rusqlite::Connection;
use serde_json::{Value, json};

use super::applications::conda_program;
use super::support::webhooks::{Site, TIMEOUT, await_webhook, write_file};
use super::support::{code_block, eventually, run};
use crate::support::webhooks::RECIPES;

const KEY: &str = "master-key-of-the-test";

const REBUILD_PRODUCTS: &str = "BEGIN IMMEDIATE;
    CREATE TABLE new_products (id TEXT PRIMARY KEY, name TEXT NOT NULL, price REAL);
    INSERT INTO new_products SELECT id, name, iif(price < 300, price + 1, price) FROM products WHERE price < 800;
    DROP TABLE products;
    ALTER TABLE new_products RENAME TO products;
    COMMIT";

/// The document of each product, by ID.
type Documents = BTreeMap<String, Value>;

struct Index {
    uid: &'static str,
    /// Selects the ID and the JSON of each document that the index should have.
    expected: &'static str,
}

const PRODUCTS: Index =
    Index { uid: "products", expected: "SELECT id, json_object('id', id, 'name', name, 'price', price) FROM products" };

const LISTINGS: Index = Index {
    uid: "listings",
    expected: "SELECT p.id, json_object('id', p.id, 'name', p.name, 'price', p.price,
            'categories', json_group_array(c.name ORDER BY c.name) FILTER (WHERE c.id IS NOT NULL))
        FROM products p
        LEFT JOIN product_categories pc ON pc.product_id = p.id
        LEFT JOIN categories c ON c.id = pc.category_id
        GROUP BY p.id",
};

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
    fn create_index(&self, index: &Index) {
        let script = code_block(RECIPES, "sh", index.uid).replace("127.0.0.1:7700", &self.address);
        let output = Command::new("sh").args(["-e", "-c", &script]).env("KEY", KEY).output().expect("sh");
        assert!(output.status.success(), "{output:?}");
        eventually("the index", TIMEOUT, || match self.get("/tasks?statuses=succeeded").expect("the tasks") {
            tasks if tasks["total"] == 2 => Ok(()),
            tasks => Err(tasks.to_string()),
        });
    }

    fn documents(&self, index: &Index) -> Documents {
        let page = self.get(&format!("/indexes/{}/documents?limit=10000", index.uid)).expect("the documents");
        let mut documents = Documents::new();
        for mut document in page["results"].as_array().into_iter().flatten().cloned() {
            document.as_object_mut().expect("an object").remove("outboxd_id");
            let id = document["id"].as_str().expect("an ID").to_owned();
            documents.insert(id, document);
        }
        documents
    }

    fn await_equal(&self, index: &Index, application: &Connection) {
        let mut query = application.prepare(index.expected).expect("a query");
        let rows = query.query_map([], |row| {
            let document: String = row.get(1)?;
            Ok((row.get(0)?, serde_json::from_str::<Value>(&document).expect("JSON")))
        });
        let expected: Documents = rows.and_then(Iterator::collect).expect("the products");
        eventually("the index to equal the database", TIMEOUT, || {
            let indexed = self.documents(index);
            let different = expected.keys().chain(indexed.keys()).find(|id| indexed.get(*id) != expected.get(*id));
            match different {
                None => Ok(()),
                Some(id) => Err(format!("{:?} instead of {:?}", indexed.get(id), expected.get(id))),
            }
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
    let site = Site::new();
    let rng = &mut StdRng::seed_from_u64(1);
    let server = Meilisearch::start(site.path());
    server.create_index(&PRODUCTS);
    let (mut node, application) = site.recipe("search", &format!("http://{}", server.address));
    write_file(&node, "search.headers", &format!("Authorization: Bearer {KEY}\n"));
    write_randomly(&application, rng);
    node.start().expect("start");
    server.await_equal(&PRODUCTS, &application);

    // Every id starts with these digits, which are "sku" in hexadecimal.
    assert_eq!(server.get("/indexes/products/search?q=736B75").expect("a search")["hits"], json!([]));
    let log = run(&node, "webhook log search");
    assert!(log.contains(r#""indexUid":"products""#) && log.contains("documentAdditionOrUpdate"), "{log}");

    let last_task = || server.get("/tasks?limit=1").expect("the tasks")["results"][0]["uid"].clone();
    for round in 0..4 {
        let before = last_task();
        write_randomly(&application, rng);
        eventually("a request", TIMEOUT, || if last_task() == before { Err("none") } else { Ok(()) });
        node.kill().expect("kill");
        write_randomly(&application, rng);
        if round == 2 {
            application.execute_batch(REBUILD_PRODUCTS).expect("rebuild");
        }
        node.start().expect("restart");
    }
    server.await_equal(&PRODUCTS, &application);
    application.execute_batch(REBUILD_PRODUCTS).expect("rebuild");
    server.await_equal(&PRODUCTS, &application);

    application.execute_batch("DELETE FROM products").expect("delete");
    server.await_equal(&PRODUCTS, &application);
    await_webhook(&node, "search", "an empty backlog", |webhook| webhook["pending"] == 0 && webhook["failed"] == 0);
    assert_eq!(server.get("/tasks?statuses=failed").expect("the tasks")["results"], json!([]));
}

#[test]
fn index_equals_its_query_after_a_renamed_category_rebuilds_and_a_kill() {
    const CATEGORIZE: &str = "INSERT INTO categories VALUES (2, 'Hats'), (3, 'Sale'), (5, 'Ties');
        INSERT INTO product_categories SELECT p.id, c.id FROM products p, categories c WHERE p.price % c.id = 0";
    const REBUILD_CATEGORIES: &str = "BEGIN IMMEDIATE;
        CREATE TABLE new_categories (id INTEGER PRIMARY KEY, position INTEGER, name TEXT NOT NULL);
        INSERT INTO new_categories SELECT id, id, iif(id = 3, name || '!', name) FROM categories WHERE id <> 5;
        DROP TABLE categories;
        ALTER TABLE new_categories RENAME TO categories;
        COMMIT";
    const REBUILD_LINKS: &str = "BEGIN IMMEDIATE;
        CREATE TABLE new_links (product_id TEXT, category_id INTEGER, PRIMARY KEY (product_id, category_id)) WITHOUT ROWID;
        INSERT INTO new_links SELECT * FROM product_categories WHERE product_id NOT LIKE 'sku 2%';
        DROP TABLE product_categories;
        ALTER TABLE new_links RENAME TO product_categories;
        COMMIT";
    const RENAME: &str = "UPDATE categories SET name = name || ' and more' WHERE id = 2";
    let site = Site::new();
    let rng = &mut StdRng::seed_from_u64(1);
    let server = Meilisearch::start(site.path());
    server.create_index(&LISTINGS);
    let (mut node, application) = site.recipe("listings", &format!("http://{}", server.address));
    write_file(&node, "listings.headers", &format!("Authorization: Bearer {KEY}\n"));
    application.execute_batch(code_block(RECIPES, "sql", "TABLE categories")).expect("the tables");
    write_randomly(&application, rng);
    application.execute_batch(CATEGORIZE).expect("the categories");
    // A verification would hide a missed change.
    node.set("capture.verify", false);
    node.start().expect("start");
    server.await_equal(&LISTINGS, &application);

    let change = |sql: &str| {
        application.execute_batch(sql).expect(sql);
        server.await_equal(&LISTINGS, &application);
    };
    change("UPDATE categories SET name = 'Headwear' WHERE id = 2");
    let count = "SELECT count(*) FROM product_categories WHERE category_id = 2";
    let members: i64 = application.query_row(count, [], |row| row.get(0)).expect("the members");
    assert!(members > 0);
    for search in ["q=Headwear", "filter=categories%3DHeadwear"] {
        let found = server.get(&format!("/indexes/listings/search?page=1&{search}")).expect("a search");
        assert_eq!(found["totalHits"], members, "{search}");
    }
    let updates = "SELECT count(*) FROM outbox_events WHERE event_type = 'listing.updated'";
    assert_eq!(query_i64(&node.database(), updates).expect("the events"), members);

    for rebuild in [REBUILD_CATEGORIES, REBUILD_PRODUCTS, REBUILD_LINKS] {
        change(rebuild);
        change(RENAME);
    }
    change("DELETE FROM product_categories WHERE product_id LIKE 'sku 1%'");
    change("INSERT INTO categories (id, name) VALUES (5, 'Scarves')");

    write_randomly(&application, rng);
    node.kill().expect("kill");
    application.execute_batch(RENAME).expect("rename");
    application.execute_batch(REBUILD_CATEGORIES).expect("rebuild");
    node.start().expect("restart");
    server.await_equal(&LISTINGS, &application);

    change("DELETE FROM products");
    await_webhook(&node, "listings", "an empty backlog", |webhook| webhook["pending"] == 0 && webhook["failed"] == 0);
    assert_eq!(server.get("/tasks?statuses=failed").expect("the tasks")["results"], json!([]));
}
