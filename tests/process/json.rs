//! Compares each example in docs/reference/json-examples.md with the real output. Fields may be added, but not removed
//! or changed in type.

use serde_json::Value;

use super::docs::Operator;

/// Collects the documented fields that `actual` lacks or has with a different type. `null` matches any type.
fn differences(documented: &Value, actual: &Value, path: &str, found: &mut Vec<String>) {
    match (documented, actual) {
        (Value::Null, _) | (_, Value::Null) => {}
        (Value::Object(fields), Value::Object(actual_fields)) => {
            for (name, value) in fields {
                match actual_fields.get(name) {
                    Some(actual) => differences(value, actual, &format!("{path}.{name}"), found),
                    None => found.push(format!("{path}.{name} is missing")),
                }
            }
        }
        (Value::Array(documented), Value::Array(actual)) => match (documented.first(), actual.first()) {
            (Some(documented), Some(actual)) => differences(documented, actual, &format!("{path}[0]"), found),
            (Some(_), None) => found.push(format!("{path} is empty")),
            (None, _) => {}
        },
        (Value::Number(_), Value::Number(_))
        | (Value::String(_), Value::String(_))
        | (Value::Bool(_), Value::Bool(_)) => {}
        _ => found.push(format!("{path} is {actual}, expected the type of {documented}")),
    }
}

#[test]
fn output_matches_the_documented_examples() {
    let page = include_str!("../../docs/reference/json-examples.md");
    let mut operator = Operator::with_failures();
    operator.sql("CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL)");
    operator.run("outboxd run");
    operator.run("outboxd asset create pump-1 --name Pump --material S45C");
    operator.await_published("pump-1");
    let mut checked = 0;
    for section in page.split("\n## `").skip(1) {
        let (command, rest) = section.split_once("`\n").expect("a heading");
        let Some((_, example)) = rest.split_once("```json\n") else { continue };
        let example = example.split("\n```").next().unwrap_or_default();
        let documented: Value = serde_json::from_str(example).unwrap_or_else(|e| panic!("{command}: {e}"));
        if command.contains("copy compare") {
            operator.run("outboxd copy init outboxd.db copy.db; sqlite3 copy.db 'INSERT INTO orders VALUES (7, 1)'");
        }
        if command.contains("inbox replay") {
            operator.run("sed -i '/^.inbox.$/,/^enabled/s/^enabled = false/enabled = true/' config.toml");
            operator.run("systemctl restart outboxd");
            operator.await_output("outboxd status || true", "skipped as our own");
        }
        let output = operator.run(command);
        let actual: Value = serde_json::from_str(&output).unwrap_or_else(|e| panic!("{command}: {e}: {output}"));
        let mut found = Vec::new();
        differences(&documented, &actual, "", &mut found);
        assert!(found.is_empty(), "{command}: {found:#?}\n{output}");
        checked += 1;
    }
    assert!(checked > 20, "{checked}");
}

#[test]
fn missing_or_retyped_field_is_a_difference() {
    let documented = serde_json::json!([{"a": 1, "b": {"c": "x"}, "d": null}]);
    let check = |actual: Value| {
        let mut found = Vec::new();
        differences(&documented, &actual, "", &mut found);
        found.len()
    };
    assert_eq!(check(serde_json::json!([{"a": 2, "b": {"c": "y", "new": 1}, "d": 7}])), 0);
    assert_eq!(check(serde_json::json!([{"a": "2", "b": {}}])), 3);
    assert_eq!(check(serde_json::json!([])), 1);
}
