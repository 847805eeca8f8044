//! [`Filler`]: stores what a client has fetched from origins. Files keep their versions, so caches stay valid.
//!
//! Parts for copies are packed and written in the same way, and committed by their copies.

use crate::client::bulk::WrittenContent;
use crate::client::tables::catalog::Catalogs;
use crate::client::writing::small_writes::{SmallContent, SmallWrites, write_group};
use crate::content::{CopiedPart, FetchedParts, FillMessage, OriginPart, UnstoredPart};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, StripeId};
use crate::layout::{Profile, Stripe};
use crate::namespace::Namespace;
use crate::stripe::StripeIo;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{RwLock, RwLockWriteGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::meta::{ContentChange, MetaOp, STRIPE_CONDITIONS_MAX};

/// Small parts are stored when they have this [weight](OriginPart::weight). With one more part and with padding,
/// they still fit into one stripe of the default erasure code, and their commits into one batch.
const GROUP_BYTES: u64 = 12 << 20;

/// A small part waits this long for others to share its stripe.
const GROUP_WAIT: Duration = Duration::from_secs(1);

/// Groups of small parts, and large parts, that are stored at a time.
const STORES_MAX: usize = 4;

/// Stores fetched parts while it exists.
#[derive(Debug)]
pub(in crate::client) struct Filler {
    writer: Arc<PartWriter>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct PartWriter {
    namespace: Namespace,
    stripes: StripeIo,
    catalogs: Arc<Catalogs>,
    /// Read from the first write of a group to its commit.
    uncommitted: RwLock<()>,
}

impl Filler {
    pub fn start(fetched: FetchedParts, namespace: Namespace, stripes: StripeIo, catalogs: Arc<Catalogs>) -> Self {
        let writer = Arc::new(PartWriter { namespace, stripes, catalogs, uncommitted: RwLock::default() });
        Filler { _task: AbortOnDropHandle::new(tokio::spawn(run(fetched, writer.clone()))), writer }
    }

    /// Waits until the filler has no uncommitted stripes. It writes none until the result is dropped.
    pub async fn hold(&self) -> RwLockWriteGuard<'_, ()> {
        self.writer.uncommitted.write().await
    }
}

/// Parts that are stored together: one large part, or any number of small ones.
#[derive(Debug, Default)]
struct PartsToStore {
    fills: Vec<UnstoredPart>,
    copies: Vec<CopiedPart>,
    weight: u64,
}

impl PartsToStore {
    fn add(&mut self, message: FillMessage) {
        self.weight += part_of(&message).map_or(0, OriginPart::weight);
        match message {
            FillMessage::Part(part) => self.fills.push(part),
            FillMessage::Copy(part) => self.copies.push(part),
            FillMessage::Flush => {}
        }
    }
}

fn part_of(message: &FillMessage) -> Option<&OriginPart> {
    match message {
        FillMessage::Part(UnstoredPart { part, .. }) | FillMessage::Copy(CopiedPart { part, .. }) => Some(part),
        FillMessage::Flush => None,
    }
}

async fn run(mut fetched: FetchedParts, writer: Arc<PartWriter>) {
    let (mut small, mut due, mut stores) = (PartsToStore::default(), None, JoinSet::new());
    loop {
        let message = match due {
            Some(due) => timeout_at(due, fetched.recv()).await.unwrap_or(Some(FillMessage::Flush)),
            None => fetched.recv().await,
        };
        let Some(message) = message else { return };
        let (bytes, mut group) = (part_of(&message).map(OriginPart::bytes), PartsToStore::default());
        if bytes.is_some_and(|bytes| !SmallWrites::takes(bytes)) {
            group.add(message);
        } else {
            small.add(message);
            if bytes.is_some() && small.weight < GROUP_BYTES {
                due.get_or_insert_with(|| Instant::now() + GROUP_WAIT);
                continue;
            }
            (group, due) = (std::mem::take(&mut small), None);
        }
        while stores.try_join_next().is_some() {}
        if stores.len() >= STORES_MAX {
            stores.join_next().await;
        }
        stores.spawn(writer.clone().store(group));
    }
}

impl PartWriter {
    /// Fills and copies share no stripe, because a fill that comes too late discards its own.
    async fn store(self: Arc<Self>, group: PartsToStore) {
        let _uncommitted = self.uncommitted.read().await;
        let copies = group.copies.iter().map(|copy| (&copy.part, &copy.bytes, copy.part.file.profile));
        let written = self.write(copies.collect()).await;
        for (copy, written) in group.copies.into_iter().zip(written) {
            // The copy may have been cancelled.
            copy.written.send(written).ok();
        }
        let mut parts = Vec::with_capacity(group.fills.len());
        for part in group.fills {
            match part.recent_failure() {
                Some(error) => part.finish(Err(error)),
                None => parts.push(part),
            }
        }
        let profiles = match self.present_profiles(&parts).await {
            Ok(profiles) => profiles,
            Err(error) => return parts.into_iter().for_each(|part| part.finish(Err(error.clone()))),
        };
        let fills = parts.iter().zip(profiles).map(|(fill, profile)| (&fill.part, &fill.bytes, profile));
        let written = self.write(fills.collect()).await;
        let mut commits = Vec::with_capacity(parts.len());
        for (part, written) in parts.into_iter().zip(written) {
            match written {
                Ok(change) => commits.push((part, change)),
                Err(error) => part.finish(Err(error)),
            }
        }
        if !commits.is_empty() {
            self.commit(commits).await;
        }
    }

    /// The code of a directory may have changed since the import.
    async fn present_profiles(&self, fills: &[UnstoredPart]) -> Result<Vec<Profile>> {
        let mut present = Vec::with_capacity(fills.len());
        for page in fills.chunks(STRIPE_CONDITIONS_MAX) {
            let files = page.iter().map(|fill| fill.part.file.key.ino).collect();
            present.extend(self.namespace.file_profiles(files).await?);
        }
        present.resize(fills.len(), None);
        Ok(fills.iter().zip(present).map(|(fill, present)| present.unwrap_or(fill.part.file.profile)).collect())
    }

    async fn write(&self, parts: Vec<(&OriginPart, &Bytes, Profile)>) -> Vec<Result<ContentChange>> {
        match parts[..] {
            [] => Vec::new(),
            [(part, bytes, profile)] => {
                let stripes = self.stripes.write_all(profile, bytes.clone()).await;
                vec![stripes.map(|stripes| WrittenContent::in_stripes(stripes, part.range.start).into_change(0))]
            }
            _ => {
                let content = |&(part, bytes, profile): &(&OriginPart, &Bytes, Profile)| SmallContent {
                    profile,
                    data: bytes.clone(),
                    destination: part.file.key.ino,
                };
                let contents = parts.iter().map(content).collect();
                let mut changes = Vec::with_capacity(parts.len());
                for ((part, bytes, _), written) in parts.into_iter().zip(write_group(&self.stripes, contents).await) {
                    changes.push(written.map(|place| place.written(bytes.len()).into_change(part.range.start)));
                }
                changes
            }
        }
    }

    /// Replaces the parts by their copies. If another client was first, its copy becomes garbage.
    async fn commit(&self, commits: Vec<(UnstoredPart, ContentChange)>) {
        let stripes = commits.iter().flat_map(|(_, change)| &change.stripes);
        let mut unused: BTreeMap<StripeId, Stripe> = stripes.map(|stripe| (stripe.id, stripe.clone())).collect();
        let op = |(part, change): &(UnstoredPart, ContentChange)| {
            let FileKey { ino, version } = part.part.file.key;
            MetaOp::MoveExtents { ino, version, change: change.clone() }
        };
        let answers = self.namespace.batch(commits.iter().map(op).collect()).await;
        let answers = answers.unwrap_or_else(|error| vec![Err(error); commits.len()]);
        for ((part, change), answer) in commits.into_iter().zip(answers) {
            if !answer.as_ref().is_err_and(Error::is_refusal) {
                unused.retain(|id, _| change.stripes.iter().all(|stripe| stripe.id != *id));
            }
            match answer {
                Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::NotFound) => {
                    part.finish(Err(Error::new(ErrorKind::Stale, "the file changed while it was filled")));
                }
                answer => {
                    self.catalogs.note_moved(part.part.file.key);
                    part.finish(answer.map(drop));
                }
            }
        }
        self.stripes.discard(&Vec::from_iter(unused.into_values()));
    }
}
