//! Lists the files of a catalog: whole pages with extents, several directories at a time.

use super::{Catalog, Folder, NOT_A_FILE, PathIndex, Place, Places, QUESTIONS_AT_A_TIME, Scope, find_directory, hash};
use crate::blocking::blocking;
use crate::content::{ListedStripes, Location};
use crate::credentials::UserCredentials;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::{FileKey, StripeId};
use crate::layout::Stripe;
use crate::meta::{Attr, DirEntry, FileKind, Listing};
use crate::namespace::{Namespace, shown};
use crate::policy::{DataFile, Dataset, ENTRIES_MAX};
use crate::security::TokenId;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// Lists all files in a scope that `reader` may read. Missing directories count as empty, except the root of a tree.
pub async fn list(namespace: &Namespace, scope: Scope, reader: &UserCredentials) -> Result<Catalog> {
    let (scope, reader, token) = (Arc::new(scope), Arc::new(reader.clone()), namespace.token());
    let walk = CatalogWalk { namespace: namespace.clone(), scope, reader, stripes: Arc::default() };
    let listed = walk.run().await?;
    let CatalogWalk { scope, reader, stripes, .. } = walk;
    let stripes = std::mem::take(&mut *stripes.lock()).all;
    blocking(move || assemble(Arc::unwrap_or_clone(scope), Arc::unwrap_or_clone(reader), token, listed, stripes)).await
}

struct CatalogWalk {
    namespace: Namespace,
    scope: Arc<Scope>,
    reader: Arc<UserCredentials>,
    stripes: Arc<Mutex<StripeTable>>,
}

/// Stripes without duplicates, numbered in the order of their first use.
#[derive(Debug, Default)]
struct StripeTable {
    numbers: FxHashMap<StripeId, u32>,
    all: Vec<Arc<Stripe>>,
}

impl StripeTable {
    fn number(&mut self, stripe: Arc<Stripe>) -> u32 {
        *self.numbers.entry(stripe.id).or_insert_with(|| {
            self.all.push(stripe);
            self.all.len() as u32 - 1
        })
    }
}

/// The listing of one directory, reduced to the data that a catalog needs.
#[derive(Debug, Default)]
struct DirectoryListing {
    directory: Option<Folder>,
    files: Vec<(DataFile, Place)>,
    /// For [`Scope::Folders`]: hashes of the names, and the indices of their files.
    names: Vec<(u64, u32)>,
    /// For [`Scope::Tree`]: subdirectories, each with the number of this directory's files that sort before it.
    below: Vec<(u32, Attr)>,
    /// Subdirectories that may still have to sort after the next file.
    pending: BTreeMap<Vec<u8>, Attr>,
}

impl CatalogWalk {
    /// Lists all directories, those of the scope first. Returns each with the indices of its subdirectories.
    async fn run(&self) -> Result<Vec<(DirectoryListing, Vec<u32>)>> {
        let mut listed: Vec<(DirectoryListing, Vec<u32>)> = Vec::new();
        let (mut waiting, mut files): (Vec<(usize, WalkStart)>, usize) = (Vec::new(), 0);
        for path in self.scope.paths() {
            waiting.push((listed.len(), WalkStart::Path(path.clone())));
            listed.push(Default::default());
        }
        waiting.reverse();
        let mut listing: FuturesUnordered<BoxFuture<'_, Result<(usize, DirectoryListing)>>> = FuturesUnordered::new();
        loop {
            while listing.len() < QUESTIONS_AT_A_TIME
                && let Some((number, start)) = waiting.pop()
            {
                listing.push(async move { Ok((number, self.list_directory(start).await?)) }.boxed());
            }
            let Some(done) = listing.next().await else { return Ok(listed) };
            let (number, directory) = done?;
            files += directory.files.len();
            check_files(files)?;
            for (_, below) in &directory.below {
                let next = listed.len();
                listed[number].1.push(next as u32);
                waiting.push((next, WalkStart::Directory(below.clone())));
                listed.push(Default::default());
            }
            listed[number].0 = directory;
        }
    }

