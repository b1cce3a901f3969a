//! Logging to standard error or journald, with a level that can be changed at run time.
//!
//! Logging must never block event processing. If the pipe is closed, the disk is full or the reader has stalled, lines
//! are dropped and counted. A stalled reader causes at most one short wait until it recovers.

use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tracing_subscriber::filter::EnvFilter;
use tracing_subscriber::fmt::format::DefaultFields;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::Registry;
use tracing_subscriber::{Layer, reload};

use crate::telemetry::journal::{self, JournalLayer};
use crate::telemetry::log_mask::{self, Masked};
use crate::telemetry::log_repeats::RepeatFilter;
use crate::telemetry::recent_log::RecentLogLayer;

/// The log output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogFormat {
    Text,
    Json,
    Journald,
    /// journald if standard error is connected to the journal, otherwise text.
    Auto,
}

/// An error from initializing logging or changing the level.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The value is neither a level nor a list of filter directives.
    #[error(
        "invalid log level {level:?}: {why}; allowed: error, warn, info, debug, trace, or directives such as \
         \"info,outboxd::relay=debug\""
    )]
    Level { level: String, why: String },
    #[error("cannot connect to the journal at /run/systemd/journal/socket (log.format = \"journald\")")]
    Journal(#[source] io::Error),
    #[error("logging is already initialized")]
    AlreadyInitialized,
}

/// A handle for changing the log level.
#[derive(Debug)]
pub(crate) struct LogHandle(reload::Handle<EnvFilter, Registry>);

static DROPPED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of log lines that could not be written since the process started.
pub(crate) fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Counts one dropped line.
pub(super) fn count_dropped() {
    DROPPED.fetch_add(1, Ordering::Relaxed);
}

/// Installs the global subscriber. Fails if one is already installed.
pub(crate) fn init(level: &str, format: LogFormat) -> Result<LogHandle, LogError> {
    let (filter, handle) = reload::Layer::new(filter(level)?);
    let format = if format == LogFormat::Auto && stderr_is_journal() { LogFormat::Journald } else { format };
    // Internal errors are reported with `eprintln!`, which would panic on the closed pipe that caused them.
    let lines = || {
        tracing_subscriber::fmt::layer().with_writer(LineBuffer::default).with_ansi(false).log_internal_errors(false)
    };
    let layer: Box<dyn Layer<_> + Send + Sync> = match format {
        LogFormat::Journald => Box::new(JournalLayer::connect(journal::SOCKET).map_err(LogError::Journal)?),
        LogFormat::Json => Box::new(lines().json().flatten_event(true)),
        LogFormat::Text | LogFormat::Auto => {
            Box::new(lines().with_ansi(use_color()).fmt_fields(Masked(DefaultFields::new())))
        }
    };
    let subscriber = Registry::default().with(filter).with(layer).with(RecentLogLayer).with(RepeatFilter);
    tracing::subscriber::set_global_default(subscriber).map_err(|_| LogError::AlreadyInitialized)?;
    Ok(LogHandle(handle))
}

impl LogHandle {
    /// Changes the level with immediate effect.
    pub(crate) fn set_level(&self, level: &str) -> Result<(), LogError> {
        let new = filter(level)?;
        // This fails only if the subscriber has been dropped, and then there is nothing to change.
        let _ = self.0.reload(new);
        Ok(())
    }
}

/// Checks that `level` is a valid value for `log.level`.
pub fn check_level(level: &str) -> Result<(), LogError> {
    filter(level).map(|_| ())
}

/// Builds the filter. A bare level applies to outboxd only, and dependencies log nothing below `warn`.
fn filter(level: &str) -> Result<EnvFilter, LogError> {
    let bad = |why: String| LogError::Level { level: level.to_string(), why };
    // `EnvFilter` would treat a space after a comma as part of the next target name.
    let plain: String = level.split_whitespace().collect();
    let directives = match plain.to_ascii_lowercase().as_str() {
        "" => return Err(bad("it is empty".into())),
        bare @ ("off" | "error") => bare.to_string(),
        bare @ ("warn" | "info" | "debug" | "trace") => format!("warn,outboxd={bare}"),
        word if word.chars().all(char::is_alphanumeric) => return Err(bad("there is no such level".into())),
        _ => plain,
    };
    EnvFilter::try_new(directives).map_err(|e| bad(e.to_string()))
}

fn use_color() -> bool {
    io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|v| v.is_empty())
}

/// Returns whether standard error is the journal stream. systemd sets `JOURNAL_STREAM` to that stream's device and
/// inode.
fn stderr_is_journal() -> bool {
    let Ok(expected) = std::env::var("JOURNAL_STREAM") else { return false };
    let Ok(stat) = rustix::fs::fstat(io::stderr()) else { return false };
    expected == format!("{}:{}", stat.st_dev, stat.st_ino)
}

/// Returns whether `c` can disguise a line and is not among the control characters that `tracing-subscriber` escapes.
fn needs_escape(c: char) -> bool {
    c == '\r' || is_bidi_control(c)
}

