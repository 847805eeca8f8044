//! [`MemberSender`]: checks the members that a format finds, reads their content, and sends them in groups of bounded size.

use super::archive_file::ArchiveFile;
use super::member::{Member, MemberContent, MemberHeader, MemberKind, checked_path, is_of_macos, split, with_parents};
use super::options::UnpackOptions;
use crate::source::StripeSplitter;
use std::ffi::OsStr;
use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::mpsc;
use torchfs_core::client::bulk::{ContentPart, WrittenContent};
use torchfs_core::layout::Profile;
use torchfs_core::stripe::content_bytes_per_stripe;
use torchfs_core::{Client, Error, ErrorKind, Progress, Result};
use torchfs_protocol::meta::{NewInode, NewKind};
use torchfs_protocol::settings::{FILE_BYTES_MAX, PATH_BYTES_MAX};

/// Members of a group: enough for several concurrent batches of metadata.
const MEMBERS_MAX: usize = 8192;

/// Stripes that the content of a group fills.
const STRIPES_PER_GROUP: u64 = 2;

/// The setuid and setgid bits.
const SETUID_BITS: u32 = 0o6000;

/// Consecutive members of an archive.
#[derive(Debug, Default)]
pub struct MemberBatch {
    /// Only the last one may have content that follows.
    pub members: Vec<Member>,
    /// The members that are not created, by their name in the archive.
    pub omitted: Vec<(Vec<u8>, Omission)>,
    pub setuid_removed: u64,
    pub guessed_names: u64,
    pub first_guessed_name: Option<Vec<u8>>,
    memory_bytes: u64,
}

/// Why a member is not created.
#[derive(Debug)]
pub enum Omission {
    Excluded,
    OfMacOs,
    Special(&'static str),
    Invalid(Error),
}

/// Receives the members of one archive, on the thread that reads it.
#[derive(Debug)]
pub struct MemberSender {
    pub profile: Profile,
    /// It is checked before anything of it is sent. `None` for a pipe.
    pub file: Option<Arc<ArchiveFile>>,
    /// The name of the latest member, for errors.
    pub latest_name: Option<Vec<u8>>,
    pub has_sent: bool,
    groups: mpsc::Sender<MemberBatch>,
    group: MemberBatch,
    /// The archive's own directory in the target, or empty.
    directory: Vec<u8>,
    options: UnpackOptions,
    owner: (u32, u32),
    umask: u32,
}

impl MemberSender {
    pub fn new(
        client: &Client,
        profile: Profile,
        directory: Vec<u8>,
        options: UnpackOptions,
    ) -> (Self, mpsc::Receiver<MemberBatch>) {
        let ((groups, receiver), owner, umask) = (mpsc::channel(1), client.owner(), client.umask());
        let (file, latest_name, has_sent, group) = Default::default();
        let sender =
            MemberSender { profile, file, latest_name, has_sent, groups, group, directory, options, owner, umask };
        (sender, receiver)
    }

    pub fn progress(&self) -> &Arc<Progress> {
        &self.options.progress
    }

    pub fn options(&self) -> &UnpackOptions {
        &self.options
    }

    /// Counts the latest member as one whose name has an unknown encoding.
    pub fn note_guessed_name(&mut self) {
        self.group.guessed_names += 1;
        if self.group.first_guessed_name.is_none() {
            self.group.first_guessed_name = self.latest_name.clone();
        }
    }

    /// Reports that the latest member is not created, although it was admitted.
    pub fn fail_latest(&mut self, error: Error) {
        self.group.omitted.push((self.latest_name.clone().unwrap_or_default(), Omission::Invalid(error)));
    }

    /// Returns the member of a header, without content. Returns `None` if it is not created.
    pub fn admit(&mut self, header: MemberHeader) -> io::Result<Option<Member>> {
        let name = header.name[..header.name.len().min(PATH_BYTES_MAX)].to_vec();
        self.make_room(name.len() as u64)?;
        self.latest_name = Some(name.clone());
        Ok(self.member_of(header).map_err(|omission| self.group.omitted.push((name, omission))).ok())
    }

    fn member_of(&mut self, header: MemberHeader) -> Result<Member, Omission> {
        let invalid = |kind, message| Omission::Invalid(Error::new(kind, message));
        let is_directory = matches!(header.kind, MemberKind::Directory);
        let path = checked_path(&header.name).map_err(Omission::Invalid)?;
        self.check_wanted(&path, &header.kind)?;
        let (kind, link_to, size) = match header.kind {
            MemberKind::Directory => (NewKind::Directory, None, 0),
            _ if path.is_empty() => return Err(invalid(ErrorKind::InvalidInput, "has no name")),
            MemberKind::File { size } if size <= FILE_BYTES_MAX => (NewKind::File, None, size),
            MemberKind::File { .. } => return Err(invalid(ErrorKind::FileTooLarge, "is larger than a file can be")),
            MemberKind::Symlink(target) => (NewKind::Symlink(target), None, 0),
            MemberKind::HardLink(target) => {
                let target = checked_path(&target).map_err(|error| Omission::Invalid(error.context("its target")))?;
                (NewKind::File, Some(self.in_directory(target)), 0)
            }
            MemberKind::Special(what) => return Err(Omission::Special(what)),
        };
        let is_root = self.owner.0 == 0;
        let mask = match () {
            () if self.options.preserve_permissions => 0o7777,
            () if is_root => 0o1777,
            () => 0o777 & !self.umask,
        };
        let mode = header.mode.unwrap_or(if is_directory { 0o777 } else { 0o666 } & !self.umask);
        self.group.setuid_removed += u64::from(!is_directory && mode & SETUID_BITS & !mask != 0);
        let mode = if matches!(kind, NewKind::Symlink(_)) { 0o777 } else { mode & mask };
        let (uid, gid) = header.owner.filter(|_| is_root).unwrap_or(self.owner);
        let (path, inode) = (self.in_directory(path), NewInode { kind, mode, uid, gid, mtime: header.mtime });
        let content = MemberContent::Stored(WrittenContent::default());
        Ok(Member { path, inode, link_to, size, content, shared_with: None })
    }

