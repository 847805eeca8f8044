//! Which ranges are worth one request, for each kind of location.

use super::file_content::FileContent;
use super::location::Location;
use crate::ids::InodeId;
use crate::layout::Stripe;

/// Stored ranges are neighbours if at most so many bytes lie between them, such as the headers of a tar file.
pub(crate) const STORED_GAP_BYTES_MAX: u64 = 2048;

/// The same at an origin, where a request takes as long as many more bytes.
pub(super) const ORIGIN_GAP_BYTES_MAX: u64 = 64 << 10;

/// Where a range begins, as far as that shows its neighbours: in a stripe, or else in its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordSite {
    pub area: u64,
    pub at: u64,
}

impl RecordSite {
    /// The site of an offset in a file. `place` is the only stripe of the file, and its offset there.
    pub fn new(file: InodeId, place: Option<(&Stripe, u32)>, offset: u64) -> RecordSite {
        match place {
            Some((stripe, at)) => RecordSite { area: stripe.id.0, at: u64::from(at) + offset },
            None => RecordSite { area: file.0, at: offset },
        }
    }
}

impl FileContent {
    /// How far from the range at this offset another one may be, to share its request.
    pub(crate) fn gap_bytes_max(&self, offset: u64) -> u64 {
        let located = self.locate(offset..offset + 1).unwrap_or_default();
        match located.first().map(|(_, location)| location) {
            Some(Location::Origin(_)) => ORIGIN_GAP_BYTES_MAX,
            Some(Location::Hole | Location::Stripe { .. }) | None => STORED_GAP_BYTES_MAX,
        }
    }
}
