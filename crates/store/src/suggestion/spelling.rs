//! Suggests the name that a user probably meant.

use std::path::Path;

/// The number of names that a message offers.
const MAX_SUGGESTIONS: usize = 3;

/// Returns a suffix for a message about an unknown name, such as `; did you mean "orders"?`, or an empty string.
///
/// It offers the closest candidates that are misspellings of `input`, contain it or are part of it, as `acme` is of
/// `acme.db`.
pub fn did_you_mean(input: &str, candidates: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let input = input.to_lowercase();
    let contains = |long: &str, short: &str| short.len() > 2 && long.contains(short);
    let mut ranked = Vec::new();
    for candidate in candidates {
        let lowercase = candidate.as_ref().to_lowercase();
        let is_partial = contains(&input, &lowercase) || contains(&lowercase, &input);
        let distance = typos(&input, &lowercase).or(is_partial.then(|| input.len().abs_diff(lowercase.len())));
        ranked.extend(distance.map(|distance| (distance, format!("{:?}", candidate.as_ref()))));
    }
    ranked.sort();
    ranked.dedup();
    let names = Vec::from_iter(ranked.into_iter().take(MAX_SUGGESTIONS).map(|(_, name)| name));
    if names.is_empty() { String::new() } else { format!("; did you mean {}?", names.join(" or ")) }
}

/// Returns the closest candidate of which `input` is a misspelling.
pub fn nearest<S: AsRef<str>>(input: &str, candidates: impl IntoIterator<Item = S>) -> Option<S> {
    let input = input.to_lowercase();
    let rank = |candidate: S| Some((typos(&input, &candidate.as_ref().to_lowercase())?, candidate));
    candidates.into_iter().filter_map(rank).min_by_key(|(distance, _)| *distance).map(|(_, candidate)| candidate)
}

/// Points to a file in the same directory of whose name `missing` may be a misspelling.
pub fn advise_similar_file(missing: &Path) -> Option<String> {
    let entries = std::fs::read_dir(missing.parent()?).ok()?.flatten();
    let files = entries.filter(|entry| entry.path().is_file());
    let names = files.filter_map(|entry| entry.file_name().into_string().ok());
    let name = nearest(missing.file_name()?.to_str()?, names)?;
    Some(format!("correct the path if you meant {}", missing.with_file_name(name).display()))
}

/// Returns the edit distance, unless it exceeds a third of the input.
fn typos(input: &str, candidate: &str) -> Option<usize> {
    let length = input.chars().count();
    let limit = (length / 3).max(1);
    // The distance is at least the difference in length, which is much cheaper to compute.
    let is_in_reach = candidate.chars().count().abs_diff(length) <= limit;
    is_in_reach.then(|| strsim::osa_distance(input, candidate)).filter(|distance| *distance <= limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_and_partial_names_are_suggested_closest_first() {
        let names = ["acme-europe", "acme", "a", "globex"];
        assert_eq!(did_you_mean("ACME", names), r#"; did you mean "acme" or "acme-europe"?"#);
        assert_eq!(did_you_mean("golbex", names), r#"; did you mean "globex"?"#);
        assert_eq!(did_you_mean("globex.db", names), r#"; did you mean "globex"?"#);
        assert_eq!(did_you_mean("initech", names), "");
    }

    #[test]
    fn nearest_ignores_partial_matches() {
        let known = ["batch", "batch_bytes", "lease"];
        assert_eq!(nearest("Batchh", known), Some("batch"));
        assert_eq!(nearest("lease.renewal", known), None);
        assert_eq!(nearest("", known), None);
    }
}
