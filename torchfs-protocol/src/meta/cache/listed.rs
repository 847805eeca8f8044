//! [`ListedFiles`]: files from directory listings with their content. Bookkeeping only.
//!
//! Whole pages are stored, which takes about a quarter of the memory of one answer per file. After one listing of a
//! large data set, its files can be opened without a request.

use super::CacheLimit;
use super::answer_part::Moment;
use crate::ids::{InodeId, StripeId};
use crate::layout::{Extent, Stripe};
use crate::meta::{Attr, Content, DirEntry, FileKind, Listing, Name, OriginObjectId};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::mem::size_of;

/// The position of a file: the number of the page, and the index in it.
type FilePosition = (u32, u32);

/// Pages of directory listings.
#[derive(Debug, Default)]
pub struct ListedFiles {
    pages: BTreeMap<u32, ListedPage>,
    /// The pages of each directory, by their last name.
    by_name: BTreeMap<(InodeId, Name), u32>,
    by_inode: FxHashMap<InodeId, FilePosition>,
    last_page: u32,
    bytes: usize,
    /// The oldest pages are dropped first.
    pub limit: CacheLimit,
}

/// Files of a directory, sorted by name.
#[derive(Debug)]
struct ListedPage {
    asked: Moment,
    directory: InodeId,
    last: Name,
    /// All names, concatenated.
    names: Vec<u8>,
    files: Vec<ListedFile>,
    stripes: Vec<Stripe>,
    /// The objects of lazily imported files.
    objects: Vec<OriginObjectId>,
}

/// A file whose content is empty or one extent.
#[derive(Debug)]
struct ListedFile {
    /// Where its name ends in `names` of the page.
    name_end: u32,
    attr: Attr,
    content: ListedContent,
}

/// The extent of a file: the index of its stripe or object on the page, and its offset in that.
#[derive(Clone, Copy, Debug)]
enum ListedContent {
    Empty,
    Stripe(u32, u32),
    Object(u32, u32),
}

/// Whether a page stores the entry: a regular file in one piece, as small files are.
pub fn is_listed(entry: &DirEntry) -> bool {
    let is_whole = match &entry.extents[..] {
        [] => entry.attr.size == 0,
        [only] => only.offset == 0 && u64::from(only.len) == entry.attr.size,
        _ => false,
    };
    entry.attr.kind == FileKind::File && is_whole
}

impl ListedFiles {
    /// Adds a page of a directory as it was at `asked`. Stores only entries that satisfy [`is_listed`].
    pub fn add(&mut self, asked: Moment, directory: InodeId, listing: &Listing) {
        let Some(page) = ListedPage::new(asked, directory, listing) else { return };
        self.remove_range(directory, page.name(0), &page.last);
        self.last_page = self.last_page.wrapping_add(1);
        let number = self.last_page;
        for (at, file) in (0..).zip(&page.files) {
            self.by_inode.insert(file.attr.ino, (number, at));
        }
        self.by_name.insert((directory, page.last.clone()), number);
        self.bytes += page.bytes();
        self.pages.insert(number, page);
        while self.bytes > self.limit.bytes
            && let Some(&oldest) = self.pages.keys().next()
        {
            self.remove(oldest);
        }
    }

    /// Returns the inode of a name, and when it was requested.
    pub fn named(&self, directory: InodeId, name: &Name) -> Option<(Moment, InodeId)> {
        let (found, number) = self.by_name.range((directory, name.clone())..).next()?;
        let page = self.pages.get(number).filter(|_| found.0 == directory)?;
        let at = page.find(name.as_bytes())?;
        Some((page.asked, page.files[at].attr.ino))
    }

    /// Returns the attributes of a file, and when they were requested.
    pub fn attr(&self, ino: InodeId) -> Option<(Moment, &Attr)> {
        let (page, file) = self.file(ino)?;
        Some((page.asked, &file.attr))
    }

