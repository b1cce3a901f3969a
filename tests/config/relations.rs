//! Relations between keys. Combinations that cannot work are errors, and questionable ones are warnings.

use super::{assert_one, parse, problems, warnings};

#[test]
fn impossible_combinations_are_errors() {
    let cases = [
        ("[relay]\nlease = \"5s\"\n", "2:9: ", "relay.ack_wait (5s) must be shorter than relay.lease (5s)"),
        ("[relay]\nack_wait = \"40s\"\nlease = \"30s\"\n", "2:12: ", "must be shorter"),
        (
            "[relay.backoff]\ninitial = \"2m\"\n",
            "2:11: ",
            "relay.backoff.initial (2m) must not exceed relay.backoff.cap (1m)",
        ),
        ("[relay.backoff]\ncap = \"100ms\"\n", "2:7: ", "must not exceed"),
        ("[relay]\nsubject = \"orders.{event}\"\n", "2:11: ", "does not cover"),
        ("[stream]\nsubjects = [\"events.*\"]\n", "2:12: ", "does not cover"),
        (
            "source = \"south\"\n[relay]\nsubject = \"events.{source}.{event}\"\n[stream]\nsubjects = [\"events.north.>\"]\n",
            "3:11: ",
            "does not cover, so no stream would acknowledge them",
        ),
        (
            "[relay]\nsubject = \"events.{source}.{event}\"\n[stream]\nsubjects = [\"events.north.>\"]\n",
            "2:11: ",
            "set source so that {source} can be checked",
        ),
        ("[http]\nlisten = \"0.0.0.0:8787\"\n", "2:10: ", "http.token_file"),
        ("[http]\nlisten = \"[::]:8787\"\n", "2:10: ", "http.token_file"),
        ("[inbox]\nenabled = true\n", "2:11: ", "needs at least one [[inbox.handler]]"),
    ];
    for (text, place, fragment) in cases {
        assert_one(&problems(text), place, &[fragment]);
    }
}

#[test]
fn valid_combinations_have_no_warnings() {
    for text in [
        "[relay]\nlease = \"5001ms\"\n[stream]\nduplicate_window = \"1m\"\n",
        "[relay.backoff]\ninitial = \"1m\"\n",
        "[stream]\nsubjects = [\"events.*.*.*\", \"events.*.*.*.>\"]\n",
        "source = \"north\"\n[relay]\nsubject = \"events.{source}.{event}\"\n[stream]\nsubjects = [\"events.north.>\"]\n",
        "[relay]\nenabled = false\n[stream]\nsubjects = [\"orders.>\"]\n",
        "[http]\nlisten = \"0.0.0.0:8787\"\ntoken_file = \"token\"\n",
        "[http]\nlisten = \":0\"\n",
        "[http]\nlisten = \"[::1]:8787\"\n",
        "[http]\nlisten = \"\"\n",
        "[retention]\npublished = \"0s\"\nprocessed = \"0s\"\ninbox = \"0s\"\naudit = \"0s\"\n[stream]\nmax_age = \"0s\"\n",
    ] {
        assert_eq!(warnings(text), [""; 0], "{text}");
    }
}

#[test]
fn relation_with_an_invalid_value_is_skipped() {
    assert_one(&problems("[relay]\nlease = \"0s\"\n"), "2:9: ", &["relay.lease must be"]);
}

#[test]
fn questionable_combinations_are_warnings() {
    let cases = [
        ("[stream]\nduplicate_window = \"40s\"\n", "2:20: ", "should exceed relay.lease + 2 x relay.ack_wait (40s)"),
        ("[stream]\nmax_age = \"1m\"\n", "2:11: ", "longer than stream.max_age"),
        ("[stream]\nreplicas = 2\n", "2:12: ", "tolerates no more failures than 1"),
        ("[stream]\nsubjects = [\"events.>\", \"events.x\"]\n", "2:12: ", "overlap"),
        ("[inbox]\nfilter_subjects = [\"a.*\", \"a.b\"]\n", "2:19: ", "overlap"),
        ("[nats]\nuser = \"bob\"\n", "2:8: ", "must be set together"),
        ("[nats]\ntoken_file = \"t\"\nnkey_seed_file = \"s\"\n", "3:18: ", "more than one authentication method"),
        (
            "[nats]\nurls = [\"nats://broker:4222\"]\ntoken_file = \"t\"\n",
            "2:8: ",
            "nats://broker:4222: the password or token may be sent unencrypted",
        ),
        ("[nats.tls]\ncert_file = \"c\"\n", "2:13: ", "must be set together"),
        ("[nats]\nping_interval = \"1m\"\n", "2:17: ", "frozen server"),
        ("[retention]\npublished = \"1m\"\n", "2:13: ", "at least 10m"),
        ("[[inbox.handler]]\nevent_type = \"*\"\napply = \"store\"\n", "1:1: ", "inbox.enabled is false"),
    ];
    for (text, place, fragment) in cases {
        assert_one(&warnings(text), place, &[fragment]);
    }
    let inbox = "[inbox]\nenabled = true\n[[inbox.handler]]\nevent_type = \"a*\"\napply = \"store\"\n";
    assert_eq!(warnings(inbox), [""; 0]);
    let longer = format!("{inbox}[[inbox.handler]]\nevent_type = \"asset.*\"\napply = \"assets\"\n");
    assert_eq!(warnings(&longer), [""; 0], "the longest prefix wins regardless of order");
    let cases = [
        (format!("{inbox}[retention]\nprocessed = \"1h\"\n"), "is applied twice"),
        (format!("{inbox}[relay]\nenabled = false\n[stream]\nsubjects = [\"x.>\"]\n"), "nothing in stream.subjects"),
    ];
    for (text, fragment) in cases {
        assert_one(&warnings(&text), "", &[fragment]);
    }
}

