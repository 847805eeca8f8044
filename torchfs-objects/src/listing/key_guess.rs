//! [`KeyHistory`]: guesses where later pages of a listing begin, by linear extrapolation of the keys so far.
//!
//! A key counts as a number whose digits are the characters in which keys differ. A bad guess costs only a request.

use crate::object_info::ObjectInfo;
use std::collections::{BTreeSet, VecDeque};

const GUESSES_MAX: usize = 32;
/// The distance between two guesses. Each guess wastes half a page on average.
const PAGES_PER_GUESS: usize = 4;
/// Skips the files of one sample, which differ only in their suffixes. It shares no factor with 10 or 16.
const SAMPLE_STEP: usize = 7;

#[derive(Default)]
pub(super) struct KeyHistory {
    /// The last key of each recent page, newest first.
    page_ends: VecDeque<String>,
    /// Some keys of the newest page.
    sample: Vec<String>,
}

impl KeyHistory {
    pub(super) fn add(&mut self, page: &[ObjectInfo]) {
        let Some(last) = page.last() else { return };
        self.page_ends.push_front(last.key.clone());
        self.page_ends.truncate(GUESSES_MAX * PAGES_PER_GUESS + 1);
        self.sample = page.iter().step_by(SAMPLE_STEP).map(|object| object.key.clone()).collect();
    }

    pub(super) fn last_key(&self) -> &str {
        self.page_ends.front().map_or("", String::as_str)
    }

    /// Keys after the last one. They reach as far ahead as the history reaches back, so a short listing gets none.
    pub(super) fn guesses(&self) -> BTreeSet<String> {
        let digits = self.digits();
        let last = self.last_key();
        let earlier = self.page_ends.iter().step_by(PAGES_PER_GUESS).skip(1);
        earlier
            .filter_map(|earlier| extrapolate(earlier, last, &digits))
            .filter(|guess| guess.as_str() > last)
            .collect()
    }

    /// The letters and digits at which neighbouring keys first differ, sorted.
    fn digits(&self) -> Vec<char> {
        let keys: BTreeSet<&String> = self.page_ends.iter().chain(&self.sample).collect();
        let mut digits = BTreeSet::new();
        for (key, next) in keys.iter().zip(keys.iter().skip(1)) {
            if let Some((low, high)) = key.chars().zip(next.chars()).find(|(low, high)| low != high) {
                digits.extend([low, high]);
            }
        }
        digits.into_iter().filter(|digit| digit.is_alphanumeric()).collect()
    }
}

/// Computes `last + (last - earlier)`, and keeps the characters that are not `digits`. `None` on overflow.
fn extrapolate(earlier: &str, last: &str, digits: &[char]) -> Option<String> {
    let radix = digits.len() as isize;
    let nearest_digit = |character: char| digits.partition_point(|digit| *digit < character) as isize;
    let earlier: Vec<isize> = earlier.chars().map(|character| nearest_digit(character).min(radix - 1)).collect();

    let mut guess: Vec<char> = last.chars().collect();
    let mut carry = 0;
    for (position, character) in guess.iter_mut().enumerate().rev() {
        let Ok(digit) = digits.binary_search(character) else { continue };
        let sum = 2 * digit as isize - earlier.get(position).unwrap_or(&0) + carry;
        *character = digits[sum.rem_euclid(radix) as usize];
        carry = sum.div_euclid(radix);
    }
    (carry == 0).then(|| guess.into_iter().collect())
}
