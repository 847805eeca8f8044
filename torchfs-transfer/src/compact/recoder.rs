//! [`Recoder`]: moves the users of one stripe to another erasure code.
//!
//! A stripe is copied once, and metadata remembers the copy. All its users then move to the same places in that copy,
//! also in a later run. So files, their copies and their snapshots continue sharing their bytes.

use super::recode_batch::{OutdatedStripe, RecodeBatch, StripePart};
use super::{FILES_AT_ONCE, stored_bytes};
use crate::tasks::{commits_until, stripes_in_flight};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use torchfs_core::client::bulk::write_packed;
use torchfs_core::layout::{Extent, Profile, Stripe};
use torchfs_core::{Client, Error, ErrorKind, FileKey, InodeId, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::maintenance::MaintenanceOp;
use torchfs_protocol::meta::{Attr, FileKind, Name};

/// Maximum number of extents that one commit replaces.
const EXTENTS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecodeMode {
    DryRun,
    /// The copies displace nothing.
    Maintenance,
    /// The files are new, so their copies are ordinary writes.
    NewFiles,
}

pub(super) struct Recoder<'a> {
    pub client: &'a Client,
    pub mode: RecodeMode,
    pub source: &'a OutdatedStripe,
    /// Whether the stripe has no other users.
    pub empties_source: bool,
    /// Whether the stripe stays until the next backup.
    pub is_source_pinned: bool,
}

/// What the recode of one stripe has done.
#[derive(Debug, Default)]
pub(super) struct RecodedStripe {
    /// The stored size of the parts that were copied, and that of their copies.
    pub copied_bytes: u64,
    pub written_bytes: u64,
    /// The files that have changed meanwhile.
    pub changed: Vec<FileKey>,
}

