//! Decides in which order `get` fetches stripes. It collects the wanted pieces of each stripe, so that a packed stripe
//! is fetched once for all its files. It does no I/O.

use crate::local_file::LocalFile;
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use torchfs_core::StripeId;
use torchfs_core::content::FileRange;

/// Wanted bytes that may wait for the rest of their stripe to be listed. Beyond this limit the oldest stripe is
/// fetched.
const WAITING_BYTES_MAX: u64 = 64 << 20;

/// Wanted pieces that may wait in the same way.
const WAITING_PIECES_MAX: usize = 64 * 1024;

/// The memory of a piece and its file, without the content.
const PIECE_BYTES: u64 = 1024;

/// The wanted pieces of one stripe.
#[derive(Debug)]
pub struct WantedStripe {
    /// Each piece with its file.
    pub wants: Vec<(Arc<LocalFile>, FileRange)>,
    /// Number of wanted bytes.
    bytes: u64,
    stripe_bytes: u64,
}

/// A stripe. Pieces that are in none form a group that is always complete.
type GroupId = Option<StripeId>;

/// The stripes with wanted pieces, in the order in which they were first added.
#[derive(Debug, Default)]
pub struct FetchPlan {
    groups: HashMap<GroupId, WantedStripe>,
    /// Stripes in the order of their first piece. May contain stripes that were already taken.
    order: VecDeque<GroupId>,
    /// Stripes of which nearly everything is wanted. May contain stripes that were already taken.
    complete: VecDeque<GroupId>,
    bytes: u64,
    pieces: usize,
}

impl FetchPlan {
    /// Adds a wanted piece.
    pub fn add(&mut self, file: &Arc<LocalFile>, piece: FileRange) {
        let id = piece.stripe().map(|stripe| stripe.id);
        let group = self.groups.entry(id).or_insert_with(|| {
            self.order.push_back(id);
            let stripe_bytes = piece.stripe().map_or(0, |stripe| stripe.shape.data_bytes.into());
            WantedStripe { wants: Vec::new(), bytes: 0, stripe_bytes }
        });
        let was_complete = group.is_complete();
        group.bytes += piece.bytes();
        if !was_complete && group.is_complete() {
            self.complete.push_back(id);
        }
        self.bytes += piece.bytes();
        self.pieces += 1;
        group.wants.push((Arc::clone(file), piece));
    }

    /// Whether enough is planned to pause listing.
    pub fn is_full(&self) -> bool {
        self.bytes >= WAITING_BYTES_MAX || self.pieces >= WAITING_PIECES_MAX
    }

    /// Whether nothing is planned.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Takes the next stripe whose pieces are all planned. If too much is waiting, the oldest stripe is taken instead.
    pub fn take_complete(&mut self) -> Option<WantedStripe> {
        let mut group = next(&mut self.complete, &mut self.groups);
        if group.is_none() && self.is_full() {
            group = next(&mut self.order, &mut self.groups);
        }
        self.taken(group)
    }

    /// Takes the next complete stripe, or else the oldest one.
    pub fn take_any(&mut self) -> Option<WantedStripe> {
        let group = next(&mut self.complete, &mut self.groups).or_else(|| next(&mut self.order, &mut self.groups));
        self.taken(group)
    }

    fn taken(&mut self, group: Option<WantedStripe>) -> Option<WantedStripe> {
        let group = group?;
        self.bytes -= group.bytes;
        self.pieces -= group.wants.len();
        if self.order.len() > 2 * self.groups.len() {
            let mut seen = HashSet::new();
            self.order.retain(|id| self.groups.contains_key(id) && seen.insert(*id));
        }
        Some(group)
    }
}

fn next(order: &mut VecDeque<GroupId>, groups: &mut HashMap<GroupId, WantedStripe>) -> Option<WantedStripe> {
    std::iter::from_fn(|| order.pop_front()).find_map(|stripe| groups.remove(&stripe))
}

impl WantedStripe {
    /// What it counts while it is fetched and written. Tiny files take more memory than their content.
    pub fn memory_bytes(&self) -> u64 {
        self.bytes.max(self.wants.len() as u64 * PIECE_BYTES)
    }

