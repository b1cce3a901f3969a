//! Tests for subject templates, escaping and filters.

use proptest::prelude::*;

use super::*;
use crate::headers::percent_decode;

const DEFAULT: &str = "events.{aggregate_type}.{aggregate_id}.{event}";

fn fields<'a>(aggregate_type: &'a str, aggregate_id: &'a str, event_type: &'a str) -> SubjectFields<'a> {
    SubjectFields { aggregate_type, aggregate_id, event_type, event_id: "evt-1", schema_version: 3, source: "edge 7" }
}

fn render(template: &str, aggregate_type: &str, aggregate_id: &str, event_type: &str) -> String {
    SubjectTemplate::parse(template).unwrap().render(&fields(aggregate_type, aggregate_id, event_type)).unwrap()
}

#[test]
fn default_template_strips_the_aggregate_type_prefix() {
    assert_eq!(render(DEFAULT, "asset", "asset-042", "asset.updated"), "events.asset.asset-042.updated");
    assert_eq!(render(DEFAULT, "asset", "asset-042", "moved"), "events.asset.asset-042.moved");
    assert_eq!(render(DEFAULT, "asset", "a", "assets.updated"), "events.asset.a.assets.updated");
    assert_eq!(render(DEFAULT, "asset", "a", "asset"), "events.asset.a.asset");
}

#[test]
fn only_event_and_event_type_keep_their_dots() {
    assert_eq!(render(DEFAULT, "a.b", "1.2", "a.b.c.d"), "events.a%2Eb.1%2E2.c.d");
    assert_eq!(render("e.{event_type}", "asset", "1", "asset.name.changed"), "e.asset.name.changed");
}

#[test]
fn every_placeholder_is_expanded() {
    let all = "e.{source}.v{schema_version}.{event_id}.{aggregate_type}-{aggregate_id}.{event_type}";
    assert_eq!(render(all, "t", "i", "t.x"), "e.edge%207.v3.evt-1.t-i.t.x");
}

#[test]
fn invalid_token_characters_are_escaped() {
    let cases = [
        ("a b", "a%20b"),
        ("*", "%2A"),
        (">", "%3E"),
        ("50%", "50%25"),
        ("ü", "%C3%BC"),
        ("部品", "%E9%83%A8%E5%93%81"),
        ("a\r\nPUB x", "a%0D%0APUB%20x"),
        ("\u{7f}", "%7F"),
        ("", "%-"),
        ("%-", "%25-"),
        ("$JS.API", "$JS%2EAPI"),
        ("asset-042_/:@{}", "asset-042_/:@{}"),
    ];
    for (value, expected) in cases {
        assert_eq!(render("e.{aggregate_id}", "t", value, "x"), format!("e.{expected}"), "{value:?}");
    }
}

/// Checks the escaping examples in docs/reference/wire.md, and that it lists every placeholder.
#[test]
fn documented_escapes_are_correct() {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/wire.md")).unwrap();
    let table = page.split_once("| value | token |").unwrap().1.split_once("\n\n").unwrap().0;
    let rows: Vec<Vec<&str>> = table.lines().skip(2).map(|row| row.split('`').collect()).collect();
    assert!(rows.len() >= 8, "{rows:?}");
    for row in rows {
        assert_eq!(encoded(row[1]), row[3]);
        assert_eq!(decoded(row[3]), row[1]);
    }
    for (name, _) in Placeholder::ALL {
        assert!(page.contains(&format!("| `{{{name}}}` |")), "{name} is not documented");
    }
}

#[test]
fn empty_tokens_of_an_event_type_are_escaped_too() {
    assert_eq!(render(DEFAULT, "t", "i", "t."), "events.t.i.%-");
    assert_eq!(render(DEFAULT, "t", "i", "t..x."), "events.t.i.%-.x.%-");
}

#[test]
fn invalid_templates_are_rejected() {
    use TemplateError as E;
    let cases = [
        ("", E::Empty),
        ("events..x", E::EmptyToken(2)),
        (".events", E::EmptyToken(1)),
        ("events.", E::EmptyToken(2)),
        ("events.{event", E::Unclosed),
        ("events.{evnt}", E::UnknownPlaceholder { name: "evnt".into() }),
        ("events.{a.b}", E::UnknownPlaceholder { name: "a.b".into() }),
        ("events.{}", E::UnknownPlaceholder { name: String::new() }),
        ("events.a b", E::Character(' ')),
        ("events.*", E::Character('*')),
        ("events.>", E::Character('>')),
        ("events.100%", E::Character('%')),
        ("events.x}", E::Character('}')),
        ("ereignisse.ü", E::Character('ü')),
        ("{aggregate_type}.x", E::FirstToken),
        ("e{event}.x", E::FirstToken),
        ("$JS.{event}", E::Reserved),
        ("_INBOX.{event}", E::Reserved),
    ];
    for (template, expected) in cases {
        assert_eq!(SubjectTemplate::parse(template), Err(expected), "{template:?}");
    }
    let long = format!("e.{}", "x".repeat(limits::SUBJECT_BYTES));
    assert_eq!(SubjectTemplate::parse(&long), Err(TemplateError::TooLong));
}

