//! Decides whether an aggregate type is named after a table, as `order` is after `orders`. Pure.

/// The endings of English nouns, in the singular and the plural.
const ENDINGS: &[(&str, &str)] = &[
    ("", "s"),
    ("s", "ses"),
    ("x", "xes"),
    ("z", "zes"),
    ("z", "zzes"),
    ("ch", "ches"),
    ("sh", "shes"),
    ("o", "oes"),
    ("y", "ies"),
    ("lf", "lves"),
    ("ife", "ives"),
    ("sis", "ses"),
    ("dex", "dices"),
    ("ium", "ia"),
    ("man", "men"),
    ("child", "children"),
    ("person", "people"),
];

/// Returns whether two names differ at most in number, case and separators.
pub(super) fn are_same_noun(one: &str, other: &str) -> bool {
    let one = normalize(one);
    let other = normalize(other);
    one == other || is_plural_of(&one, &other) || is_plural_of(&other, &one)
}

fn normalize(name: &str) -> String {
    name.to_lowercase().replace(['_', '-', ' '], "")
}

fn is_plural_of(plural: &str, singular: &str) -> bool {
    ENDINGS.iter().any(|(one, many)| {
        let stem = singular.strip_suffix(one);
        stem.is_some() && stem == plural.strip_suffix(many)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_may_differ_only_in_number_case_and_separators() {
        for (one, other, expected) in [
            ("order", "orders", true),
            ("categories", "category", true),
            ("person", "people", true),
            ("address", "addresses", true),
            ("OrderItem", "order_items", true),
            ("order", "order_items", false),
            ("order", "work_orders", false),
            ("plan", "planes", false),
        ] {
            assert_eq!(are_same_noun(one, other), expected, "{one} {other}");
        }
    }
}
