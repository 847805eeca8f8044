//! [`SourceFile`]: content that a compaction may move, and the space that it takes in its present stripes.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use torchfs_core::content::{FileContent, ListedStripes};
use torchfs_core::layout::{Extent, Profile, StripeShape};
use torchfs_core::{Client, ErrorKind, Result, StripeId};
use torchfs_protocol::meta::maintenance::wasted_bytes;
use torchfs_protocol::meta::{Attr, DirEntry};

/// Content is moved if it takes this much more space than it would afterwards, in percent.
const WASTE_PERCENT_MIN: u64 = 10;

/// Maximum number of extents that one commit replaces.
const PART_EXTENTS_MAX: usize = 1024;

/// All or some extents of one version of a file.
#[derive(Debug)]
pub struct SourceFile {
    pub attr: Attr,
    content: Arc<FileContent>,
    /// In file order, each with its stripe.
    extents: Vec<(Extent, SourceStripe)>,
}

/// The shape of a stripe, and its usage.
#[derive(Clone, Debug)]
pub struct SourceStripe {
    pub shape: StripeShape,
    /// Bytes of it that files use.
    pub live_bytes: u64,
}

impl SourceFile {
    /// Returns `None` if a stripe of the file is not among `stripes`. Bytes at an origin are left out.
    pub fn new(entry: DirEntry, listed: &ListedStripes, stripes: &BTreeMap<StripeId, SourceStripe>) -> Option<Self> {
        let content = Arc::new(FileContent::of_entry(&entry, listed));
        let with_stripe = |(extent, _): (Extent, _)| Some((extent, stripes.get(&extent.stripe)?.clone()));
        let extents = content.stripe_extents().ok()?.into_iter().map(with_stripe).collect::<Option<_>>()?;
        Some(SourceFile { attr: entry.attr, content, extents })
    }

    /// The code in which it is compacted: of those that its stripes have, the one with the most parity.
    pub fn profile(&self) -> Option<Profile> {
        self.extents.iter().map(|(_, source)| source.shape.profile).max_by_key(|profile| profile.parity)
    }

    /// Total length of the extents.
    pub fn data_bytes(&self) -> u64 {
        self.extents.iter().map(|(extent, _)| u64::from(extent.len)).sum()
    }

    /// Its share of what its stripes waste.
    pub fn wasted_bytes(&self) -> u64 {
        let share = |(extent, source): &(Extent, SourceStripe)| {
            wasted_bytes(&source.shape, source.live_bytes) * u64::from(extent.len) / source.live_bytes.max(1)
        };
        self.extents.iter().map(share).sum()
    }

    /// The extents in file order, each with its stripe.
    pub fn extents(&self) -> &[(Extent, SourceStripe)] {
        &self.extents
    }

    /// The extents whose stripes are chosen, in parts of at most `bytes_max`.
    pub fn parts(&self, bytes_max: u64, is_chosen: impl Fn(&Extent, &SourceStripe) -> bool) -> Vec<SourceFile> {
        let (mut parts, mut room) = (Vec::<SourceFile>::new(), 0);
        for (extent, source) in self.extents.iter().cloned() {
            let len = u64::from(extent.len);
            // An extent of a wider erasure code may not fit.
            if !is_chosen(&extent, &source) || len > bytes_max {
                continue;
            }
            match parts.last_mut().filter(|part| len <= room && part.extents.len() < PART_EXTENTS_MAX) {
                Some(part) => part.extents.push((extent, source)),
                None => {
                    let (attr, content) = (self.attr.clone(), self.content.clone());
                    parts.push(SourceFile { attr, content, extents: vec![(extent, source)] });
                    room = bytes_max;
                }
            }
            room -= len;
        }
        parts
    }

    /// The extents after their content was stored without gaps at an offset of a stripe. Adjacent ones are joined.
    pub fn extents_in(&self, stripe: StripeId, mut stripe_offset: u32) -> Vec<Extent> {
        let mut moved: Vec<Extent> = Vec::new();
        for (extent, _) in &self.extents {
            match moved.last_mut().filter(|last| last.end() == extent.offset) {
                Some(last) => last.len += extent.len,
                None => moved.push(Extent { stripe, stripe_offset, ..*extent }),
            }
            stripe_offset += extent.len;
        }
        moved
    }

    /// Returns the content of the extents, or `None` if it was replaced so long ago that it is deleted.
    pub async fn read_unchanged(&self, client: &Client) -> Result<Option<Bytes>> {
        let ranges = self.extents.iter().map(|(extent, _)| self.content.range(extent.offset..extent.end()));
        let pieces = client.content().without_group().read_many(ranges.collect::<Result<_>>()?).await;
        match pieces.into_iter().collect::<Result<Vec<Bytes>>>() {
            Ok(pieces) => Ok(Some(pieces.concat().into())),
            Err(error) if error.kind() == ErrorKind::Stale => Ok(None),
            Err(error) => match client.namespace().attr(self.attr.ino).await {
                Ok(attr) if attr.version != self.attr.version => Ok(None),
                Err(missing) if missing.kind() == ErrorKind::NotFound => Ok(None),
                _ => Err(error),
            },
        }
    }
}

impl SourceStripe {
    /// Whether it takes notably more space for its files than a full stripe.
    pub fn is_wasteful(&self) -> bool {
        wasted_bytes(&self.shape, self.live_bytes) > 0
    }
}

/// Total length of all shards, parity included.
pub fn stored_bytes(shape: &StripeShape) -> u64 {
    shape.stored_shards().map(|index| shape.shard_len(index) as u64).sum()
}

/// Whether the difference between two stored sizes is worth a move.
pub fn saves_space(before: u64, after: u64) -> bool {
    before * 100 > after * (100 + WASTE_PERCENT_MIN)
}
