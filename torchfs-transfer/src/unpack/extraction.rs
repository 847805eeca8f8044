//! [`Extraction`]: creates the members of all archives in their order, and counts what happens to each of them.

use super::archive_file::changed;
use super::content::{ContentWriter, MemberExtents};
use super::directories::{DirectoryTable, REQUESTS_AT_ONCE, if_exists};
use super::group::{MemberBatch, Omission};
use super::member::{Member, MemberContent, split};
use super::options::UnpackOptions;
use super::report::{NameCollision, UnpackProblem, UnpackReport};
use super::steps::ExtractionStep;
use crate::op_queue::is_of_the_cluster;
use crate::scratch::ScratchTable;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::client::SharedCopy;
use torchfs_core::client::bulk::{
    EntryCreation, ExistingPermissions, NameOccupant, ROOM_CHECK_BYTES_MIN, RoomNeed, WrittenContent, check_room,
    create_entries, replace_entries, replaced_bytes,
};
use torchfs_core::content::FileContent;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, Error, ErrorKind, InodeId, Result};
use torchfs_protocol::meta::{Attr, ContentChange, FileKind, IfExists, MetaOp, Name, NewKind};
use torchfs_protocol::text::printable;

/// Members of stored archives that are read at a time. Each holds up to a stripe in memory.
const STORED_COMPARISONS_AT_ONCE: usize = 16;

/// One run.
#[derive(Debug)]
pub struct Extraction<'a> {
    client: &'a Client,
    options: &'a UnpackOptions,
    writer: ContentWriter<'a>,
    /// The codes of the directories that have got files.
    profiles: ScratchTable<InodeId, Profile>,
    directories: DirectoryTable<'a>,
    /// The target, or the nearest directory above it that existed before the run.
    nearest: InodeId,
    /// The files and links so far, by their path.
    unpacked: ScratchTable<[u8], UnpackedMember>,
    archive: usize,
    report: UnpackReport,
}

/// What the report has counted for a name. It is taken back if a later member replaces it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct UnpackedMember {
    archive: usize,
    files: u8,
    links: u8,
    bytes: u64,
}

/// Where a member goes, and what is there.
#[derive(Debug, Default)]
struct MemberPlace {
    /// `None` in a dry run, if the directory does not exist.
    parent: Option<InodeId>,
    existing: Option<Attr>,
    /// The existing file, if only its content can differ from the member.
    similar_file: Option<Box<FileContent>>,
    is_equal_link: bool,
    /// The member of an earlier archive with this name. Only its content counts, and it is never replaced.
    earlier: Option<UnpackedMember>,
    /// The file of a hard link.
    linked: Option<InodeId>,
    /// Whether a token can read the directory and not the stored archive. Only set for a similar file, and in a dry run.
    enters_scope: bool,
}

impl<'a> Extraction<'a> {
    pub fn new(
        client: &'a Client,
        target: &'a [u8],
        nearest: InodeId,
        profile: Profile,
        options: &'a UnpackOptions,
    ) -> Self {
        let writer = ContentWriter { client, profile, is_dry_run: options.is_dry_run };
        let directories = DirectoryTable::new(client, target, options.is_dry_run);
        let (unpacked, archive, report, profiles) = Default::default();
        Extraction { client, options, writer, directories, nearest, unpacked, archive, report, profiles }
    }

    pub fn begin_archive(&mut self, archive: usize) {
        self.archive = archive;
    }

    /// Records how the archive has ended, and gives its directories their attributes.
    pub async fn end_archive(&mut self, ended: Result<()>) -> Result<()> {
        let archive = self.archive;
        self.report.failed.extend(ended.err().map(|error| UnpackProblem { archive, member: None, error }));
        self.directories.set_attributes().await
    }

    pub fn into_report(self) -> UnpackReport {
        self.report
    }

