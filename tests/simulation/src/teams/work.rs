//! [`TeamWork`]: the random calls of a team. Their choice depends on the seed alone, and never on a result.

use bytes::Bytes;
use futures::TryStreamExt;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use torchfs_core::{Client, Error, ErrorKind, OpenOptions, Result};
use torchfs_protocol::meta::FileKind;

/// The directories of a team. Only the first has write-back; the last has snapshots, and so no lazy files.
pub const DIRECTORIES: [&str; 3] = ["queued", "direct", "direct/versioned"];

/// Number of lazy files in the directory that all may read, and in that of each team.
pub const LAZY_FILES: usize = 4;

/// Number of names of files in a directory, and of snapshots.
const NAMES: usize = 4;

/// Number of files that fill a queue.
const BURST_FILES: usize = 6;

const FILE_BYTES_MAX: usize = 60_000;

/// The calls of one client.
#[derive(Debug)]
pub struct TeamWork {
    client: Client,
    top: String,
    quota_bytes: u64,
    rng: StdRng,
}

impl TeamWork {
    /// Creates the work in the directory of a team.
    pub fn new(client: Client, team: &str, quota_bytes: u64, seed: u64) -> Self {
        TeamWork { client, top: format!("/teams/{team}"), quota_bytes, rng: StdRng::seed_from_u64(seed) }
    }

    /// Makes a call. Returns its description, and what it has read.
    pub async fn next_call(&mut self) -> (String, Result<String>) {
        let (client, path, other, data) = (self.client.clone(), self.file(), self.file(), self.data());
        let (number, done) = (self.rng.random_range(0..NAMES.min(LAZY_FILES)), |()| String::new());
        let lazy = format!("{}/lazy-{number}", if self.rng.random() { "/datasets" } else { &self.top });
        let versioned = format!("{}/{}", self.top, DIRECTORIES[2]);
        match self.rng.random_range(0..100) {
            0..25 => (format!("write {path}"), write(&client, &path, data, false).await.map(done)),
            25..37 => (format!("append {path}"), write(&client, &path, data, true).await.map(done)),
            37..50 => (format!("read {path}"), describe(&client, &path).await),
            50..57 => (format!("copy {path} {other}"), client.copy_file(&path, &other).await.map(drop).map(done)),
            57..62 => (format!("link {path} {other}"), client.link(&path, &other).await.map(drop).map(done)),
            62..65 => (format!("symlink {path} {other}"), client.symlink(&path, &other).await.map(drop).map(done)),
            65..71 => (format!("rename {path} {other}"), client.rename(&path, &other).await.map(done)),
            71..77 => (format!("remove {path}"), client.unlink(&path).await.map(done)),
            77..82 => (format!("read {lazy}"), describe(&client, &lazy).await),
            82..86 => (format!("copy {lazy} {path}"), client.copy_file(&lazy, &path).await.map(drop).map(done)),
            86..93 => {
                let made = client.create_snapshot(&versioned, &number.to_string()).await;
                (format!("snapshot {number}"), made.map(|info| format!("{} files, {} bytes", info.files, info.bytes)))
            }
            93..96 => {
                let removed = client.remove_snapshot(format!("{versioned}@{number}")).await;
                (format!("remove snapshot {number}"), removed.map(done))
            }
            96..98 => {
                let data = Bytes::from(vec![0; self.quota_bytes as usize + 1]);
                (format!("exceed the quota with {path}"), write(&client, &path, data, false).await.map(done))
            }
            _ => ("sync".to_owned(), client.sync().await.map(done)),
        }
    }

    /// Writes new files until some wait in the write-back queue.
    pub async fn fill_queue(&self) -> Result<()> {
        let directory = format!("{}/{}/burst", self.top, DIRECTORIES[0]);
        self.client.mkdir_all(&directory).await?;
        for number in 0..BURST_FILES {
            write(&self.client, &format!("{directory}/{number}"), Bytes::from_static(b"queued"), false).await?;
        }
        let queued = self.client.write_back_stats().map_or(0, |stats| stats.queued_changes);
        let none = || Error::new(ErrorKind::Conflict, "no change is queued");
        (queued > 0).then_some(()).ok_or_else(none)
    }

    fn file(&mut self) -> String {
        let directory = DIRECTORIES[self.rng.random_range(0..DIRECTORIES.len())];
        format!("{}/{directory}/{}", self.top, self.rng.random_range(0..NAMES))
    }

    fn data(&mut self) -> Bytes {
        let mut data = vec![0; self.rng.random_range(1..FILE_BYTES_MAX)];
        self.rng.fill_bytes(&mut data);
        data.into()
    }
}

/// Opens, writes and closes a file, as a program on a mount does.
async fn write(client: &Client, path: &str, data: Bytes, appends: bool) -> Result<()> {
    let file = OpenOptions::new().write(true).create(true).truncate(!appends).open(client, path).await?;
    let written = file.write_at(file.attr().size, data).await;
    written.and(file.close().await.map(drop))
}

async fn describe(client: &Client, path: &str) -> Result<String> {
    let content = client.read_file(path).await?;
    Ok(format!("{} bytes, checksum {:08x}", content.len(), crc32c::crc32c(&content)))
}

/// A line for everything below a directory.
pub async fn describe_tree(client: &Client, top: &str) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for entry in client.walk(top).try_collect::<Vec<_>>().await? {
        let (path, attr) = (entry.path.to_string(), entry.attr);
        let content = if attr.kind == FileKind::File { describe(client, &path).await? } else { String::new() };
        lines.push(format!("{path}: {:?} with {} names: {content}", attr.kind, attr.nlink));
    }
    lines.sort();
    Ok(lines)
}
