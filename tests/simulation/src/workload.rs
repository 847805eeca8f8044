//! The work of a simulated client: it changes and reads its files, and checks every answer.

use crate::cluster::{Machines, connect};
use crate::invariants::{check_content, check_files};
use crate::model::ModelContent;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::{Client, ErrorKind, FileKey, InodeId, OpenOptions, Result};
use torchfs_protocol::meta::MetaOp;
use torchfs_transfer::{CompactOptions, Progress, compact_tree};

/// Number of files of each client, and of those that all clients write.
const OWN_FILES: u32 = 12;
const SHARED_FILES: u32 = 4;

/// Sizes of most writes, and of some.
const SMALL_BYTES_MAX: usize = 2_000;
const LARGE_BYTES_MAX: usize = 200_000;

/// Pause after an operation. Faults need time to meet operations.
const PAUSE_MS: std::ops::Range<u64> = 0..150;

/// Short, so that garbage collection deletes earlier versions within a simulation.
const RETENTION: Duration = Duration::from_secs(3);

/// Pause after a failed operation.
const FAILURE_PAUSE: Duration = Duration::from_millis(200);

/// Runs operations of one client until `machines` has enough.
pub async fn run(machines: Arc<Machines>, client: usize, seed: u64) {
    let mut workload = ClientWorkload {
        own: client,
        client: connect().await,
        rng: StdRng::seed_from_u64(seed),
        machines,
        deleted: Vec::new(),
    };
    let retention = MetaOp::SetRetention { ino: InodeId::ROOT, retention: Some(RETENTION) };
    while workload.client.meta().apply_for_done(retention.clone()).await.is_err() {
        sleep(FAILURE_PAUSE).await;
    }
    while workload.machines.begin_operation() {
        let outcome = workload.operate().await;
        workload.machines.trace.add(format!("client {client}: {outcome:?}").as_bytes());
        if outcome.is_err() {
            workload.machines.failed_operations.fetch_add(1, Ordering::Relaxed);
            sleep(FAILURE_PAUSE).await;
        }
        let pause = Duration::from_millis(workload.rng.random_range(PAUSE_MS));
        sleep(pause).await;
    }
}

struct ClientWorkload {
    machines: Arc<Machines>,
    client: Client,
    own: usize,
    rng: StdRng,
    /// Names, inodes and contents of deleted files.
    deleted: Vec<(String, InodeId, Bytes)>,
}

impl ClientWorkload {
    async fn operate(&mut self) -> Result<()> {
        let name = format!("/client-{}-{}", self.own, self.rng.random_range(0..OWN_FILES));
        if self.machines.models[self.own].lock().is_unclear(&name) {
            return check_files(&self.machines, &self.client, self.own, &name).await;
        }
        match self.rng.random_range(0..100) {
            0..25 => self.replace(&name).await,
            25..40 => self.append(&name).await,
            40..50 => self.remove(&name).await,
            50..54 => self.undelete().await,
            54..75 => check_files(&self.machines, &self.client, self.own, &name).await,
            75..85 => {
                let shared = self.shared_file();
                self.client.write_file(shared, random_bytes(&mut self.rng)).await.map(drop)
            }
            85..88 => self.compact().await,
            _ => self.read_version().await,
        }
    }

    async fn replace(&mut self, name: &str) -> Result<()> {
        let data = random_bytes(&mut self.rng);
        let model = &self.machines.models[self.own];
        model.lock().begin(name, |_| Some(data.clone()));
        self.client.write_file(name, data).await?;
        model.lock().acknowledged(name);
        Ok(())
    }

    async fn append(&mut self, name: &str) -> Result<()> {
        let data = random_bytes(&mut self.rng);
        let file = match OpenOptions::new().append(true).open(&self.client, name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                check_content(&self.machines, self.own, name, &None);
                return Ok(());
            }
            opened => opened?,
        };
        let append = |content: &ModelContent| Some([content.as_deref()?, &data].concat().into());
        let model = &self.machines.models[self.own];
        model.lock().begin(name, append);
        file.write_at(file.attr().size, data.clone()).await?;
        file.close().await?;
        model.lock().acknowledged(name);
        Ok(())
    }

    async fn remove(&mut self, name: &str) -> Result<()> {
        let model = &self.machines.models[self.own];
        let content = model.lock().certain(name);
        let deleted = match content {
            Some(content) => Some((name.to_owned(), self.client.stat(name).await?.ino, content)),
            None => None,
        };
        model.lock().begin(name, |_| None);
        match self.client.unlink(name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            removed => removed?,
        }
        model.lock().acknowledged(name);
        self.deleted.extend(deleted);
        Ok(())
    }

    /// Restores the file that was deleted last, unless its retention has ended.
    async fn undelete(&mut self) -> Result<()> {
        let Some((name, ino, content)) = self.deleted.pop() else { return Ok(()) };
        let versions = self.client.versions(&name).await?;
        let Some(version) = versions.iter().find(|version| version.attr.ino == ino) else { return Ok(()) };
        let model = &self.machines.models[self.own];
        model.lock().begin(&name, |_| Some(content.clone()));
        self.client.restore_version(version, &name).await?;
        model.lock().acknowledged(&name);
        Ok(())
    }

    /// Moves the files of all clients while they use them. No model changes.
    async fn compact(&self) -> Result<()> {
        let report = compact_tree(&self.client, "/", CompactOptions::default(), &Progress::default()).await?;
        tracing::debug!(report.moved, report.changed, "compacted");
        // A move is refused while faults would leave it less redundancy.
        report
            .failed
            .into_iter()
            .find(|(_, error)| error.kind() != ErrorKind::Conflict)
            .map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Reads a file that all clients write.
    async fn read_version(&mut self) -> Result<()> {
        let name = self.shared_file();
        let file = match self.client.open(&name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            opened => opened?,
        };
        let attr = file.attr();
        let content = file.read_at(0, attr.size as usize).await?;
        // A read of replaced content may continue with the next version.
        if file.attr().version == attr.version {
            let key = FileKey { ino: attr.ino, version: attr.version };
            let contradiction = self.machines.versions.read(self.own, key, &content);
            contradiction.into_iter().for_each(|text| self.machines.violation(format!("{name}: {text}")));
        }
        Ok(())
    }

    fn shared_file(&mut self) -> String {
        format!("/shared-{}", self.rng.random_range(0..SHARED_FILES))
    }
}

fn random_bytes(rng: &mut StdRng) -> Bytes {
    let max = if rng.random_ratio(1, 8) { LARGE_BYTES_MAX } else { SMALL_BYTES_MAX };
    let mut bytes = vec![0; rng.random_range(1..max)];
    rng.fill_bytes(&mut bytes);
    bytes.into()
}
