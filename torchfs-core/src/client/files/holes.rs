//! Creates and finds holes in open files: fallocate(2), and lseek(2) with SEEK_DATA and SEEK_HOLE.

use super::File;
use super::shared::OpenFileState;
use crate::content::Location;
use crate::error::Result;
use std::ops::Range;

impl File {
    /// Makes a range a hole: it reads as zeros, and takes no space after the next commit. The size of the file does not
    /// change.
    ///
    /// # Errors
    /// `FileTooLarge`, `NotPermitted` if the file was opened for reading.
    pub fn punch(&self, range: Range<u64>) -> Result<()> {
        self.check_change(Some(range.end))?;
        self.open.state().punch(range);
        Ok(())
    }

    /// Offset of the first data at or after `offset`. `None` if there is none.
    pub fn next_data(&self, offset: u64) -> Option<u64> {
        let (data, _) = self.data_from(offset);
        data.first().map(|range| range.start)
    }

    /// Offset of the first hole at or after `offset`. The end of the file counts as a hole. `None` past the end.
    pub fn next_hole(&self, offset: u64) -> Option<u64> {
        let (data, size) = self.data_from(offset);
        (offset < size)
            .then(|| data.iter().fold(offset, |hole, range| if range.start == hole { range.end } else { hole }))
    }

    /// The ranges with data from `offset` on, in order, and the size of the file.
    fn data_from(&self, offset: u64) -> (Vec<Range<u64>>, u64) {
        let state = self.open.state();
        let (size, visible) = (state.size(), state.visible());
        let under = |range: Range<u64>| {
            let range = range.start..range.end.min(visible).max(range.start);
            let data = |(part, location)| match location {
                Location::Hole => None,
                Location::Stripe { .. } | Location::Origin(_) => Some(part),
            };
            // Bytes without a location count as data, so that a reader gets their error.
            let parts = state.latest.locate(range.clone());
            parts.map_or_else(|_| vec![range], |parts| parts.into_iter().filter_map(data).collect())
        };
        (data_ranges(&state, offset..size.max(offset), under), size)
    }
}

/// The written ranges without holes, and the ranges that `under` returns for the gaps between them.
fn data_ranges(
    state: &OpenFileState,
    range: Range<u64>,
    under: impl Fn(Range<u64>) -> Vec<Range<u64>>,
) -> Vec<Range<u64>> {
    let mut data = Vec::new();
    let mut at = range.start;
    for piece in state.overlay.within(range.clone()) {
        data.extend(under(at..piece.range.start));
        at = piece.range.end;
        if !piece.is_hole() {
            data.push(piece.range);
        }
    }
    data.extend(under(at..range.end));
    data
}
