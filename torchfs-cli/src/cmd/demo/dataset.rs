//! The files of the demo: a directory of the user, or generated images.

use super::access::DatasetFile;
use super::images;
use crate::cmd::blocking;
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{counted, size_text};
use std::io;
use std::path::{Path, PathBuf};
use tokio_util::sync::CancellationToken;
use torchfs_core::{Context, IoContext};
use torchfs_protocol::integrity::ShardHash;
use walkdir::WalkDir;

/// Bytes per hash.
pub const PIECE_BYTES: usize = 1 << 20;

/// A directory of files. The demo only reads it.
#[derive(Debug)]
pub struct DemoDataset {
    pub root: PathBuf,
    /// Regular files, by path below the root, in byte order.
    pub files: Vec<FileEntry>,
    pub bytes: u64,
    made: bool,
}

/// A file of the dataset.
#[derive(Clone, Debug)]
pub struct FileEntry {
    pub path: PathBuf,
    pub bytes: u64,
    /// BLAKE3 of each piece. The last piece is short or empty, so a longer file differs too. With them, an epoch does not
    /// read the source.
    pub hashes: Vec<ShardHash>,
}

impl DemoDataset {
    /// Uses the directory of the user, or generates images below `directory`.
    pub async fn find_or_make(
        dir: Option<&Path>,
        directory: &Path,
        stop: &CancellationToken,
    ) -> CommandResult<DemoDataset> {
        let made = dir.is_none();
        let root = match dir {
            Some(dir) => dir.canonicalize().io(|| dir.display().to_string())?,
            None => directory.join("images"),
        };
        if !made && directory.canonicalize().is_ok_and(|directory| directory.starts_with(&root)) {
            let message = format!("{} contains the temporary directory {}", root.display(), directory.display());
            return Err(CommandError::usage(message).hint("set TMPDIR to a directory outside the dataset"));
        }
        let stop = stop.clone();
        let work = move || {
            if made {
                images::make(&root, &stop)?;
            }
            DemoDataset::scan(root, made)
        };
        blocking(work).await
    }

    fn scan(root: PathBuf, made: bool) -> CommandResult<DemoDataset> {
        if !root.is_dir() {
            let message = format!("{} is not a directory", root.display());
            return Err(CommandError::new(Exit::WrongType, message));
        }
        let mut files = Vec::new();
        scan_below(&root, &mut files).io(|| format!("read {}", root.display()))?;
        files.sort_unstable_by(|one, other| one.path.cmp(&other.path));
        if files.is_empty() {
            return Err(CommandError::usage(format!("{} has no files", root.display())));
        }
        for file in &mut files {
            if let Ok(below) = file.path.strip_prefix(&root) {
                file.path = below.to_owned();
            }
        }
        let bytes = files.iter().map(|file| file.bytes).sum();
        Ok(DemoDataset { root, files, bytes, made })
    }

    /// Reads all files for their hashes.
    pub async fn with_hashes(mut self, stop: &CancellationToken) -> CommandResult<DemoDataset> {
        let stop = stop.clone();
        let work = move || {
            let mut buffer = vec![0; PIECE_BYTES];
            for file in &mut self.files {
                file.hashes = hashes(&self.root.join(&file.path), &mut buffer, &stop)?;
            }
            Ok(self)
        };
        blocking(work).await
    }

    /// Describes the dataset in one line.
    pub fn description(&self) -> String {
        let what = if self.made { "generated for this demo".to_owned() } else { self.root.display().to_string() };
        format!("{}, {} ({what})", counted(self.files.len() as u64, "file", "files"), size_text(self.bytes))
    }
}

fn hashes(path: &Path, buffer: &mut [u8], stop: &CancellationToken) -> CommandResult<Vec<ShardHash>> {
    let (mut file, mut hashes) = (DatasetFile::open_local(path)?, Vec::new());
    while !stop.is_cancelled() {
        let read = file.read(buffer).context(|| path.display().to_string())?;
        hashes.push(ShardHash::of(&buffer[..read]));
        if read < buffer.len() {
            return Ok(hashes);
        }
    }
    Err(CommandError::silent(Exit::Interrupted))
}

/// Does not follow links, so there are no loops or duplicates.
fn scan_below(root: &Path, files: &mut Vec<FileEntry>) -> io::Result<()> {
    for entry in WalkDir::new(root).min_depth(1) {
        let entry = entry?;
        if entry.file_type().is_file() {
            files.push(FileEntry { bytes: entry.metadata()?.len(), path: entry.into_path(), hashes: Vec::new() });
        }
    }
    Ok(())
}
