//! [`Location`]: where bytes of a file are. [`FileRange`] is a range of a file with its locations.

use crate::ids::FileKey;
use crate::layout::Stripe;
use std::ops::Range;
use std::sync::Arc;

/// Where some consecutive bytes of a file are. No match on it has a wildcard, so the compiler finds every place that a
/// new kind concerns.
#[derive(Clone, Debug)]
pub(crate) enum Location {
    /// Zeros that are not stored.
    Hole,
    /// The bytes of a stripe from `at` on.
    Stripe { stripe: Arc<Stripe>, at: u32 },
}

/// A range of one version of a file, with all that is needed to read it.
#[derive(Clone, Debug)]
pub struct FileRange {
    pub(super) key: FileKey,
    pub(super) range: Range<u64>,
    /// Ranges of the file, in order. They cover `range`.
    pub(super) parts: Vec<(Range<u64>, Location)>,
}

impl FileRange {
    /// A range that has one location.
    pub(crate) fn at(key: FileKey, range: Range<u64>, location: Location) -> Self {
        FileRange { key, range: range.clone(), parts: vec![(range, location)] }
    }

    /// The offsets in the file.
    #[must_use]
    pub fn offsets(&self) -> Range<u64> {
        self.range.clone()
    }

    /// The number of bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// The stripe, if one has the whole range. Ranges of one stripe are best read together.
    #[must_use]
    pub fn stripe(&self) -> Option<&Stripe> {
        let [(_, only)] = &self.parts[..] else { return None };
        match only {
            Location::Hole => None,
            Location::Stripe { stripe, .. } => Some(stripe),
        }
    }

    /// Cuts the range into those that are stored in one piece, and so need not be joined when they arrive.
    #[must_use]
    pub fn split(self) -> Vec<FileRange> {
        let mut pieces = Vec::new();
        for (part, location) in self.parts {
            match location {
                Location::Hole => pieces.push(FileRange::at(self.key, part, location)),
                Location::Stripe { stripe, mut at } => {
                    let mut offset = part.start;
                    for covered in stripe.shape.covering(stripe_range(&part, at)) {
                        let len = covered.range.end - covered.range.start;
                        let location = Location::Stripe { stripe: stripe.clone(), at };
                        pieces.push(FileRange::at(self.key, offset..offset + u64::from(len), location));
                        (offset, at) = (offset + u64::from(len), at + len);
                    }
                }
            }
        }
        pieces
    }
}

/// The bytes of a stripe that hold a part of a file from `at` on.
pub(super) fn stripe_range(part: &Range<u64>, at: u32) -> Range<u32> {
    at..at + (part.end - part.start) as u32
}
