//! Keeps a collection of a real FastAPI server equal to a table, with nothing but the recipe in docs/recipes.md.

use std::process::Command;

use outboxd_lab::http::HttpClient;
use outboxd_lab::process::Process;
use outboxd_lab::server::unused_port;
use serde_json::{Value, json};

use super::examples::python_with;
use super::support::webhooks::{Site, TIMEOUT, write_file};
use super::support::{eventually, run};

#[test]
fn collection_equals_its_table_and_each_other_row_is_reported() {
    const ROWS: &str = "INSERT INTO products VALUES ('p1', 'Hat', 7.5), ('é ?#%', 'Cap', 1.5), ('gone', 'Tie', 2.5),
        ('AB/12', 'Shoe', 9.5), ('../users/1', 'Root', 0.5), ('nameless', NULL, 3.5)";
    let python = python_with("rest-python", &["fastapi==0.169.1", "uvicorn==0.58.0"]).join("python");
    let port = unused_port().expect("a port");
    let address = format!("127.0.0.1:{port}");
    let mut command = Command::new(python);
    command.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/rest/api.py"), &port.to_string()]);
    let _server = Process::spawn(&mut command, "fastapi").expect("spawn");
    let await_collection = |expected: Value| {
        eventually("the collection", TIMEOUT, || {
            let response = HttpClient::connect(&address).and_then(|mut it| it.send("GET", "/v1/products", &[], b""));
            let body = response.map_err(|error| error.to_string())?.body;
            if serde_json::from_str::<Value>(&body).is_ok_and(|found| found == expected) { Ok(()) } else { Err(body) }
        });
    };
    await_collection(json!({}));

    let site = Site::new();
    let (mut node, application) = site.recipe("catalog", &format!("http://{address}"));
    write_file(&node, "catalog.headers", "Authorization: Bearer token\n");
    application.execute_batch(ROWS).expect("insert");
    node.start().expect("start");
    let cap = json!({"name": "Cap", "price": 1.5});
    await_collection(json!({"p1": {"name": "Hat", "price": 7.5}, "é ?#%": cap, "gone": {"name": "Tie", "price": 2.5}}));
    node.kill().expect("kill");
    application
        .execute_batch("UPDATE products SET price = 8.5 WHERE id = 'p1'; DELETE FROM products WHERE id = 'gone'")
        .expect("write");
    node.start().expect("restart");
    await_collection(json!({"p1": {"name": "Hat", "price": 8.5}, "é ?#%": cap}));

    let listed = run(&node, "events list --webhook catalog");
    for (row, reason) in [("AB/12", "HTTP 404"), ("../users/1", "segment 1"), ("nameless", "HTTP 422")] {
        let line = listed.lines().find(|line| line.contains(row)).expect("an event");
        assert!(line.contains(reason) && !line.contains("delivered"), "{listed}");
    }
}
