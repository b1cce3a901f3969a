//! `outboxd explain`: describes an exit code, a JetStream error code or an alert, and what to do about it.
//!
//! The text of `docs/reference/codes.md` and `docs/troubleshooting.md` is compiled in, so that it is available offline.
//! `explain compatibility` prints `docs/compatibility.md`.

use serde::Serialize;

use crate::cli::CliError;
use crate::cli::report::{Output, Report};
use outboxd_store::suggest;
use outboxd_store::suggestion::spelling::did_you_mean;

const PAGES: [&str; 2] = [include_str!("../../docs/reference/codes.md"), include_str!("../../docs/troubleshooting.md")];

const COMPATIBILITY: &str = include_str!("../../docs/compatibility.md");

/// A section of a page.
#[derive(Clone, Copy, Debug)]
struct Section {
    heading: &'static str,
    body: &'static str,
}

impl Section {
    fn all() -> impl Iterator<Item = Section> {
        let split_page = |page: &'static str| page.split("\n## ").skip(1);
        PAGES.into_iter().flat_map(split_page).filter_map(|section| {
            let (heading, body) = section.split_once('\n')?;
            Some(Section { heading, body: body.trim() })
        })
    }

    /// Returns the codes (`exit 78: ..`, `10054, 10097 JetStream: ..`) or the name at the start of the heading.
    fn names(self) -> impl Iterator<Item = &'static str> {
        let words = self.heading.trim_start_matches("exit ").split([' ', ',', ':']).filter(|word| !word.is_empty());
        let is_name = |word: &&str| {
            word.bytes().all(|b| b.is_ascii_digit()) || word.starts_with("Outboxd") || *word == "Problems"
        };
        words.take_while(is_name)
    }

    /// Formats the body for a terminal, without code fences or link targets.
    fn text(self) -> String {
        let mut text = String::new();
        for line in self.body.lines() {
            match line.strip_prefix("$ ") {
                Some(command) => text.push_str(&format!("    {command}\n")),
                None if line.starts_with("```") => {}
                None => text.push_str(&format!("{}\n", without_links(line))),
            }
        }
        text
    }
}

/// Replaces each `[text](url)` with `text`.
fn without_links(line: &str) -> String {
    let mut text = String::with_capacity(line.len());
    let mut rest = line;
    while let Some(middle) = rest.find("](") {
        let (Some(open), Some(length)) = (rest[..middle].rfind('['), rest[middle..].find(')')) else { break };
        text.push_str(&rest[..open]);
        text.push_str(&rest[open + 1..middle]);
        rest = &rest[middle + length + 1..];
    }
    text + rest
}

#[derive(Debug, Serialize)]
#[serde(transparent)]
pub(super) struct Explanations {
    sections: Vec<Explanation>,
    /// Whether the text has only the headings.
    #[serde(skip)]
    is_index: bool,
}

#[derive(Debug, Serialize)]
struct Explanation {
    heading: &'static str,
    text: String,
}

impl Report for Explanations {
    fn text(&self, out: &mut Output) {
        for Explanation { heading, text } in &self.sections {
            out.text(if self.is_index { format!("{heading}\n") } else { format!("{heading}\n\n{text}") });
        }
    }
}

/// Returns the section for a code or an alert, or all of them if `code` is `all`.
pub(super) fn explain(code: &str) -> Result<Explanations, CliError> {
    let is_index = code.eq_ignore_ascii_case("all");
    let sections = if is_index {
        Section::all().collect()
    } else if code.eq_ignore_ascii_case("compatibility") {
        let (heading, body) = COMPATIBILITY.trim_start_matches("# ").split_once('\n').unwrap_or_default();
        vec![Section { heading, body: body.trim() }]
    } else {
        vec![find(code).ok_or_else(|| unknown(code))?]
    };
    let explanation = |section: Section| Explanation { heading: section.heading, text: section.text() };
    Ok(Explanations { sections: sections.into_iter().map(explanation).collect(), is_index })
}

