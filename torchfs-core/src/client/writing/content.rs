//! [`WrittenContent`]: bytes of a file on storage nodes, before metadata knows them. Also the functions that write them.

use crate::content::FileContent;
use crate::error::{Error, ErrorKind, Result};
use crate::layout::{Extent, Profile, Stripe, StripeShape};
use crate::stripe::{PackedFile, PackedStripe, StripeIo};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use std::ops::Range;
use torchfs_protocol::meta::{ContentChange, SetTime, Timestamp};

/// Ranges of a file, and their bytes one after the other.
#[derive(Debug)]
pub struct ContentPart {
    /// In file order.
    pub ranges: Vec<Range<u64>>,
    /// As long as all ranges together.
    pub data: Bytes,
}

impl ContentPart {
    /// Bytes without holes, from this offset of the file on.
    pub fn at(offset: u64, data: Bytes) -> Self {
        ContentPart { ranges: std::iter::once(offset..offset + data.len() as u64).collect(), data }
    }
}

/// The extents of a new version of a file.
#[derive(Clone, Debug, Default)]
pub struct WrittenContent {
    /// In any order.
    pub extents: Vec<Extent>,
    /// The stripes that were written for them.
    pub stripes: Vec<Stripe>,
}

impl WrittenContent {
    /// Ranges of a file that follow each other in a stripe, from its byte `at` on.
    pub fn in_stripe(stripe: Stripe, mut at: u32, ranges: impl IntoIterator<Item = Range<u64>>) -> Self {
        let extent = |Range { start, end }| {
            let extent = Extent { offset: start, len: (end - start) as u32, stripe: stripe.id, stripe_offset: at };
            at += extent.len;
            extent
        };
        WrittenContent { extents: ranges.into_iter().map(extent).collect(), stripes: vec![stripe] }
    }

    /// Whole stripes that follow each other in a file, from its byte `offset` on.
    pub(crate) fn in_stripes(stripes: Vec<Stripe>, mut offset: u64) -> Self {
        let extent = |stripe: &Stripe| {
            let extent = Extent { offset, len: stripe.shape.data_bytes, stripe: stripe.id, stripe_offset: 0 };
            offset = extent.end();
            extent
        };
        WrittenContent { extents: stripes.iter().map(extent).collect(), stripes }
    }

    /// The extents of another file, for a copy that shares its stripes. Its commit fails with `Stale` if no file uses
    /// one of them any more. Fails with `Unsupported` if the file has bytes that are only at an origin.
    pub fn shared_with(file: &FileContent) -> Result<Self> {
        let at_origin = || Error::new(ErrorKind::Unsupported, "bytes that are only at their origin cannot be shared");
        let extents = file.range(0..file.attr().size)?.shared_extents(0).ok_or_else(at_origin)?;
        Ok(WrittenContent { extents, stripes: Vec::new() })
    }

    /// Adds other ranges of the file.
    pub fn extend(&mut self, other: WrittenContent) {
        self.extents.extend(other.extents);
        self.stripes.extend(other.stripes);
    }

    /// Total length of the extents.
    pub fn data_bytes(&self) -> u64 {
        self.extents.iter().map(|extent| u64::from(extent.len)).sum()
    }

    /// The change that writes the content `shift_bytes` further back in the file.
    pub(crate) fn into_change(self, shift_bytes: u64) -> ContentChange {
        let WrittenContent { mut extents, stripes } = self;
        extents.iter_mut().for_each(|extent| extent.offset += shift_bytes);
        extents.sort_unstable_by_key(|extent| extent.offset);
        ContentChange { extents, stripes, ..ContentChange::nothing() }
    }

    /// The change that makes it all the content of a file, with holes up to `size`.
    pub fn into_file(self, size: u64, mtime: Option<Timestamp>) -> ContentChange {
        let mtime = mtime.map_or(SetTime::Now, SetTime::At);
        ContentChange { keep_bytes: Some(0), size_min: size, mtime, ..self.into_change(0) }
    }
}

/// Stores a part in a stripe of its own.
pub async fn write_part(stripes: &StripeIo, profile: Profile, part: ContentPart) -> Result<WrittenContent> {
    let shape = StripeShape::for_content(profile, part.data.len() as u64);
    Ok(WrittenContent::in_stripe(stripes.write(shape, part.data).await?, 0, part.ranges))
}

/// Stores parts of different files in the stripe that they share.
pub async fn write_parts<T>(
    stripes: &StripeIo,
    mut packed: PackedStripe<(T, ContentPart)>,
) -> Result<Vec<(T, WrittenContent)>> {
    let contents = packed.places.iter_mut().map(|place| (place.offset, std::mem::take(&mut place.file.1.data)));
    let contents = contents.collect();
    let stripe = write_packed(stripes, packed.shape, contents).await?;
    let locate = |PackedFile::<(T, ContentPart)> { file: (file, part), offset, .. }| {
        (file, WrittenContent::in_stripe(stripe.clone(), offset, part.ranges))
    };
    Ok(packed.places.into_iter().map(locate).collect())
}

/// Stores a stripe that has these contents at these offsets, and zeros between them. Its encoder joins them, which keeps
/// the copy off the threads of the runtime.
pub fn write_packed(
    stripes: &StripeIo,
    shape: StripeShape,
    mut contents: Vec<(u32, Bytes)>,
) -> BoxFuture<'_, Result<Stripe>> {
    Box::pin(async move {
        contents.sort_unstable_by_key(|(offset, _)| *offset);
        let (mut pieces, mut end) = (Vec::with_capacity(contents.len()), 0);
        for (offset, content) in contents.iter().cloned().chain([(shape.data_bytes, Bytes::new())]) {
            pieces.extend((offset > end).then(|| BytesMut::zeroed((offset - end) as usize).freeze()));
            end = offset + content.len() as u32;
            pieces.push(content);
        }
        let stripe = stripes.write_pieces(shape, pieces).await?;
        // If the cause lasts, the commit reports it.
        if let Err(error) = stripes.record_file_hashes(&stripe, contents).await {
            tracing::info!(%error, "the files of stripe {} get no hashes, so nodes will send them with proofs", stripe.id);
        }
        Ok(stripe)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Client;

    #[tokio::test]
    async fn a_packed_stripe_has_zeros_wherever_it_has_no_content() {
        let client = Client::in_memory().await.expect("builds");
        let contents = vec![(6, "late".into()), (1, "ab".into()), (3, "c".into())];
        let stripe = write_packed(client.stripes(), StripeShape::for_content(Profile::DEFAULT, 12), contents).await;
        assert_eq!(
            client.stripes().read(&stripe.expect("stores").into(), 0..12).await.expect("reads"),
            "\0abc\0\0late\0\0"
        );
    }
}
