//! [`AnswerCache`]: the cached answers of metadata. Bookkeeping only: no I/O, no clock.
//!
//! Each part of an answer depends on one inode or one name. A change stores its time in a slot, which several inodes
//! and names may share. A part is valid if it was requested after the time in its slot. So a change never has to search
//! for entries, and an answer that was in flight during a change is never valid.
//!
//! While no leader answers, the changes are unknown. Only [answers about snapshots](AnswerCache::frozen_answer) hold then.

use super::CacheLimit;
use super::answer_part::{AnswerKey, AnswerPart, ListedName, Moment};
use super::directory_names::DirectoryNames;
use super::listed::{ListedFiles, is_listed};
use super::updates::CacheUpdates;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{InodeId, StripeId, Version};
use crate::layout::Stripe;
use crate::meta::{
    Attr, ChangeObserver, ChangedObject, Content, DirEntry, FileKind, Listing, MetaQuery, MetaRequest, MetaResponse,
    Name, QueryReply, XattrName,
};
use rustc_hash::{FxHashMap, FxHashSet};
use std::collections::{BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::size_of;
use std::sync::Weak;

/// Twice the number of changes in a very busy moment.
const SLOTS: usize = 65_536;

/// The hash of an inode or a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct AnswerHash(u64);

impl AnswerHash {
    fn index(self) -> usize {
        self.0 as usize % SLOTS
    }
}

#[derive(Debug)]
struct CachedAnswer {
    asked: Moment,
    piece: AnswerPart,
}

/// The cached answers by query.
#[derive(Debug, Default)]
pub struct AnswerCache {
    now: Moment,
    /// Time of the last change in each slot. Empty while nothing is cached.
    changed: Vec<Moment>,
    all_changed: Moment,
    /// Set only during [`AnswerCache::last_answer`].
    ignores_changes: bool,
    /// The result of [`AnswerCache::find_snapshot_ancestors`].
    snapshot_ancestors: FxHashSet<InodeId>,
    /// Answers used recently.
    young: HashMap<AnswerKey, CachedAnswer>,
    young_bytes: usize,
    /// Answers not used since `young` was last full. They are dropped when `young` is full again.
    old: HashMap<AnswerKey, CachedAnswer>,
    names: DirectoryNames,
    listed: ListedFiles,
    limit: CacheLimit,
    observers: Vec<Weak<dyn ChangeObserver>>,
}

impl AnswerKey {
    fn ino(&self) -> InodeId {
        match self {
            AnswerKey::Attr(ino)
            | AnswerKey::Content(ino)
            | AnswerKey::Parent(ino)
            | AnswerKey::Target(ino)
            | AnswerKey::Xattrs(ino)
            | AnswerKey::Xattr(ino, _)
            | AnswerKey::Missing(ino, _)
            | AnswerKey::Entry(ino, _)
            | AnswerKey::Page(ino, ..) => *ino,
        }
    }

    fn slot(&self) -> AnswerHash {
        match self {
            AnswerKey::Entry(parent, name) => slot(*parent, Some(name)),
            key => slot(key.ino(), None),
        }
    }
}

impl AnswerCache {
    pub fn set_limit(&mut self, limit: CacheLimit) {
        (self.limit, self.names.limit, self.listed.limit) = (limit, limit, limit);
    }

    /// The current time, for [`AnswerCache::learn`].
    pub fn now(&self) -> Moment {
        self.now
    }

    /// Adds an observer. It learns nothing before the first answer to a watch, which says that all has changed.
    pub fn observe(&mut self, observer: Weak<dyn ChangeObserver>) {
        self.observers.retain(|other| other.strong_count() > 0);
        self.observers.push(observer);
    }

    /// Forgets what depends on these objects.
    pub fn forget<'a>(&mut self, changes: impl IntoIterator<Item = &'a ChangedObject>) {
        self.now.0 += 1;
        if self.changed.is_empty() {
            return;
        }
        for change in changes {
            self.changed[slot_of(change).index()] = self.now;
            self.observers.iter().filter_map(Weak::upgrade).for_each(|observer| observer.changed(change));
        }
    }

    /// Forgets everything.
    pub fn forget_all(&mut self) {
        self.now.0 += 1;
        self.all_changed = self.now;
        self.observers.iter().filter_map(Weak::upgrade).for_each(|observer| observer.all_changed());
        self.changed = vec![Moment::default(); SLOTS];
        (self.young, self.old, self.young_bytes) = (HashMap::new(), HashMap::new(), 0);
        self.names = DirectoryNames::default();
        self.listed = ListedFiles::default();
        self.set_limit(self.limit);
    }

    /// Processes the answer to this client's own request, which was sent at `sent`. Forgets what the request changed,
    /// and stores the new state unless another change came between.
    pub fn done(&mut self, sent: Moment, request: &MetaRequest, response: &MetaResponse) {
        if self.changed.is_empty() {
            return;
        }
        let touched: Vec<ChangedObject> = request.touches().into_iter().chain(response.touches()).collect();
        let told = CacheUpdates::by(request, response);
        if told.has_other_names {
            return self.forget_all();
        }
        let pieces: Vec<_> = told.pieces.into_iter().filter(|(key, _)| self.counts(key.slot(), sent)).collect();
        let made: Vec<_> = told.made.into_iter().filter(|ino| self.counts(slot(*ino, None), sent)).collect();
        let directories: BTreeSet<InodeId> = inodes(&touched).filter(|ino| self.knows_names(*ino)).collect();
        self.forget(&touched);
        let now = self.now;
        made.into_iter().for_each(|ino| self.names.made(now, ino));
        directories.into_iter().for_each(|ino| self.names.renew(now, ino));
        told.names.iter().for_each(|(directory, name)| self.names.add(*directory, name));
        told.removed.into_iter().for_each(|ino| self.names.forget(ino));
        pieces.into_iter().for_each(|(key, piece)| self.put(key, now, piece));
    }

    /// Whether the names in a directory are known.
    fn knows_names(&self, directory: InodeId) -> bool {
        self.names.asked(directory).is_some_and(|asked| self.counts(slot(directory, None), asked))
    }

    /// The last name up to which the directory's names are known. The inner `None` means that all are known.
    pub fn names_upto(&self, directory: InodeId) -> Option<Option<&Name>> {
        if self.knows_names(directory) { self.names.upto(directory) } else { None }
    }

    /// Returns the cached answer to a query, if it is valid.
    pub fn answer(&mut self, query: &MetaQuery) -> Option<Result<QueryReply>> {
        let answer = match query {
            MetaQuery::Lookup { parent, name } => {
                let found = self.inode_named(*parent, name);
                // Until the change between them is reported, both are valid. The later one counts.
                if let Some(CachedAnswer { asked, piece: AnswerPart::Failure(error) }) =
                    self.cached(AnswerKey::Missing(*parent, name.clone()))
                    && found.is_none_or(|(found_at, _)| found_at <= *asked)
                {
                    return Some(Err(error.clone()));
                }
                match found {
                    Some((_, ino)) => QueryReply::Attr(self.attr(ino)?),
                    None => {
                        let is_missing = self.knows_names(*parent) && self.names.lacks(*parent, name);
                        let missing = || Error::new(ErrorKind::NotFound, format!("there is no '{name}'"));
                        return is_missing.then(|| Err(missing()));
                    }
                }
            }
            MetaQuery::Attr(ino) => QueryReply::Attr(self.attr(*ino)?),
            MetaQuery::Open(ino) => {
                // A lookup may return the attributes of a newer commit before this cache learns of that commit.
                let attr = self.attr(*ino)?;
                let content = self.content(*ino, attr.version)?;
                QueryReply::Opened(attr, content)
            }
            MetaQuery::Parent(ino) => match self.get(AnswerKey::Parent(*ino))? {
                AnswerPart::Ino(parent) => {
                    let parent = *parent;
                    QueryReply::Attr(self.attr(parent)?)
                }
                _ => return None,
            },
            MetaQuery::List { ino, after, limit, extents: false } => {
                self.page(AnswerKey::Page(*ino, after.clone(), *limit))?
            }
            query => match self.get(key_of_plain(query)?)? {
                AnswerPart::Bytes(bytes) => QueryReply::Bytes(bytes.clone()),
                AnswerPart::Names(names) => QueryReply::Names(names.clone()),
                AnswerPart::Failure(error) => return Some(Err(error.clone())),
                _ => return None,
            },
        };
        Some(Ok(answer))
    }

    /// Returns the cached answer to a query, even if its subject may have changed since.
    pub fn last_answer(&mut self, query: &MetaQuery) -> Option<Result<QueryReply>> {
        self.ignores_changes = true;
        let answer = self.answer(query);
        self.ignores_changes = false;
        answer
    }

    /// Returns the cached answer if it is about a snapshot, or needed to reach one. A directory above a snapshot has
    /// attributes, but no listing and no other names.
    pub fn frozen_answer(&mut self, query: &MetaQuery) -> Option<Result<QueryReply>> {
        let subject = match query {
            MetaQuery::Attr(ino) | MetaQuery::Open(ino) | MetaQuery::Parent(ino) | MetaQuery::ReadLink(ino) => *ino,
            MetaQuery::Xattrs(ino) | MetaQuery::Xattr { ino, .. } | MetaQuery::List { ino, .. } => *ino,
            MetaQuery::Lookup { parent, .. } => *parent,
            _ => return None,
        };
        let known = self.last_answer(&MetaQuery::Attr(subject));
        if matches!(known, Some(Ok(QueryReply::Attr(ref attr))) if attr.is_frozen()) {
            return self.last_answer(query);
        }

        match query {
            MetaQuery::Attr(ino) if self.snapshot_ancestors.contains(ino) => known,
            MetaQuery::Lookup { parent, name } => {
                let (_, ino) = self.inode_named(*parent, name)?;
                self.frozen_answer(&MetaQuery::Attr(ino))
            }
            _ => None,
        }
    }

    /// Finds the root and the directories above all known snapshots. It visits each answer, so call it once per outage.
    pub fn find_snapshot_ancestors(&mut self) {
        let mut directories = FxHashSet::default();
        let mut unvisited = Vec::new();
        for kept in self.old.values().chain(self.young.values()) {
            if let AnswerPart::Attr(attr) = &kept.piece
                && attr.kind == FileKind::Directory
            {
                directories.insert(attr.ino);
                unvisited.extend(attr.is_frozen().then_some(attr.ino));
            }
        }

        // A directory that was moved may have several.
        let mut parents = FxHashMap::<InodeId, Vec<InodeId>>::default();
        for (key, kept) in self.old.iter().chain(&self.young) {
            if let (AnswerKey::Entry(parent, _), AnswerPart::Ino(ino)) = (key, &kept.piece)
                && directories.contains(ino)
            {
                parents.entry(*ino).or_default().push(*parent);
            }
        }

        self.snapshot_ancestors = FxHashSet::from_iter([InodeId::ROOT]);
        while let Some(ino) = unvisited.pop() {
            let above = parents.remove(&ino).unwrap_or_default();
            self.snapshot_ancestors.extend(&above);
            unvisited.extend(above);
        }
    }

    /// When the name was requested, and its inode.
    fn inode_named(&mut self, parent: InodeId, name: &Name) -> Option<(Moment, InodeId)> {
        let entry = self.cached(AnswerKey::Entry(parent, name.clone()));
        if let Some(CachedAnswer { asked, piece: AnswerPart::Ino(ino) }) = entry {
            return Some((*asked, *ino));
        }
        self.listed.named(parent, name).filter(|(asked, _)| self.is_valid(slot(parent, Some(name)), *asked))
    }

    /// The newer of the attributes from the file itself and from a listing of its directory.
    fn attr(&mut self, ino: InodeId) -> Option<Attr> {
        let own = match self.get(AnswerKey::Attr(ino)) {
            Some(AnswerPart::Attr(attr)) => Some(Attr::clone(attr)),
            _ => None,
        };
        let is_later =
            |listed: &Attr| own.as_ref().is_none_or(|own| (listed.version, listed.ctime) > (own.version, own.ctime));
        self.listed_attr(ino).filter(|listed| is_later(listed)).cloned().or(own)
    }

    fn listed_attr(&self, ino: InodeId) -> Option<&Attr> {
        let (asked, attr) = self.listed.attr(ino)?;
        self.is_valid(slot(ino, None), asked).then_some(attr)
    }

    /// The content of this version of a file.
    fn content(&mut self, ino: InodeId, version: Version) -> Option<Content> {
        if let Some(AnswerPart::Content(content)) = self.get(AnswerKey::Content(ino))
            && content.0 == version
        {
            return Some(content.1.clone());
        }
        self.listed_attr(ino).filter(|attr| attr.version == version)?;
        self.listed.content(ino)
    }

    fn page(&mut self, key: AnswerKey) -> Option<QueryReply> {
        let AnswerPart::Page { entries, more } = self.get(key)? else { return None };
        let (entries, more) = (entries.clone(), *more);
        let entry = |ListedName { name, ino, target }| {
            Some(DirEntry { name, attr: self.attr(ino)?, target, extents: Vec::new() })
        };
        let entries = entries.into_iter().map(entry).collect::<Option<Vec<_>>>()?;
        Some(QueryReply::Listing(Listing { entries, stripes: Vec::new(), more }))
    }

    /// Stores the answer to a query that was sent at `asked`.
    pub fn learn(&mut self, asked: Moment, query: MetaQuery, answer: &Result<QueryReply>) {
        match (query, answer) {
            (MetaQuery::Lookup { parent, name }, Ok(QueryReply::Attr(attr))) => {
                self.put(AnswerKey::Entry(parent, name), asked, AnswerPart::Ino(attr.ino));
                self.put_attr(asked, attr);
            }
            (MetaQuery::Attr(_), Ok(QueryReply::Attr(attr))) => self.put_attr(asked, attr),
            (MetaQuery::Open(ino), Ok(QueryReply::Opened(attr, content))) => {
                self.put(
                    AnswerKey::Content(ino),
                    asked,
                    AnswerPart::Content(Box::new((attr.version, content.clone()))),
                );
                self.put_attr(asked, attr);
            }
            (MetaQuery::Parent(ino), Ok(QueryReply::Attr(parent))) => {
                self.put(AnswerKey::Parent(ino), asked, AnswerPart::Ino(parent.ino));
                self.put_attr(asked, parent);
            }
            (MetaQuery::List { ino, after, limit, extents: false }, Ok(QueryReply::Listing(listing))) => {
                self.learn_names(asked, ino, after.as_ref(), listing);
                listing.entries.iter().for_each(|entry| self.learn_entry(asked, ino, entry));
                self.learn_page(asked, AnswerKey::Page(ino, after, limit), listing);
            }
            (MetaQuery::List { ino, after, extents: true, .. }, Ok(QueryReply::Listing(listing))) => {
                self.learn_names(asked, ino, after.as_ref(), listing);
                if !self.changed.is_empty() && asked >= self.all_changed {
                    self.listed.add(asked, ino, listing);
                }
                self.learn_contents(asked, ino, listing);
            }
            (MetaQuery::Lookup { parent, name }, Err(error)) if is_outcome(error) => {
                self.put(AnswerKey::Missing(parent, name), asked, AnswerPart::Failure(error.clone()));
            }
            (query, answer) => {
                let piece = match answer {
                    Ok(QueryReply::Bytes(bytes)) => AnswerPart::Bytes(bytes.clone()),
                    Ok(QueryReply::Names(names)) => AnswerPart::Names(names.clone()),
                    Err(error) if is_outcome(error) => AnswerPart::Failure(error.clone()),
                    _ => return,
                };
                if let Some(key) = key_of_plain(&query) {
                    self.put(key, asked, piece);
                }
            }
        }
    }

    fn learn_page(&mut self, asked: Moment, key: AnswerKey, listing: &Listing) {
        let listed = |entry: &DirEntry| ListedName {
            name: entry.name.clone(),
            ino: entry.attr.ino,
            target: entry.target.clone(),
        };
        let entries = listing.entries.iter().map(listed).collect();
        self.put(key, asked, AnswerPart::Page { entries, more: listing.more });
    }

    fn learn_names(&mut self, asked: Moment, dir: InodeId, after: Option<&Name>, listing: &Listing) {
        if self.counts(slot(dir, None), asked) && (after.is_none() || self.knows_names(dir)) {
            self.names.listed(asked, dir, after, listing);
        }
    }

    fn learn_entry(&mut self, asked: Moment, dir: InodeId, entry: &DirEntry) {
        self.put(AnswerKey::Entry(dir, entry.name.clone()), asked, AnswerPart::Ino(entry.attr.ino));
        self.put_attr(asked, &entry.attr);
    }

    /// Stores the content of entries that [`ListedFiles`] does not store.
    fn learn_contents(&mut self, asked: Moment, dir: InodeId, listing: &Listing) {
        let stripes: HashMap<StripeId, &Stripe> = listing.stripes.iter().map(|stripe| (stripe.id, stripe)).collect();
        for entry in listing.entries.iter().filter(|entry| !is_listed(entry)) {
            self.learn_entry(asked, dir, entry);
            let DirEntry { attr, extents, .. } = entry;
            let ids: BTreeSet<StripeId> = extents.iter().map(|extent| extent.stripe).collect();
            let named: Option<Vec<Stripe>> = ids.iter().map(|id| stripes.get(id).copied().cloned()).collect();
            if let (FileKind::File, Some(stripes)) = (attr.kind, named) {
                let content = Content { extents: extents.clone(), stripes };
                self.put(AnswerKey::Content(attr.ino), asked, AnswerPart::Content(Box::new((attr.version, content))));
            }
        }
    }

    fn put_attr(&mut self, asked: Moment, attr: &Attr) {
        // Of two answers that were in flight at the same time, the older one may arrive last.
        let is_newer = |known: &AnswerPart| matches!(known, AnswerPart::Attr(known) if known.version > attr.version);
        if self.get(AnswerKey::Attr(attr.ino)).is_some_and(is_newer) {
            return;
        }
        self.put(AnswerKey::Attr(attr.ino), asked, AnswerPart::Attr(Box::new(attr.clone())));
    }

    fn put(&mut self, key: AnswerKey, asked: Moment, piece: AnswerPart) {
        if !self.counts(key.slot(), asked) {
            return;
        }
        self.keep(key, CachedAnswer { asked, piece });
    }

    fn keep(&mut self, key: AnswerKey, kept: CachedAnswer) {
        let bytes = bytes_of(&key, &kept.piece);
        if bytes > self.limit.bytes / 4 {
            return;
        }
        if self.young_bytes + bytes > self.limit.bytes / 2 {
            self.old = std::mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.old.remove(&key);
        self.young_bytes += bytes;
        if let Some(before) = self.young.insert(key.clone(), kept) {
            self.young_bytes -= bytes_of(&key, &before.piece);
        }
    }

    fn get(&mut self, key: AnswerKey) -> Option<&AnswerPart> {
        self.cached(key).map(|kept| &kept.piece)
    }

    fn cached(&mut self, key: AnswerKey) -> Option<&CachedAnswer> {
        if let Some(kept) = self.old.remove(&key) {
            self.keep(key.clone(), kept);
        }
        self.young.get(&key).filter(|kept| self.is_valid(key.slot(), kept.asked))
    }

    /// Whether an answer requested at this time may be used now.
    fn is_valid(&self, slot: AnswerHash, asked: Moment) -> bool {
        self.ignores_changes || self.counts(slot, asked)
    }

    /// Whether no known change came after this time.
    fn counts(&self, slot: AnswerHash, asked: Moment) -> bool {
        asked >= self.all_changed && self.changed.get(slot.index()).is_some_and(|changed| asked >= *changed)
    }
}

/// The key of a query whose answer is a single part that depends only on the inode.
fn key_of_plain(query: &MetaQuery) -> Option<AnswerKey> {
    match query {
        MetaQuery::ReadLink(ino) => Some(AnswerKey::Target(*ino)),
        MetaQuery::Xattr { ino, name } => Some(AnswerKey::Xattr(*ino, name.clone())),
        MetaQuery::Xattrs(ino) => Some(AnswerKey::Xattrs(*ino)),
        _ => None,
    }
}

fn inodes(changes: &[ChangedObject]) -> impl Iterator<Item = InodeId> {
    changes.iter().filter_map(|change| if let ChangedObject::Inode(ino) = change { Some(*ino) } else { None })
}

/// Whether the error is a fact about the namespace, not a failure of this request.
fn is_outcome(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NoAttribute)
}