    /// Creates the next members of the archive.
    /// Fails if the archive's stripes are gone. Errors of single members are in the report.
    pub async fn add(&mut self, group: MemberBatch) -> Result<()> {
        self.directories.create_target().await?;
        self.report.setuid_removed += group.setuid_removed;
        self.report.guessed_names += group.guessed_names;
        if let Some(name) = &group.first_guessed_name {
            self.report.first_guessed_name.get_or_insert_with(|| path_buf(name));
        }
        for (name, omission) in group.omitted {
            match omission {
                Omission::Excluded => self.report.excluded += 1,
                Omission::OfMacOs => self.report.macos_files += 1,
                Omission::Invalid(error) => self.fail(&name, error)?,
                Omission::Special(what) => {
                    let error = Error::new(ErrorKind::Unsupported, format!("is a {what}"));
                    self.report.skipped.push(self.problem(&name, error));
                }
            }
        }
        let mut waiting = VecDeque::from(group.members);
        while !waiting.is_empty() {
            let ExtractionStep { members, repeated } = ExtractionStep::take(&mut waiting);
            self.report.repeated += repeated;
            for path in self.directories.create_for(&members, self.unpacked.mark()).await? {
                self.count_replaced(&path)?;
            }
            let (directories, others): (Vec<_>, Vec<_>) = members.into_iter().partition(Member::is_directory);
            for directory in directories {
                match self.directories.note_attributes(&directory) {
                    Ok(()) => self.report.directories += 1,
                    Err(error) => self.fail(&directory.path, error)?,
                }
            }
            let (hard_links, others) = others.into_iter().partition(|member| member.link_to.is_some());
            self.create(others).await?;
            self.create(hard_links).await?;
        }
        Ok(())
    }

    /// Creates files and links with different names.
    async fn create(&mut self, members: Vec<Member>) -> Result<()> {
        let (mut members, mut places) = self.find_places(members).await?;
        self.find_scopes(&members, &mut places).await?;
        self.check_room(&members, &places).await?;
        self.share_equal_content(&mut members, &places).await?;
        let contents = members.iter_mut().zip(&places).map(|(member, place)| {
            let empty = MemberContent::Stored(WrittenContent::default());
            (std::mem::replace(&mut member.content, empty), place.similar_file.as_deref())
        });
        let contents: Vec<_> = contents.collect();
        let directories: Vec<_> = places.iter().map(|place| place.parent.unwrap_or(InodeId::ROOT)).collect();
        let stored = self.writer.store(contents, &directories).await?;
        let (mut entries, mut created, mut files) = (Vec::new(), Vec::new(), Vec::new());
        for ((member, place), stored) in members.into_iter().zip(places).zip(stored) {
            let written_bytes = stored.written_bytes;
            if stored.is_partial {
                // The error of the member or of the archive follows.
            } else if self.is_unchanged(&member, &place, &stored) {
                self.report.unchanged += 1;
                let counted = self.unpacked.get(&member.path)?.unwrap_or_default();
                self.note_done(&member, UnpackedMember { archive: self.archive, ..counted })?;
            } else if let Some(earlier) = place.earlier {
                self.count_collision(&member.path, earlier.archive);
            } else if let Some(parent) = place.parent.filter(|_| !self.options.is_dry_run) {
                if member.is_file() {
                    files.push((parent, Name::new(split(&member.path).1)?, member.size.saturating_sub(written_bytes)));
                }
                entries.push(creation(&member, parent, &place, stored)?);
                created.push((member, written_bytes));
            } else {
                self.report.planned.push(path_buf(&member.path));
                self.report.written_bytes += if place.enters_scope { stored.bytes_in_partial_stripes() } else { 0 };
                self.count_created(&member, written_bytes, occupant(&place))?;
            }
        }
        self.report.written_bytes += self.separate(&mut entries, &created).await?;
        let results = create_all(self.client, entries).await?;
        let mut ended = Ok(());
        for ((member, written_bytes), result) in created.into_iter().zip(results) {
            match result {
                Ok(occupant) => self.count_created(&member, written_bytes, occupant)?,
                Err(error) if error.kind() == ErrorKind::Stale && written_bytes == 0 => ended = Err(changed()),
                Err(error) => self.fail(&member.path, error)?,
            }
        }
        self.recode(files).await.and(ended)
    }

    /// Keeps the other bytes of an archive, and the neighbours of a linked file, out of the scopes that members enter.
    /// Returns the bytes that it has written.
    async fn separate(&self, entries: &mut [EntryCreation], members: &[(Member, u64)]) -> Result<u64> {
        let mut links = Vec::new();
        let mut copies = Vec::new();
        for (entry, (member, _)) in entries.iter_mut().zip(members) {
            match (&mut entry.op, member.shared_with) {
                (
                    MetaOp::Create { parent, content: Some(ContentChange { extents, stripes, .. }), .. },
                    Some(archive),
                ) => {
                    copies.push(SharedCopy { sources: vec![archive], directory: *parent, extents, stripes });
                }
                (op, _) if member.link_to.is_some() => links.push(op.clone()),
                _ => {}
            }
        }
        Ok(self.client.separate_copies(copies).await? + self.client.separate_for(&links).await?)
    }

