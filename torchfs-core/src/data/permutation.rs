//! [`KeyedPermutation`]: a shuffle that is computed for any place. It equals that of the Python package.
//!
//! Saved states refer to this order, so its constants and its arithmetic must not change.

/// A pair of rounds changes the row and then the column.
const ROUND_PAIRS: usize = 3;

/// A Feistel network over the cells of the smallest near-square that has `length` of them. A result beyond the length goes
/// through the network again (cycle walking).
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyedPermutation {
    length: u64,
    rows: u64,
    columns: u64,
    keys: [[u64; 2]; ROUND_PAIRS],
}

impl KeyedPermutation {
    pub fn new(length: u64, seed: u64, epoch: u128) -> Self {
        let (columns, text) = (length.saturating_sub(1).isqrt() + 1, format!("{length} {seed} {epoch}"));
        let hash = blake2b_simd::Params::new().hash_length(8 * ROUND_PAIRS).hash(text.as_bytes());
        let word = |at: usize| u32::from_le_bytes(hash.as_bytes().as_chunks().0[at]).into();
        let keys = std::array::from_fn(|pair| [word(2 * pair), word(2 * pair + 1)]);
        KeyedPermutation { length, rows: length.div_ceil(columns), columns, keys }
    }

    /// The sample at a place below the length.
    pub fn at(&self, place: u64) -> u64 {
        let (mut row, mut column) = (place / self.columns, place % self.columns);
        loop {
            for [row_key, column_key] in self.keys {
                row = (row + hashed(column ^ row_key)) % self.rows;
                column = (column + hashed(row ^ column_key)) % self.columns;
            }
            let cell = row * self.columns + column;
            if cell < self.length {
                return cell;
            }
        }
    }

    /// The inverse of [`KeyedPermutation::at`].
    pub fn place_of(&self, sample: u64) -> u64 {
        let mut cell = sample;
        loop {
            let mut row = cell / self.columns;
            let mut column = cell % self.columns;
            for [row_key, column_key] in self.keys.into_iter().rev() {
                column = (column + self.columns - hashed(row ^ column_key) % self.columns) % self.columns;
                row = (row + self.rows - hashed(column ^ row_key) % self.rows) % self.rows;
            }
            cell = row * self.columns + column;
            if cell < self.length {
                return cell;
            }
        }
    }
}

/// Takes 32 bits, and returns 39.
pub(super) fn hashed(value: u64) -> u64 {
    let product = value * 0x5BD1_E995;
    (((product ^ (product >> 32)) & 0xFFFF_FFFF) * 0x6C8E_9CF5) >> 24
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_gives_the_vectors_that_python_checks_too() {
        let vectors: Vec<[u64; 5]> = serde_json::from_str(include_str!("permutation_vectors.json")).unwrap();
        assert!(vectors.len() > 20);
        for [length, seed, epoch, place, sample] in vectors {
            let permutation = KeyedPermutation::new(length, seed, epoch.into());
            assert_eq!(permutation.at(place), sample, "{length} {seed} {epoch} {place}");
            assert_eq!(permutation.place_of(sample), place);
        }
    }
}