#[test]
fn unknown_placeholder_error_lists_the_known_ones() {
    let text = SubjectTemplate::parse("e.{evnt}").unwrap_err().to_string();
    assert!(text.contains("{evnt}") && text.contains("{event}") && text.contains("{schema_version}"), "{text}");
}

#[test]
fn length_limit_is_exact() {
    let template = SubjectTemplate::parse("e.{aggregate_id}").unwrap();
    let fits = "x".repeat(limits::SUBJECT_BYTES - 2);
    assert_eq!(template.render(&fields("t", &fits, "x")).unwrap().len(), limits::SUBJECT_BYTES);
    let above = "x".repeat(limits::SUBJECT_BYTES - 1);
    assert_eq!(template.render(&fields("t", &above, "x")), Err(SubjectTooLong { bytes: limits::SUBJECT_BYTES + 1 }));
}

#[test]
fn coverage_considers_all_stream_subjects() {
    let covered =
        |template: &str, subjects: &[&str]| SubjectTemplate::parse(template).unwrap().covered_by(subjects, "");
    let cases: [(&str, &[&str], bool); 17] = [
        (DEFAULT, &["events.>"], true),
        (DEFAULT, &[">"], true),
        (DEFAULT, &["events.*.*.>"], true),
        (DEFAULT, &["events.*.*.*"], false),
        (DEFAULT, &["events.*.*.*", "events.*.*.*.>"], true),
        (DEFAULT, &["events.*.*.*", "events.*.*.*.*.>"], false),
        (DEFAULT, &["events.asset.>"], false),
        (DEFAULT, &["orders.>", "events.>"], true),
        (DEFAULT, &["events.*.*.*.>"], false),
        (DEFAULT, &[], false),
        ("events.x", &["events.x"], true),
        ("events.x", &["events"], false),
        ("events.x", &["events.x.>"], false),
        ("events.{aggregate_id}", &["events.*"], true),
        ("events.v{aggregate_id}", &["events.v"], false),
        ("e.{event}.{event_type}.{event}.z", &["e.>"], true),
        ("e.{event}.z", &["e.*.z", "e.*.*.>"], true),
    ];
    for (template, subjects, expected) in cases {
        assert_eq!(covered(template, subjects), expected, "{template} in {subjects:?}");
    }
}

#[test]
fn coverage_uses_the_source_if_known() {
    let covered = |template: &str, subjects: &[&str], source: &str| {
        SubjectTemplate::parse(template).unwrap().covered_by(subjects, source)
    };
    let cases: [(&str, &str, &str, bool); 9] = [
        ("events.{source}.{event}", "events.north.>", "north", true),
        ("events.{source}.{event}", "events.north.>", "south", false),
        ("events.{source}.{event}", "events.north.>", "", false),
        ("events.{source}.{event}", "events.>", "", true),
        ("events.{source}.{event}", "events.plant%201%2E2.>", "plant 1.2", true),
        ("events.site-{source}.{event}", "events.site-north.>", "north", true),
        ("events.site-{source}.{event}", "events.north.>", "north", false),
        ("events.{source}-{event_id}.{event}", "events.north.>", "north", false),
        ("events.{event}.{source}", "events.*.north", "north", false),
    ];
    for (template, subject, source, expected) in cases {
        assert_eq!(covered(template, &[subject], source), expected, "{template} of {source:?} in {subject}");
    }
}

#[test]
fn coverage_check_terminates_with_many_placeholders() {
    let template = format!("e{}", ".{event}".repeat(100));
    let subjects: Vec<String> = (1..40).map(|n| format!("e{}", ".*".repeat(n))).collect();
    assert!(!SubjectTemplate::parse(&template).unwrap().covered_by(&subjects, ""));
}

#[test]
fn filters_are_validated() {
    for legal in ["a", "a.b", "a.*", "a.*.b", "a.>", ">", "*", "events.ü.%41", "$KV.x"] {
        assert_eq!(check_filter(legal), Ok(()), "{legal}");
    }
    use SubjectError as E;
    let cases = [
        ("", E::Empty),
        ("a..b", E::EmptyToken),
        (".a", E::EmptyToken),
        ("a.", E::EmptyToken),
        ("a b", E::Whitespace),
        ("a\n", E::Whitespace),
        ("a.b*", E::MisplacedStar),
        ("a.>.b", E::MisplacedFullWildcard),
        ("a.b>", E::MisplacedFullWildcard),
    ];
    for (filter, expected) in cases {
        assert_eq!(check_filter(filter), Err(expected), "{filter:?}");
    }
}