    /// Sets [`MemberPlace::enters_scope`].
    async fn find_scopes(&self, members: &[Member], places: &mut [MemberPlace]) -> Result<()> {
        let mut by_move = BTreeMap::<_, Vec<&mut MemberPlace>>::new();
        for (member, place) in members.iter().zip(places) {
            if let Some(archive) = member.shared_with
                && (place.similar_file.is_some() || self.options.is_dry_run)
            {
                let directory = self.directories.nearest(split(&member.path).0)?.unwrap_or(self.nearest);
                by_move.entry((archive, directory)).or_default().push(place);
            }
        }

        let moves: Vec<_> = by_move.keys().copied().collect();
        let are_wider = self.client.meta().widens_access(&moves).await?;
        for (places, is_wider) in by_move.into_values().zip(are_wider) {
            for place in places {
                place.enters_scope = is_wider;
            }
        }
        Ok(())
    }

    /// A member of a stored archive is read only if an earlier archive has its name, or if it enters a scope, where no
    /// file shares all its bytes. If it equals the existing file, it gets the extents of that file.
    async fn share_equal_content(&self, members: &mut [Member], places: &[MemberPlace]) -> Result<()> {
        let mut comparisons = Vec::new();
        for (member, place) in members.iter_mut().zip(places) {
            if let (MemberContent::Stored(content), Some(file)) = (&mut member.content, &place.similar_file)
                && (place.earlier.is_some() || place.enters_scope)
            {
                comparisons.push(self.writer.share_if_equal(content, file).boxed());
            }
        }
        stream::iter(comparisons).buffer_unordered(STORED_COMPARISONS_AT_ONCE).try_collect().await
    }

    fn is_unchanged(&self, member: &Member, place: &MemberPlace, stored: &MemberExtents) -> bool {
        match place.earlier {
            // A dry run has not created the earlier member, so it knows only its size.
            Some(earlier) if self.options.is_dry_run && earlier.files + earlier.links > 0 => {
                earlier.bytes == member.size
            }
            _ => place.is_equal_link || place.similar_file.as_ref().is_some_and(|file| stored.are_those_of(file)),
        }
    }

    /// Members are stored with the code of the target. Those in a directory with another one move to that. Each
    /// comes with its bytes that do not count as written yet.
    async fn recode(&mut self, files: Vec<(InodeId, Name, u64)>) -> Result<()> {
        let mut profiles = HashMap::new();
        let mut unknown = Vec::new();
        for parent in files.iter().map(|(parent, ..)| *parent).collect::<HashSet<InodeId>>() {
            match self.profiles.get(&parent)? {
                Some(profile) => profiles.extend([(parent, profile)]),
                None => unknown.push(parent),
            }
        }
        let namespace = self.client.namespace();
        let asked: Vec<_> =
            unknown.into_iter().map(|ino| namespace.profile(ino).map(move |found| (ino, found)).boxed()).collect();
        for (ino, found) in stream::iter(asked).buffered(REQUESTS_AT_ONCE).collect::<Vec<_>>().await {
            if let Some((profile, _)) = if_exists(found)? {
                self.profiles.insert(&ino, &profile)?;
                profiles.insert(ino, profile);
            }
        }
        let mut others = HashMap::<Profile, Vec<_>>::new();
        for (parent, name, bytes) in files {
            if let Some(profile) = profiles.get(&parent).filter(|profile| **profile != self.writer.profile) {
                others.entry(*profile).or_default().push((parent, name));
                self.report.written_bytes += bytes;
            }
        }
        for (profile, files) in others {
            crate::compact::recode_entries(self.client, files, profile).await?;
        }
        Ok(())
    }

