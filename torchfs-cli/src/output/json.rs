//! The structures of `--json`. Scripts rely on them: fields are added, never renamed or removed.

/// A JSON object with these fields, in this order. `serde_json::json!` would sort them.
macro_rules! object {
    ($($(#[$attribute:meta])* $field:ident: $value:expr),* $(,)?) => {{
        #[expect(non_camel_case_types, reason = "the type of each field has its name")]
        let object = {
            #[derive(serde::Serialize)]
            struct Object<$($field),*> {
                $($(#[$attribute])* $field: $field),*
            }
            Object { $($field: $value),* }
        };
        object
    }};
}
pub(crate) use object;

mod status;

pub use status::{group_size_bytes, status, stop_check, storage_node};

use super::{condition_word, time_text};
use serde::Serialize;
use std::io::{self, Write};
use torchfs_core::RemotePath;
use torchfs_core::admin::{FileFinding, FsckReport, TokenList};
use torchfs_core::layout::{Extent, Profile, Stripe};
use torchfs_core::namespace::TreeUsage;
use torchfs_protocol::latency::LatencyStats;
use torchfs_protocol::meta::{Attr, FileKind, FsStat, QuotaRoom, QuotaUsage, SnapshotInfo, StripeCondition};
use torchfs_protocol::security::{ClusterContext, ScopeDirectory, Token};
use torchfs_protocol::text::controls_terminal;
use torchfs_trace::simulation::{AnnouncementPolicy, EpochReport, SimulationReport, SimulationSettings};
use torchfs_trace::{OpenedFile, TraceSummary};
use torchfs_transfer::TreeChange;

/// Writes a value as indented JSON and a newline.
pub fn write(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer_pretty(TerminalSafe(&mut *out), value)?;
    writeln!(out)
}

/// Prints a value on stdout, as [`write()`] does.
pub fn print(value: &impl Serialize) -> io::Result<()> {
    let mut out = super::stdout();
    write(&mut out, value)?;
    out.flush()
}

/// Writes a value as JSON on one line.
pub fn write_line(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer(TerminalSafe(&mut *out), value)?;
    writeln!(out)
}

/// Escapes the characters that JSON permits in strings, but that control a terminal. Parsers read the same values.
struct TerminalSafe<W>(W);

impl<W: Write> Write for TerminalSafe<W> {
    /// serde_json writes whole characters, and escapes C0 controls itself.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let is_raw = |c: char| c >= ' ' && controls_terminal(c);
        let mut rest = std::str::from_utf8(bytes).map_err(io::Error::other)?;
        while let Some((at, c)) = rest.char_indices().find(|(_, c)| is_raw(*c)) {
            write!(self.0, "{}\\u{:04x}", &rest[..at], u32::from(c))?;
            rest = &rest[at + c.len_utf8()..];
        }
        self.0.write_all(rest.as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Bytes as text, with invalid UTF-8 replaced.
fn lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// An entry of `ls --json`, and the first part of `stat --json`.
pub fn entry(path: &[u8], attr: &Attr, target: Option<&[u8]>) -> impl Serialize + use<> {
    let name = path.rsplit(|&byte| byte == b'/').next().filter(|name| !name.is_empty()).unwrap_or(b"/");
    object! {
        name: lossy(name),
        #[serde(flatten)]
        path: path_fields(Some(path)),
        #[serde(rename = "type")]
        kind: kind_word(attr.kind),
        mode: format!("{:04o}", attr.mode),
        nlink: attr.nlink,
        uid: attr.uid,
        gid: attr.gid,
        size: attr.size,
        allocated: attr.allocated,
        atime: time_text(attr.atime),
        mtime: time_text(attr.mtime),
        ctime: time_text(attr.ctime),
        ino: attr.ino.0,
        version: attr.version.0,
        #[serde(flatten)]
        link: target.map(|target| object! { target: lossy(target) }),
    }
}

/// An element of `versions --json`.
pub fn version(listed: &torchfs_core::client::ListedVersion, end: &'static str) -> impl Serialize + use<> {
    let (path, version) = (listed.path.bytes(), &listed.version);
    object! {
        #[serde(flatten)]
        entry: entry(path, &version.attr, None),
        /// The number in `PATH@VERSION`.
        id: version.id(),
        /// deleted, replaced or overwritten.
        end: end,
        ended: time_text(version.ended),
        kept_until: time_text(version.kept_until),
        /// The client that deleted or replaced it, as USER@HOST, and its token. Null if that is not known.
        client: listed.client.clone(),
        token: listed.token.map(|id| id.to_string()),
        token_name: listed.token_name.clone(),
    }
}

/// File types named as by find(1), because scripts compare them.
fn kind_word(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice => "char_device",
        FileKind::BlockDevice => "block_device",
    }
}

/// Where the bytes of a file are.
#[derive(Debug)]
pub struct StoredContent {
    pub extents: Vec<Extent>,
    pub stripes: Vec<Stripe>,
    pub origin_bytes: u64,
    pub origin_url: Option<String>,
}

/// An element of `stat --json`, which continues an [`entry`].
pub fn stat<E: Serialize>(
    entry: E,
    policy: Option<Profile>,
    content: Option<&StoredContent>,
    failed_save: Option<String>,
) -> impl Serialize + use<E> {
    let extent = |&Extent { offset, len, stripe, stripe_offset }: &Extent| {
        object! { offset: offset, len: len, stripe: stripe.to_string(), stripe_offset: stripe_offset }
    };
    let stripe = |stripe: &Stripe| {
        object! {
            id: stripe.id.to_string(),
            profile: stripe.shape.profile.to_string(),
            data_bytes: stripe.shape.data_bytes,
            shard_bytes: stripe.shape.shard_bytes,
            /// The node of each shard, data shards first; null if the shard does not exist.
            nodes: stripe.nodes.iter().map(|node| node.map(|node| node.0)).collect::<Vec<_>>(),
        }
    };
    object! {
        #[serde(flatten)]
        entry: entry,
        /// Directories only: the erasure coding of new files.
        #[serde(flatten)]
        directory: policy.map(|profile| object! { policy: profile.to_string() }),
        /// Files only: where the content is stored.
        #[serde(flatten)]
        file: content.map(|content| object! {
            extents: content.extents.iter().map(extent).collect::<Vec<_>>(),
            stripes: content.stripes.iter().map(stripe).collect::<Vec<_>>(),
            /// Bytes that exist only at the origin of a lazy import, and the URL of their object, or null.
            origin_bytes: content.origin_bytes,
            origin_url: content.origin_url.clone(),
        }),
        /// Only for a file whose last save failed: the reason.
        #[serde(flatten)]
        mark: failed_save.map(|reason| object! { failed_save: reason }),
    }
}

/// An element of `du --json`.
pub fn usage(path: &[u8], usage: &TreeUsage) -> impl Serialize + use<> {
    object! {
        path: lossy(path),
        bytes: usage.bytes,
        allocated: usage.allocated_bytes,
        files: usage.files,
        directories: usage.directories,
        others: usage.others,
        /// Files with bytes that exist only at the origin of a lazy import, and these bytes.
        origin_files: usage.origin_files,
        origin_bytes: usage.origin_bytes,
    }
}

/// An element of `connect --list --json`.
pub fn context(context: &ClusterContext, is_default: bool, state: &str) -> impl Serialize {
    object! {
        cluster: context.cluster.to_string(),
        metadata_nodes: &context.metadata_addrs,
        is_default: is_default,
        /// `answers`, `no answer` or `stopped`.
        state: state,
        /// Null for a cluster without TLS.
        role: context.role.map(|role| role.to_string()),
        /// The data directory, if `torchfs up` runs the cluster.
        data_dir: &context.data_dir,
    }
}

/// An element of `quota ls --json`.
pub fn quota(usage: &QuotaUsage) -> impl Serialize + use<> {
    object! {
        #[serde(flatten)]
        path: path_fields(Some(usage.path.as_slice())),
        bytes: usage.bytes,
        /// Files, directories and links.
        files: usage.files,
        /// The limits. Null is no limit.
        quota_bytes: usage.quota.bytes,
        quota_files: usage.quota.files,
        /// What counts against `--snapshot-bytes`, or null if that is unknown; and that limit.
        bytes_in_snapshots: usage.snapshots.map(|snapshots| snapshots.bytes),
        quota_snapshot_bytes: usage.snapshots.and_then(|snapshots| snapshots.limit),
    }
}

/// `snapshot --json`, and an element of `snapshot ls --json`.
pub fn snapshot(snapshot: &SnapshotInfo, state: &'static str) -> impl Serialize + use<> {
    object! {
        #[serde(flatten)]
        path: path_fields(Some(snapshot.path.as_slice())),
        id: snapshot.id(),
        /// queued, building, ready or removing.
        state: state,
        created: time_text(snapshot.created),
        files: snapshot.files,
        bytes: snapshot.bytes,
        added_bytes: snapshot.added_bytes,
        /// Null until a client has computed it.
        digest: snapshot.digest.map(|digest| hex(&digest)),
        /// Empty if it has none.
        message: snapshot.message.clone(),
        protected: snapshot.is_protected,
        /// That of its maker. Null for the first administrator, without TLS, and for a snapshot of release 0.3.
        token: snapshot.token.map(|id| id.to_string()),
        token_name: snapshot.token_name.clone(),
    }
}

/// A line of `snapshot diff --json`.
pub fn tree_change(word: &'static str, path: &[u8], change: &TreeChange) -> impl Serialize + use<> {
    let side = |attr: &Attr| {
        object! {
            #[serde(rename = "type")]
            kind: kind_word(attr.kind),
            mode: format!("{:04o}", attr.mode),
            uid: attr.uid,
            gid: attr.gid,
            size: attr.size,
            mtime: time_text(attr.mtime),
        }
    };
    object! {
        change: word,
        #[serde(flatten)]
        path: path_fields(Some(path)),
        /// Null for a tree without the entry.
        old: change.old.as_ref().map(side),
        new: change.new.as_ref().map(side),
    }
}

/// `df --json`. The fields of a limit are null if no quota has one.
pub fn space(cluster: &SpaceJson, room: QuotaRoom, snapshot_bytes: u64, quotas: &[QuotaUsage]) -> impl Serialize {
    object! {
        #[serde(flatten)]
        cluster: cluster,
        quota_bytes: room.bytes.map(|bytes| bytes.limit),
        quota_free_bytes: room.bytes.map(|bytes| bytes.free.min(cluster.content_bytes)),
        quota_files: room.files.map(|files| files.limit),
        quota_free_files: room.files.map(|files| files.free),
        /// The part of `used_bytes` that nothing but snapshots uses.
        snapshot_bytes: snapshot_bytes,
        /// The quotas whose snapshots have data or a limit, as in `quota ls`.
        snapshots_by_quota: quotas.iter().map(quota).collect::<Vec<_>>(),
    }
}

/// The space of the cluster in `df --json`.
#[derive(Debug, Serialize)]
pub struct SpaceJson {
    pub capacity_bytes: u64,
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// What fits with the full redundancy of the erasure code. With too few running nodes, it is only an estimate.
    pub content_bytes: u64,
    /// What `torchfs compact /` could free at most. Null if metadata does not tell.
    pub compactable_bytes: Option<u64>,
    pub inodes: u64,
    pub profile: Option<String>,
}

impl From<FsStat> for SpaceJson {
    fn from(stat: FsStat) -> Self {
        let free = stat.capacity_bytes.saturating_sub(stat.used_bytes);
        let content = stat.profile.map_or(free, |profile| {
            let bytes = u128::from(free) * u128::from(profile.data) / profile.shards() as u128;
            u64::try_from(bytes).unwrap_or(free)
        });
        SpaceJson {
            capacity_bytes: stat.capacity_bytes,
            used_bytes: stat.used_bytes,
            free_bytes: free,
            content_bytes: content,
            compactable_bytes: None,
            inodes: stat.inodes,
            profile: stat.profile.map(|profile| profile.to_string()),
        }
    }
}

/// The field `path`, and `path_hex` with all its bytes if they are not UTF-8.
fn path_fields(path: Option<&[u8]>) -> impl Serialize + use<> {
    let raw = path.filter(|path| std::str::from_utf8(path).is_err());
    object! { path: path.map(lossy), #[serde(flatten)] raw: raw.map(|path| object! { path_hex: hex(path) }) }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// A file of `status --files --json`.
pub fn affected_file(path: &RemotePath, condition: StripeCondition) -> impl Serialize + use<> {
    object! { #[serde(flatten)] path: path_fields(Some(path.bytes())), condition: condition_word(condition) }
}

/// A file of `fsck --json`.
pub fn finding(finding: FileFinding) -> impl Serialize {
    let faults = finding.faults.into_iter();
    let faults =
        faults.map(|((node, fault), shards)| object! { node: node.0, fault: fault.to_string(), shards: shards });
    object! {
        #[serde(flatten)]
        file: affected_file(&finding.path, finding.condition),
        /// Further storage nodes that may fail with the file still readable.
        failures_tolerated: finding.failures_tolerated,
        /// Its faulty shards, by storage node.
        shards: faults.collect::<Vec<_>>(),
        /// What repairs the file.
        repair: finding.remedy,
        /// Why the bytes at the origin of a lazy import cannot be read, or null.
        origin_fault: finding.origin_fault,
    }
}

/// The last line of `fsck --json`.
pub fn fsck_totals(report: &FsckReport) -> impl Serialize {
    let unneeded = report.unneeded_shards.as_ref().map(|nodes| {
        let nodes =
            nodes.iter().map(|(node, found)| object! { node: node.0, shards: found.shards, bytes: found.bytes });
        nodes.collect::<Vec<_>>()
    });
    object! {
        checked_files: report.checked_files,
        affected_files: report.affected_files,
        /// Files with bytes that exist only at the origin of a lazy import, and these bytes.
        origin_files: report.origin_files,
        origin_bytes: report.origin_bytes,
        /// Storage nodes that do not answer.
        silent_nodes: report.silent_nodes.iter().map(|node| node.0).collect::<Vec<_>>(),
        /// Shards that no file needs, by storage node. Null if only some files were checked.
        unneeded_shards: unneeded,
    }
}

/// `sim --json`.
#[derive(Debug, Serialize)]
pub struct SimulatedJson {
    /// The order of opens in words. Rates are meaningless without it.
    pub order: String,
    pub files: u64,
    pub bytes: u64,
    pub epochs: u64,
    pub runs: Vec<SimulatedRunJson>,
}

/// One cache of `sim --json`. If there are several epochs, rates and means exclude the first.
#[derive(Debug, Serialize)]
pub struct SimulatedRunJson {
    pub cache: String,
    pub cache_bytes: u64,
    pub policy: &'static str,
    pub prefetch: &'static str,
    pub announced: &'static str,
    pub hit_rate: f64,
    pub late_rate: f64,
    pub wasted: u64,
    pub storage_bytes_per_epoch: u64,
    pub optimum_bytes_per_epoch: u64,
    #[serde(rename = "per_epoch")]
    pub epochs: Vec<EpochReport>,
}

impl SimulatedRunJson {
    pub fn new(cache: String, settings: &SimulationSettings, report: &SimulationReport) -> Self {
        let first = usize::from(report.epochs.len() > 1);
        let (total, counted) = (report.total_from(first), (report.epochs.len() - first).max(1) as u64);
        SimulatedRunJson {
            cache,
            cache_bytes: settings.cache_bytes,
            policy: settings.eviction.name(),
            prefetch: settings.prefetch.name(),
            announced: match settings.announce {
                AnnouncementPolicy::Never => "no",
                AnnouncementPolicy::AtStart => "at start",
                AnnouncementPolicy::OneAhead => "one ahead",
            },
            hit_rate: total.hit_rate(),
            late_rate: total.late as f64 / total.opens.max(1) as f64,
            wasted: total.wasted,
            storage_bytes_per_epoch: total.storage_bytes / counted,
            optimum_bytes_per_epoch: total.optimum_bytes / counted,
            epochs: report.epochs.clone(),
        }
    }
}

/// `trace summary --json`, with the most frequently opened `files`.
pub fn trace_summary(summary: &TraceSummary, files: &[&OpenedFile]) -> impl Serialize {
    let file = |file: &&OpenedFile| {
        object! {
            /// Null if its name was never looked up.
            #[serde(flatten)]
            path: path_fields(file.path.as_deref()),
            ino: file.ino.0,
            size: file.bytes,
            opens: file.opens,
            read_bytes: file.read_bytes,
        }
    };
    object! {
        began: time_text(summary.began.into()),
        seconds: summary.length.as_secs_f64(),
        operations: summary.records,
        /// Operations that were dropped because the recorder was too slow.
        lost: summary.lost,
        /// Whether the end of the file is missing.
        is_torn: summary.is_torn,
        ops: &summary.ops,
        reads: summary.opens.pattern,
        epochs: &summary.epochs,
        /// Number of different files opened for reading.
        files_opened: summary.opens.files.len(),
        files: files.iter().map(file).collect::<Vec<_>>(),
    }
}

/// `trace replay --json`.
#[derive(Debug, Serialize)]
pub struct ReplayedJson {
    pub seconds: f64,
    pub threads: u64,
    pub opens: LatencyStats,
    pub reads: LatencyStats,
    pub read_bytes: u64,
    pub files_per_second: f64,
    pub bytes_per_second: f64,
    pub made_files: u64,
    /// Files that could not be opened or read.
    pub failed_files: u64,
    /// Opens of files whose names were not recorded.
    pub nameless_opens: u64,
}

/// `token ls --json`.
pub fn tokens(list: &TokenList) -> impl Serialize {
    let directory = |directory: &ScopeDirectory| {
        object! { path: directory.path.clone(), writable: directory.is_writable, removed: directory.is_removed }
    };
    let token = |token: &Token| {
        let description = list.description(token.id).cloned().unwrap_or_default();
        object! {
            id: token.id.to_string(),
            /// The arguments of `token create`.
            grant: token.grant.to_string(),
            /// The storage node that joined without a token and has this one instead.
            node: list.node_of(token.id).map(|node| node.0),
            created: time_text(token.created),
            expires: time_text(token.expires),
            uses: token.uses,
            last_used: token.last_used.map(time_text),
            name: description.name,
            /// Empty if the token is not limited to some directories.
            scope: description.scope.iter().map(directory).collect::<Vec<_>>(),
        }
    };
    object! {
        tokens: list.tokens.iter().map(token).collect::<Vec<_>>(),
        revoked: list.revoked.iter().map(ToString::to_string).collect::<Vec<_>>(),
    }
}
