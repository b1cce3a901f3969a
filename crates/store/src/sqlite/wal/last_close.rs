//! Decides how the daemon makes up for the application's last close.
//!
//! SQLite's last connection checkpoints the WAL and deletes it, and users rely on that when they copy, move or overwrite
//! the file. The daemon's connections keep the application's from being the last. So while no other process has the file
//! open, the daemon takes these steps itself:
//!
//! | When | Step | Afterwards |
//! |---|---|---|
//! | At once | [`Step::Checkpoint`] | A copy of the file has every commit. |
//! | After [`EMPTY_AFTER`] without activity | [`Step::EmptyWal`] | No frame can be applied to another file. |
//! | After [`CLOSE_AFTER`] without activity | [`Step::Close`] | A backup can be copied over the file. |
//!
//! A checkpoint blocks nobody. Emptying the WAL takes the write lock and slows the next commits down, so it waits until
//! neither a backlog nor an application that connects for each request is in the middle of its work.
//!
//! An application that was connected for [`LONG_CONNECTION`] has stopped, and a script may restore the file and restart
//! the application within milliseconds. All three steps are then due at once.

use std::time::{Duration, Instant};

use super::index::WalIndexHeader;

/// Longer than the gaps between the commits of a backlog.
const EMPTY_AFTER: Duration = Duration::from_millis(20);
/// Longer than a publisher keeps an unused lease, whose release would open the file again.
pub const CLOSE_AFTER: Duration = Duration::from_millis(200);

/// Longer than most requests.
const LONG_CONNECTION: Duration = Duration::from_millis(500);

/// The state of a database at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    pub index: WalIndexHeader,
    /// Whether the WAL file has any contents.
    pub has_wal: bool,
    /// Whether another process has the file open.
    pub is_shared: bool,
    /// Whether the daemon is writing, or a process has closed the file since the previous sample.
    pub is_active: bool,
    /// The commit counter after the latest commit of another process.
    pub external_commit: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Checkpoint,
    EmptyWal,
    Close,
}

/// What the earlier samples have shown.
#[derive(Debug)]
pub struct LastClose {
    commits: u32,
    active_at: Instant,
    /// The latest [`Sample::external_commit`] that a checkpoint has been due for.
    checkpointed: Option<u32>,
    /// Since when every sample has shown another process.
    shared_since: Option<Instant>,
    /// Whether the last process that had the file open had a long connection.
    has_stopped: bool,
}

impl LastClose {
    pub fn new(now: Instant) -> Self {
        Self { commits: 0, active_at: now, checkpointed: None, shared_since: None, has_stopped: false }
    }

    /// Returns the steps that are due.
    pub fn next(&mut self, sample: Sample, now: Instant) -> &'static [Step] {
        let has_committed = std::mem::replace(&mut self.commits, sample.index.commits) != sample.index.commits;
        if has_committed || sample.is_shared || sample.is_active {
            self.active_at = now;
        }
        if sample.is_shared {
            self.shared_since.get_or_insert(now);
            return &[];
        }
        let is_new = std::mem::replace(&mut self.checkpointed, sample.external_commit) != sample.external_commit;
        let connection = self.shared_since.take().map(|since| now - since);
        if connection.is_some() || is_new {
            self.has_stopped = connection >= Some(LONG_CONNECTION);
            return if self.has_stopped {
                &[Step::Checkpoint, Step::EmptyWal, Step::Close]
            } else {
                &[Step::Checkpoint]
            };
        }
        let quiet = now - self.active_at;
        match sample.has_wal {
            true if quiet >= EMPTY_AFTER => &[Step::EmptyWal],
            false if quiet >= CLOSE_AFTER || self.has_stopped => &[Step::Close],
            true | false => &[],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: &[Step] = &[];

    /// Returns a database whose WAL has this many commits, the first of them by another process.
    fn with_commits(commits: u32) -> Sample {
        let mut sample = Sample { has_wal: true, external_commit: Some(1), ..Sample::default() };
        sample.index.commits = commits;
        sample.index.frames = commits;
        sample
    }

    /// Takes one sample every ten milliseconds.
    fn run<const N: usize>(samples: [Sample; N]) -> [&'static [Step]; N] {
        let mut now = Instant::now();
        let mut policy = LastClose::new(now);
        samples.map(|sample| {
            now += Duration::from_millis(10);
            policy.next(sample, now)
        })
    }

    #[test]
    fn close_of_the_application_is_followed_by_a_checkpoint_and_then_an_empty_wal() {
        let closed = with_commits(1);
        let open = Sample { is_shared: true, ..closed };
        let steps = run([open, open, open, open, closed, closed]);
        assert_eq!(steps, [NONE, NONE, NONE, NONE, &[Step::Checkpoint], &[Step::EmptyWal]]);
    }

    #[test]
    fn file_of_a_stopped_application_is_closed_at_once_or_as_soon_as_possible() {
        let mut samples = [Sample { is_shared: true, ..with_commits(1) }; 62];
        samples[60] = Sample { is_active: true, ..with_commits(1) };
        samples[61] = Sample { has_wal: false, ..with_commits(1) };
        let steps = run(samples);
        assert_eq!(steps[59..], [NONE, &[Step::Checkpoint, Step::EmptyWal, Step::Close], &[Step::Close]]);
    }

    #[test]
    fn file_is_closed_only_after_the_requests_of_an_application_have_paused() {
        let idle = Sample::default();
        let request = Sample { is_active: true, ..idle };
        let steps = run::<36>(std::array::from_fn(|at| if at == 15 { request } else { idle }));
        assert_eq!(steps.iter().position(|due| !due.is_empty()), Some(35));
        assert_eq!(steps[35], [Step::Close]);
    }

    #[test]
    fn backlog_is_interrupted_by_one_checkpoint_only() {
        let writing = Sample { is_active: true, ..with_commits(3) };
        let steps = run([with_commits(2), with_commits(3), writing, writing, with_commits(4), with_commits(4)]);
        assert_eq!(steps, [&[Step::Checkpoint], NONE, NONE, NONE, NONE, NONE]);
    }
}