/// Returns whether `c` is a Unicode bidirectional control, which can make a line display as different text.
pub(crate) fn is_bidi_control(c: char) -> bool {
    matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Buffers one log line and writes it to standard error on drop. A failed write loses the line and is not an error.
#[derive(Debug, Default)]
struct LineBuffer(Vec<u8>);

impl Write for LineBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for LineBuffer {
    fn drop(&mut self) {
        static SINK: LossySink = LossySink { stalled: Mutex::new(false), torn: AtomicBool::new(false) };
        if let Some(masked) = std::str::from_utf8(&self.0).ok().and_then(log_mask::json_line) {
            self.0 = masked.into_bytes();
        }
        if let Ok(text) = std::str::from_utf8(&self.0)
            && text.contains(needs_escape)
        {
            // This escape is valid in both the text and the JSON format.
            let escape = |c: char| if needs_escape(c) { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
            self.0 = text.chars().map(escape).collect::<String>().into_bytes();
        }
        if !self.0.is_empty() && !SINK.write_line(io::stderr().as_fd(), &self.0) {
            count_dropped();
        }
    }
}

/// How long to wait for a slow reader. After one timeout, writes do not wait again until the reader recovers.
const WRITE_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };

/// The number of bytes that can be written to a pipe without blocking once `poll` reports it writable (Linux).
const PIPE_BUF: usize = 4_096;

/// Writes lines to a file descriptor, and drops them rather than block.
#[derive(Debug)]
struct LossySink {
    /// True while the reader is not keeping up. The mutex also serializes writes.
    stalled: Mutex<bool>,
    /// The previous line was only partly written, so the next one must start with a newline.
    torn: AtomicBool,
}

impl LossySink {
    /// Returns whether the whole line was written.
    fn write_line(&self, fd: impl AsFd, line: &[u8]) -> bool {
        let mut stalled = self.stalled.lock();
        if self.torn.load(Ordering::Relaxed) && self.write(&fd, b"\n", &mut stalled) {
            self.torn.store(false, Ordering::Relaxed);
        }
        for (i, chunk) in line.chunks(PIPE_BUF).enumerate() {
            if !self.write(&fd, chunk, &mut stalled) {
                self.torn.store(i > 0 || self.torn.load(Ordering::Relaxed), Ordering::Relaxed);
                return false;
            }
        }
        true
    }

    fn write(&self, fd: impl AsFd, mut bytes: &[u8], stalled: &mut bool) -> bool {
        while !bytes.is_empty() {
            let wait = if *stalled { Timespec { tv_sec: 0, tv_nsec: 0 } } else { WRITE_TIMEOUT };
            let mut fds = [PollFd::new(&fd, PollFlags::OUT)];
            match poll(&mut fds, Some(&wait)) {
                Ok(0) => {
                    *stalled = true;
                    return false;
                }
                Ok(_) => {}
                Err(rustix::io::Errno::INTR) => continue,
                Err(_) => return false,
            }
            match rustix::io::write(&fd, bytes) {
                Ok(written) => {
                    *stalled = false;
                    bytes = &bytes[written..];
                }
                Err(rustix::io::Errno::INTR) => {}
                // A full disk or a closed pipe loses this line only. The next line tries again.
                Err(_) => return false,
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::time::Instant;

    fn sink() -> LossySink {
        LossySink { stalled: Mutex::new(false), torn: AtomicBool::new(false) }
    }

    #[test]
    fn misspelled_level_is_rejected_with_the_allowed_values() {
        for level in ["off", "error", "warn", "info", "DEBUG", " trace ", "info,outboxd::relay=trace"] {
            check_level(level).unwrap();
        }
        for level in ["", "inof", "information", "outboxd=loud"] {
            let error = check_level(level).unwrap_err().to_string();
            assert!(error.contains("allowed: error, warn, info, debug, trace"), "{error}");
        }
    }

    #[test]
    fn a_bare_level_leaves_libraries_at_warn() {
        assert_eq!(filter("debug").unwrap().to_string(), "outboxd=debug,warn");
        assert_eq!(filter("error").unwrap().to_string(), "error");
    }

    #[test]
    fn whitespace_in_directives_is_ignored() {
        for (blanks, plain) in [("info, debug", "info,debug"), (" warn , outboxd = trace ", "warn,outboxd=trace")] {
            assert_eq!(filter(blanks).unwrap().to_string(), filter(plain).unwrap().to_string());
        }
    }

    #[test]
    fn closed_pipe_drops_the_line() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        assert!(!sink().write_line(&writer, b"hello\n"));
    }

    #[test]
    fn full_disk_drops_the_line() {
        let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
        assert!(!sink().write_line(&full, b"hello\n"));
    }

    #[test]
    fn stalled_reader_causes_one_wait_and_gets_whole_lines_after_recovery() {
        let (mut reader, writer) = io::pipe().unwrap();
        let sink = sink();
        let line = [b"x".repeat(999), b"\n".to_vec()].concat();
        let mut written = 0;
        while sink.write_line(&writer, &line) {
            written += 1;
            assert!(written < 10_000, "the pipe never filled up");
        }
        // Only the line that found the pipe full has waited. If these did too, they would take over half an hour.
        let deadline = Instant::now() + std::time::Duration::from_secs(60);
        for _ in 0..100_000 {
            assert!(!sink.write_line(&writer, &line));
            assert!(Instant::now() < deadline, "every line waits for the pipe");
        }
        let mut buffer = vec![0; written * line.len()];
        reader.read_exact(&mut buffer).unwrap();
        assert!(sink.write_line(&writer, b"back\n"));
        drop(writer);
        let mut rest = String::new();
        reader.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "back\n");
    }

    #[test]
    fn line_after_a_partial_write_starts_with_a_newline() {
        let (mut reader, writer) = io::pipe().unwrap();
        let sink = sink();
        // The line is larger than any pipe buffer, so only its beginning is written.
        assert!(!sink.write_line(&writer, &b"y".repeat(1 << 20)));
        let mut head = vec![0; 1 << 19];
        let read = reader.read(&mut head).unwrap();
        assert!(head[..read].iter().all(|b| *b == b'y'));
        assert!(sink.write_line(&writer, b"next\n"));
        drop(writer);
        let mut rest = String::new();
        reader.read_to_string(&mut rest).unwrap();
        assert!(rest.ends_with("\nnext\n") && rest.trim_start_matches('y') == "\nnext\n", "{rest:?}");
    }
}
