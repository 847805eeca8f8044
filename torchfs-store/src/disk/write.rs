//! Puts and deletions of shards. Blocking.

use super::Inner;
use super::data_dir::StripeGroup;
use super::file::{self, ShardIdentity};
use super::format::{ShardHeader, is_shard_length};
use super::journal::{JOURNALED_SHARD_BYTES_MAX, JournalRecord, UnappliedRecord};
use super::page_table::ShardDigests;
use super::page_table_file;
use super::space::Reservation;
use std::fs;
use std::path::{Path, PathBuf};
use torchfs_core::{Context, Error, ErrorKind, IoContext, Result, ShardId};
use torchfs_protocol::checksum::verify_blocks;
use torchfs_protocol::integrity::pages::PageDigests;
use torchfs_protocol::settings::SHARD_BYTES_MAX;
use torchfs_protocol::shard::damaged_shard_exists;
use tracing::warn;

/// What a put does with a damaged file that has the name of its shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DamagedFile {
    /// The new bytes take its place.
    Replace,
    /// The put fails. The good blocks of the file may be needed, and nothing shows that the new bytes are right.
    Keep,
}

/// What the sender of a shard has computed.
#[derive(Debug)]
pub enum SentDigests {
    BlockChecksums(Vec<u32>),
    Pages(PageDigests),
}

/// Stores a shard durably.
pub fn put(inner: &Inner, shard: ShardId, data: &[u8], digests: SentDigests, damaged: DamagedFile) -> Result<()> {
    if shard.is_reserved() {
        return Err(Error::new(ErrorKind::InvalidInput, format!("{shard} has a reserved index")));
    }
    if !is_shard_length(data.len()) {
        let message = format!("shard {shard} of {} bytes; 1 to {SHARD_BYTES_MAX} are possible", data.len());
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    let expected = inner.expected(shard)?;
    let verified = match &digests {
        SentDigests::BlockChecksums(checksums) => verify_blocks(data, checksums),
        SentDigests::Pages(pages) => pages.verify(data),
    };
    verified.context(|| format!("shard {shard} on arrival"))?;
    inner.durable.check()?;
    let new = ShardPut { inner, expected, path: inner.data_dir.shard(shard), data, damaged };
    // This check only saves work. The check in `rename_synced` decides.
    if let ExistingShard::Same = new.existing()? {
        return new.sync_name();
    }
    let (checksums, ShardDigests { block_hashes: hashes, page_table }) = match digests {
        SentDigests::BlockChecksums(checksums) => (checksums, ShardDigests::of(data)),
        SentDigests::Pages(pages) => (pages.block_checksums(data.len()), ShardDigests::of_pages(&pages)),
    };
    let hashes_checksum = (!hashes.is_empty()).then(|| crc32c::crc32c(&hashes));
    let (cluster, bytes) = (expected.cluster, data.len() as u32);
    let header = ShardHeader { cluster, shard, bytes, checksums, hashes_checksum }.encode();
    let head = [&header[..], &hashes].concat();
    let reservation = inner.space.reserve((head.len() + data.len()) as u64)?;
    new.write(&head, reservation).map_err(|failure| inner.space.explain_full_disk(failure))?;
    put_page_table(inner, shard, &page_table);
    Ok(())
}

/// Stores the page table of a shard, unless it is empty. The shard is whole without it, so a failure is only logged.
pub fn put_page_table(inner: &Inner, shard: ShardId, table: &[u8]) {
    if table.is_empty() {
        return;
    }
    let _name = inner.lock_name(shard);
    // The shard may have been deleted meanwhile.
    if !inner.data_dir.shard(shard).exists() {
        return;
    }
    let temp = TempFile(inner.temp_path(shard));
    match page_table_file::write(&temp.0, &inner.data_dir.page_table(shard), table) {
        Ok(()) => inner.open_shards.close(shard),
        Err(error) => {
            warn!(%shard, %error, "a page table is not stored; small reads of its shard are slower until a scrub")
        }
    }
}

/// Deletes a shard if it exists.
pub fn delete(inner: &Inner, shard: ShardId) -> Result<()> {
    let path = inner.data_dir.shard(shard);
    let _name = inner.lock_name(shard);
    let _recorded = journal_delete(inner, shard)?;
    page_table_file::delete(&inner.data_dir.page_table(shard))?;
    let removed = fs::symlink_metadata(&path).and_then(|metadata| {
        fs::remove_file(&path)?;
        Ok(metadata.len())
    });
    inner.open_shards.close(shard);
    inner.damage.remove(shard);
    match removed.io(|| format!("delete {}", path.display())) {
        Ok(file_bytes) => {
            inner.space.remove(shard, file_bytes);
            Ok(())
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Ensures that a replay of the journal does not restore a shard that is about to be deleted.
fn journal_delete(inner: &Inner, shard: ShardId) -> Result<Option<UnappliedRecord<'_>>> {
    if !inner.journal.replay_would_put(shard) {
        return Ok(None);
    }
    let recorded = inner.journal.append(&inner.durable, &JournalRecord::delete(shard))?;
    if recorded.is_none() {
        inner.journal.wait_until_absent(shard)?;
    }
    Ok(recorded)
}

/// A temporary file, removed on drop unless it was renamed.
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        // After the rename there is nothing to remove. The next start removes files that remain.
        let _ = fs::remove_file(&self.0);
    }
}

/// The file that already has the shard's name.
enum ExistingShard {
    Nothing,
    Same,
    /// A damaged file of this many bytes.
    Damaged(u64),
}

/// A put in progress.
struct ShardPut<'a> {
    inner: &'a Inner,
    expected: ShardIdentity,
    path: PathBuf,
    data: &'a [u8],
    damaged: DamagedFile,
}

