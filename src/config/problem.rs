//! Configuration errors and warnings with their locations. Up to [`MAX_PROBLEMS`] are reported at once.

use std::fmt;
use std::path::PathBuf;

use outboxd_store::suggestion::spelling::nearest;

/// The maximum number of problems that one load reports.
pub const MAX_PROBLEMS: usize = 20;

/// The maximum message length in characters. Messages quote keys and values, which can be as long as the file.
const MAX_MESSAGE_CHARS: usize = 600;

/// The location of a value or a problem.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Location {
    /// A position in a file. Line and column (in characters) start at 1.
    File { path: PathBuf, line: usize, column: usize },
    /// A whole file, which may be missing.
    WholeFile(PathBuf),
    /// An environment variable.
    Environment(String),
    /// A command-line argument.
    Argument(&'static str),
    /// No location, because no configuration was found.
    Unknown,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::File { path, line, column } => write!(f, "{}:{line}:{column}", path.display()),
            Location::WholeFile(path) => write!(f, "{}", path.display()),
            Location::Environment(name) => write!(f, "environment variable {name}"),
            Location::Argument(name) => f.write_str(name),
            Location::Unknown => f.write_str("configuration"),
        }
    }
}

/// An error or a warning.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[error("{location}: {message}")]
pub struct Problem {
    pub location: Location,
    pub message: String,
}

impl Problem {
    /// Makes the message a single line of bounded length, keeping its start and its end.
    pub(super) fn shorten(&mut self) {
        let mut chars: Vec<char> = self.message.chars().collect();
        if chars.len() > MAX_MESSAGE_CHARS {
            chars.splice(MAX_MESSAGE_CHARS / 2..chars.len() - MAX_MESSAGE_CHARS / 2, ['…']);
        }
        self.message = chars.into_iter().map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect();
    }
}

/// The errors of an invalid configuration, in file order. Never empty. Displays one per line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(Problem::to_string).collect::<Vec<_>>().join("\n"))]
pub struct Problems(pub Vec<Problem>);

impl Problems {
    /// Creates a list with a single problem.
    pub(crate) fn single(location: Location, message: impl Into<String>) -> Self {
        Self(vec![Problem { location, message: message.into() }])
    }
}

/// Formats the result of [`nearest`] as a message suffix, which is empty if there is no suggestion.
pub(super) fn did_you_mean<'a>(input: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    nearest(input, candidates).map_or(String::new(), |name| format!("; did you mean \"{name}\"?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_names_are_suggested() {
        let known = ["batch", "batch_bytes", "lease", "max_attempts"];
        for (input, expected) in [("batchh", "batch"), ("max_atempts", "max_attempts"), ("leaes", "lease")] {
            assert_eq!(did_you_mean(input, known), format!("; did you mean \"{expected}\"?"));
        }
        assert_eq!([did_you_mean("zzz", known), did_you_mean("", known)], ["", ""]);
    }

    #[test]
    fn problems_display_as_file_line_column() {
        let location = Location::File { path: "/etc/outboxd/config.toml".into(), line: 3, column: 1 };
        let problems = Problems(vec![
            Problem { location, message: "first".into() },
            Problem { location: Location::Environment("OUTBOXD_X".into()), message: "second".into() },
        ]);
        assert_eq!(problems.to_string(), "/etc/outboxd/config.toml:3:1: first\nenvironment variable OUTBOXD_X: second");
    }
}
