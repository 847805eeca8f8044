//! [`Recoder`]: moves files to another erasure code, stripe by stripe.
//!
//! A stripe is copied once, and metadata remembers the copy. All its users then move to the same places in that copy,
//! also in a later run. So files, their copies and their snapshots go on sharing their bytes.

use super::{CompactReport, FILES_AT_ONCE, move_extents, stored_bytes};
use crate::Progress;
use crate::tasks::stripes_in_flight;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::client::bulk::write_packed;
use torchfs_core::content::FileContent;
use torchfs_core::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_core::meta::maintenance::MaintenanceOp;
use torchfs_core::meta::{Attr, FileKind, Name, Redundancy};
use torchfs_core::stripe::content_bytes_per_stripe;
use torchfs_core::{Client, Error, ErrorKind, IfFound, InodeId, Result, StripeId};

/// Maximum number of extents that one commit replaces.
const EXTENTS_MAX: usize = 1024;

/// A dry run remembers so many stripes. It counts further ones again for each page of their users.
const COUNTED_MAX: usize = 4 << 20;

/// The part of a stripe that fits one of the new code.
struct StripePart {
    source: Arc<Stripe>,
    offset: u32,
    shape: StripeShape,
    /// By the number of their file, with offsets in the part.
    extents: BTreeMap<usize, Vec<Extent>>,
}

pub(crate) struct Recoder<'a> {
    client: &'a Client,
    progress: &'a Progress,
    /// The parts that a dry run has counted. `None` if this is none.
    counted: Option<HashSet<(StripeId, u32)>>,
    pub report: CompactReport,
}

impl<'a> Recoder<'a> {
    pub fn new(client: &'a Client, progress: &'a Progress, is_dry_run: bool) -> Self {
        Recoder { client, progress, counted: is_dry_run.then(HashSet::new), report: CompactReport::default() }
    }

    /// Moves all extents of these files that have another code. Returns the files that failed, by their numbers.
    ///
    /// # Errors
    /// If the cluster is full, or lacks nodes for the code.
    pub async fn recode(&mut self, files: &[Arc<FileContent>], profile: Profile) -> Result<BTreeMap<usize, Error>> {
        let parts = parts_of(files, profile)?;
        let mut moved: BTreeSet<usize> = parts.iter().flat_map(|part| part.extents.keys().copied()).collect();
        let (count, mut failed) = (moved.len() as u64, BTreeMap::new());
        self.progress.files_total.fetch_add(count, Relaxed);
        self.progress.bytes_total.fetch_add(parts.iter().map(StripePart::used_bytes).sum(), Relaxed);
        let mut moves = Vec::new();
        for part in &parts {
            moves.push(match &mut self.counted {
                Some(counted) => {
                    let key = (part.source.id, part.offset);
                    let is_new =
                        if counted.len() < COUNTED_MAX { counted.insert(key) } else { !counted.contains(&key) };
                    std::future::ready((part, Ok((is_new, Vec::new())))).boxed()
                }
                None => part.move_users(self.client, files).map(move |done| (part, done)).boxed(),
            });
        }
        let mut moves = stream::iter(moves).buffer_unordered(stripes_in_flight(self.client, profile));
        while let Some((part, done)) = moves.next().await {
            self.progress.bytes.fetch_add(part.used_bytes(), Relaxed);
            match done {
                Ok((is_new, changed)) => {
                    let (old, bytes) = (&part.source.shape, u64::from(is_new) * u64::from(part.shape.data_bytes));
                    self.report.stored_before_bytes += stored_bytes(old) * bytes / u64::from(old.data_bytes);
                    self.report.stored_bytes += u64::from(is_new) * stored_bytes(&part.shape);
                    self.report.changed += changed.iter().filter(|file| moved.remove(file)).count() as u64;
                }
                Err(error) if matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::Conflict) => return Err(error),
                Err(error) => failed.extend(part.extents.keys().map(|file| (*file, error.clone()))),
            }
        }
        self.progress.files.fetch_add(count, Relaxed);
        self.report.moved += moved.iter().filter(|file| !failed.contains_key(file)).count() as u64;
        Ok(failed)
    }
}

/// Gives files that were just created from stripes of another code that of their directory.
///
/// # Errors
/// The first failure. The files then have their content with the other code.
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
        let (files, progress) = (files.into_iter().flatten().map(Arc::new).collect::<Vec<_>>(), Progress::default());
        let failed = Recoder::new(client, &progress, false).recode(&files, profile).await;
        let outcome = failed.and_then(|mut failed| failed.pop_first().map_or(Ok(()), |(_, error)| Err(error)));
        outcome.map_err(|error| error.context(format!("give new files the erasure code {profile}")))
    })
}