    /// Returns the content that belongs to [`ListedFiles::attr`].
    pub fn content(&self, ino: InodeId) -> Option<Content> {
        let (page, file) = self.file(ino)?;
        let (stripe, stripe_offset, stripes) = match file.content {
            ListedContent::Empty => return Some(Content::default()),
            ListedContent::Stripe(index, offset) => {
                let stripe = page.stripes.get(index as usize)?;
                (stripe.id, offset, vec![stripe.clone()])
            }
            ListedContent::Object(index, offset) => (page.objects.get(index as usize)?.stripe(), offset, Vec::new()),
        };
        Some(Content {
            extents: vec![Extent { offset: 0, len: file.attr.size as u32, stripe, stripe_offset }],
            stripes,
        })
    }

    fn file(&self, ino: InodeId) -> Option<(&ListedPage, &ListedFile)> {
        let (number, at) = self.by_inode.get(&ino)?;
        let page = self.pages.get(number)?;
        Some((page, page.files.get(*at as usize)?))
    }

    /// Removes the pages that have names of this range.
    fn remove_range(&mut self, directory: InodeId, first: &[u8], last: &Name) {
        let Ok(first) = Name::new(first) else { return };
        let mut overlapping = Vec::new();
        for ((other, _), number) in self.by_name.range((directory, first)..) {
            let begins_later = |page: &ListedPage| page.name(0) > last.as_bytes();
            if *other != directory || self.pages.get(number).is_some_and(begins_later) {
                break;
            }
            overlapping.push(*number);
        }
        overlapping.into_iter().for_each(|number| self.remove(number));
    }

    fn remove(&mut self, number: u32) {
        let Some(page) = self.pages.remove(&number) else { return };
        self.bytes -= page.bytes();
        for file in &page.files {
            // A later page may list it, too.
            if self.by_inode.get(&file.attr.ino).is_some_and(|(at, _)| *at == number) {
                self.by_inode.remove(&file.attr.ino);
            }
        }
        self.by_name.remove(&(page.directory, page.last));
    }
}

impl ListedPage {
    fn new(asked: Moment, directory: InodeId, listing: &Listing) -> Option<ListedPage> {
        let numbers: FxHashMap<StripeId, u32> = listing.stripes.iter().map(|stripe| stripe.id).zip(0..).collect();
        let (mut names, mut files, mut last) = (Vec::new(), Vec::with_capacity(listing.entries.len()), None);
        let mut objects = Vec::new();
        for entry in listing.entries.iter().filter(|entry| is_listed(entry)) {
            let content = match entry.extents.first() {
                Some(extent) => match (numbers.get(&extent.stripe), OriginObjectId::of(extent.stripe)) {
                    (Some(index), _) => ListedContent::Stripe(*index, extent.stripe_offset),
                    (None, Some(object)) => {
                        objects.push(object);
                        ListedContent::Object(objects.len() as u32 - 1, extent.stripe_offset)
                    }
                    (None, None) => continue,
                },
                None => ListedContent::Empty,
            };
            names.extend_from_slice(entry.name.as_bytes());
            files.push(ListedFile { name_end: names.len() as u32, attr: entry.attr.clone(), content });
            last = Some(&entry.name);
        }
        let last = last?.clone();
        Some(ListedPage { asked, directory, last, names, files, stripes: listing.stripes.clone(), objects })
    }

    fn name(&self, at: usize) -> &[u8] {
        let start = if at == 0 { 0 } else { self.files[at - 1].name_end as usize };
        &self.names[start..self.files[at].name_end as usize]
    }

    fn find(&self, name: &[u8]) -> Option<usize> {
        let (mut from, mut to) = (0, self.files.len());
        while from < to {
            let middle = usize::midpoint(from, to);
            if self.name(middle) < name { from = middle + 1 } else { to = middle }
        }
        (from < self.files.len() && self.name(from) == name).then_some(from)
    }

