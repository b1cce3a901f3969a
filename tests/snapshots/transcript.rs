//! The format of a transcript. The first character of a line says what it is.
//!
//! | Prefix | Line |
//! |---|---|
//! | `$` | A shell command, whose output follows |
//! | `%` | An action of the harness; see [`crate::sandbox`] |
//! | `>` | A further line of the command or action |
//! | `#` | A comment |
//! | `\|` | Standard output |
//! | `!` | Standard error |
//! | `?` | The exit code, unless it is 0 |

use outboxd_lab::node::CommandOutput;

/// A step of a scenario, without its prefix.
pub(crate) enum Step<'a> {
    Command(&'a str),
    Action(&'a str),
}

/// Performs the steps of `transcript`, and returns it with their output in place of the recorded output.
pub(crate) fn replay(transcript: &str, mut perform: impl FnMut(Step) -> Option<CommandOutput>) -> String {
    let mut replayed = String::new();
    let mut lines = transcript.lines().filter(|line| !line.starts_with(['|', '!', '?'])).peekable();
    while let Some(line) = lines.next() {
        replayed.extend([line, "\n"]);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut text = line.to_owned();
        while let Some(further) = lines.next_if(|line| line.starts_with('>')) {
            replayed.extend([further, "\n"]);
            text.extend(["\n", further.get(2..).unwrap_or_default()]);
        }
        let step = match text.split_once(' ') {
            Some(("$", command)) => Step::Command(command),
            Some(("%", action)) => Step::Action(action),
            _ => panic!("unknown prefix: {line}"),
        };
        replayed.extend(perform(step).as_ref().map(format));
    }
    replayed
}

fn format(output: &CommandOutput) -> String {
    let exit = match output.code {
        Some(0) => String::new(),
        Some(code) => format!("? {code}\n"),
        None => "? killed\n".to_owned(),
    };
    prefixed('|', &output.stdout) + &prefixed('!', &output.stderr) + &exit
}

fn prefixed(prefix: char, text: &str) -> String {
    let format = |line: &str| match line.strip_suffix('\n') {
        Some("") => format!("{prefix}\n"),
        Some(line) => format!("{prefix} {line}\n"),
        None => format!("{prefix} {line} [NO NEWLINE]\n"),
    };
    text.split_inclusive('\n').map(format).collect()
}

#[test]
fn replay_replaces_only_the_output() {
    let replayed = replay("# note\n% start\n\n$ one\n> two\n| old\n? 3\n", |step| match step {
        Step::Command(text) => Some(CommandOutput { code: Some(1), stdout: format!("{text}\n\n"), stderr: "e".into() }),
        Step::Action(_) => None,
    });
    assert_eq!(replayed, "# note\n% start\n\n$ one\n> two\n| one\n| two\n|\n! e [NO NEWLINE]\n? 1\n");
}
