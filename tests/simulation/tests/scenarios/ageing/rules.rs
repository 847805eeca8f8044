//! [`CheckedFleet`]: a cluster, the files that it must have, and the rules that hold after each command.

use super::restored::RestoredCopy;
use crate::cluster::content;
use crate::fleet::Fleet;
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{sleep, timeout};
use torchfs_core::layout::Stripe;
use torchfs_core::{Client, Error, ErrorKind, Result};

/// One block for each data shard of the widest code.
pub const FILE_BYTES: usize = 4 << 16;

/// Longer than an election.
const READ_DEADLINE: Duration = Duration::from_secs(15);

/// Longer than garbage stays.
const SETTLING: Duration = Duration::from_secs(4);

type FileContents = BTreeMap<String, Bytes>;

pub struct CheckedFleet {
    pub fleet: Fleet,
    pub random: StdRng,
    /// With those of snapshots and clones.
    pub files: FileContents,
    /// The latest backup, and its files.
    pub backup: Option<(RestoredCopy, FileContents)>,
    /// A run continues after a violation, and so finds further ones.
    pub violations: Vec<String>,
}

/// The first of some files that a client does not return.
pub async fn first_unreadable(client: &Client, files: &FileContents) -> Option<String> {
    for (path, bytes) in files {
        match timeout(READ_DEADLINE, client.read_file(path)).await {
            Ok(Ok(read)) => assert!(read == bytes, "{path} has other bytes"),
            Ok(Err(error)) => return Some(error.to_string()),
            Err(_) => return Some(format!("{path}: no response")),
        }
    }
    None
}

impl CheckedFleet {
    pub fn violate(&mut self, text: String) {
        println!("  VIOLATION: {text}");
        self.violations.push(text);
    }

    pub async fn write(&mut self, path: &str, len: usize) -> Result<()> {
        let bytes = content(self.random.random_range(0..256), len);
        self.fleet.client.write_file(path, bytes.clone()).await?;
        self.files.insert(path.to_owned(), bytes);
        Ok(())
    }

    pub async fn percent_full(&self) -> u64 {
        let space = self.fleet.client.meta().fs_stat().await.expect("answers");
        space.used_bytes * 100 / space.capacity_bytes
    }

    pub async fn stripes_of(&self, path: &str) -> Vec<Stripe> {
        let ino = self.fleet.client.stat(path).await.expect("exists").ino;
        self.fleet.client.meta().open(ino).await.expect("opens").1.stripes
    }

    /// How many more disks than necessary really hold a shard of a stripe.
    pub async fn spare_disks(&self, stripe: &Stripe) -> i32 {
        let mut holders = BTreeSet::new();
        for index in stripe.shape.stored_shards() {
            let disk = self.fleet.disks.iter().find(|disk| Some(disk.id) == stripe.nodes[index]);
            if let Some(node) = disk.and_then(|disk| disk.node.as_ref())
                && node.store().stat(stripe.shard(index)).await.is_ok()
            {
                holders.insert(node.id());
            }
        }
        holders.len() as i32 + i32::from(stripe.shape.profile.parity) - stripe.shape.stored_shards().count() as i32
    }

    /// Runs a command that moves data. It may refuse, but it costs no redundancy, no earlier version and no write.
    pub async fn check_move(&mut self, command: impl Future<Output = Vec<Error>>) {
        let client = self.fleet.client.clone();
        // One write may take the last room. The second one leaves a version, whose space a third one can have.
        let had_room =
            self.write("/checkpoint", FILE_BYTES).await.is_ok() && self.write("/checkpoint", FILE_BYTES).await.is_ok();
        if self.percent_full().await > 70 {
            // Writes displace earlier versions from full nodes within 25 s, which must not count against the move.
            sleep(7 * SETTLING).await;
        }
        let retained = client.meta().retained_totals().await.expect("answers").bytes;
        let mut before = BTreeMap::new();
        for path in self.files.keys() {
            for stripe in self.stripes_of(path).await {
                let least = before.entry(path.clone()).or_insert(i32::MAX);
                *least = self.spare_disks(&stripe).await.min(*least);
            }
        }

        for error in command.await {
            println!("  refused: {error}");
            if !matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::Conflict) {
                self.violate(format!("a move fails: {error}"));
            }
        }

        for (path, before) in before {
            for stripe in self.stripes_of(&path).await {
                let after = self.spare_disks(&stripe).await;
                if after < before.min(stripe.shape.profile.parity.into()) {
                    self.violate(format!("{path} had {before} spare disks, and has {after} after a move"));
                }
            }
        }
        let left = client.meta().retained_totals().await.expect("answers").bytes;
        if left < retained {
            self.violate(format!("a move leaves {left} of {retained} bytes of earlier versions"));
        }
        if had_room && let Err(error) = self.write("/checkpoint", FILE_BYTES).await {
            self.violate(format!("a move costs a write: {error}"));
        }
    }

    /// The cluster has all files, and the latest backup has those that have not changed since.
    pub async fn check_files(&mut self) {
        sleep(SETTLING).await;
        for node in self.fleet.disks.iter().filter_map(|disk| disk.node.as_ref()) {
            node.collect_garbage().await.expect("collects");
        }
        if let Some(error) = first_unreadable(&self.fleet.client, &self.files).await {
            self.violate(format!("a file is gone: {error}"));
        }

        let Some((restored, files)) = &mut self.backup else { return };
        // A file that was written again may have the same bytes.
        files.retain(|path, bytes| self.files.get(path).is_some_and(|now| now.as_ptr() == bytes.as_ptr()));
        if let Some(error) = first_unreadable(&restored.client(&self.fleet).await, files).await {
            self.violate(format!("the latest backup lacks an unchanged file: {error}"));
        }
    }
}
