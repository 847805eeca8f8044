//! [`Sizes`]: draws lengths and ranges around the size constants that the source code has today.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use std::ops::{Range, RangeInclusive};
use std::process::Command;
use torchfs_tests::run;

/// A size is listed once for each constant that has it.
pub struct Sizes(Vec<u64>);

impl Sizes {
    pub fn of_source_code() -> Self {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../torchfs-py/tests/size_constants.py");
        let printed = run(Command::new("python3").arg(script)).ok();
        Sizes(printed.split_whitespace().map(|size| size.parse().expect("is a number")).collect())
    }

    fn constant(&self, random: &mut StdRng, within: RangeInclusive<u64>) -> u64 {
        let fitting: Vec<u64> = self.0.iter().copied().filter(|size| within.contains(size)).collect();
        fitting.choose(random).copied().unwrap_or(1)
    }

    /// A constant within the bounds: itself, one byte off, or up to half of it off.
    pub fn length(&self, random: &mut StdRng, within: RangeInclusive<u64>) -> u64 {
        let constant = self.constant(random, within);
        let length = match random.random_range(0..4) {
            0 => constant - 1,
            1 => constant,
            2 => constant + 1,
            _ => random.random_range(constant / 2..=constant + constant / 2),
        };
        length.max(1)
    }

    /// A range that begins at a boundary, ends there or crosses it. It begins in the file, and may end behind it.
    /// A boundary is a multiple of a constant, an end of the file, or one of the `seams` between its writes.
    pub fn range(&self, random: &mut StdRng, size: u64, seams: &[u64]) -> Range<u64> {
        let unit = self.constant(random, 1..=size);
        let boundary = match (random.random_range(0..10), seams.choose(random)) {
            (0, _) => 0,
            (1, _) => size,
            (2..5, Some(&seam)) => seam,
            _ => unit * random.random_range(1..=size / unit),
        };
        let length = if random.random_ratio(1, 16) { 1 } else { self.length(random, 1..=size) };
        let before = match random.random_range(0..8) {
            0 => 0,
            1 => 1,
            2 => length - 1,
            3 => length,
            _ => random.random_range(0..=length),
        };
        let start = boundary.saturating_sub(before).min(size - 1);
        start..start + length
    }
}
