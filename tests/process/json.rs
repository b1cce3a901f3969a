//! docs/reference/json.md: each example is compared with the real answer. Members stay and keep their type; new ones may come.

use serde_json::Value;

use super::docs::Operator;

/// Where `real` lacks a member that is documented, or has it in another type. `null` stands for any.
fn differences(documented: &Value, real: &Value, path: &str, found: &mut Vec<String>) {
    match (documented, real) {
        (Value::Null, _) | (_, Value::Null) => {}
        (Value::Object(members), Value::Object(there)) => {
            for (name, value) in members {
                match there.get(name) {
                    Some(real) => differences(value, real, &format!("{path}.{name}"), found),
                    None => found.push(format!("{path}.{name} is missing")),
                }
            }
        }
        (Value::Array(documented), Value::Array(real)) => match (documented.first(), real.first()) {
            (Some(documented), Some(real)) => differences(documented, real, &format!("{path}[0]"), found),
            (Some(_), None) => found.push(format!("{path} is empty")),
            (None, _) => {}
        },
        (Value::Number(_), Value::Number(_))
        | (Value::String(_), Value::String(_))
        | (Value::Bool(_), Value::Bool(_)) => {}
        _ => found.push(format!("{path} is {real}, not as {documented}")),
    }
}

#[test]
fn every_answer_has_the_shape_that_the_page_shows() {
    let page = include_str!("../../docs/reference/json.md");
    let mut operator = Operator::with_trouble();
    operator.sql("CREATE TABLE orders (id INTEGER PRIMARY KEY, total REAL)");
    operator.types("outboxd run");
    operator.types("outboxd asset create pump-1 --name Pump --material S45C");
    operator.await_published("pump-1");
    let mut seen = 0;
    for section in page.split("\n## `").skip(1) {
        let (command, rest) = section.split_once("`\n").expect("a heading");
        let Some((_, example)) = rest.split_once("```json\n") else { continue };
        let example = example.split("\n```").next().unwrap_or_default();
        let documented: Value = serde_json::from_str(example).unwrap_or_else(|e| panic!("{command}: {e}"));
        let answer = operator.types(command);
        let real: Value = serde_json::from_str(&answer).unwrap_or_else(|e| panic!("{command}: {e}: {answer}"));
        let mut found = Vec::new();
        differences(&documented, &real, "", &mut found);
        assert!(found.is_empty(), "{command}: {found:#?}\n{answer}");
        seen += 1;
    }
    assert!(seen > 20, "{seen}");
}

#[test]
fn a_member_that_went_or_changed_its_type_is_a_difference() {
    let documented = serde_json::json!([{"a": 1, "b": {"c": "x"}, "d": null}]);
    let check = |real: Value| {
        let mut found = Vec::new();
        differences(&documented, &real, "", &mut found);
        found.len()
    };
    assert_eq!(check(serde_json::json!([{"a": 2, "b": {"c": "y", "new": 1}, "d": 7}])), 0);
    assert_eq!(check(serde_json::json!([{"a": "2", "b": {}}])), 3);
    assert_eq!(check(serde_json::json!([])), 1);
}
