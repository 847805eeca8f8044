//! [`FileContent`]: one committed version of a file. It alone turns extents into [locations](Location).

use super::location::{FileRange, LazyFile, Location, ORIGIN_PART_BYTES, OriginPart, RangeParts};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, StripeId, Version};
use crate::layout::{Extent, ExtentMap, Stripe};
use crate::namespace::origin_bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use torchfs_protocol::meta::{Attr, Content, ContentChange, DirEntry, Listing, Name, OriginObjectId};

/// A committed version of a file: its attributes, and where its bytes are.
#[derive(Clone, Debug)]
pub struct FileContent {
    pub(crate) attr: Attr,
    pub(crate) provenance: Provenance,
    extents: ExtentMap,
    stripes: BTreeMap<StripeId, Arc<Stripe>>,
    /// `None` if no byte is at an origin.
    lazy: Option<Arc<LazyFile>>,
    /// Whether the extents have all stored bytes of the file. Only then are the gaps between them holes.
    is_complete: bool,
}

/// How a client has learned a [`FileContent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Provenance {
    /// It matches the content that the cluster has for this version.
    Cluster,
    /// Computed from this client's commit and an outdated version: other clients committed in between, and the result
    /// could not be fetched. It is correct for this reader, but other clients see different content under this version.
    Guess,
}

/// The stripes of a page of a directory, which its files share.
#[derive(Clone, Debug)]
pub struct ListedStripes(BTreeMap<StripeId, Arc<Stripe>>);

impl ListedStripes {
    /// Takes [`Listing::stripes`](crate::meta::Listing::stripes).
    pub fn new(stripes: Vec<Stripe>) -> Self {
        ListedStripes(stripes.into_iter().map(|stripe| (stripe.id, Arc::new(stripe))).collect())
    }

    /// The location of a listed file that is one piece of one stripe. It is cheaper than [`FileContent::of_entry`].
    pub(crate) fn only_location(&self, entry: &DirEntry) -> Option<Location> {
        let [only] = entry.extents[..] else { return None };
        let stripe = self.0.get(&only.stripe).filter(|_| only.offset == 0 && only.end() == entry.attr.size)?;
        Some(Location::Stripe { stripe: stripe.clone(), at: only.stripe_offset })
    }
}

impl FileContent {
    /// The version that [`MetaSession::open`](crate::meta::MetaSession::open) returned.
    pub fn new(attr: Attr, content: Content) -> Self {
        FileContent::of_parts(attr, ExtentMap::new(content.extents), ListedStripes::new(content.stripes).0)
    }

    /// The version in a listing [with extents](crate::namespace::DirectoryPages::with_extents).
    pub fn of_entry(entry: &DirEntry, listed: &ListedStripes) -> Self {
        let stripe = |extent: &Extent| Some((extent.stripe, listed.0.get(&extent.stripe)?.clone()));
        let stripes = entry.extents.iter().filter_map(stripe).collect();
        FileContent::of_parts(entry.attr.clone(), ExtentMap::new(entry.extents.iter().copied()), stripes)
    }

    fn of_parts(attr: Attr, extents: ExtentMap, stripes: BTreeMap<StripeId, Arc<Stripe>>) -> Self {
        let is_complete = extents.extents().iter().map(|extent| u64::from(extent.len)).sum::<u64>() >= attr.allocated;
        let key = FileKey { ino: attr.ino, version: attr.version };
        let origin_bytes = origin_bytes(extents.extents());
        let has_several_parts = attr.size > ORIGIN_PART_BYTES;
        // A later version is from a later import, or from a write.
        let is_unwritten = attr.version == Version(1) || origin_bytes == attr.size;
        let lazy =
            |profile| Arc::new(LazyFile { key, profile, has_several_parts, is_unwritten, stored: Default::default() });
        let lazy = attr.profile.filter(|_| origin_bytes > 0).map(lazy);
        FileContent { attr, provenance: Provenance::Cluster, extents, stripes, lazy, is_complete }
    }

