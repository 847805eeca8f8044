//! [`StripeIdPool`]: stripe ids that are reserved for this leader. Raft orders the reservations, so two leaders never
//! allocate the same id.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;
use torchfs_protocol::StripeId;

/// Number of ids in one reservation. Ids that a leader did not use are lost, which is harmless.
pub const RESERVE: u32 = 4096;

/// If fewer ids are left, more are reserved in the background.
const RESERVE_AT: u64 = 1024;

/// Number of time marks within the age at which stripes are given up.
const MARKS: u32 = 48;

/// The stripe ids of one leader in one term.
#[derive(Debug, Default)]
pub struct StripeIdPool {
    runs: VecDeque<Range<u64>>,
    /// Each mark says that ids from this one on were allocated after this time.
    marks: VecDeque<(Instant, StripeId)>,
    aged: Option<StripeId>,
}

impl StripeIdPool {
    /// Adds a reserved run.
    pub fn add(&mut self, first: StripeId, count: u32) {
        self.runs.push_back(first.0..first.0 + u64::from(count));
    }

    /// Gives up the reserved ids, so that all later ones are higher.
    pub fn skip_reserved(&mut self) {
        self.runs.clear();
    }

    /// Takes `count` ids. Returns `None` if fewer are left.
    pub fn take(&mut self, count: u32) -> Option<Vec<StripeId>> {
        if self.left() < u64::from(count) {
            return None;
        }
        let mut taken = Vec::with_capacity(count as usize);
        while taken.len() < count as usize
            && let Some(run) = self.runs.front_mut()
        {
            match run.next() {
                Some(id) => taken.push(StripeId(id)),
                None => drop(self.runs.pop_front()),
            }
        }
        Some(taken)
    }

    /// Whether to reserve more ids in advance. A leader that has received no allocation request reserves none.
    pub fn is_low(&self) -> bool {
        !self.runs.is_empty() && self.left() < RESERVE_AT
    }

    fn left(&self) -> u64 {
        self.runs.iter().map(|run| run.end - run.start).sum()
    }

    /// Records which ids are allocated by `now`. `next` is the first id that no leader has reserved. Returns an id; all
    /// ids below it were allocated more than `age` ago.
    ///
    /// A leader knows only its own term. After a change of leader, the first id is returned after `age`.
    pub fn aged(&mut self, next: StripeId, age: Duration, now: Instant) -> Option<StripeId> {
        if self.marks.back().is_none_or(|(at, _)| now.duration_since(*at) >= age / MARKS) {
            let first = self.runs.iter().map(|run| run.start).min().unwrap_or(next.0);
            self.marks.push_back((now, StripeId(first)));
        }
        while let Some(&(at, stripe)) = self.marks.front()
            && now.duration_since(at) >= age
        {
            self.marks.pop_front();
            self.aged = Some(stripe);
        }
        self.aged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_handed_out_once_over_the_edges_of_runs() {
        let mut stripes = StripeIdPool::default();
        assert_eq!(stripes.take(1), None);
        stripes.add(StripeId(10), 3);
        stripes.add(StripeId(20), 2);
        assert_eq!(stripes.take(6), None);
        assert_eq!(stripes.take(4), Some([10, 11, 12, 20].map(StripeId).to_vec()));
        assert_eq!(stripes.take(1), Some(vec![StripeId(21)]));
        assert_eq!(stripes.take(1), None);
    }

    #[test]
    fn ids_age_from_the_moment_they_can_be_handed_out() {
        let (age, begin) = (Duration::from_secs(480), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut stripes = StripeIdPool::default();
        stripes.add(StripeId(10), 10);
        assert_eq!(stripes.aged(StripeId(20), age, at(0)), None);
        stripes.take(5);
        assert_eq!(stripes.aged(StripeId(20), age, at(100)), None);
        let aged = stripes.aged(StripeId(20), age, at(480));
        assert_eq!(aged, Some(StripeId(10)), "5 ids were handed out right after the first mark");
        assert_eq!(stripes.aged(StripeId(20), age, at(580)), Some(StripeId(15)));
    }
}
