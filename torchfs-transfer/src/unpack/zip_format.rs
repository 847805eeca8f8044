//! Finds the members of a zip archive. Its index is read entry by entry, so memory does not grow with it.

use super::archive_file::ArchiveCursor;
use super::group::GroupSender;
use super::member::{MemberHeader, MemberKind};
use rustix::fs::FileType;
use std::io::{self, Read};
use torchfs_core::meta::{NewKind, Timestamp};
use torchfs_core::settings::PATH_BYTES_MAX;
use torchfs_core::text::printable;
use torchfs_core::{Error, ErrorKind};
use zip::read::{Config, ZipFile, ZipFileEntry};
use zip::result::ZipError;
use zip::unstable::read::ZipIterable;
use zip::{CompressionMethod, ExtraField, System, ZipReadOptions};

/// Times of NTFS count steps of 100 ns since 1601. This is the year 1970.
const NTFS_UNIX_EPOCH: i128 = 116_444_736_000_000_000;

/// Sends all members. `index` and `data` read the same archive.
///
/// # Errors
/// Those of the cursors and of `sender`, or if a member is damaged or cannot be decoded.
pub fn read(index: ArchiveCursor, mut data: ArchiveCursor, sender: &mut GroupSender) -> io::Result<()> {
    let mut archive = ZipIterable::try_new(index, Config::default()).map_err(|error| match error {
        ZipError::InvalidArchive(why) => {
            let message =
                format!("is truncated or damaged: the index at the end of the zip archive is missing ({why})");
            io::Error::other(Error::new(ErrorKind::Corrupt, message))
        }
        other => io_error(other),
    })?;
    for entry in archive.files().map_err(io_error)? {
        let entry = entry.map_err(io_error)?;
        let Some(mut member) = sender.admit(describe(&entry)?)? else { continue };
        check_supported(&entry)?;
        let mut file = entry.with_reader(&mut data, ZipReadOptions::new()).map_err(io_error)?;
        member.inode.mtime = exact_time(&file).or(member.inode.mtime);
        match &mut member.inode.kind {
            NewKind::File => {
                let ranges = std::iter::once(0..member.size).collect();
                sender.add_with_data(member, ranges, &mut file)?;
            }
            NewKind::Symlink(target) => {
                // Metadata refuses a target that is too long.
                (&mut file).take(PATH_BYTES_MAX as u64 + 1).read_to_end(target)?;
                sender.add(member);
            }
            _ => sender.add(member),
        }
    }
    Ok(())
}

fn check_supported(entry: &ZipFileEntry<'_>) -> io::Result<()> {
    let reason = match entry.compression() {
        _ if entry.encrypted() => "is encrypted",
        CompressionMethod::Stored | CompressionMethod::Deflated | CompressionMethod::Deflate64 => return Ok(()),
        _ => "has another compression method than Deflate",
    };
    Err(unsupported(format!("the member '{}' {reason}", printable(entry.name_raw()))))
}

/// The target of a symbolic link is still empty, because it is the content of the member.
fn describe(entry: &ZipFileEntry<'_>) -> io::Result<MemberHeader> {
    // UTF-8 if it is valid, else code page 437.
    let name = entry.name().map_err(io_error)?;
    // Programs on Windows write backslashes, against the specification. On Unix, they are part of a name.
    let name = if entry.system() == System::Unix { name.into_owned() } else { name.replace('\\', "/") };
    let mode = Some(entry.external_attributes() >> 16).filter(|&mode| mode != 0 && entry.system() != System::Dos);
    let kind = match FileType::from_raw_mode(mode.unwrap_or(0)) {
        _ if name.ends_with('/') => MemberKind::Directory,
        FileType::Symlink => MemberKind::Symlink(Vec::new()),
        // zip(1) gives what it has read from a pipe the type of that pipe.
        _ if entry.size() > 0 => MemberKind::File { size: entry.size() },
        FileType::Directory => MemberKind::Directory,
        FileType::CharacterDevice | FileType::BlockDevice => MemberKind::Special("device"),
        FileType::Fifo => MemberKind::Special("named pipe"),
        FileType::Socket => MemberKind::Special("socket"),
        FileType::RegularFile | FileType::Unknown => MemberKind::File { size: 0 },
    };
    let mtime = entry.last_modified().and_then(dos_time);
    Ok(MemberHeader { name: name.into_bytes(), kind, mode, owner: None, mtime })
}

/// A time without a zone counts as UTC, so that all machines agree on it.
fn dos_time(time: zip::DateTime) -> Option<Timestamp> {
    let date = chrono::NaiveDate::from_ymd_opt(time.year().into(), time.month().into(), time.day().into())?;
    let time = date.and_hms_opt(time.hour().into(), time.minute().into(), time.second().into())?;
    Some(Timestamp { seconds: time.and_utc().timestamp(), nanos: 0 })
}

fn exact_time(file: &ZipFile<'_, ArchiveCursor>) -> Option<Timestamp> {
    file.extra_data_fields().find_map(|field| match field {
        ExtraField::ExtendedTimestamp(times) => Some(Timestamp { seconds: times.mod_time()?.into(), nanos: 0 }),
        ExtraField::Ntfs(times) if times.mtime() > 0 => {
            Some(Timestamp::from_nanos((i128::from(times.mtime()) - NTFS_UNIX_EPOCH) * 100))
        }
        _ => None,
    })
}

fn io_error(error: ZipError) -> io::Error {
    match error {
        ZipError::Io(error) => error,
        ZipError::UnsupportedArchive(what) => {
            unsupported(format!("this kind of zip archive is not supported ({what})"))
        }
        other => io::Error::other(other.to_string()),
    }
}

fn unsupported(what: String) -> io::Error {
    io::Error::other(Error::new(ErrorKind::Unsupported, format!("{what}; unpack it with another program")))
}