    /// A version whose bytes are still in the write-back queue. They have no location, so reading them fails.
    pub(crate) fn queued(attr: Attr) -> Self {
        let provenance = if attr.size == 0 { Provenance::Cluster } else { Provenance::Guess };
        FileContent { provenance, ..FileContent::new(attr, Content::default()) }
    }

    /// Whether the version has bytes of a [queued](FileContent::queued) one.
    pub(crate) fn is_queued(&self) -> bool {
        self.provenance == Provenance::Guess && !self.is_complete
    }

    /// A listing whose only entry is this version, for [`FileContent::of_entry`].
    pub fn into_listing(self, name: Name) -> Listing {
        let FileContent { attr, extents, stripes, provenance: _, lazy: _, is_complete: _ } = self;
        let entry = DirEntry { name, attr, target: None, extents: extents.extents().to_vec() };
        Listing {
            entries: vec![entry],
            stripes: stripes.into_values().map(Arc::unwrap_or_clone).collect(),
            more: false,
        }
    }

    /// The reverse of [`FileContent::new`].
    pub(crate) fn to_content(&self) -> Content {
        let stripes = self.stripes.values().map(|stripe| Stripe::clone(stripe)).collect();
        Content { extents: self.extents.extents().to_vec(), stripes }
    }

    /// The version that a commit produces if no other client commits in between.
    pub(crate) fn changed(&self, change: &ContentChange, attr: Attr) -> FileContent {
        let mut extents = self.extents.clone();
        if let Some(keep) = change.keep_bytes {
            extents.remove(keep..u64::MAX);
        }
        for &(offset, len) in &change.holes {
            extents.remove(offset..offset.saturating_add(len));
        }
        for &extent in &change.extents {
            extents.insert(extent);
        }
        let mut stripes = self.stripes.clone();
        stripes.extend(change.stripes.iter().map(|stripe| (stripe.id, Arc::new(stripe.clone()))));
        let named: BTreeSet<StripeId> = extents.extents().iter().map(|extent| extent.stripe).collect();
        stripes.retain(|id, _| named.contains(id));
        let follows = attr.version.0 == self.attr.version.0 + 1 && self.provenance == Provenance::Cluster;
        let provenance = if follows { Provenance::Cluster } else { Provenance::Guess };
        let changed = FileContent::of_parts(attr, extents, stripes);
        FileContent { provenance, is_complete: self.is_complete || changed.is_complete, ..changed }
    }

    /// The attributes of this version.
    pub fn attr(&self) -> &Attr {
        &self.attr
    }

    /// The name of this version's content.
    pub fn key(&self) -> FileKey {
        FileKey { ino: self.attr.ino, version: self.attr.version }
    }