    async fn list_directory(&self, start: WalkStart) -> Result<DirectoryListing> {
        let (path, attr) = match start {
            WalkStart::Directory(attr) => (Vec::new(), attr),
            WalkStart::Path(path) => match self.top(&path).await? {
                Some(attr) => (path, attr),
                None => return Ok(DirectoryListing::default()),
            },
        };
        let mut listed = DirectoryListing { directory: Some(Folder::from(&attr)), ..DirectoryListing::default() };
        let mut pages = self.namespace.list(attr.ino).with_extents();
        loop {
            let page = match pages.next_page().await {
                // The directory was removed after it was found.
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Stale) => {
                    return Ok(DirectoryListing::default());
                }
                page => page?,
            };
            let Some(mut page) = page else { return Ok(listed.ended()) };
            match *self.scope {
                Scope::Tree(_) => page.entries.retain(|entry| attr.is_frozen() || !entry.attr.is_frozen()),
                Scope::Folders(_) => self.follow_links(&path, &mut page.entries).await,
            }
            let (stripes, scope, path) = (self.stripes.clone(), self.scope.clone(), path.clone());
            let reader = self.reader.clone();
            listed = blocking(move || Ok(listed.with(page, &path, &scope, &reader, &stripes))).await?;
            check_files(listed.files.len())?;
        }
    }

    /// Gives links the attributes of their targets, because datasets follow them. One that leads nowhere stays a link.
    async fn follow_links(&self, directory: &[u8], entries: &mut [DirEntry]) {
        let mut links: Vec<_> = entries.iter_mut().filter(|entry| entry.attr.kind == FileKind::Symlink).collect();
        for some in links.chunks_mut(QUESTIONS_AT_A_TIME) {
            let paths: Vec<_> = some.iter().map(|link| [directory, b"/", link.name.as_bytes()].concat()).collect();
            let targets = join_all(paths.iter().map(|path| self.namespace.find(&self.reader, path))).await;
            for (link, target) in some.iter_mut().zip(targets) {
                if let Ok(target) = target {
                    link.attr = target;
                }
            }
        }
    }

    /// A directory of the scope. If the scope has several, missing ones are skipped.
    async fn top(&self, path: &[u8]) -> Result<Option<Attr>> {
        match find_directory(&self.reader, &self.namespace, path, &self.scope).await {
            Ok(attr) => Ok(Some(attr)),
            Err(error) if matches!(*self.scope, Scope::Tree(_)) => Err(error).context(|| shown(path)),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::NotFound
                        | ErrorKind::NotDirectory
                        | ErrorKind::PermissionDenied
                        | ErrorKind::InvalidInput
                        | ErrorKind::NameTooLong
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

fn check_files(files: usize) -> Result<()> {
    if files <= ENTRIES_MAX {
        return Ok(());
    }
    let message = format!("more than {ENTRIES_MAX} files: announce the order of a part of them");
    Err(Error::new(ErrorKind::TooLarge, message))
}

enum WalkStart {
    Path(Vec<u8>),
    Directory(Attr),
}

impl DirectoryListing {
    /// Adds a page of the listing.
    fn with(
        mut self,
        page: Listing,
        path: &[u8],
        scope: &Scope,
        reader: &UserCredentials,
        stripes: &Mutex<StripeTable>,
    ) -> DirectoryListing {
        let listed = ListedStripes::new(page.stripes);
        let mut stripes = stripes.lock();
        for entry in &page.entries {
            let is_file = entry.attr.kind == FileKind::File;
            match scope {
                Scope::Folders(_) => {
                    let number = if is_file { self.files.len() as u32 } else { NOT_A_FILE };
                    self.names.push((hash(path, entry.name.as_bytes()), number));
                }
                Scope::Tree(_) if is_file => self.settle(Some(entry.name.as_bytes())),
                Scope::Tree(_)
                    if entry.attr.kind == FileKind::Directory
                        && reader.may_read(&entry.attr)
                        && reader.may_search(&entry.attr) =>
                {
                    let inside = [entry.name.as_bytes(), b"/"].concat();
                    self.pending.insert(inside, entry.attr.clone());
                }
                Scope::Tree(_) => {}
            }
            if is_file {
                let key = FileKey { ino: entry.attr.ino, version: entry.attr.version };
                let is_readable = reader.may_read(&entry.attr);
                let place = if is_readable { place_of(entry, &listed, &mut stripes) } else { Place::UNREADABLE };
                self.files.push((DataFile { key, bytes: entry.attr.size }, place));
            }
        }
        self
    }

    /// Fixes the position of subdirectories that sort before a file with this name. `None` fixes all.
    fn settle(&mut self, name: Option<&[u8]>) {
        while let Some(first) = self.pending.first_entry()
            && name.is_none_or(|name| first.key().as_slice() < name)
        {
            self.below.push((self.files.len() as u32, first.remove()));
        }
    }

    fn ended(mut self) -> DirectoryListing {
        self.settle(None);
        self
    }
}

fn place_of(entry: &DirEntry, listed: &ListedStripes, stripes: &mut StripeTable) -> Place {
    match listed.only_location(entry) {
        Some(Location::Stripe { stripe, at }) => Place { stripe: stripes.number(stripe), at },
        Some(Location::Hole | Location::Origin(_)) | None => Place::UNKNOWN,
    }
}

/// Builds the catalog with all files in the order of their paths.
fn assemble(
    scope: Scope,
    reader: UserCredentials,
    token: Option<TokenId>,
    mut listed: Vec<(DirectoryListing, Vec<u32>)>,
    stripes: Vec<Arc<Stripe>>,
) -> Result<Catalog> {
    let is_missing = listed.iter().any(|(directory, _)| directory.directory.is_none());
    let directories = listed.iter().filter_map(|(listed, _)| listed.directory).collect();
    let (mut files, mut names) = (Vec::new(), Vec::new());
    for top in 0..scope.paths().len() {
        let first = files.len() as u32;
        let of_folder = listed[top].0.names.drain(..);
        names.extend(of_folder.map(|(hash, file)| (hash, if file == NOT_A_FILE { file } else { first + file })));
        flatten(&mut listed, top, &mut files);
    }
    drop(listed);
    let numbers = number_once(&mut files);
    if let Some(numbers) = &numbers {
        names.iter_mut().filter(|(_, file)| *file != NOT_A_FILE).for_each(|(_, file)| *file = numbers[*file as usize]);
    }
    let (files, places): (Vec<DataFile>, Vec<Place>) = files.into_iter().unzip();
    let dataset = Dataset::new(files)?;
    let places = Places { stripes, files: places };
    let is_outdated = AtomicBool::new(is_missing);
    let names = PathIndex::new(names);
    let dataset_id = dataset.id().into();
    Ok(Catalog { scope, reader, token, dataset, dataset_id, files: numbers, names, directories, places, is_outdated })
}

/// Moves the files of a directory and its subdirectories to `files`, in the order of their paths.
fn flatten(listed: &mut [(DirectoryListing, Vec<u32>)], top: usize, files: &mut Vec<(DataFile, Place)>) {
    // A directory, with the number of its files and subdirectories that are done.
    let mut open = vec![(top, 0, 0)];
    while let Some((directory, file, below)) = open.pop() {
        let (content, numbers) = &mut listed[directory];
        let until = content.below.get(below).map_or(content.files.len(), |(place, _)| *place as usize);
        files.extend_from_slice(&content.files[file..until]);
        match numbers.get(below) {
            Some(&next) => {
                open.push((directory, until, below + 1));
                open.push((next as usize, 0, 0));
            }
            None => content.files = Vec::new(),
        }
    }
}

/// Removes duplicates of files with several names, and files that may not be read. Returns the new index of each old
/// one, or `None` if nothing was removed.
fn number_once(files: &mut Vec<(DataFile, Place)>) -> Option<Vec<u32>> {
    let key = |at: u32| files[at as usize].0.key;
    let mut by_key: Vec<u32> = (0..files.len() as u32).collect();
    by_key.sort_unstable_by_key(|&at| (key(at), at));
    let mut firsts: Option<Vec<u32>> = None;
    for run in by_key.chunk_by(|&one, &other| key(one) == key(other)).filter(|run| run.len() > 1) {
        let firsts = firsts.get_or_insert_with(|| (0..files.len() as u32).collect());
        run.iter().for_each(|&at| firsts[at as usize] = run[0]);
    }
    if !files.iter().all(|(_, place)| place.is_readable()) {
        firsts.get_or_insert_with(|| (0..files.len() as u32).collect());
    }
    let mut numbers = firsts?;
    let mut kept = Vec::with_capacity(files.len());
    for at in 0..files.len() {
        let first = numbers[at] as usize;
        if first != at {
            numbers[at] = numbers[first];
        } else if files[at].1.is_readable() {
            kept.push(files[at]);
            numbers[at] = kept.len() as u32 - 1;
        } else {
            numbers[at] = NOT_A_FILE;
        }
    }
    *files = kept;
    Some(numbers)
}