impl<'a> Recoder<'a> {
    pub fn run(self) -> BoxFuture<'a, Result<RecodedStripe>> {
        Box::pin(async move {
            let old = self.source.stripe.shape;
            let copies = match self.client.meta().stripe_copies(vec![self.source.stripe.id]).await {
                // Metadata does not trust the copy of a scoped token.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
                copies => copies?.pop(),
            };
            let mut done = RecodedStripe::default();
            for part in self.source.parts() {
                let known = copies.iter().flatten().find(|(at, copy)| (*at, copy.shape) == (part.offset, part.shape));
                if let Some((_, copy)) = known
                    && let Some(changed) = self.share_copy(&part, copy).await?
                {
                    done.changed.extend(changed);
                    continue;
                }
                if self.mode != RecodeMode::DryRun {
                    let writer = self.client.for_upload();
                    let copy = match self.write_copy(&writer, &part).await {
                        Err(error) if error.kind() == ErrorKind::Stale => {
                            done.changed.extend(part.extents.keys());
                            continue;
                        }
                        copy => copy?,
                    };
                    if copies.is_some() {
                        let of = self.source.stripe.id;
                        let note = MaintenanceOp::NoteCopy {
                            of,
                            offset: part.offset,
                            profile: part.shape.profile,
                            copy: copy.id,
                        };
                        writer.meta().maintain(note).await?;
                    }
                    done.changed.extend(self.move_users(&part, &copy).await?);
                }
                done.copied_bytes += stored_bytes(&old) * u64::from(part.shape.data_bytes) / u64::from(old.data_bytes);
                done.written_bytes += stored_bytes(&part.shape);
            }
            Ok(done)
        })
    }

    /// As [`Recoder::move_users`], for the copy of an earlier run. `None` if that is not safe enough.
    async fn share_copy(&self, part: &StripePart, copy: &Stripe) -> Result<Option<Vec<FileKey>>> {
        if self.mode == RecodeMode::DryRun {
            return Ok(Some(Vec::new()));
        }
        // Metadata knows only the damage that has been reported.
        if self.client.stripes().read(&Arc::new(copy.clone()), 0..copy.shape.data_bytes).await.is_err() {
            return Ok(None);
        }
        match self.move_users(part, copy).await {
            Err(error) if error.kind() == ErrorKind::Conflict => Ok(None),
            changed => changed.map(Some),
        }
    }

    /// Returns the files that have changed meanwhile.
    async fn move_users(&self, part: &StripePart, copy: &Stripe) -> Result<Vec<FileKey>> {
        let mut moves = Vec::new();
        for (&file, extents) in &part.extents {
            for some in extents.chunks(EXTENTS_MAX) {
                let extents = some.iter().map(|extent| Extent { stripe: copy.id, ..*extent }).collect();
                let moved = async move {
                    Ok((!Box::pin(self.client.move_extents(file, extents, copy)).await?).then_some(file))
                };
                moves.push(moved.boxed());
            }
        }
        let replies: Vec<_> = commits_until(moves, Result::is_err).buffer_unordered(FILES_AT_ONCE).collect().await;
        replies.into_iter().filter_map(Result::transpose).collect()
    }

    async fn write_copy(&self, writer: &Client, part: &StripePart) -> Result<Stripe> {
        let StripePart { offset, shape, .. } = *part;
        let stripes = writer.stripes();
        let data = stripes.read(&self.source.stripe, offset..offset + shape.data_bytes).await?;

        // All bytes are kept, and each small file gets its hash again.
        let extents = part.extents.values().flatten();
        let mut cuts: Vec<u32> =
            extents.flat_map(|it| [it.stripe_offset, it.stripe_offset + it.len]).chain([0, shape.data_bytes]).collect();
        cuts.sort_unstable();
        cuts.dedup();
        let contents = || cuts.windows(2).map(|cut| (cut[0], data.slice(cut[0] as usize..cut[1] as usize))).collect();

        match self.mode {
            RecodeMode::NewFiles => write_packed(stripes, shape, contents()).await,
            _ => match write_packed(&stripes.for_recoding(), shape, contents()).await {
                Err(error) if error.kind() == ErrorKind::NoSpace && self.returns_its_space() => {
                    write_packed(&stripes.for_compaction(), shape, contents()).await
                }
                copy => copy,
            },
        }
    }

    /// Whether the move frees as much as it writes. Then it may use the reserve, like a compaction. If a backup
    /// pins the source, writes lack that space until the next one. Only a move that gains space is worth that.
    fn returns_its_space(&self) -> bool {
        let written_bytes: u64 = self.source.parts().iter().map(|part| stored_bytes(&part.shape)).sum();
        let freed_bytes = stored_bytes(&self.source.stripe.shape);

        self.empties_source && (written_bytes < freed_bytes || written_bytes == freed_bytes && !self.is_source_pinned)
    }
}

/// Gives files that were just created from stripes of another code that of their directory.
/// Stops at the first failure. The files then have their content with the other code.
pub(crate) fn recode_entries(
    client: &Client,
    entries: Vec<(InodeId, Name)>,
    profile: Profile,
) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let open = |(parent, name)| {
            async move {
                let found = client.namespace().lookup(parent, name).await.if_found()?;
                let Some(Attr { ino, kind: FileKind::File, .. }) = found else { return Ok(None) };
                client.content().open(ino).await.if_found()
            }
            .boxed()
        };
        let opens: Vec<_> = entries.into_iter().map(open).collect();
        let files: Vec<_> = stream::iter(opens).buffered(FILES_AT_ONCE).try_collect().await?;
        let mut batch = RecodeBatch::new(usize::MAX);
        for file in files.iter().flatten() {
            batch.add(file, profile)?;
        }

        let recode = |source| {
            Recoder { client, mode: RecodeMode::NewFiles, source, empties_source: false, is_source_pinned: false }.run()
        };
        let moves: Vec<_> = batch.stripes.values().map(recode).collect();
        let moves = commits_until(moves, |done| done.as_ref().is_err_and(ends_recode));
        let mut moves = moves.buffer_unordered(stripes_in_flight(client, profile));
        let mut failure = None;
        while let Some(done) = moves.next().await {
            failure = failure.or(done.err());
        }
        failure.map_or(Ok(()), |error| Err(error.context(format!("give new files the erasure code {profile}"))))
    })
}

/// Whether the other stripes would fail in the same way.
pub(super) fn ends_recode(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::Conflict) || error.is_busy()
}
