//! Finds the members of a zip archive. Its index is read entry by entry, so memory does not grow with it.

use super::archive_file::{ArchiveCursor, cause_of};
use super::group::MemberSender;
use super::member::{Member, MemberHeader, MemberKind};
use super::zip_encoding::ZipEncoding;
use super::zip_index::{OFFSET_MODULUS, ZipIndex, ZipView};
use rustix::fs::FileType;
use std::io::{self, Read};
use torchfs_core::{Error, ErrorKind};
use torchfs_protocol::meta::{NewKind, Timestamp};
use torchfs_protocol::settings::PATH_BYTES_MAX;
use torchfs_protocol::text::printable;
use zip::read::{ArchiveOffset, Config, ZipFile, ZipFileEntry};
use zip::result::ZipError;
use zip::unstable::format::flags::ZipFlags;
use zip::unstable::read::ZipIterable;
use zip::{CompressionMethod, ExtraField, System, ZipReadOptions};

/// Times of NTFS count steps of 100 ns since 1601. This is the year 1970.
const NTFS_UNIX_EPOCH: i128 = 116_444_736_000_000_000;

/// The extra field of Info-ZIP's first version, which macOS writes. It begins with two times in seconds.
const OLD_UNIX_FIELD: u16 = 0x5855;

/// The attribute of DOS that marks a directory.
const DOS_DIRECTORY: u32 = 0x10;

/// The methods that have a name, but no decoder here.
const OTHER_METHODS: [(CompressionMethod, &str); 7] = [
    (CompressionMethod::BZIP2, "bzip2"),
    (CompressionMethod::LZMA, "LZMA"),
    (CompressionMethod::ZSTD, "zstd"),
    (CompressionMethod::XZ, "xz"),
    (CompressionMethod::PPMD, "PPMd"),
    (CompressionMethod::SHRINK, "Shrink"),
    (CompressionMethod::IMPLODE, "Implode"),
];

/// Sends all members. `entries` and `data` read the same archive. A damaged member fails alone.
/// Fails if the index is damaged, or if a member needs another decoder.
pub fn read(
    index: &ZipIndex,
    entries: ArchiveCursor,
    data: ArchiveCursor,
    sender: &mut MemberSender,
) -> io::Result<()> {
    let config = Config { archive_offset: ArchiveOffset::Known(0) };
    let mut archive = ZipIterable::try_new(index.with_true_end(entries), config).map_err(io_error)?;
    if archive.len() as u64 != index.entries {
        return Err(io::Error::other("the zip index has two ends"));
    }
    let (mut data, mut previous_offset) = (index.members(data), 0);
    for entry in archive.files().map_err(io_error)? {
        let entry = entry.map_err(io_error)?;
        if index.has_wrapped_offsets && entry.header_start() < previous_offset {
            data.bytes.start += OFFSET_MODULUS;
        }
        previous_offset = entry.header_start();
        let (name, is_guessed) = name_of(&entry, sender.options().zip_encoding)?;
        let Some(member) = sender.admit(describe(&entry, name))? else { continue };
        check_supported(&entry)?;
        if is_guessed {
            let message = "has a name in an unknown code page: give the right one with --zip-encoding, such as utf-8, \
                           cp437, cp850, cp866 (Russian), cp932 (Japanese), cp936 (Chinese) or cp949 (Korean)";
            sender.note_guessed_name();
            sender.fail_latest(Error::new(ErrorKind::InvalidInput, message));
            continue;
        }
        match add_member(member, entry, &mut data, sender) {
            Err(error) if cause_of(&error).is_none() => {
                sender.fail_latest(Error::new(ErrorKind::Corrupt, format!("is damaged: {error}")));
            }
            result => result?,
        }
    }
    Ok(())
}

fn add_member(
    mut member: Member,
    entry: ZipFileEntry<'static>,
    data: &mut ZipView,
    sender: &mut MemberSender,
) -> io::Result<()> {
    let mut file = entry.with_reader(data, ZipReadOptions::new()).map_err(io_error)?;
    member.inode.mtime = exact_time(&file).or(member.inode.mtime);
    match &mut member.inode.kind {
        NewKind::File => {
            let ranges = std::iter::once(0..member.size).collect();
            return sender.add_with_data(member, ranges, &mut file);
        }
        // Metadata refuses a target that is too long.
        NewKind::Symlink(target) => drop((&mut file).take(PATH_BYTES_MAX as u64 + 1).read_to_end(target)?),
        _ => {}
    }
    sender.add(member);
    Ok(())
}

