//! Shares a round of a read-only capture between the tables and the queries. Pure.
//!
//! All tables form one *lane*, and each query has a lane of its own. The lanes take turns, and the round ends when each
//! has been compared once. Until then, a lane that has finished begins again after a write, so that an expensive query
//! does not hold up the other captures.

use std::collections::VecDeque;

/// `P` is a position in the comparison of one capture.
#[derive(Clone, Debug)]
pub(super) struct Lanes<P>(VecDeque<Lane<P>>);

#[derive(Clone, Debug)]
pub(super) struct Lane<P> {
    captures: Vec<i64>,
    /// How many of `captures` remain to be compared, from the last to the first.
    remaining: usize,
    /// The position in the [current](Self::current) capture.
    pub(super) position: Option<P>,
    /// The number of writes when the lane last began.
    writes: u64,
    has_finished: bool,
}

impl<P> Default for Lanes<P> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<P> Lanes<P> {
    /// Takes the ids of the captures. The last of `tables` is compared first.
    pub(super) fn new(tables: Vec<i64>, queries: Vec<i64>, writes: u64) -> Self {
        let groups = queries.into_iter().map(|query| vec![query]).chain([tables]);
        let lane = |captures: Vec<i64>| Lane {
            remaining: captures.len(),
            captures,
            position: None,
            writes,
            has_finished: false,
        };
        Self(groups.filter(|captures| !captures.is_empty()).map(lane).collect())
    }

    pub(super) fn is_finished(&self) -> bool {
        self.0.iter().all(|lane| lane.has_finished)
    }

    /// Returns the lane whose turn it is.
    pub(super) fn next(&mut self, writes: u64) -> Option<&mut Lane<P>> {
        let idle = self.0.iter().rev().position(|lane| lane.remaining > 0 || lane.writes != writes)?;
        self.0.rotate_right(idle + 1);
        let lane = self.0.front_mut()?;
        if lane.remaining == 0 {
            lane.remaining = lane.captures.len();
            lane.writes = writes;
        }
        Some(lane)
    }
}

impl<P> Lane<P> {
    pub(super) fn current(&self) -> Option<i64> {
        self.captures[..self.remaining].last().copied()
    }

    pub(super) fn finish_current(&mut self) {
        self.remaining -= 1;
        self.position = None;
        self.has_finished |= self.remaining == 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: i64 = 1;
    const QUERY: i64 = 2;

    #[test]
    fn table_is_compared_again_beside_a_long_query_only_after_a_write() {
        let mut lanes = Lanes::<()>::new(vec![TABLE], vec![QUERY], 0);
        let turns = [0, 0, 0, 1, 1, 1].map(|writes| {
            let lane = lanes.next(writes).unwrap();
            let capture = lane.current().unwrap();
            if capture == TABLE {
                lane.finish_current();
            }
            capture
        });
        assert_eq!(turns, [TABLE, QUERY, QUERY, TABLE, QUERY, QUERY]);
        assert!(!lanes.is_finished());
        lanes.next(1).unwrap().finish_current();
        assert!(lanes.is_finished());
    }
}
