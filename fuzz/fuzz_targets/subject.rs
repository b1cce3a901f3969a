//! Subject templates, token escaping and filters.
//!
//! Input lines: template, aggregate type, aggregate id, event type, event id, source, then up to four filters.

#![no_main]

use libfuzzer_sys::fuzz_target;
use outboxd_event::headers::percent_decode;
use outboxd_event::jetstream::subject::{SubjectFields, SubjectTemplate, check_filter, encode_token, matches, overlap};
use outboxd_event::limits;

fuzz_target!(|input: &str| {
    let mut lines = input.split('\n');
    let [template, aggregate_type, aggregate_id, event_type, event_id, source] =
        std::array::from_fn(|_| lines.next().unwrap_or_default());
    let filters: Vec<&str> = lines.filter(|filter| check_filter(filter).is_ok()).take(4).collect();

    check_token(input);
    check_token(aggregate_id);
    for one in &filters {
        for other in &filters {
            assert_eq!(overlap(one, other), overlap(other, one));
            let subject = common_subject(one, other);
            assert_eq!(overlap(one, other), matches(one, &subject) && matches(other, &subject), "{subject}");
        }
    }

    let Ok(template) = SubjectTemplate::parse(template) else { return };
    let fields = SubjectFields { aggregate_type, aggregate_id, event_type, event_id, schema_version: 1, source };
    let Ok(subject) = template.render(&fields) else { return };
    assert_eq!(check_filter(&subject), Ok(()), "{subject}");
    assert!(subject.len() <= limits::SUBJECT_BYTES && !subject.contains(['*', '>']), "{subject}");
    assert!(!subject.starts_with('$') && !matches("_INBOX.>", &subject), "{subject}");
    assert_eq!(subject.split('.').next(), template.as_str().split('.').next());
    if template.covered_by(&filters, source) {
        assert!(filters.iter().any(|filter| matches(filter, &subject)), "{subject} is not covered");
    }
});

/// Any text becomes exactly one literal token, from which it can be recovered.
fn check_token(text: &str) {
    let mut token = String::new();
    encode_token(text, &mut token);
    assert!(token.bytes().all(|b| b.is_ascii_graphic() && !b".*>".contains(&b)), "{token}");
    assert_eq!(token == "%-", text.is_empty());
    if !text.is_empty() {
        assert_eq!(percent_decode(&token).as_deref(), Some(text));
    }
}

/// Builds a subject that both filters match, if there is any.
fn common_subject(one: &str, other: &str) -> String {
    let literal = |filter, i| str::split(filter, '.').nth(i).filter(|token| !matches!(*token, "*" | ">"));
    let length = one.split('.').count().max(other.split('.').count());
    (0..length).map(|i| literal(one, i).or(literal(other, i)).unwrap_or("x")).collect::<Vec<_>>().join(".")
}
