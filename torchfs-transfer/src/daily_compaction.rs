//! [`compact_if_due`]: compacts files once a day, in one client of the cluster.
//!
//! An attribute of the root directory has the time at which the latest compaction began. Of several clients that find it
//! too old, only one can replace it. A client with a scope does the same in each directory that it may write.
//!
//! Metadata knows how much space its stripes waste, but not their files. So a walk of all files waits until the waste has
//! grown by enough to pay for it.

use crate::compact::{CompactOutcome, check_moves_allowed, compact_directory};
use crate::{CompactOptions, CompactReport, Progress};
use std::collections::HashSet;
use std::time::Duration;
use torchfs_core::{Client, ErrorKind, InodeId, RemotePath, Result};
use torchfs_protocol::meta::{Attr, Timestamp, XattrMode, XattrName};
use torchfs_protocol::waits::ReadPriority;

/// Seconds since 1970, as text.
const BEGIN_ATTRIBUTE: &str = "trusted.torchfs.compaction";

/// A [`LatestWalk`]: its numbers as text, with spaces between them.
const WALK_ATTRIBUTE: &str = "trusted.torchfs.compacted";

/// A walk is due when the waste has grown by this much for each file, which is about what its listing transfers.
const WASTE_BYTES_PER_FILE: u64 = 128;

/// Waste that is freed in one place hides its growth in another. So after this time, all waste counts if its amount
/// has changed.
const HIDDEN_GROWTH_TIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// Time between the beginnings of two compactions.
const INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Files that were changed within this time stay where they are. Many are changed again or deleted soon.
const UNCHANGED_MIN: Duration = Duration::from_secs(3600);

/// Nine tenths of the time are left to others.
const PAUSE_FACTOR: u32 = 9;

/// Compacts the files that the client may write, if no client has begun to do so within the last day. Returns `None`
/// otherwise. `now` is the wall time. If there is little to gain, it lists only the directories that lead to unfinished work.
///
/// Clients do this because storage nodes know no files, and metadata nodes see no data.
///
/// # Errors
/// If metadata does not answer. Other errors are in the report.
pub async fn compact_if_due(client: &Client, now: Timestamp) -> Result<Option<CompactReport>> {
    let mut total = None::<CompactReport>;
    for (directory, path) in writable_directories(client).await? {
        if !begin(client, directory.ino, now).await? {
            continue;
        }
        // Programs that read through the same client go first.
        let compaction = compact_changes(client, (&directory, path), now);
        total.get_or_insert_default().add(ReadPriority::prefetch().scope(compaction).await?);
    }
    Ok(total)
}

/// What the latest complete walk of a directory has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LatestWalk {
    /// The waste of the whole cluster that the walk could not free.
    wasted_bytes: u64,
    files: u64,
    /// Its beginning, since 1970.
    seconds: u64,
}

impl LatestWalk {
    async fn read(client: &Client, directory: InodeId) -> Result<Option<Self>> {
        let value = match client.namespace().xattr(directory, XattrName::new(WALK_ATTRIBUTE)?).await {
            Err(error) if error.kind() == ErrorKind::NoAttribute => return Ok(None),
            value => value?,
        };
        let numbers: Vec<u64> = String::from_utf8_lossy(&value).split(' ').map_while(|it| it.parse().ok()).collect();
        Ok(numbers.first_chunk().map(|&[wasted_bytes, files, seconds]| LatestWalk { wasted_bytes, files, seconds }))
    }

    async fn write(self, client: &Client, directory: InodeId) -> Result<()> {
        let value = format!("{} {} {}", self.wasted_bytes, self.files, self.seconds).into_bytes();
        client.namespace().set_xattr(directory, XattrName::new(WALK_ATTRIBUTE)?, value, XattrMode::Either).await
    }

    /// `present` has the files of the whole cluster, which are fewer only after many were deleted.
    fn is_outdated(self, present: LatestWalk) -> bool {
        let is_old = present.seconds.abs_diff(self.seconds) > HIDDEN_GROWTH_TIME.as_secs();
        let known_bytes = if is_old && present.wasted_bytes != self.wasted_bytes { 0 } else { self.wasted_bytes };
        let cost_bytes = self.files.min(present.files).saturating_mul(WASTE_BYTES_PER_FILE);
        present.wasted_bytes.saturating_sub(known_bytes) > cost_bytes
    }
}

/// Walks all of a directory if that pays, and otherwise only to its unfinished work.
async fn compact_changes(client: &Client, top: (&Attr, RemotePath), now: Timestamp) -> Result<CompactReport> {
    let unchanged_since = Some(before(now, UNCHANGED_MIN));
    let options = CompactOptions { is_dry_run: false, unchanged_since, pause_factor: PAUSE_FACTOR };
    let directory = top.0.ino;
    let walk = async |only| compact_directory(client, top, only, options, &Progress::default()).await;
    let meta = client.meta();
    let (staged, overview) = futures::try_join!(meta.staged_below(directory), meta.overview())?;
    let staged = staged.map(HashSet::from_iter);
    let present = LatestWalk {
        wasted_bytes: overview.compactable_bytes,
        files: client.fs_stat().await?.inodes,
        seconds: now.seconds.unsigned_abs(),
    };
    let is_current = LatestWalk::read(client, directory).await?.is_some_and(|latest| !latest.is_outdated(present));
    if let Some(staged) = staged.as_ref().filter(|_| is_current) {
        return Ok(if staged.is_empty() { CompactReport::default() } else { walk(Some(staged)).await?.report });
    }
    let CompactOutcome { report, postponed_bytes } = walk(None).await?;
    if let Some(postponed_bytes) = postponed_bytes {
        let freed_bytes = report.stored_before_bytes.saturating_sub(report.stored_bytes);
        let wasted_bytes = present.wasted_bytes.saturating_sub(freed_bytes + postponed_bytes);
        LatestWalk { wasted_bytes, files: report.examined, ..present }.write(client, directory).await?;
    }
    Ok(report)
}