    /// Compares the data that members bring with the space in their directories.
    async fn check_room(&self, members: &[Member], places: &[MemberPlace]) -> Result<()> {
        let mut needs = BTreeMap::new();
        // A similar file may have the bytes already.
        for (member, place) in members.iter().zip(places).filter(|(_, place)| place.similar_file.is_none()) {
            let Some(directory) = place.parent.filter(|_| !self.options.is_dry_run) else { continue };
            let nothing =
                RoomNeed { directory, profile: self.writer.profile, bytes: 0, unsent_bytes: 0, replaced_bytes: 0 };
            let (need, largest) = needs.entry(directory).or_insert((nothing, member));
            need.bytes += match &member.content {
                MemberContent::Stored(_) => 0,
                MemberContent::InMemory(part) => part.data.len() as u64,
                MemberContent::Following { data_bytes, .. } => *data_bytes,
            };
            need.unsent_bytes = need.bytes;
            need.replaced_bytes = need.replaced_bytes.saturating_add(replaced_bytes(place.existing.as_ref()));
            *largest = std::cmp::max_by_key(*largest, member, |member| member.size);
        }
        for (need, largest) in needs.into_values().filter(|(need, _)| need.bytes >= ROOM_CHECK_BYTES_MIN) {
            check_room(self.client, need).await.map_err(|error| error.context(printable(&largest.path)))?;
        }
        Ok(())
    }

    /// Returns the members that can be created, and their places.
    async fn find_places(&mut self, members: Vec<Member>) -> Result<(Vec<Member>, Vec<MemberPlace>)> {
        let searches: Vec<_> = members.iter().map(|member| self.find_place(member)).collect();
        let results: Vec<_> = stream::iter(searches).buffered(REQUESTS_AT_ONCE).collect().await;
        let mut placed = (Vec::new(), Vec::new());
        for (member, result) in members.into_iter().zip(results) {
            match result {
                Ok(place) => placed.extend([(member, place)]),
                Err(error) => self.fail(&member.path, error)?,
            }
        }
        Ok(placed)
    }

    /// Sends no request for a new name in a new directory.
    async fn find_place(&self, member: &Member) -> Result<MemberPlace> {
        let (path, directory) = (&member.path[..], self.directories.get(split(&member.path).0)?);
        let mut place = MemberPlace { parent: directory.ino, ..MemberPlace::default() };
        let may_exist = directory.has_entries
            || self.unpacked.get_since(path, directory.found_at)?.is_some()
            || self.directories.contains(path)?;
        if may_exist || member.link_to.is_some() {
            Box::pin(self.examine(member, &mut place)).await?;
        }
        Ok(place)
    }

    /// Finds the file of a hard link, and compares the member with the entry that has its name.
    async fn examine(&self, member: &Member, place: &mut MemberPlace) -> Result<()> {
        if let Some(target) = &member.link_to {
            // An older file of that name may have any content.
            let is_unpacked = self.unpacked.contains(target)?;
            let found = if is_unpacked { self.lookup(target).await? } else { None };
            if found.is_none() && !(is_unpacked && self.options.is_dry_run) {
                let message = format!("is a hard link to '{}', which was not unpacked", printable(target));
                return Err(Error::new(ErrorKind::NotFound, message));
            }
            place.linked = found.map(|attr| attr.ino);
        }
        place.existing = self.lookup(&member.path).await?;
        place.earlier = self.unpacked.get(&member.path)?.filter(|earlier| earlier.archive != self.archive);
        let (Some(there), inode) = (&place.existing, &member.inode) else { return Ok(()) };
        let has_attributes =
            (there.mode, there.uid) == (inode.mode, inode.uid) && inode.mtime.is_none_or(|mtime| mtime == there.mtime);
        let is_similar = there.kind == inode.kind.kind() && (has_attributes || place.earlier.is_some());
        match &inode.kind {
            _ if there.kind == FileKind::Directory && there.size > 0 => {
                return Err(Error::new(ErrorKind::IsDirectory, "a directory has this name, and is not empty"));
            }
            _ if member.link_to.is_some() => place.is_equal_link = place.linked == Some(there.ino),
            NewKind::Symlink(target) if is_similar => {
                place.is_equal_link = self.client.namespace().read_link(there.ino).await? == *target;
            }
            NewKind::File if is_similar && there.size == member.size => {
                let file = if_exists(self.client.content().open(there.ino).await)?;
                place.similar_file = file.filter(|file| file.attr().version == there.version).map(Box::new);
            }
            _ => {}
        }
        Ok(())
    }

    async fn lookup(&self, path: &[u8]) -> Result<Option<Attr>> {
        let (directory, name) = split(path);
        let Some(parent) = self.directories.get(directory)?.ino else { return Ok(None) };
        if_exists(self.client.namespace().lookup(parent, Name::new(name)?).await)
    }