fn parts_of(files: &[Arc<FileContent>], profile: Profile) -> Result<Vec<StripePart>> {
    let (part_bytes, mut parts) = (content_bytes_per_stripe(profile) as u32, BTreeMap::new());
    for (number, file) in files.iter().enumerate() {
        for (mut rest, source) in file.stripe_extents()? {
            while rest.len > 0 && source.shape.profile != profile {
                let stripe_offset = rest.stripe_offset % part_bytes;
                let (offset, len) = (rest.stripe_offset - stripe_offset, rest.len.min(part_bytes - stripe_offset));
                let shape = StripeShape::for_content(profile, part_bytes.min(source.shape.data_bytes - offset).into());
                let new = || StripePart { source: source.clone(), offset, shape, extents: BTreeMap::new() };
                let part: &mut StripePart = parts.entry((source.id, offset)).or_insert_with(new);
                part.extents.entry(number).or_default().push(Extent { stripe_offset, len, ..rest });
                (rest.offset, rest.stripe_offset, rest.len) =
                    (rest.offset + u64::from(len), rest.stripe_offset + len, rest.len - len);
            }
        }
    }
    Ok(parts.into_values().collect())
}

impl StripePart {
    fn used_bytes(&self) -> u64 {
        self.extents.values().flatten().map(|extent| u64::from(extent.len)).sum()
    }

    /// Returns whether it has made the copy, and the files that have changed meanwhile.
    async fn move_users(&self, client: &Client, files: &[Arc<FileContent>]) -> Result<(bool, Vec<usize>)> {
        let writer = client.for_upload();
        let (copy, is_new) = match self.copy(&writer).await {
            Err(error) if error.kind() == ErrorKind::Stale => {
                return Ok((false, self.extents.keys().copied().collect()));
            }
            copy => copy?,
        };
        let mut moves = Vec::new();
        for (&file, extents) in &self.extents {
            for some in extents.chunks(EXTENTS_MAX) {
                let extents = some.iter().map(|extent| Extent { stripe: copy.id, ..*extent }).collect();
                let moved = move_extents(client, files[file].attr(), extents, &copy);
                moves.push(moved.map(move |moved| moved.map(|is_moved| (!is_moved).then_some(file))).boxed());
            }
        }
        let changed: Vec<_> = stream::iter(moves).buffer_unordered(FILES_AT_ONCE).try_collect().await?;
        Ok((is_new, changed.into_iter().flatten().collect()))
    }

    /// The stripe with the bytes of this part, and whether it is new.
    async fn copy(&self, writer: &Client) -> Result<(Stripe, bool)> {
        let (of, offset, shape, profile) = (self.source.id, self.offset, self.shape, self.shape.profile);
        let known = match writer.meta().stripe_copies(vec![of]).await {
            // Nobody can trust the copy of a token with a scope, and earlier releases remember none.
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) => None,
            known => known?.pop(),
        };
        if let Some((_, copy)) = known.iter().flatten().find(|(at, copy)| (*at, copy.shape) == (offset, shape)) {
            return Ok((copy.clone(), false));
        }
        let data = writer.stripes().read(&self.source, offset..offset + shape.data_bytes).await?;
        // All bytes are kept, and each small file gets its hash again.
        let extents = self.extents.values().flatten();
        let mut cuts: Vec<u32> =
            extents.flat_map(|it| [it.stripe_offset, it.stripe_offset + it.len]).chain([0, shape.data_bytes]).collect();
        cuts.sort_unstable();
        cuts.dedup();
        let contents = cuts.windows(2).map(|cut| (cut[0], data.slice(cut[0] as usize..cut[1] as usize))).collect();
        let copy = write_packed(writer.stripes(), shape, contents).await?;
        let tolerated = |stripe| Redundancy::of(stripe, |_| true, |_| true).failures_tolerated;
        if tolerated(&copy) < tolerated(&self.source).min(profile.parity.into()) {
            let message = format!("{profile} needs {} running storage nodes with free space", profile.shards());
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        if known.is_some() {
            writer.meta().maintain(MaintenanceOp::NoteCopy { of, offset, profile, copy: copy.id }).await?;
        }
        Ok((copy, true))
    }
}