    fn check_wanted(&self, path: &[u8], kind: &MemberKind) -> Result<(), Omission> {
        for part in with_parents(path) {
            let (is_directory, name) =
                (part.len() < path.len() || matches!(kind, MemberKind::Directory), split(part).1);
            if is_of_macos(name, is_directory) && !self.options.keep_macos_files {
                return Err(Omission::OfMacOs);
            }
            if self.options.exclusions.contains(Path::new(OsStr::from_bytes(part)), is_directory) {
                return Err(Omission::Excluded);
            }
        }
        Ok(())
    }

    fn in_directory(&self, path: Vec<u8>) -> Vec<u8> {
        match (self.directory.is_empty(), path.is_empty()) {
            (true, _) => path,
            (false, true) => self.directory.clone(),
            (false, false) => [&self.directory[..], &path].join(&b'/'),
        }
    }

    /// Adds a member with the content that it has.
    pub fn add(&mut self, member: Member) {
        let link_bytes = if let NewKind::Symlink(target) = &member.inode.kind { target.len() } else { 0 };
        let location_bytes = if let MemberContent::Stored(stored) = &member.content {
            let hash_bytes: usize = stored.stripes.iter().map(|stripe| size_of_val(&stripe.hashes[..])).sum();
            size_of_val(&stored.extents[..]) + size_of_val(&stored.stripes[..]) + hash_bytes
        } else {
            0
        };
        self.group.memory_bytes += (link_bytes + location_bytes) as u64;
        self.progress().files_total.fetch_add(member.is_file().into(), Relaxed);
        self.group.members.push(member);
    }

    /// Adds a file. `data` has the bytes of its `ranges`, and nothing more. After a failure, the file is not created.
    pub fn add_with_data(
        &mut self,
        mut member: Member,
        ranges: Vec<Range<u64>>,
        data: &mut dyn Read,
    ) -> io::Result<()> {
        let data_bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        let stripe_bytes = content_bytes_per_stripe(self.profile);
        if data_bytes <= stripe_bytes {
            self.make_room(data_bytes + size_of_val(&ranges[..]) as u64)?;
            let part = read_part(data, ranges, data_bytes)?;
            if data_bytes > 0 {
                member.content = MemberContent::InMemory(part);
            }
            self.add(member);
            return Ok(());
        }
        let ((sender, parts), mut left_bytes) = (mpsc::channel(STRIPES_PER_GROUP as usize), data_bytes);
        self.add(Member { content: MemberContent::Following { parts, data_bytes }, ..member });
        self.send()?;
        for ranges in StripeSplitter::new(ranges, stripe_bytes) {
            let part = read_part(data, ranges, left_bytes)?;
            left_bytes -= part.data.len() as u64;
            self.check_file()?;
            // Without a receiver, this member has failed. The next ones are still wanted.
            drop(sender.blocking_send(part));
        }
        Ok(())
    }

    fn make_room(&mut self, bytes: u64) -> io::Result<()> {
        // Packing leaves gaps. Without the margin, each group would end with a short stripe.
        let bytes_max = STRIPES_PER_GROUP * content_bytes_per_stripe(self.profile) / 32 * 31;
        let MemberBatch { members, omitted, memory_bytes, .. } = &self.group;
        if members.len() + omitted.len() >= MEMBERS_MAX || memory_bytes + bytes > bytes_max {
            self.send()?;
        }
        self.group.memory_bytes += bytes;
        Ok(())
    }

    /// Whether all members so far were sent.
    pub fn is_empty(&self) -> bool {
        self.group.members.is_empty() && self.group.omitted.is_empty()
    }

    /// Sends the members so far. Blocks until there is room for them.
    /// Fails if the archive has changed, or its members are no longer wanted.
    pub fn send(&mut self) -> io::Result<()> {
        self.check_file()?;
        self.has_sent = true;
        self.groups.blocking_send(std::mem::take(&mut self.group)).map_err(|_| cancelled())
    }

    /// Checks that the archive is unchanged and still wanted.
    pub fn check_file(&self) -> io::Result<()> {
        if self.groups.is_closed() {
            return Err(cancelled());
        }
        self.file.as_ref().map_or(Ok(()), |file| file.check_unchanged().map_err(io::Error::other))
    }
}

fn cancelled() -> io::Error {
    io::Error::other(Error::new(ErrorKind::Cancelled, "the unpacking was cancelled"))
}

/// Reads the next ranges of a member of which `left_bytes` are left.
fn read_part(data: &mut dyn Read, ranges: Vec<Range<u64>>, left_bytes: u64) -> io::Result<ContentPart> {
    let mut bytes = vec![0; ranges.iter().map(|range| range.end - range.start).sum::<u64>() as usize];
    data.read_exact(&mut bytes)?;
    // A zip archive verifies the checksum of a member at its end.
    if bytes.len() as u64 == left_bytes && data.read(&mut [0])? > 0 {
        return Err(io::Error::other("a member is longer than its header says"));
    }
    Ok(ContentPart { ranges, data: bytes.into() })
}