    fn count_created(&mut self, member: &Member, written_bytes: u64, occupant: NameOccupant) -> Result<()> {
        // In a dry run, an earlier member has not occupied the name.
        if occupant != NameOccupant::Nothing || (self.options.is_dry_run && self.unpacked.contains(&member.path)?) {
            self.count_replaced(&member.path)?;
        }
        if occupant == NameOccupant::EmptyDirectory {
            self.directories.remove(&member.path)?;
        }
        let (files, links) = (u8::from(member.is_file()), u8::from(!member.is_file()));
        self.report.files += u64::from(files);
        self.report.links += u64::from(links);
        self.report.bytes = self.report.bytes.saturating_add(member.size);
        self.report.written_bytes += written_bytes;
        self.note_done(member, UnpackedMember { archive: self.archive, files, links, bytes: member.size })
    }

    fn note_done(&mut self, member: &Member, counted: UnpackedMember) -> Result<()> {
        self.options.progress.files.fetch_add(member.is_file().into(), Relaxed);
        self.unpacked.insert(&member.path, &counted)
    }

    fn count_replaced(&mut self, path: &[u8]) -> Result<()> {
        let Some(earlier) = self.unpacked.remove(path)? else {
            self.report.replaced += 1;
            return Ok(());
        };
        self.report.files -= u64::from(earlier.files);
        self.report.links -= u64::from(earlier.links);
        self.report.bytes = self.report.bytes.saturating_sub(earlier.bytes);
        if earlier.archive == self.archive {
            self.report.repeated += 1;
        } else {
            self.count_collision(path, earlier.archive);
        }
        Ok(())
    }

    /// Only the first becomes a failure, because all samples of all archives may follow.
    fn count_collision(&mut self, path: &[u8], earlier_archive: usize) {
        self.report.collisions += 1;
        if self.report.first_collision.is_none() {
            let later_archive = self.archive;
            self.report.first_collision = Some(NameCollision { path: path_buf(path), earlier_archive, later_archive });
            let message = "an earlier archive has a different member with this name: --separate keeps both";
            self.report.failed.push(self.problem(path, Error::new(ErrorKind::Exists, message)));
        }
    }

    /// Records the failure of a member. Returns an error that concerns the whole cluster.
    fn fail(&mut self, path: &[u8], error: Error) -> Result<()> {
        if is_of_the_cluster(error.kind()) {
            return Err(error.context(printable(path)));
        }
        self.report.failed.push(self.problem(path, error));
        Ok(())
    }

    fn problem(&self, path: &[u8], error: Error) -> UnpackProblem {
        UnpackProblem { archive: self.archive, member: Some(path_buf(path)), error }
    }
}

/// Creates different names. Returns for each what it has replaced. An existing file is never written to: it may have
/// further names outside of the target.
async fn create_all(client: &Client, entries: Vec<EntryCreation>) -> Result<Vec<Result<NameOccupant>>> {
    let created = create_entries(client.namespace(), &entries).await?;
    let (mut results, mut taken, mut ops) = (Vec::new(), Vec::new(), Vec::new());
    for (EntryCreation { op, occupant }, result) in entries.into_iter().zip(created) {
        // Another client has taken the name meanwhile.
        if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Exists) {
            taken.push(results.len());
            ops.push(op);
        }
        results.push(result.map(|_| occupant));
    }
    let replaced = replace_entries(client.namespace(), ops, ExistingPermissions::Ignore).await?;
    taken.into_iter().zip(replaced).for_each(|(at, result)| results[at] = result.map(|_| NameOccupant::FileOrLink));
    Ok(results)
}

fn creation(member: &Member, parent: InodeId, place: &MemberPlace, stored: MemberExtents) -> Result<EntryCreation> {
    let (name, inode) = (Name::new(split(&member.path).1)?, member.inode.clone());
    let content = member.is_file().then(|| stored.content.into_file(member.size, inode.mtime));
    let op = match place.linked {
        Some(ino) => MetaOp::Link { ino, parent, name },
        None => MetaOp::Create { parent, name, inode, if_exists: IfExists::Fail, content },
    };
    Ok(EntryCreation { op, occupant: occupant(place) })
}

fn occupant(place: &MemberPlace) -> NameOccupant {
    match &place.existing {
        None => NameOccupant::Nothing,
        Some(attr) if attr.kind == FileKind::Directory => NameOccupant::EmptyDirectory,
        Some(_) => NameOccupant::FileOrLink,
    }
}

fn path_buf(path: &[u8]) -> PathBuf {
    OsStr::from_bytes(path).into()
}
