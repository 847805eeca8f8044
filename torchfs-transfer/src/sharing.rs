//! The content of a file that shares the stripes of another one.
//!
//! The rule: it has the record of each stripe that it names. Their hashes prove that a token with a scope may use them.

use torchfs_core::Result;
use torchfs_core::client::bulk::WrittenContent;
use torchfs_core::content::{FileContent, FileRange};
use torchfs_core::layout::{Extent, Stripe};

/// The path, size and extents of a file. Stripes never change, so equal keys mean equal content.
pub type LayoutKey = (Vec<u8>, u64, Vec<Extent>);

pub fn layout_key(path: &[u8], size: u64, extents: &[Extent]) -> LayoutKey {
    (path.to_vec(), size, extents.to_vec())
}

/// All content of a file.
pub fn shared_file(file: &FileContent) -> Result<WrittenContent> {
    let extents = WrittenContent::shared_with(file)?.extents;
    Ok(WrittenContent { extents, stripes: stripes_of(&file.stored_ranges()?) })
}

/// A range of a file, at `offset` of another one. `None` if some of its bytes are only at an origin.
pub fn shared_range(range: FileRange, offset: u64) -> Option<WrittenContent> {
    let extents = range.shared_extents(offset)?;
    Some(WrittenContent { extents, stripes: stripes_of(&range.split()) })
}

fn stripes_of(pieces: &[FileRange]) -> Vec<Stripe> {
    let mut stripes: Vec<&Stripe> = pieces.iter().filter_map(FileRange::stripe).collect();
    stripes.sort_unstable_by_key(|stripe| stripe.id);
    stripes.dedup_by_key(|stripe| stripe.id);
    stripes.into_iter().cloned().collect()
}