    /// Locates a range.
    ///
    /// # Errors
    /// `InvalidInput` for a range that is not inside the file. `Protocol` or `Corrupt` if metadata sent no valid
    /// location for some bytes.
    pub fn range(&self, range: Range<u64>) -> Result<FileRange> {
        if range.start > range.end || range.end > self.attr.size {
            let message = format!("bytes {range:?} are not inside a file of {} bytes", self.attr.size);
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        Ok(FileRange { key: self.key(), parts: self.locate(range.clone())?, range, hash: None })
    }

    /// The ranges that are stored, in the cluster or at an origin, in order, one for each location. All other bytes are holes.
    ///
    /// # Errors
    /// As [`FileContent::range`].
    pub fn stored_ranges(&self) -> Result<Vec<FileRange>> {
        let stored = |(part, location)| match location {
            Location::Hole => None,
            Location::Stripe { .. } | Location::Origin(_) => Some(FileRange::at(self.key(), part, location)),
        };
        Ok(self.locate(0..self.attr.size)?.into_iter().filter_map(stored).collect())
    }

    /// The extents that are on storage nodes, in order, each with its stripe.
    ///
    /// # Errors
    /// As [`FileContent::range`].
    pub fn stripe_extents(&self) -> Result<Vec<(Extent, Arc<Stripe>)>> {
        let in_stripe = |(part, location): (Range<u64>, Location)| match location {
            Location::Hole | Location::Origin(_) => None,
            Location::Stripe { stripe, at } => {
                let len = (part.end - part.start) as u32;
                Some((Extent { offset: part.start, len, stripe: stripe.id, stripe_offset: at }, stripe))
            }
        };
        Ok(self.locate(0..self.attr.size)?.into_iter().filter_map(in_stripe).collect())
    }

    /// The number of bytes that exist only at the origin of a lazy import.
    pub fn origin_bytes(&self) -> u64 {
        origin_bytes(self.extents.extents())
    }

    /// The object that has these bytes.
    pub(crate) fn origin_object(&self) -> Option<OriginObjectId> {
        self.extents.extents().iter().find_map(|extent| OriginObjectId::of(extent.stripe))
    }

    /// Returns the location of each byte of a range, in order.
    pub(crate) fn locate(&self, range: Range<u64>) -> Result<RangeParts> {
        let mut parts = RangeParts::new();
        let mut end = range.start;
        for extent in self.extents.within(range.clone()) {
            if end < extent.offset {
                parts.push(self.gap(end..extent.offset)?);
            }
            end = extent.end();
            if let (Some(object), Some(file)) = (OriginObjectId::of(extent.stripe), &self.lazy) {
                self.locate_at_origin(file, object, extent.offset..end, &mut parts);
                continue;
            }
            let (stripe, at) = (self.stripe(&extent)?.clone(), extent.stripe_offset);
            parts.push((extent.offset..end, Location::Stripe { stripe, at }));
        }
        if end < range.end {
            parts.push(self.gap(end..range.end)?);
        }
        Ok(parts)
    }

    /// Adds the locations of a range that lies in one extent of an object.
    fn locate_at_origin(
        &self,
        file: &Arc<LazyFile>,
        object: OriginObjectId,
        mut rest: Range<u64>,
        parts: &mut RangeParts,
    ) {
        while !rest.is_empty() {
            let start = rest.start / ORIGIN_PART_BYTES * ORIGIN_PART_BYTES;
            let around = self.extents.within(start..start + ORIGIN_PART_BYTES).find(|extent| rest.start < extent.end());
            let range = around.map(|extent| extent.offset..extent.end()).expect("the range lies in an extent");
            let wanted = rest.start..rest.end.min(range.end);
            rest.start = wanted.end;
            match file.stored.lock().get(&range.start) {
                Some(stored) => parts.extend(stored.slice(wanted).parts),
                None => parts.push((wanted, Location::Origin(OriginPart { file: file.clone(), object, range }))),
            }
        }
    }

    fn gap(&self, gap: Range<u64>) -> Result<(Range<u64>, Location)> {
        if !self.is_complete {
            let message = format!("metadata sent no location for bytes {gap:?} of file {}", self.attr.ino);
            return Err(Error::new(ErrorKind::Protocol, message));
        }
        Ok((gap, Location::Hole))
    }

    /// The extents, for planning a commit. Readers use [`FileContent::locate`], because a gap need not be a hole.
    pub(crate) fn extents(&self) -> &ExtentMap {
        &self.extents
    }

    /// The stripe of an extent of this version.
    pub(crate) fn stripe(&self, extent: &Extent) -> Result<&Arc<Stripe>> {
        let id = extent.stripe;
        let missing = || Error::new(ErrorKind::Protocol, format!("metadata sent no location for stripe {id}"));
        let stripe = self.stripes.get(&id).ok_or_else(missing)?;
        let end = extent.stripe_offset.checked_add(extent.len);
        if end.is_none_or(|end| end > stripe.shape.data_bytes) || stripe.shape.checked().is_err() {
            return Err(Error::new(ErrorKind::Corrupt, format!("an extent reaches past the end of stripe {id}")));
        }
        Ok(stripe)
    }

    /// Whether this is a newer version than `earlier`, or has other stripes.
    pub(crate) fn supersedes(&self, earlier: &FileContent) -> bool {
        self.attr.version > earlier.attr.version || self.stripes.keys().any(|id| !earlier.stripes.contains_key(id))
    }
}