fn unknown(code: &str) -> CliError {
    // A number that is close to a known code means something else entirely.
    let words = Section::all().flat_map(Section::names).filter(|name| name.parse::<u32>().is_err());
    let hint = did_you_mean(code, words.chain(["all", "compatibility"]));
    CliError::usage(format!("no explanation for {code:?}{hint}")).fix(format!(
        "list the known codes with `{}`; for other JetStream codes, see the event's last_error",
        suggest!(Explain, "all")
    ))
}

fn find(code: &str) -> Option<Section> {
    let query = code.trim().trim_start_matches("exit").trim();
    let query = section_of_problem(query).unwrap_or(query);
    Section::all().find(|section| section.names().any(|name| name.eq_ignore_ascii_case(query)))
}

/// Returns the name of the section that the table of problems links to for this kind.
fn section_of_problem(kind: &str) -> Option<&'static str> {
    let row = PAGES[1].lines().find(|line| line.starts_with(&format!("| `{kind}` |")))?;
    Some(row.split_once("](#").and_then(|(_, link)| link.split(')').next()).unwrap_or("Problems"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Exit;
    use outboxd_event::jetstream::error_codes::ERROR_CODES;

    #[test]
    fn every_exit_code_has_an_explanation() {
        for exit in
            [Exit::Ok, Exit::Failure, Exit::Usage, Exit::Partial, Exit::Unavailable, Exit::Internal, Exit::Config]
        {
            let section = find(&exit.code().to_string()).unwrap_or_else(|| panic!("{exit:?} is not explained"));
            assert!(section.heading.starts_with(&format!("exit {}:", exit.code())), "{}", section.heading);
        }
    }

    #[test]
    fn every_problem_has_an_explanation() {
        let kinds = crate::status::problems::ProblemKind::ALL.iter().map(|kind| kind.policy().name);
        assert_eq!(Vec::from_iter(kinds.filter(|kind| find(kind).is_none())), [""; 0]);
        assert_eq!(find("webhook_rejecting").unwrap().heading, "OutboxdWebhookRejecting");
    }

    #[test]
    fn every_rejection_code_has_an_explanation() {
        let classified = ERROR_CODES.iter().filter(|(_, class, _)| class.is_some());
        let known: Vec<u32> = classified.flat_map(|(codes, ..)| codes.clone()).chain([503, 10_060, 10_158]).collect();
        assert!(known.len() > 50, "{known:?}");
        let missing: Vec<u32> = known.into_iter().filter(|code| find(&code.to_string()).is_none()).collect();
        assert_eq!(missing, Vec::<u32>::new());
    }

    #[test]
    fn names_are_unique_and_each_code_has_a_fix() {
        let mut names: Vec<&str> = Section::all().flat_map(Section::names).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
        for section in Section::all() {
            assert!(section.names().next().is_some(), "{:?} has no name", section.heading);
            let has_fix = section.body.contains("What to do:") || section.heading.starts_with("Outboxd");
            assert!(has_fix, "{}", section.heading);
        }
    }

    #[test]
    fn sections_are_formatted_for_a_terminal() {
        assert_eq!(without_links("see [sizing.md](sizing.md), [a] and [b](c)."), "see sizing.md, [a] and b.");
        let text = find("outboxdcaptureincomplete").unwrap().text();
        assert!(text.contains("\n    outboxd status\n") && !text.contains("```") && !text.contains("]("), "{text}");
        assert!(find("exit 78").is_some() && find("10097").unwrap().heading.starts_with("10054"));
    }

    #[test]
    fn unknown_code_is_a_usage_error() {
        let error = explain("4711").unwrap_err();
        assert!(!error.message.contains("did you mean"), "{error}");
        assert!(explain("compatability").unwrap_err().message.ends_with(r#"did you mean "compatibility"?"#));
        assert_eq!(error.exit, Exit::Usage);
        assert!(error.to_string().contains("explain all"), "{error}");
    }
}