impl ShardPut<'_> {
    fn shard(&self) -> ShardId {
        self.expected.shard
    }

    fn existing(&self) -> Result<ExistingShard> {
        match file::read_all(&self.path, self.expected) {
            Ok((blocks, _)) if *blocks.data.0 == *self.data => Ok(ExistingShard::Same),
            Ok(_) => Err(Error::new(ErrorKind::Exists, format!("shard {} is here with other bytes", self.shard()))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(ExistingShard::Nothing),
            Err(error) if error.kind() == ErrorKind::Corrupt && self.damaged == DamagedFile::Keep => {
                Err(damaged_shard_exists(self.shard()))
            }
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                let file_bytes = fs::symlink_metadata(&self.path).map_or(0, |metadata| metadata.len());
                Ok(ExistingShard::Damaged(file_bytes))
            }
            Err(error) => Err(error),
        }
    }

    /// Stores the shard durably, in the reserved space.
    fn write(&self, head: &[u8], reservation: Reservation) -> Result<()> {
        let temp = TempFile(self.inner.temp_path(self.shard()));
        let written = file::write(&temp.0, head, self.data)?;
        let reservation = match self.data.len() <= JOURNALED_SHARD_BYTES_MAX {
            true => self.put_journaled(&temp.0, head, reservation)?,
            false => Some(reservation),
        };
        let Some(reservation) = reservation else { return Ok(()) };
        self.inner.durable.sync_file(&written, &temp.0)?;
        drop(written);
        self.rename_synced(&temp.0, reservation)?;
        self.sync_name()
    }

    /// Makes the shard durable through the journal, then renames the temporary file. Returns the reservation, and
    /// changes nothing, if the journal has no free segment.
    fn put_journaled(&self, temp: &Path, head: &[u8], reservation: Reservation) -> Result<Option<Reservation>> {
        // Locked during the append, so that the records of a shard are in the same order as the changes of its name.
        let _name = self.inner.lock_name(self.shard());
        let existing = self.existing()?;
        if let ExistingShard::Same = existing {
            return self.sync_name().map(|()| None);
        }
        let record = JournalRecord::put(self.shard(), head, self.data);
        let Some(_recorded) = self.inner.journal.append(&self.inner.durable, &record)? else {
            return Ok(Some(reservation));
        };
        self.rename(temp)?;
        self.count(&existing, reservation);
        Ok(None)
    }

    /// Renames the durable temporary file to the shard's name.
    fn rename_synced(&self, temp: &Path, reservation: Reservation) -> Result<()> {
        let _name = self.inner.lock_name(self.shard());
        let existing = self.existing()?;
        if let ExistingShard::Same = existing {
            return Ok(());
        }
        self.inner.journal.wait_until_not_deleted(self.shard())?;
        self.rename(temp)?;
        self.count(&existing, reservation);
        Ok(())
    }

    /// Updates the usage after the rename. A damaged file may have been replaced: its bytes were lost, and the
    /// checksums of the new ones are verified.
    fn count(&self, existing: &ExistingShard, reservation: Reservation) {
        if let ExistingShard::Damaged(file_bytes) = existing {
            self.inner.space.remove(self.shard(), *file_bytes);
            self.inner.open_shards.close(self.shard());
            self.inner.damage.remove(self.shard());
        }
        reservation.keep(self.shard());
    }

    fn rename(&self, temp: &Path) -> Result<()> {
        let group = StripeGroup::of(self.shard().stripe);
        ensure_group(self.inner, group)?;
        let renamed = fs::rename(temp, &self.path);
        let renamed = match renamed {
            // The group became empty and was removed between the two steps.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                ensure_group(self.inner, group)?;
                fs::rename(temp, &self.path)
            }
            other => other,
        };
        renamed.io(|| format!("rename {} to {}", temp.display(), self.path.display()))
    }

    fn sync_name(&self) -> Result<()> {
        self.inner.durable.sync_names(self.inner.data_dir.group(StripeGroup::of(self.shard().stripe)))
    }
}

/// Creates a group's directory durably, once.
fn ensure_group(inner: &Inner, group: StripeGroup) -> Result<()> {
    let mut groups = inner.groups.lock();
    if groups.contains(&group) {
        return Ok(());
    }
    let path = inner.data_dir.group(group);
    match fs::create_dir(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            return Err(Error::io(format!("create directory {}", path.display()), error));
        }
        _ => {}
    }
    inner.durable.sync_names(inner.data_dir.data())?;
    groups.insert(group);
    Ok(())
}
