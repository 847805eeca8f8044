//! Connects and mounts, or continues the mount of an earlier server.
//!
//! This process never opens or reads a path on its own mount. SIGKILL does not end a thread whose request to the mount
//! was received, and that request keeps `/dev/fuse` open: the process would wait for its own reply.

use super::bucket::{self, BucketSlot};
use super::keeper_link::{Inheritance, KeeperLink, abandon};
use super::link::NamedDescriptors;
use super::{RunningMount, WAITING, cache_dir, is_for_binds, mountpoint};
use crate::args::{GlobalArgs, MemorySize, MountArgs};
use crate::cmd::listen::listen;
use crate::cmd::{cannot_connect, disk_bytes, filling_as_chosen, metas, metrics, unless_disk_fails};
use crate::exit::{CommandError, CommandResult, Exit};
use futures::future::{BoxFuture, ready};
use futures::{FutureExt, TryFutureExt};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;
use torchfs_core::cache::{Cache, CacheLock};
use torchfs_core::client::Takeover;
use torchfs_core::config::bucket_dir;
use torchfs_core::{Client, ClientBuilder, IoContext, Result};
use torchfs_fuse::{KeptDevices, KeptMount, MountJournal, MountOptions, MountSession, mount, mount_ahead, mount_kept};
use torchfs_local::LocalBucket;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::metrics::MOUNT_RESTARTS;
use torchfs_protocol::rpc::PeerKind;

/// After this time without an answer of the cluster, the file system is mounted without it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The names of descriptors at the keeper.
const JOURNAL: &str = "journal";
const CACHE_LOCK: &str = "cache-lock";
const METRICS: &str = "metrics";

/// What the first server has decided. The same flags may mean something else later. Later releases read it.
#[derive(Debug, Serialize, Deserialize)]
struct MountSetup {
    mountpoint: OsString,
    metas: Vec<String>,
    cache_dir: OsString,
    /// The directory of the lock.
    instance_dir: OsString,
    read_only: bool,
    device_numbers: [Option<String>; 2],
    /// The size of the cache's disk, which may have failed since.
    disk_bytes: u64,
    /// The directory of a mounted bucket. Its metadata node may get another port, so `metas` is empty.
    bucket_dir: Option<OsString>,
    /// That of the bucket's listing. Release 0.7 has empty ids, and does not note them.
    #[serde(default)]
    listing_id: String,
}