fn slot_of(change: &ChangedObject) -> AnswerHash {
    match change {
        ChangedObject::Inode(ino) => slot(*ino, None),
        ChangedObject::Name(parent, name) => slot(*parent, Some(name)),
    }
}

fn slot(ino: InodeId, name: Option<&Name>) -> AnswerHash {
    let mut hasher = DefaultHasher::new();
    (ino, name).hash(&mut hasher);
    AnswerHash(hasher.finish())
}

/// Approximate size in memory.
fn bytes_of(key: &AnswerKey, piece: &AnswerPart) -> usize {
    let named = match key {
        AnswerKey::Entry(_, name) | AnswerKey::Missing(_, name) | AnswerKey::Page(_, Some(name), _) => {
            name.as_bytes().len()
        }
        AnswerKey::Xattr(_, name) => name.as_bytes().len(),
        _ => 0,
    };
    let more = match piece {
        AnswerPart::Attr(_) => size_of::<Attr>(),
        AnswerPart::Ino(_) => 0,
        AnswerPart::Content(content) => size_of::<(Version, Content)>() + content.1.bytes(),
        AnswerPart::Bytes(bytes) => bytes.len(),
        AnswerPart::Names(names) => names.iter().map(|name| size_of::<XattrName>() + name.as_bytes().len()).sum(),
        AnswerPart::Page { entries, .. } => entries.iter().map(ListedName::bytes).sum(),
        AnswerPart::Failure(_) => 100,
    };
    // Twice, because a table that has just grown is half empty.
    2 * size_of::<(AnswerKey, CachedAnswer)>() + named + more
}

#[cfg(test)]
#[path = "answers_test.rs"]
pub(super) mod test;
