//! Compares an upload with the quotas and the free space of the cluster before its bytes are sent.
//!
//! The rule: refuse only what the commit or the storage nodes would refuse now. In doubt the upload continues.

use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::layout::Profile;
use crate::messages::size_text;
use futures::future::BoxFuture;
use torchfs_protocol::meta::{Attr, NodeState, quota_exceeded};

/// Less is sent without a question. If it is refused, little is lost.
pub const ROOM_CHECK_BYTES_MIN: u64 = 8 << 20;

/// Less is not compared with the free space: it is a few stripes, and a full cluster allocates none.
pub const STORAGE_CHECK_BYTES_MIN: u64 = 32 << 20;

/// What an upload adds to a directory.
#[derive(Clone, Copy, Debug)]
pub struct RoomNeed {
    /// The directory, or the nearest one above it that exists.
    pub directory: InodeId,
    /// The erasure code of the new stripes.
    pub profile: Profile,
    /// The bytes of the new content, without holes.
    pub bytes: u64,
    /// The part of them that storage nodes do not have yet.
    pub unsent_bytes: u64,
    /// See [`replaced_bytes`].
    pub replaced_bytes: u64,
}

/// The most that a quota gets back when an entry is replaced.
pub fn replaced_bytes(replaced: Option<&Attr>) -> u64 {
    // A file with several names may count in another directory, where the new content would count too.
    replaced.map_or(0, |attr| if attr.nlink > 1 { u64::MAX } else { attr.allocated })
}

/// Returns the bytes that the quotas permit beyond the need. Fails with `NoSpace` for a quota and for the cluster.
pub fn check_room(client: &Client, need: RoomNeed) -> BoxFuture<'_, Result<u64>> {
    Box::pin(async move {
        let rest = match check_quota(client, need).await {
            // Queued removals make room. The commit reports a refused queue.
            Err(error) if error.is_over_quota() && client.queue().is_some() => {
                drop(client.drain_queue().await);
                check_quota(client, need).await
            }
            rest => rest,
        }?;
        if need.unsent_bytes >= STORAGE_CHECK_BYTES_MIN {
            check_storage(client, need).await?;
        }
        Ok(rest)
    })
}

async fn check_quota(client: &Client, need: RoomNeed) -> Result<u64> {
    let Some(room) = client.namespace().quota_room(need.directory).await?.bytes else { return Ok(u64::MAX) };
    room.free.saturating_add(need.replaced_bytes).checked_sub(need.bytes).ok_or_else(|| {
        let [needed, free, limit] = [need.bytes - need.replaced_bytes, room.free, room.limit].map(size_text);
        quota_exceeded(&format!("the upload needs {needed} more, and {free} of {limit} are free"))
    })
}

async fn check_storage(client: &Client, RoomNeed { profile, unsent_bytes, .. }: RoomNeed) -> Result<()> {
    // While nodes are full, a stripe is stored with one parity shard.
    let needed = unsent_bytes.saturating_add(unsent_bytes / u64::from(profile.data) * u64::from(profile.parity.min(1)));
    let space = client.meta().fs_stat().await?;
    if needed <= space.capacity_bytes.saturating_sub(space.used_bytes) {
        return Ok(());
    }
    let status = client.meta().status().await?;
    let is_known = status.stores.iter().all(|store| store.load.is_some() && store.record.state != NodeState::Down);
    // Deleted files are reclaimed. What snapshots keep may be reclaimed too, because one may just have been removed.
    let files_bytes = status.stored_bytes.saturating_sub(client.meta().snapshot_totals().await?.kept_bytes);
    let free = space.capacity_bytes.saturating_sub(files_bytes.min(space.used_bytes));
    if needed <= free || !is_known || status.stores.is_empty() {
        return Ok(());
    }
    let [needed, free, capacity] = [needed, free, space.capacity_bytes].map(size_text);
    let message = format!(
        "no space: the upload needs at least {needed} with parity, and at most {free} of {capacity} are free; free space or \
         add a storage node"
    );
    Err(Error::new(ErrorKind::NoSpace, message))
}

/// Stops content of unknown length when it passes a quota. A full cluster stops it by itself.
#[derive(Debug)]
pub struct StreamRoom {
    need: RoomNeed,
    /// The length that the last answer permits.
    permitted_bytes: u64,
}

impl StreamRoom {
    /// For a file in a directory.
    pub fn new(directory: InodeId, profile: Profile, replaced: Option<&Attr>) -> Self {
        let need = RoomNeed { directory, profile, bytes: 0, unsent_bytes: 0, replaced_bytes: replaced_bytes(replaced) };
        StreamRoom { need, permitted_bytes: ROOM_CHECK_BYTES_MIN }
    }

    /// Checks that the content may have this length.
    pub async fn admit(&mut self, client: &Client, bytes: u64) -> Result<()> {
        if bytes > self.permitted_bytes {
            self.permitted_bytes = bytes.saturating_add(check_room(client, RoomNeed { bytes, ..self.need }).await?);
        }
        Ok(())
    }

    /// Checks content of which nothing is sent yet, and whose length is known.
    pub async fn admit_whole(&self, client: &Client, bytes: u64) -> Result<()> {
        check_room(client, RoomNeed { bytes, unsent_bytes: bytes, ..self.need }).await.map(drop)
    }
}
