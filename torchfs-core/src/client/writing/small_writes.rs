//! [`SmallWrites`]: stores small contents that are committed at the same time in shared stripes. Without this, each
//! small file would need k+m requests. Files of different scopes share no stripe.

use super::content::{WrittenContent, write_packed};
use crate::error::{Error, ErrorKind, Result};
use crate::gather::Batcher;
use crate::ids::InodeId;
use crate::layout::{Profile, Stripe, StripeShape};
use crate::stripe::{PackedStripe, StripeIo, StripePacker};
use bytes::Bytes;
use futures::future::join_all;
use std::time::Duration;
use torchfs_protocol::meta::ContentChange;
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// Time limit for a small write, including the previous batch. A batch has up to 64 MiB, and its links may be slow. If its
/// nodes make no progress, it fails much sooner.
const DEADLINE: Duration = Duration::from_secs(1200);

/// Batches small writes.
#[derive(Debug)]
pub(in crate::client) struct SmallWrites {
    gather: Batcher<SmallContent, SmallWriteLocation>,
}

/// The bytes of one small write.
#[derive(Clone, Debug)]
pub(in crate::client) struct SmallContent {
    pub profile: Profile,
    pub data: Bytes,
    /// Its file, or the directory in which that will be created. It tells who may read the bytes.
    pub destination: InodeId,
}

/// The location of a small content.
#[derive(Clone, Debug)]
pub(in crate::client) struct SmallWriteLocation {
    /// Its stripe, which may contain other files too.
    pub stripe: Stripe,
    /// Offset of its first byte in the stripe.
    pub offset: u32,
    /// What has written the stripe. If that is its [owner](StripeIo::with_new_owner), keep it until the commit.
    pub owner: StripeIo,
}

impl SmallWriteLocation {
    /// The content of a file that has these `len` bytes.
    pub fn content(self, len: usize) -> ContentChange {
        self.written(len).into_change(0)
    }

    /// The same, before it is a change.
    pub fn written(self, len: usize) -> WrittenContent {
        WrittenContent::in_stripe(self.stripe, self.offset, std::iter::once(0..len as u64))
    }
}

impl SmallWrites {
    pub fn new(stripes: StripeIo) -> Self {
        let gather = Batcher::new(DEADLINE, move |group| {
            let stripes = stripes.with_new_owner();
            async move { write_group(&stripes, group).await }
        });
        SmallWrites { gather }
    }

    /// Whether a content of this size is stored as a small write.
    pub fn takes(bytes: u64) -> bool {
        (1..=PACK_BYTES_MAX).contains(&bytes)
    }

    /// Stores a small content. It gets its own stripe if no other write is waiting.
    pub async fn write(&self, content: SmallContent) -> Result<SmallWriteLocation> {
        self.gather.ask(content).await
    }
}

/// Stores small contents in shared stripes.
pub(in crate::client) async fn write_group(
    stripes: &StripeIo,
    group: Vec<SmallContent>,
) -> Vec<Result<SmallWriteLocation>> {
    let destinations: Vec<InodeId> = group.iter().map(|content| content.destination).collect();
    let borders = match Box::pin(stripes.meta().scope_borders(&destinations)).await {
        Ok(borders) => borders,
        Err(error) => return vec![Err(error); group.len()],
    };
    let lost = || Err(Error::new(ErrorKind::Cancelled, "a small write was not executed"));
    let mut answers: Vec<Result<SmallWriteLocation>> = group.iter().map(|_| lost()).collect();
    let write = |PackedStripe::<usize> { shape, places }| {
        let contents = places.iter().map(|place| (place.offset, group[place.file].data.clone())).collect();
        async move { (write_packed(stripes, shape, contents).await, places) }
    };
    for (written, places) in join_all(pack(&group, &borders).into_iter().map(write)).await {
        for place in places {
            answers[place.file] = written.clone().map(|stripe| SmallWriteLocation {
                stripe,
                offset: place.offset,
                owner: stripes.clone(),
            });
        }
    }
    answers
}

/// Assigns a batch to stripes. A content that is alone in its erasure code and scope is spread over all data shards, like any
/// other file.
fn pack(group: &[SmallContent], borders: &[InodeId]) -> Vec<PackedStripe<usize>> {
    // Few entries: one per erasure code and scope that is written at this moment.
    let mut packers: Vec<((Profile, InodeId), StripePacker<usize>)> = Vec::new();
    let mut stripes = Vec::new();
    for (file, (content, border)) in group.iter().zip(borders).enumerate() {
        let key = (content.profile, *border);
        let at = packers.iter().position(|(known, _)| *known == key).unwrap_or_else(|| {
            packers.push((key, StripePacker::new(content.profile)));
            packers.len() - 1
        });
        stripes.extend(packers[at].1.push(file, content.data.len() as u32));
    }
    stripes.extend(packers.iter_mut().filter_map(|(_, packer)| packer.finish()));
    for packed in &mut stripes {
        if let [only] = packed.places.as_mut_slice() {
            packed.shape = StripeShape::for_content(packed.shape.profile, only.len.into());
            only.offset = 0;
        }
    }
    stripes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Codec;

    #[test]
    fn a_group_shares_stripes_by_profile_and_one_alone_is_spread() {
        let (even, odd) = (Profile::new(4, 2).expect("valid"), Profile::new(2, 1).expect("valid"));
        let content = |len: usize| Bytes::from(vec![1; len]);
        // The same number of shards, but another codec.
        let other = Profile { codec: Codec::Novelpoly, ..even };
        let group = [
            (even, content(65_536)),
            (odd, content(100_000)),
            (even, content(65_536)),
            (other, content(9)),
            (even, content(7)),
        ];
        let group = group.map(|(profile, data)| SmallContent { profile, data, destination: InodeId::ROOT });
        let stripes = pack(&group, &[InodeId::ROOT; 5]);
        assert_eq!(stripes.len(), 3);
        let of = |profile| stripes.iter().find(|packed| packed.shape.profile == profile).expect("there");
        assert_eq!(of(odd).shape, StripeShape::for_content(odd, 100_000));
        let files: Vec<usize> = of(even).places.iter().map(|place| place.file).collect();
        assert_eq!(files, [0, 2, 4]);
        assert_eq!(of(other).places.len(), 1);
        for place in &of(even).places {
            assert_eq!(of(even).shape.covering(place.offset..place.offset + place.len).len(), 1, "in one shard");
        }
    }
}