#[test]
fn matching_and_overlap_follow_nats_semantics() {
    let matching = [
        ("a.*", "a.b", true),
        ("a.*", "a", false),
        ("a.*", "a.b.c", false),
        ("a.>", "a.b.c", true),
        ("a.>", "a", false),
        (">", "a", true),
        ("a.b", "a.b", true),
        ("a.b", "a.c", false),
    ];
    for (filter, subject, expected) in matching {
        assert_eq!(matches(filter, subject), expected, "{filter} {subject}");
    }
    let overlapping = [
        ("a.*", "*.b", true),
        ("a.>", "a.b.c", true),
        ("a.>", "a", false),
        ("a.b", "a.c", false),
        ("a.*", "a.*.c", false),
        ("a.>", "a.*.c", true),
    ];
    for (one, other, expected) in overlapping {
        assert_eq!((overlap(one, other), overlap(other, one)), (expected, expected), "{one} {other}");
    }
}

fn encoded(text: &str) -> String {
    let mut out = String::new();
    encode_token(text, &mut out);
    out
}

/// Decodes a token the way a subscriber would.
fn decoded(token: &str) -> String {
    if token == EMPTY { String::new() } else { percent_decode(token).unwrap().into_owned() }
}

/// Returns whether the subject is valid and has no wildcards.
fn can_be_published_to(subject: &str) -> bool {
    check_filter(subject).is_ok() && !subject.contains(['*', '>'])
}

proptest! {
    #[test]
    fn token_round_trips(text in any::<String>()) {
        prop_assert_eq!(decoded(&encoded(&text)), text);
    }

    #[test]
    fn encoded_value_is_a_single_valid_token(text in any::<String>()) {
        let token = encoded(&text);
        prop_assert!(can_be_published_to(&token) && !token.contains('.') && token.is_ascii(), "{}", token);
    }

    #[test]
    fn encoding_is_injective(one in "[a%.\\- 2]{0,4}", other in "[a%.\\- 2]{0,4}") {
        prop_assert_eq!(one == other, encoded(&one) == encoded(&other));
    }

    #[test]
    fn rendered_subject_is_valid_and_covered(
        kind in any::<String>(), id in any::<String>(), event in any::<String>()
    ) {
        let template = SubjectTemplate::parse(DEFAULT).unwrap();
        match template.render(&fields(&kind, &id, &event)) {
            Ok(subject) => {
                prop_assert!(can_be_published_to(&subject) && matches("events.*.*.>", &subject), "{}", subject);
            }
            Err(SubjectTooLong { bytes }) => prop_assert!(bytes > limits::SUBJECT_BYTES),
        }
    }

    /// Compares `covered_by` with a brute-force search for a subject that no filter matches.
    #[test]
    fn coverage_agrees_with_matching(
        template in prop::sample::select(vec![
            "e.{aggregate_id}", "e.a.{event}", "e.{aggregate_id}.{event}", "e.{event}.a", "e.a", "e.{event}.{event}",
        ]),
        subjects in prop::collection::vec("e(\\.(a|b|\\*)){0,3}(\\.>)?", 0..4),
    ) {
        let parsed = SubjectTemplate::parse(template).unwrap();
        // Enumerate all expansions with up to five tokens per placeholder. No filter contains the token `other`.
        let mut rendered = vec![String::new()];
        for part in template.split('.') {
            let choices: Vec<String> = match part {
                "{aggregate_id}" => vec!["a".into(), "other".into()],
                "{event}" => (1..=5).map(|n| vec!["other"; n].join(".")).chain(["a".into(), "b.a".into()]).collect(),
                literal => vec![literal.to_owned()],
            };
            rendered = rendered.iter().flat_map(|head| choices.iter().map(move |c| {
                if head.is_empty() { c.clone() } else { format!("{head}.{c}") }
            })).collect();
        }
        let all = rendered.iter().all(|subject| subjects.iter().any(|filter| matches(filter, subject)));
        prop_assert_eq!(parsed.covered_by(&subjects, ""), all, "{} in {:?}", template, subjects);
    }
}

#[test]
fn template_of_a_tenant_has_the_escaped_name_and_can_be_recorded() {
    let template = SubjectTemplate::parse("events.{tenant}.{aggregate_id}.{event}.end").unwrap();
    assert_eq!(template.for_tenant("acme").as_str(), "events.acme.{aggregate_id}.{event}.end");
    for (name, token) in [("a.b c", "a%2Eb%20c"), ("*", "%2A"), ("{event}", "{event}"), ("é%41", "%C3%A9%2541")] {
        let bound = template.for_tenant(name);
        assert!(!bound.as_str().contains(' '), "{bound}");
        assert_eq!(render(bound.as_str(), "order", "7", "order.paid"), format!("events.{token}.7.paid.end"));
        assert_eq!(bound.filter("shop"), format!("events.{token}.*.>"));
    }
    let too_long = template.for_tenant(&"é".repeat(200));
    assert!(too_long.render(&fields("order", "7", "order.paid")).is_err());
}