/// The root of the client if it may write there, and otherwise the writable directories of its scope.
async fn writable_directories(client: &Client) -> Result<Vec<(Attr, RemotePath)>> {
    let root = client.namespace().attr(InodeId::ROOT).await?;
    match check_moves_allowed(client, &root).await {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && client.is_scoped() => {}
        allowed => return allowed.map(|()| vec![(root, RemotePath::new(b"/"))]),
    }
    let mut found = Vec::new();
    for directory in client.meta().token_descriptions().await?.into_values().flat_map(|token| token.scope) {
        if directory.is_writable && !directory.is_removed {
            found.push((client.namespace().attr(directory.ino).await?, RemotePath::new(directory.path.as_bytes())));
        }
    }
    Ok(found)
}

/// Records that a compaction begins now. Returns `false` if another one has begun within the interval.
async fn begin(client: &Client, directory: InodeId, now: Timestamp) -> Result<bool> {
    let (namespace, name) = (client.namespace(), XattrName::new(BEGIN_ATTRIBUTE)?);
    match namespace.xattr(directory, name.clone()).await {
        Ok(value) => {
            let seconds = std::str::from_utf8(&value).ok().and_then(|text| text.parse::<i64>().ok());
            // A clock that was far ahead must not stop compaction until then.
            if seconds.is_some_and(|seconds| now.seconds.abs_diff(seconds) < INTERVAL.as_secs()) {
                return Ok(false);
            }
            match namespace.remove_xattr(directory, name.clone()).await {
                Err(error) if error.kind() == ErrorKind::NoAttribute => return Ok(false),
                removed => removed?,
            }
        }
        Err(error) if error.kind() == ErrorKind::NoAttribute => {}
        Err(error) => return Err(error),
    }
    let value = now.seconds.to_string().into_bytes();
    match namespace.set_xattr(directory, name, value, XattrMode::Create).await {
        Err(error) if error.kind() == ErrorKind::Exists => Ok(false),
        created => created.map(|()| true),
    }
}

fn before(time: Timestamp, duration: Duration) -> Timestamp {
    Timestamp::from_nanos(time.as_nanos() - duration.as_nanos() as i128)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::time::SystemTime;
    use torchfs_meta::state::StandaloneMetaStore;
    use torchfs_protocol::shard::memory::MemoryStores;

    #[test]
    fn a_walk_is_due_after_growth_and_a_month_after_any_change() {
        let latest = LatestWalk { wasted_bytes: 1_000_000, files: 1000, seconds: 0 };
        let cases = [
            (1_000_000, 1000, 365, false),
            (1_100_000, 1000, 1, false),
            (1_200_000, 1000, 1, true),
            (1_100_000, 10, 1, true),
            (900_000, 1000, 29, false),
            (900_000, 1000, 31, true),
            (100_000, 1000, 31, false),
        ];
        for (wasted_bytes, files, days, is_due) in cases {
            let present = LatestWalk { wasted_bytes, files, seconds: days * 24 * 3600 };
            assert_eq!(latest.is_outdated(present), is_due, "{present:?}");
        }
    }

    #[tokio::test]
    async fn one_client_compacts_once_a_day_and_leaves_new_files_alone() {
        let (meta, stores) = (Arc::new(StandaloneMetaStore::with_nodes(6)), Arc::new(MemoryStores::with_nodes(6)));
        meta.set_time(SystemTime::now().into());
        let connect = || Client::builder().build_with(meta.clone(), stores.clone());
        let (one, other) = (connect().await.expect("builds"), connect().await.expect("builds"));
        let write = async |name: &str| {
            for number in 0..20 {
                one.write_file(&format!("/{name}-{number}"), vec![number; 100_000]).await.expect("writes");
            }
        };
        write("a").await;
        let after_hours = |hours: u64| (SystemTime::now() + Duration::from_secs(hours * 3600)).into();
        let moved = async |client: &Client, hours| {
            let report = compact_if_due(client, after_hours(hours)).await.expect("compacts");
            report.map(|report| (report.moved, report.failed.len()))
        };
        assert_eq!(moved(&one, 0).await, Some((0, 0)), "all files are new");
        assert_eq!(moved(&other, 23).await, None);
        let (first, second) = tokio::join!(moved(&one, 25), moved(&other, 25));
        assert_eq!(first.xor(second), Some((20, 0)), "{first:?} {second:?}");
        write("b").await;
        assert_eq!(moved(&one, 48).await, None);
        assert_eq!(moved(&other, 50).await, Some((20, 0)), "the first files are stored together already");
        assert_eq!(moved(&one, 2).await, Some((0, 0)), "the clock of the other client was two days ahead");
    }
}