fn check_supported(entry: &ZipFileEntry<'_>) -> io::Result<()> {
    let reason = match entry.compression() {
        _ if entry.encrypted() => "is encrypted".to_owned(),
        CompressionMethod::Stored | CompressionMethod::Deflated | CompressionMethod::Deflate64 => return Ok(()),
        other => {
            let known = OTHER_METHODS.iter().find(|(method, _)| *method == other);
            let name = known.map_or_else(|| other.to_string(), |(_, name)| (*name).to_owned());
            format!("has another compression method than Deflate: {name}")
        }
    };
    Err(unsupported(format!("the member '{}' {reason}", printable(entry.name_raw()))))
}

/// The name of a member, with slashes between its parts, and whether its encoding is only a guess.
fn name_of(entry: &ZipFileEntry<'_>, encoding: Option<ZipEncoding>) -> io::Result<(String, bool)> {
    let (raw, is_of_unix) = (entry.name_raw(), matches!(entry.system(), System::Unix | System::OsDarwin));
    let is_utf8 = str::from_utf8(raw).is_ok();
    // macOS and zip(1) write UTF-8 without marking it.
    let is_marked = is_utf8 && (is_of_unix || entry.flags().matching(ZipFlags::LanguageEncoding));
    let decoded = encoding.filter(|_| !is_marked).and_then(|encoding| encoding.decode(raw));
    let is_guessed = match encoding {
        Some(_) => decoded.is_none() && !is_utf8,
        // Short names in GBK often are valid UTF-8.
        None => !is_marked && !raw.is_ascii(),
    };
    // UTF-8 if it is valid, else code page 437.
    let name = decoded.map_or_else(|| entry.name().map(String::from), Ok).map_err(io_error)?;
    // Programs on Windows write backslashes, against the specification. On Unix, they are part of a name.
    if entry.system() == System::Unix {
        return Ok((name, is_guessed));
    }
    Ok((name.replace('\\', "/"), is_guessed))
}

/// The target of a symbolic link is still empty, because it is the content of the member.
fn describe(entry: &ZipFileEntry<'_>, name: String) -> MemberHeader {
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
        FileType::Unknown if entry.external_attributes() & DOS_DIRECTORY != 0 => MemberKind::Directory,
        FileType::RegularFile | FileType::Unknown => MemberKind::File { size: 0 },
    };
    let mtime = entry.last_modified().and_then(dos_time);
    MemberHeader { name: name.into_bytes(), kind, mode, owner: None, mtime }
}

/// A time without a zone counts as UTC, so that all machines agree on it.
fn dos_time(time: zip::DateTime) -> Option<Timestamp> {
    let date = chrono::NaiveDate::from_ymd_opt(time.year().into(), time.month().into(), time.day().into())?;
    let time = date.and_hms_opt(time.hour().into(), time.minute().into(), time.second().into())?;
    Some(Timestamp { seconds: time.and_utc().timestamp(), nanos: 0 })
}

fn exact_time(file: &ZipFile<'_, ZipView>) -> Option<Timestamp> {
    let old = file.extra_data_fields().find_map(|field| match field {
        ExtraField::Custom(field) if field.header_id == OLD_UNIX_FIELD => field.data.get(4..8)?.try_into().ok(),
        _ => None,
    });
    let new = file.extra_data_fields().find_map(|field| match field {
        ExtraField::ExtendedTimestamp(times) => Some(Timestamp { seconds: times.mod_time()?.into(), nanos: 0 }),
        ExtraField::Ntfs(times) if times.mtime() > 0 => {
            Some(Timestamp::from_nanos((i128::from(times.mtime()) - NTFS_UNIX_EPOCH) * 100))
        }
        _ => None,
    });
    new.or(old.map(|seconds| Timestamp { seconds: u32::from_le_bytes(seconds).into(), nanos: 0 }))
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
