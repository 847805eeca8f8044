//! [`ContentWriter`]: stores the content of members. Bytes that the existing file has already are not written again.

use super::member::MemberContent;
use crate::sharing::shared_range;
use crate::tasks::stripes_in_flight;
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::mpsc;
use torchfs_core::client::bulk::{ContentPart, WrittenContent, write_part, write_parts};
use torchfs_core::content::FileContent;
use torchfs_core::layout::{Extent, Profile, StripeShape};
use torchfs_core::stripe::{PackedFile, PackedStripe, StripePacker};
use torchfs_core::{Client, Error, InodeId, Result};
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// Files that are compared with their member at a time.
const COMPARISONS_AT_ONCE: usize = 64;

/// Where the content of a member is.
#[derive(Clone, Debug, Default)]
pub struct MemberExtents {
    pub content: WrittenContent,
    pub written_bytes: u64,
    /// Whether the archive has failed before the end of the member.
    pub is_partial: bool,
}

impl MemberExtents {
    fn shared(content: WrittenContent) -> Self {
        MemberExtents { content, ..MemberExtents::default() }
    }

    /// The bytes that a separation from the archive stores again.
    pub fn bytes_in_partial_stripes(&self) -> u64 {
        let WrittenContent { extents, stripes } = &self.content;
        let lengths: BTreeMap<_, _> = stripes.iter().map(|stripe| (stripe.id, stripe.shape.data_bytes)).collect();
        let partial = extents.iter().filter(|extent| lengths.get(&extent.stripe) != Some(&extent.len));
        partial.map(|extent| u64::from(extent.len)).sum()
    }

    /// Whether a file consists of the same bytes of the same stripes.
    pub fn are_those_of(&self, file: &FileContent) -> bool {
        let extents = file.range(0..file.attr().size).ok().and_then(|all| all.shared_extents(0));
        self.written_bytes == 0 && extents.is_some_and(|extents| merged(&extents) == merged(&self.content.extents))
    }
}

/// Writes stripes of one erasure code.
#[derive(Clone, Copy, Debug)]
pub struct ContentWriter<'a> {
    pub client: &'a Client,
    pub profile: Profile,
    /// Counts the bytes without writing them.
    pub is_dry_run: bool,
}

