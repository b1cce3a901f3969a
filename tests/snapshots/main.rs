//! Pins the stdout, stderr and exit code of the operator commands.
//!
//! Each file in `transcripts/` is both a scenario and its expected output. A test runs the steps of one file in a new
//! directory, and compares the result with the file. See [`transcript`] for the format.
//!
//! | Variable | Effect |
//! |---|---|
//! | `SNAPSHOTS=overwrite` | Writes the actual output to the transcripts |
//! | `SNAPSHOTS_EXECUTABLE=PATH` | Runs another `outboxd`, such as an earlier release |

mod redact;
mod sandbox;
mod transcript;

use std::path::Path;

use snapbox::Data;
use snapbox::data::DataFormat;

use crate::sandbox::Sandbox;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/snapshots");

fn check(name: &str) {
    let path = Path::new(DIRECTORY).join(format!("transcripts/{name}.txt"));
    let expected = std::fs::read_to_string(&path).expect("read transcript");
    let mut sandbox = Sandbox::new();
    let actual = transcript::replay(&expected, |step| sandbox.perform(step));
    drop(sandbox);
    snapbox::assert_data_eq!(actual, Data::read_from(&path, Some(DataFormat::Text)).raw());
}

macro_rules! transcripts {
    ($($name:ident),* $(,)?) => {
        $(#[test]
        fn $name() {
            check(stringify!($name));
        })*

        #[test]
        fn every_transcript_has_a_test() {
            let files = std::fs::read_dir(Path::new(DIRECTORY).join("transcripts")).expect("list transcripts");
            assert_eq!(files.count(), [$(stringify!($name)),*].len());
        }
    };
}

transcripts! {
    captures,
    database,
    stream_with_daemon,
    stream_without_daemon,
    tenants_with_daemon,
    tenants_without_daemon,
    webhook_with_daemon,
    webhook_without_daemon,
}