    /// Whether nearly everything of the stripe is wanted. The rest is padding or belongs to files that are not copied.
    fn is_complete(&self) -> bool {
        self.bytes >= (self.stripe_bytes / 16 * 15).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local_file::FileMetadata;
    use crate::local_tree::LocalTree;
    use crate::options::ExistingPermissions;
    use crate::rig_test;
    use std::ops::Range;
    use std::path::PathBuf;
    use torchfs_core::content::FileContent;
    use torchfs_core::layout::{Extent, Profile, Stripe, StripeShape};
    use torchfs_protocol::meta::{Attr, Content, FileKind};

    /// A file that consists of these bytes of a stripe.
    fn piece(number: u64, data_bytes: u32, range: Range<u32>) -> FileRange {
        let shape = StripeShape::for_content(Profile::DEFAULT, data_bytes.into());
        let stripe = Stripe { id: StripeId(number), shape, nodes: Vec::new(), hashes: Vec::new() };
        let extent = Extent { offset: 0, len: range.len() as u32, stripe: stripe.id, stripe_offset: range.start };
        let attr = Attr { size: extent.end(), ..rig_test::attr(2, FileKind::File) };
        let file = FileContent::new(attr, Content { extents: vec![extent], stripes: vec![stripe] });
        file.range(0..extent.end()).expect("is located")
    }

    fn file() -> Arc<LocalFile> {
        let attr = rig_test::attr(2, FileKind::File);
        let (path, metadata) = (
            PathBuf::from("never made"),
            FileMetadata { attr, xattrs: Vec::new(), existing_permissions: ExistingPermissions::Ignore },
        );
        Arc::new(LocalFile::new(Arc::new(LocalTree::new(&path).expect("opens")), path, metadata, 1))
    }

    fn complete(plan: &mut FetchPlan) -> Option<u64> {
        plan.take_complete().and_then(|group| Some(group.wants[0].1.stripe()?.id.0))
    }

    fn any(plan: &mut FetchPlan) -> Option<u64> {
        plan.take_any().and_then(|group| Some(group.wants[0].1.stripe()?.id.0))
    }

    #[test]
    fn a_stripe_waits_for_its_remaining_files_unless_nothing_else_is_running() {
        let (mut plan, file) = (FetchPlan::default(), file());
        plan.add(&file, piece(1, 1000, 0..400));
        plan.add(&file, piece(2, 1000, 0..500));
        assert_eq!(complete(&mut plan), None);
        plan.add(&file, piece(2, 1000, 500..1000));
        assert_eq!(complete(&mut plan), Some(2), "complete");
        assert_eq!(complete(&mut plan), None);
        assert_eq!(any(&mut plan), Some(1));
        assert_eq!(any(&mut plan), None);
        assert!(plan.is_empty());
        plan.add(&file, piece(1, 1000, 400..1000));
        assert_eq!(any(&mut plan), Some(1), "more of it was listed later");
    }

    #[test]
    fn stripes_that_were_taken_are_forgotten_while_an_older_one_waits() {
        let (mut plan, file) = (FetchPlan::default(), file());
        plan.add(&file, piece(0, 1000, 0..400));
        for number in 1..100 {
            plan.add(&file, piece(number, 1000, 0..1000));
            assert_eq!(complete(&mut plan), Some(number));
        }
        assert!(plan.order.len() <= 2);
        assert_eq!(any(&mut plan), Some(0));
    }

    #[test]
    fn tiny_files_count_with_more_than_their_content() {
        let (mut plan, file) = (FetchPlan::default(), file());
        (0..10).for_each(|at| plan.add(&file, piece(1, 10, at..at + 1)));
        plan.add(&file, piece(2, 50_000, 0..50_000));
        assert_eq!([(); 2].map(|()| plan.take_any().unwrap().memory_bytes()), [10 * PIECE_BYTES, 50_000]);
    }

    #[test]
    fn when_too_much_waits_the_oldest_goes_first() {
        let (mut plan, file) = (FetchPlan::default(), file());
        for number in 0..9 {
            plan.add(&file, piece(number, 16 << 20, 0..8 << 20));
        }
        assert!(plan.is_full());
        assert_eq!(complete(&mut plan), Some(0));
        assert_eq!(complete(&mut plan), Some(1));
        assert!(!plan.is_full());
        assert_eq!(complete(&mut plan), None);
    }
}