/// A client that is connecting, and the client itself if it has connected.
type Connecting = (BoxFuture<'static, Result<Client>>, Option<Client>);

/// Mounts also if the cluster does not answer.
pub async fn first(global: &GlobalArgs, args: &MountArgs, keeper: Option<&KeeperLink>) -> CommandResult<RunningMount> {
    let mountpoint = mountpoint(global, args).await?;
    let metas = if args.url().is_some() { Vec::new() } else { metas(global)? };
    let mut descriptors = NamedDescriptors::new();
    if let Some(addr) = args.metrics() {
        serve_metrics(listen("--metrics", addr).await?, &mut descriptors)?;
    }
    let cache_dir = cache_dir(args, &mountpoint)?;
    let bucket_dir = args.url().map(|_| bucket_dir(&cache_dir, &mountpoint));
    let bucket = match &bucket_dir {
        Some(dir) if args.serve_background => Some(bucket::reopen(args, dir).await?),
        Some(dir) => Some(Box::pin(bucket::list(global, args, dir)).await?),
        None => None,
    };
    let cache_dir = bucket_dir.as_deref().map_or(cache_dir, LocalBucket::cache_dir);
    let mut setup = MountSetup {
        mountpoint: mountpoint.clone().into(),
        metas,
        cache_dir: cache_dir.clone().into(),
        instance_dir: cache_dir.clone().into(),
        disk_bytes: disk_bytes(&cache_dir)?,
        read_only: args.read_only().unwrap_or(false),
        device_numbers: Default::default(),
        bucket_dir: bucket_dir.map(Into::into),
        listing_id: bucket.as_ref().map(LocalBucket::listing_id).unwrap_or_default().to_owned(),
    };
    let warn = |error: &_| tracing::warn!("the mount will not survive a crash of its server: {error}");
    let kept = keeper.and_then(|keeper| Some((keeper, MountJournal::create().inspect_err(warn).ok()?)));
    let is_kept = kept.is_some();
    let lock =
        blocking(move || if is_kept { unless_disk_fails(&cache_dir, CacheLock::take(&cache_dir)) } else { Ok(None) });
    let lock = lock.await?.map(|lock| note_lock(lock, &mut setup, &mut descriptors)).transpose()?;
    let mut client = client(global, args, &setup, lock)?;
    let slot = BucketSlot::default();
    if let Some(bucket) = bucket {
        client = slot.fill(bucket, client);
    }
    if let Some((_, journal)) = kept {
        client = client.identity(journal.identity()).mark_mirror(journal);
    }
    let mut connecting = client.connect().boxed();
    let connecting: Connecting = match tokio::time::timeout(CONNECT_TIMEOUT, &mut connecting).await {
        Ok(client) => {
            let client = client.map_err(|error| cannot_connect(global, error))?;
            // Only then does access(2) deny writes: the kernel answers it from the mode, and for root not even from that.
            if args.subdir.is_some() && args.read_only().is_none() && !is_for_binds() {
                setup.read_only = client.stat("/").await.map_err(|error| cannot_connect(global, error))?.is_frozen();
            }
            (ready(Ok(client.clone())).boxed(), Some(client))
        }
        Err(_) => {
            metrics::set_waiting_for(Some(WAITING.to_owned()));
            (connecting.inspect_ok(|_| metrics::set_waiting_for(None)).boxed(), None)
        }
    };
    let (options, is_connected) = (mount_options(args, &setup), connecting.1.is_some());
    let mounted = match (kept, connecting) {
        (Some((keeper, journal)), connecting) => {
            let kept = kept_mount(keeper, journal, args, &setup);
            mount_and_hold(connecting, options, (keeper, kept), &mut setup, descriptors)?
        }
        (None, (_, Some(client))) => mount(client, &mountpoint, options)?,
        (None, (connecting, None)) => mount_ahead(connecting, &mountpoint, options)?,
    };
    if is_connected {
        metrics::set_waiting_for(None);
    }
    Ok(running(mounted, args, setup, slot))
}

/// Takes the requests of the kernel at once, so that signals reach programs that wait for the cluster.
pub fn resume(
    global: &GlobalArgs,
    args: &MountArgs,
    keeper: &KeeperLink,
    Inheritance { setup, mut descriptors, is_lingering }: Inheritance,
) -> CommandResult<RunningMount> {
    let unknown =
        |what: &dyn std::fmt::Display| CommandError::new(Exit::WrongPeer, format!("its keeper has no {what}"));
    let mut setup: MountSetup = serde_json::from_value(setup).map_err(|error| unknown(&format!("setup: {error}")))?;
    let journal = MountJournal::inherit(descriptors.remove(JOURNAL).ok_or_else(|| unknown(&JOURNAL))?)?;
    if let Some(listener) = descriptors.remove(METRICS) {
        serve_metrics(TcpListener::from_std(listener.into()).io(|| "listen for Prometheus")?, &mut descriptors)?;
    }
    let lock = match descriptors.remove(CACHE_LOCK) {
        Some(file) => {
            CacheLock { dir: setup.instance_dir.clone().into(), file: file.into() }.inherit(setup.cache_dir.as_ref())
        }
        None => CacheLock::take(setup.cache_dir.as_ref()),
    };
    // Without a lock, the client tries once more, and then disables the disk.
    let lock = lock.ok().map(|lock| note_lock(lock, &mut setup, &mut descriptors)).transpose()?;
    let kept = kept_mount(keeper, journal, args, &setup);
    // With `-o soft`, requests time out meanwhile. The mount stays, because it may have uncommitted writes.
    let takeover = Takeover { cluster: journal.root().map(|_| journal.cluster()), refusals: kept.refusals.clone() };
    let mut client = client(global, args, &setup, lock)?.taking_over(takeover);
    if let Some(mut group) = args.group().options(cache_bytes(args, &setup)) {
        // A lingering server ends only after this one has answered.
        if let Some(addr) = group.listen.take_if(|addr| std::net::TcpListener::bind(&*addr).is_err()) {
            let cause = if is_lingering { "the last server still listens" } else { "no server can listen" };
            tracing::warn!("{cause} on {addr}: this one serves the cache group at another port");
        }
        client = client.cache_group(group);
    }
    // A read-only mount has no locks and no changes.
    if !setup.read_only {
        client = client.identity(journal.identity()).mark_mirror(journal);
    }
    if let Some(root) = journal.root() {
        client = client.root(root);
    }
    let slot = BucketSlot::default();
    let connecting = match setup.bucket_dir.clone() {
        Some(dir) => {
            let access = args.origin_access();
            let slot = slot.clone();
            let listing_id = setup.listing_id.clone();
            let reopened = async move { LocalBucket::take_over(dir.as_ref(), &listing_id, access).await };
            reopened.and_then(move |bucket| slot.fill(bucket, client).connect()).boxed()
        }
        None => client.connect().boxed(),
    };
    let connecting = connecting.inspect_ok(|_| metrics::set_waiting_for(None)).boxed();
    let options = mount_options(args, &setup);
    let mounted = mount_and_hold((connecting, None), options, (keeper, kept), &mut setup, descriptors)?;
    Ok(running(mounted, args, setup, slot))
}

fn serve_metrics(listener: TcpListener, descriptors: &mut NamedDescriptors) -> CommandResult {
    descriptors.insert(METRICS.to_owned(), listener.as_fd().try_clone_to_owned().io(|| "listen for Prometheus")?);
    metrics::serve_on(listener)
}

fn note_lock(lock: CacheLock, setup: &mut MountSetup, descriptors: &mut NamedDescriptors) -> CommandResult<CacheLock> {
    descriptors.insert(CACHE_LOCK.to_owned(), lock.file.try_clone().io(|| "lock the cache directory")?.into());
    setup.instance_dir = lock.dir.clone().into();
    Ok(lock)
}

fn kept_mount(keeper: &KeeperLink, journal: &'static MountJournal, args: &MountArgs, setup: &MountSetup) -> KeptMount {
    KeptMount {
        journal,
        restarts: keeper.restarts.clone(),
        keeper_pid: keeper.pid,
        keeper_address: keeper.address.clone(),
        cache_dir: setup.instance_dir.clone().into(),
        retry_timeout: args.retry_timeout(),
        refusals: watch::Sender::default(),
        abandon: |error| abandon(error, error.kind().is_transient()),
    }
}

fn mount_and_hold(
    connecting: Connecting,
    options: MountOptions,
    (keeper, kept): (&KeeperLink, KeptMount),
    setup: &mut MountSetup,
    mut descriptors: NamedDescriptors,
) -> CommandResult<MountSession> {
    let (journal, what) = (kept.journal, || "give the mount to its keeper");
    descriptors.insert(JOURNAL.to_owned(), journal.as_fd().try_clone_to_owned().io(what)?);
    // Each series exists from the start, so that its first restart is an increase.
    for cause in ["crash", "kill", "memory", "upgrade", "container"] {
        MOUNT_RESTARTS.of(cause).increment(keeper.restarts.causes.get(cause).copied().unwrap_or(0));
    }
    let mut devices = KeptDevices { descriptors, numbers: setup.device_numbers.clone() };
    let mounted = mount_kept(connecting, setup.mountpoint.as_ref(), options, (kept, &mut devices))?;
    setup.device_numbers = devices.numbers;
    let setup = serde_json::to_value(setup).map_err(std::io::Error::from);
    match setup.and_then(|setup| keeper.hold(setup, &devices.descriptors)).io(what) {
        Err(error) if journal.identity().generation > 0 => abandon(&error, false),
        held => Ok(held.map(|()| mounted)?),
    }
}

fn cache_bytes(args: &MountArgs, setup: &MountSetup) -> u64 {
    args.cache_size().of(setup.disk_bytes)
}

fn client(
    global: &GlobalArgs,
    args: &MountArgs,
    setup: &MountSetup,
    lock: Option<CacheLock>,
) -> CommandResult<ClientBuilder> {
    let cache_bytes = cache_bytes(args, setup);
    let mut cache = Cache::builder(&setup.cache_dir).max_bytes(cache_bytes);
    if let Some(lock) = lock {
        cache = cache.locked(lock);
    }
    let cache = cache.eviction(args.eviction()).prefetch(args.prefetch());
    let listed_as = PeerKind::Mount(Path::new(&setup.mountpoint).display().to_string());
    let mut client = Client::builder().metadata_addrs(&setup.metas).cache(cache).listed_as(listed_as);
    client = client.memory(MemorySize::budget(args.memory()));
    if let Some(group) = args.group().options(cache_bytes) {
        client = client.cache_group(group);
    }
    if let Some(bytes) = args.read_buffer_bytes() {
        client = client.read_buffer_bytes(bytes);
    }
    client = client.patience(args.retry_timeout()).encryption(global.encryption);
    client = filling_as_chosen(client)?.origin_access(args.origin_access());
    if args.is_without_filling() {
        client = client.without_filling();
    }
    if let Some(subdir) = &args.subdir {
        client = client.directory(subdir.bytes());
    }
    Ok(client)
}

fn mount_options(args: &MountArgs, setup: &MountSetup) -> MountOptions {
    let (default, metas) = (MountOptions::default(), setup.metas.join(","));
    MountOptions {
        // The same source as in fstab(5), so that `mount -a` recognizes the mount.
        source: match (args.url(), &args.subdir) {
            (Some(url), _) => url.to_string_lossy().into_owned(),
            (None, Some(subdir)) => format!("{metas}:{}", String::from_utf8_lossy(subdir.bytes())),
            (None, None) => metas,
        },
        read_only: setup.read_only,
        no_exec: args.no_exec().unwrap_or(default.no_exec),
        // A bucket has no modes that would protect its objects from users without keys.
        allow_other: args.allow_other().unwrap_or(default.allow_other && args.url().is_none()),
        commit_interval: args.commit_interval().unwrap_or(default.commit_interval),
        local_locks: args.has_local_locks(),
        unmount_patience: args.unmount_timeout(),
        ..default
    }
}

fn running(mounted: MountSession, args: &MountArgs, setup: MountSetup, bucket: BucketSlot) -> RunningMount {
    if args.hides_snapshots() {
        mounted.hide_snapshots();
    }
    RunningMount { mounted, cache_dir: setup.cache_dir.into(), read_only: setup.read_only, bucket }
}