#[test]
fn handler_that_would_miss_its_events_is_an_error_of_its_inbox_alone() {
    let errors = |patterns: [&str; 2]| {
        let handlers =
            patterns.map(|pattern| format!("[[inbox.handler]]\nevent_type = '{pattern}'\napply = 'store'\n"));
        let loaded = parse(&format!("[inbox]\nenabled = true\n{}", handlers.concat())).unwrap();
        assert_eq!(loaded.warnings, []);
        Vec::from_iter(loaded.inbox_errors.iter().map(ToString::to_string))
    };
    let location = format!("{}:3:1: ", crate::PATH);
    assert_one(&errors(["a*", " a* "]), &location, &["two handlers have the event_type \"a*\""]);
    assert_one(&errors(["a*", "order.#"]), &location, &["\"order.#\"", "use '*'"]);
    assert_one(&errors(["a,b", "c"]), &location, &["\"a,b\"", "comma"]);
    assert_eq!(errors(["Envelope<Placed>", "Shop.OrderPlaced, Shop"]), [""; 0]);
}

#[test]
fn each_inbox_table_is_validated_separately() {
    let inbox = |durable: &str, extra: &str| {
        format!(
            "[[inbox]]\nenabled = true\ndurable = \"{durable}\"\n{extra}[[inbox.handler]]\nevent_type = \"*\"\napply = \"store\"\n"
        )
    };
    let both = inbox("a", "batch = 7\n") + &inbox("b", "stream = \"OTHER\"\n");
    let loaded = parse(&both).unwrap();
    assert_eq!(loaded.warnings, []);
    let inboxes: Vec<_> =
        loaded.config.inboxes().map(|i| (i.durable.as_str(), i.stream.as_str(), i.batch, i.handler.len())).collect();
    assert_eq!(inboxes, [("a", "EVENTS", 7, 1), ("b", "OTHER", 256, 1)]);
    let rules = loaded.config.inbox_settings("plant");
    assert_eq!(rules.iter().map(|r| r.durable.as_str()).collect::<Vec<_>>(), ["a", "b"]);

    // Each problem is reported once, at its own table.
    assert_one(
        &problems(&(inbox("a", "") + &inbox("a", ""))),
        "9:11: ",
        &["two [[inbox]] tables use \"a\" as their durable or name"],
    );
    assert_one(&problems(&(inbox("a", "") + &inbox("b", "batchh = 3\n"))), "10:1: ", &["did you mean \"batch\"?"]);
    assert_one(&problems(&(inbox("a", "") + &inbox("b", "batch = 0\n"))), "10:9: ", &["inbox.batch must be"]);
    let without_handler = inbox("a", "") + "[[inbox]]\ndurable = \"b\"\nenabled = true\n";
    assert_one(&problems(&without_handler), "9:11: ", &["needs at least one [[inbox.handler]]"]);
    assert_one(&problems("inbox = [1]\n"), "1:10: ", &["written as [inbox] or [[inbox]], not 1"]);
    let unmatched = inbox("a", "") + &inbox("b", "filter_subjects = [\"x.>\"]\n");
    assert_one(&warnings(&unmatched), "10:19: ", &["nothing in stream.subjects"]);
}

#[test]
fn inbox_name_defaults_to_the_durable_and_accepts_any_previous_durable() {
    let name = |value: &str| {
        let loaded = parse(&format!("[inbox]\ndurable = 'orders-2'\nname = '{value}'\n")).unwrap();
        loaded.config.inbox.name().to_owned()
    };
    assert_eq!(name(""), "orders-2");
    assert_eq!(name(" orders "), "orders");
    for durable in ["orders", "Plant_A:1", "größe", &"x".repeat(255)] {
        assert_eq!(warnings(&format!("inbox.durable = '{durable}'")), [""; 0]);
        assert_eq!(name(durable), durable);
    }
}

#[test]
fn invalid_inbox_name_is_not_described_as_a_domain() {
    let too_long = "x".repeat(256);
    for (value, reason) in [("a.b", "it contains '.'"), ("a b", "it contains ' '"), (&too_long, "the limit is 255")] {
        let found = problems(&format!("[inbox]\nname = '{value}'\n"));
        assert_one(&found, "2:8: inbox.name must be ", &["an inbox name", "\"\" to use inbox.durable", reason]);
        assert!(!found[0].contains("domain"), "{found:?}");
    }
}
