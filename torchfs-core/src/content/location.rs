//! [`Location`]: where bytes of a file are. [`FileRange`] is a range of a file with its locations.

use crate::ids::FileKey;
use crate::layout::{Profile, Stripe};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::integrity::FileHash;
use torchfs_protocol::meta::{OriginObject, OriginObjectId};

/// Where some consecutive bytes of a file are. No match on it has a wildcard, so the compiler finds every place that a
/// new kind concerns.
#[derive(Clone, Debug)]
pub(crate) enum Location {
    /// Zeros that are not stored.
    Hole,
    /// The bytes of a stripe from `at` on.
    Stripe { stripe: Arc<Stripe>, at: u32 },
    /// The bytes of an object at an origin, at the same offsets as in the file.
    Origin(OriginPart),
}

/// A part of a lazy file lies between two multiples of this: a full stripe of the default erasure code.
pub const ORIGIN_PART_BYTES: u64 = OriginObject::PART_BYTES;

/// The bytes of a lazy file that are fetched and stored together.
#[derive(Clone, Debug)]
pub(crate) struct OriginPart {
    pub file: Arc<LazyFile>,
    pub object: OriginObjectId,
    /// The offsets of the whole part, of which a location may need less.
    pub range: Range<u64>,
}

impl OriginPart {
    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }
}

/// A version of a file that had bytes at an origin when it was opened.
#[derive(Debug)]
pub(crate) struct LazyFile {
    pub key: FileKey,
    pub profile: Profile,
    pub has_several_parts: bool,
    /// Whether its attributes and extents show that it has no writes since its import.
    pub is_unwritten: bool,
    /// The parts that were found stored since, by their first offset.
    pub stored: Mutex<BTreeMap<u64, FileRange>>,
}

/// Most ranges have one part, which needs no allocation.
pub(crate) type RangeParts = SmallVec<(Range<u64>, Location), 1>;

/// A range of one version of a file, with all that is needed to read it.
#[derive(Clone, Debug)]
pub struct FileRange {
    pub(super) key: FileKey,
    pub(super) range: Range<u64>,
    /// Ranges of the file, in order. They cover `range`.
    pub(super) parts: RangeParts,
    /// That of all its bytes, if it has one part.
    pub(super) hash: Option<FileHash>,
}

impl FileRange {
    /// A range that has one location.
    pub(crate) fn at(key: FileKey, range: Range<u64>, location: Location) -> Self {
        FileRange { key, range: range.clone(), parts: SmallVec::from([(range, location)]), hash: None }
    }

    pub(crate) fn key(&self) -> FileKey {
        self.key
    }

    /// Adds the hash of all its bytes, unless it has one, or several parts.
    pub(crate) fn with_hash(self, hash: Option<FileHash>) -> Self {
        FileRange { hash: self.hash.or(hash).filter(|_| self.parts.len() == 1), ..self }
    }

    /// The bytes of this range that are inside `range`.
    pub(super) fn slice(&self, range: Range<u64>) -> FileRange {
        let cut = |(part, location): &(Range<u64>, Location)| {
            let inside = part.start.max(range.start)..part.end.min(range.end);
            let location = match location {
                _ if inside.is_empty() => return None,
                Location::Hole | Location::Origin(_) => location.clone(),
                Location::Stripe { stripe, at } => {
                    Location::Stripe { stripe: stripe.clone(), at: at + (inside.start - part.start) as u32 }
                }
            };
            Some((inside, location))
        };
        FileRange { key: self.key, parts: self.parts.iter().filter_map(cut).collect(), range, hash: None }
    }

    /// The parts at an origin that this range needs.
    pub(crate) fn origin_parts(&self) -> impl Iterator<Item = &OriginPart> {
        self.parts.iter().filter_map(|(_, location)| match location {
            Location::Hole | Location::Stripe { .. } => None,
            Location::Origin(part) => Some(part),
        })
    }

    /// The offsets in the file.
    pub fn offsets(&self) -> Range<u64> {
        self.range.clone()
    }

    /// The number of bytes.
    pub fn bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// The stripe, if one has the whole range. Ranges of one stripe are best read together.
    pub fn stripe(&self) -> Option<&Stripe> {
        let [(_, only)] = &self.parts[..] else { return None };
        match only {
            Location::Hole | Location::Origin(_) => None,
            Location::Stripe { stripe, .. } => Some(stripe),
        }
    }

    /// Cuts the range into those that are stored in one piece, and so need not be joined when they arrive.
    pub fn split(self) -> Vec<FileRange> {
        let mut pieces = Vec::new();
        for (part, location) in self.parts {
            match location {
                Location::Hole | Location::Origin(_) => pieces.push(FileRange::at(self.key, part, location)),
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