impl ContentWriter<'_> {
    /// Stores contents, each with the existing file that may be equal to it. Small ones share stripes, if their
    /// `directories` are in the same scopes.
    pub async fn store(
        self,
        contents: Vec<(MemberContent, Option<&FileContent>)>,
        directories: &[InodeId],
    ) -> Result<Vec<MemberExtents>> {
        let mut stored = vec![MemberExtents::default(); contents.len()];
        let mut comparisons = Vec::new();
        for (index, (content, existing)) in contents.into_iter().enumerate() {
            match content {
                MemberContent::Stored(content) => stored[index] = MemberExtents::shared(content),
                MemberContent::InMemory(part) => {
                    comparisons.push(async move { (index, self.equal_extents(&part, existing).await, part) });
                }
                MemberContent::Following { parts, data_bytes } => {
                    stored[index] = self.store_following(parts, data_bytes, existing).await?;
                }
            }
        }
        let borders = self.client.meta().scope_borders(directories).await?;
        let mut packers = BTreeMap::new();
        let mut stripes = Vec::new();
        for (index, equal, part) in stream::iter(comparisons).buffered(COMPARISONS_AT_ONCE).collect::<Vec<_>>().await {
            stored[index].written_bytes = part.data.len() as u64;
            match (equal, part.data.len() as u64) {
                (Some(extents), _) => stored[index] = MemberExtents::shared(extents),
                (None, _) if self.is_dry_run => {}
                (None, len @ ..=PACK_BYTES_MAX) => {
                    let packer = packers.entry(borders[index]).or_insert_with(|| StripePacker::new(self.profile));
                    stripes.extend(packer.push((index, part), len as u32));
                }
                (None, len) => {
                    let places = vec![PackedFile { file: (index, part), offset: 0, len: len as u32 }];
                    stripes.push(PackedStripe { shape: StripeShape::for_content(self.profile, len), places });
                }
            }
        }
        let write = |packed| write_parts(self.client.stripes(), packed);
        stripes.extend(packers.values_mut().filter_map(StripePacker::finish));
        let writes: Vec<_> = stripes.into_iter().map(write).collect();
        let mut written = stream::iter(writes).buffer_unordered(stripes_in_flight(self.client, self.profile));
        while let Some(files) = written.try_next().await? {
            files.into_iter().for_each(|(index, content)| stored[index].content = content);
        }
        Ok(stored)
    }

    async fn store_following(
        self,
        mut parts: mpsc::Receiver<ContentPart>,
        mut missing_bytes: u64,
        existing: Option<&FileContent>,
    ) -> Result<MemberExtents> {
        let store = |part: ContentPart| {
            let written_bytes = part.data.len() as u64;
            missing_bytes -= written_bytes;
            async move {
                let content = match self.equal_extents(&part, existing).await {
                    Some(extents) => return Ok::<_, Error>(MemberExtents::shared(extents)),
                    None if self.is_dry_run => WrittenContent::default(),
                    None => write_part(self.client.stripes(), self.profile, part).await?,
                };
                Ok(MemberExtents { content, written_bytes, is_partial: false })
            }
        };
        let parts = stream::poll_fn(|context| parts.poll_recv(context)).map(store);
        let stored: Vec<_> = parts.buffered(stripes_in_flight(self.client, self.profile)).try_collect().await?;
        let mut all = MemberExtents { is_partial: missing_bytes > 0, ..MemberExtents::default() };
        for part in stored {
            all.content.extend(part.content);
            all.written_bytes += part.written_bytes;
        }
        Ok(all)
    }

    /// Replaces stored content by the extents of a file, if these have the same bytes.
    pub async fn share_if_equal(self, content: &mut WrittenContent, file: &FileContent) -> Result<()> {
        let mut shared = WrittenContent::default();
        for extent in &content.extents {
            let Some(stripe) = content.stripes.iter().find(|stripe| stripe.id == extent.stripe) else { return Ok(()) };
            let range = extent.stripe_offset..extent.stripe_offset + extent.len;
            let data = self.client.stripes().read(&Arc::new(stripe.clone()), range).await?;
            let part = ContentPart { ranges: Vec::from_iter(std::iter::once(extent.offset..extent.end())), data };
            let Some(equal) = self.equal_extents(&part, Some(file)).await else { return Ok(()) };
            shared.extend(equal);
        }
        *content = shared;
        Ok(())
    }

    /// The extents of a file that have the bytes of a part. A file that cannot be read differs, and so is replaced.
    async fn equal_extents(self, part: &ContentPart, file: Option<&FileContent>) -> Option<WrittenContent> {
        let (file, mut ranges, mut extents) = (file?, Vec::new(), WrittenContent::default());
        for offsets in &part.ranges {
            let range = file.range(offsets.clone()).ok()?;
            extents.extend(shared_range(range.clone(), offsets.start)?);
            ranges.push(range);
        }
        let mut rest = &part.data[..];
        for bytes in self.client.content().without_group().read_many(ranges).await {
            rest = rest.strip_prefix(&bytes.ok()?[..])?;
        }
        Some(extents)
    }
}

/// Joins extents that follow each other in the file and in their stripe.
fn merged(extents: &[Extent]) -> Vec<Extent> {
    let mut merged: Vec<Extent> = Vec::new();
    for next in extents {
        let start = (next.offset, next.stripe, next.stripe_offset);
        match merged.last_mut() {
            Some(last) if (last.end(), last.stripe, last.stripe_offset + last.len) == start => last.len += next.len,
            _ => merged.push(*next),
        }
    }
    merged
}
