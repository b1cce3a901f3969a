//! Checks that links, page paths and test names in the documentation refer to things that exist.

use std::path::Path;

use super::{manual_pages, text_files};
use crate::support::page;

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// Returns the lines of a Markdown page that are outside code blocks.
fn prose_lines(text: &str) -> impl Iterator<Item = &str> {
    let mut in_code = false;
    text.lines().filter(move |line| {
        let is_fence = line.trim_start().starts_with("```");
        in_code ^= is_fence;
        !in_code && !is_fence
    })
}

/// Returns whether a Markdown page has a heading for which GitHub generates `anchor`.
fn has_anchor(text: &str, anchor: &str) -> bool {
    prose_lines(text).filter(|line| line.starts_with('#')).any(|heading| {
        let mut slug = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        slug == anchor
    })
}

/// Returns whether `target`, a path with an optional anchor, exists relative to `directory`.
fn target_exists(directory: &Path, target: &str) -> bool {
    match target.split_once('#') {
        Some((path, anchor)) => {
            std::fs::read_to_string(directory.join(path)).is_ok_and(|text| has_anchor(&text, anchor))
        }
        None => directory.join(target).exists(),
    }
}

#[test]
fn missing_pages_and_anchors_are_detected() {
    let docs = Path::new(REPOSITORY).join("docs");
    assert!(target_exists(&docs, "operations.md#stop-restart-and-failover"));
    assert!(!target_exists(&docs, "operations.md#missing"));
    assert!(!target_exists(&docs, "missing.md"));
    assert!(!has_anchor("```sh\n# comment\n```\n", "comment"));
}

#[test]
fn relative_links_resolve() {
    let mut checked = 0;
    let mut broken = Vec::new();
    for (name, text) in text_files().iter().filter(|(name, _)| name.ends_with(".md")) {
        let path = Path::new(REPOSITORY).join(name);
        let directory = path.parent().expect("a parent directory");
        let links = prose_lines(text).flat_map(|line| line.split("](").skip(1));
        for target in links.filter_map(|rest| rest.split(')').next()).filter(|target| !target.contains(':')) {
            let exists = match target.strip_prefix('#') {
                Some(anchor) => has_anchor(text, anchor),
                None => target_exists(directory, target),
            };
            if !exists {
                broken.push(format!("{name}: {target}"));
            }
            checked += 1;
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
    assert!(checked > 100, "{checked}");
}

/// mdBook leaves out a page that the summary does not list.
#[test]
fn summary_lists_every_page() {
    let summary = page("docs/SUMMARY.md");
    for (name, _) in manual_pages() {
        let link = format!("]({})", name.trim_start_matches("docs/"));
        assert!(name == "docs/SUMMARY.md" || summary.contains(&link), "docs/SUMMARY.md does not list {name}");
    }
}

/// A user never needs Internals, so a user page may refer to it only for rare cases.
#[test]
fn user_pages_do_not_depend_on_internals() {
    const CONTENTS: [&str; 2] = ["docs/SUMMARY.md", "docs/index.md"];
    let is_internal = |text: &str| text.contains("internals/") || text.contains("design.md");
    let mut dependent = Vec::new();
    for (name, text) in manual_pages() {
        if is_internal(&name) || CONTENTS.contains(&name.as_str()) {
            continue;
        }
        let referring = Vec::from_iter(text.split("\n\n").filter(|paragraph| is_internal(paragraph)));
        let is_optional = |paragraph: &&str| paragraph.starts_with("For rare cases, see");
        if referring.len() > 1 || !referring.iter().all(is_optional) {
            dependent.push(name);
        }
    }
    assert!(dependent.is_empty(), "move what these pages need out of Internals: {dependent:#?}");
}

/// Covers comments, error messages, alert rules and packaging files, which refer to pages by path.
#[test]
fn mentioned_pages_exist() {
    let is_path_char = |c: char| c.is_ascii_alphanumeric() || "/._-#".contains(c);
    let mut checked = 0;
    let mut missing = Vec::new();
    for (name, text) in text_files() {
        for word in text.split(|c| !is_path_char(c)) {
            let target = word.trim_start_matches(['.', '/']).trim_end_matches(['.', '#']);
            if target.starts_with("docs/") && target.contains(".md") {
                if !target_exists(Path::new(REPOSITORY), target) {
                    missing.push(format!("{name}: {target}"));
                }
                checked += 1;
            }
        }
    }
    assert!(missing.is_empty(), "missing pages:\n{}", missing.join("\n"));
    assert!(checked > 50, "{checked}");
}

#[test]
fn threat_model_names_existing_tests() {
    let security = page("docs/internals/security.md");
    let (_, threat_model) = security.split_once("\n## Threat model\n").expect("a threat model section");
    let last_cells = threat_model.lines().filter_map(|row| row.strip_suffix('|')?.rsplit('|').next());
    let mut names: Vec<&str> = last_cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect();
    assert!(names.len() > 20, "{names:?}");

    let sources: String =
        text_files().into_iter().filter(|(name, _)| name.ends_with(".rs")).map(|(_, text)| text).collect();
    names.retain(|name| !sources.contains(&format!("fn {name}(")));
    assert!(names.is_empty(), "these tests do not exist: {names:#?}");
}