    /// About what it takes in memory, its part of the maps included.
    fn bytes(&self) -> usize {
        let of_file = size_of::<ListedFile>() + 2 * size_of::<(InodeId, FilePosition)>();
        let of_stripes: usize = self.stripes.iter().map(Stripe::memory_bytes).sum();
        self.names.len() + self.files.len() * of_file + of_stripes + size_of_val(&self.objects[..])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{Profile, StripeShape};
    use crate::meta::cache::answers::test::entry;

    const DIRECTORY: InodeId = InodeId(7);

    fn name(number: u64) -> Name {
        Name::new(format!("{number:05}")).expect("a name")
    }

    /// Files that are packed into one stripe, by numbers that are their inodes, too.
    fn page(numbers: std::ops::Range<u64>) -> Listing {
        let shape = StripeShape::for_content(Profile::DEFAULT, 1 << 20);
        let stripe = Stripe { id: StripeId(numbers.start), shape, nodes: vec![None; 6], hashes: Vec::new() };
        let entries = numbers.map(|number| {
            let listed = entry(&name(number).to_string());
            let extent = Extent { offset: 0, len: 10, stripe: stripe.id, stripe_offset: number as u32 };
            DirEntry { attr: Attr { ino: InodeId(number), size: 10, ..listed.attr }, extents: vec![extent], ..listed }
        });
        Listing { entries: entries.collect(), stripes: vec![stripe], more: false }
    }

    fn inode(files: &ListedFiles, number: u64) -> Option<u64> {
        files.named(DIRECTORY, &name(number)).map(|(_, ino)| ino.0)
    }

    #[test]
    fn files_are_found_by_name_and_by_inode_with_their_content() {
        let mut files = ListedFiles::default();
        files.add(Moment::default(), DIRECTORY, &page(10..20));
        files.add(Moment::default(), DIRECTORY, &page(20..30));
        assert_eq!(
            [9, 10, 15, 19, 20, 29, 30].map(|number| inode(&files, number)),
            [None, Some(10), Some(15), Some(19), Some(20), Some(29), None]
        );
        assert_eq!(files.named(InodeId(6), &name(15)), None, "another directory");
        let content = files.content(InodeId(25)).expect("is listed");
        assert_eq!((content.extents[0].stripe, content.extents[0].stripe_offset), (StripeId(20), 25));
        assert_eq!(content.stripes[0].id, StripeId(20));
    }

    #[test]
    fn a_lazily_imported_file_is_listed_without_a_stripe() {
        let (mut files, mut listing) = (ListedFiles::default(), page(10..14));
        listing.entries[1].extents[0].stripe = OriginObjectId(5).stripe();
        listing.entries[3].extents[0].stripe = OriginObjectId(6).stripe();
        files.add(Moment::default(), DIRECTORY, &listing);
        for (entry, stripes) in listing.entries.iter().zip([1, 0, 1, 0]) {
            assert_eq!(inode(&files, entry.attr.ino.0), Some(entry.attr.ino.0));
            let content = files.content(entry.attr.ino).expect("is listed");
            assert_eq!((&content.extents, content.stripes.len()), (&entry.extents, stripes));
        }
    }

    #[test]
    fn a_page_takes_the_place_of_those_that_it_overlaps() {
        let mut files = ListedFiles::default();
        for numbers in [10..20, 20..30, 30..40] {
            files.add(Moment::default(), DIRECTORY, &page(numbers));
        }
        files.add(Moment::default(), DIRECTORY, &page(15..25));
        assert_eq!(
            [14, 15, 24, 25, 30].map(|number| inode(&files, number)),
            [None, Some(15), Some(24), None, Some(30)]
        );
        assert_eq!((files.pages.len(), files.by_name.len(), files.by_inode.len()), (2, 2, 20));
    }

    #[test]
    fn other_things_than_small_files_are_not_taken() {
        let (mut files, mut listing) = (ListedFiles::default(), page(10..14));
        listing.entries[0].attr.kind = FileKind::Directory;
        listing.entries[1].attr.size = 11;
        listing.entries[2].extents[0].stripe = StripeId(99);
        files.add(Moment::default(), DIRECTORY, &listing);
        assert_eq!([10, 11, 12, 13].map(|number| inode(&files, number)), [None, None, None, Some(13)]);
    }

    #[test]
    fn it_is_bounded() {
        let mut files = ListedFiles::default();
        let large = page(0..4000);
        for directory in 0..600 {
            files.add(Moment::default(), InodeId(directory), &large);
            assert!(files.bytes <= files.limit.bytes);
        }
        assert!(files.pages.len() > 100 && files.pages.len() < 600, "{} pages", files.pages.len());
    }
}
