//! The structures of `--json`. Scripts rely on them: fields are added, never renamed or removed.

mod status;

pub use status::{StatusJson, StoreNodeJson};

use super::{condition_word, time_text};
use serde::Serialize;
use std::io::{self, Write};
use std::path::PathBuf;
use torchfs_core::RemotePath;
use torchfs_core::admin::{FileFinding, FsckReport, TokenList};
use torchfs_core::latency::LatencyStats;
use torchfs_core::layout::Stripe;
use torchfs_core::meta::{Attr, Content, FileKind, FileVersion, FsStat, StripeCondition};
use torchfs_core::namespace::Usage;
use torchfs_core::security::{ClusterContext, Token};
use torchfs_core::text::controls_terminal;
use torchfs_trace::simulation::{AnnouncementPolicy, EpochReport, SimulationReport, SimulationSettings};
use torchfs_trace::{EpochSummary, OpSummary, OpenedFile, ReadPattern};

/// Writes a value as indented JSON and a newline.
///
/// # Errors
/// If writing fails.
pub fn write(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    serde_json::to_writer_pretty(TerminalSafe(&mut *out), value)?;
    writeln!(out)
}

/// Prints a value on stdout, as [`write()`] does.
///
/// # Errors
/// If writing fails.
pub fn print(value: &impl Serialize) -> io::Result<()> {
    let mut out = super::stdout();
    write(&mut out, value)?;
    out.flush()
}

/// Writes a value as JSON on one line.
///
/// # Errors
/// If writing fails.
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

/// Bytes for JSON: text with invalid UTF-8 replaced, and in that case all bytes in hexadecimal.
#[derive(Debug, Serialize)]
pub struct LossyText {
    text: String,
    hex: Option<String>,
}

impl LossyText {
    fn new(bytes: &[u8]) -> Self {
        let hex = std::str::from_utf8(bytes).is_err();
        let hex = hex.then(|| bytes.iter().map(|byte| format!("{byte:02x}")).collect());
        LossyText { text: String::from_utf8_lossy(bytes).into_owned(), hex }
    }
}

/// An entry of `ls --json`, and the first part of `stat --json`.
#[derive(Debug, Serialize)]
pub struct EntryJson {
    pub name: String,
    pub path: String,
    /// The bytes of the path, if they are not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_hex: Option<String>,
    #[serde(rename = "type")]
    pub kind: &'static str,
    pub mode: String,
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    pub size: u64,
    pub allocated: u64,
    pub atime: String,
    pub mtime: String,
    pub ctime: String,
    pub ino: u64,
    pub version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
}

impl EntryJson {
    pub fn new(path: &[u8], attr: &Attr, target: Option<&[u8]>) -> Self {
        let name = path.rsplit(|&byte| byte == b'/').next().filter(|name| !name.is_empty()).unwrap_or(b"/");
        let LossyText { text, hex } = LossyText::new(path);
        EntryJson {
            name: LossyText::new(name).text,
            path: text,
            path_hex: hex,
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
            target: target.map(|target| LossyText::new(target).text),
        }
    }
}

/// An element of `versions --json`.
#[derive(Debug, Serialize)]
pub struct VersionJson {
    #[serde(flatten)]
    pub entry: EntryJson,
    /// The number in `PATH@VERSION`.
    pub id: u64,
    /// deleted, replaced or overwritten.
    pub end: &'static str,
    pub ended: String,
    pub kept_until: String,
}

impl VersionJson {
    pub fn new(path: &[u8], version: &FileVersion, end: &'static str) -> Self {
        let entry = EntryJson::new(path, &version.attr, None);
        VersionJson {
            entry,
            id: version.id(),
            end,
            ended: time_text(version.ended),
            kept_until: time_text(version.kept_until),
        }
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

/// An element of `stat --json`.
#[derive(Debug, Serialize)]
pub struct StatJson {
    #[serde(flatten)]
    pub entry: EntryJson,
    /// Directories only: the erasure coding of new files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// Files only: where the content is stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extents: Option<Vec<ExtentJson>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stripes: Option<Vec<StripeJson>>,
}

#[derive(Debug, Serialize)]
pub struct ExtentJson {
    pub offset: u64,
    pub len: u32,
    pub stripe: String,
    pub stripe_offset: u32,
}

#[derive(Debug, Serialize)]
pub struct StripeJson {
    pub id: String,
    pub profile: String,
    pub data_bytes: u32,
    pub shard_bytes: u32,
    /// The node of each shard, data shards first; null if the shard does not exist.
    pub nodes: Vec<Option<u32>>,
}

impl From<&Stripe> for StripeJson {
    fn from(stripe: &Stripe) -> Self {
        StripeJson {
            id: stripe.id.to_string(),
            profile: stripe.shape.profile.to_string(),
            data_bytes: stripe.shape.data_bytes,
            shard_bytes: stripe.shape.shard_bytes,
            nodes: stripe.nodes.iter().map(|node| node.map(|node| node.0)).collect(),
        }
    }
}

impl StatJson {
    /// Adds the location of a file's content.
    pub fn set_content(&mut self, content: &Content) {
        let extent = |extent: &torchfs_core::layout::Extent| ExtentJson {
            offset: extent.offset,
            len: extent.len,
            stripe: extent.stripe.to_string(),
            stripe_offset: extent.stripe_offset,
        };
        self.extents = Some(content.extents.iter().map(extent).collect());
        self.stripes = Some(content.stripes.iter().map(StripeJson::from).collect());
    }
}

/// An element of `du --json`.
#[derive(Debug, Serialize)]
pub struct UsageJson {
    pub path: String,
    pub bytes: u64,
    pub allocated: u64,
    pub files: u64,
    pub directories: u64,
    pub others: u64,
}

impl UsageJson {
    pub fn new(path: &[u8], usage: &Usage) -> Self {
        let Usage { files, directories, others, bytes, allocated_bytes: allocated, .. } = *usage;
        UsageJson { path: LossyText::new(path).text, bytes, allocated, files, directories, others }
    }
}

/// An element of `connect --list --json`.
#[derive(Debug, Serialize)]
pub struct ContextJson {
    pub cluster: String,
    pub metadata_nodes: Vec<String>,
    pub is_default: bool,
    /// `answers`, `no answer` or `stopped`.
    pub state: &'static str,
    /// Null for a cluster without TLS.
    pub role: Option<String>,
    /// The data directory, if `torchfs up` runs the cluster.
    pub data_dir: Option<PathBuf>,
}

impl ContextJson {
    pub fn new(context: &ClusterContext, is_default: bool, state: &'static str) -> Self {
        ContextJson {
            cluster: context.cluster.to_string(),
            metadata_nodes: context.metadata_addrs.clone(),
            is_default,
            state,
            role: context.role.map(|role| role.to_string()),
            data_dir: context.data_dir.clone(),
        }
    }
}

/// `df --json`.
#[derive(Debug, Serialize)]
pub struct SpaceJson {
    pub capacity_bytes: u64,
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// Free space divided by the redundancy of the root directory's profile.
    pub content_bytes: u64,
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
            inodes: stat.inodes,
            profile: stat.profile.map(|profile| profile.to_string()),
        }
    }
}

/// A file of `status --files --json`.
#[derive(Debug, Serialize)]
pub struct AffectedFileJson {
    pub path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_hex: Option<String>,
    pub condition: &'static str,
}

impl AffectedFileJson {
    pub fn new(path: &RemotePath, condition: StripeCondition) -> Self {
        let LossyText { text, hex } = LossyText::new(path.bytes());
        AffectedFileJson { path: text, path_hex: hex, condition: condition_word(condition) }
    }
}

/// A file of `fsck --json`.
#[derive(Debug, Serialize)]
pub struct FileFindingJson {
    #[serde(flatten)]
    pub file: AffectedFileJson,
    /// Further storage nodes that may fail with the file still readable.
    pub failures_tolerated: u32,
    pub shards: Vec<ShardFaultJson>,
    /// What repairs the file.
    pub repair: String,
}

impl From<FileFinding> for FileFindingJson {
    fn from(FileFinding { path, condition, failures_tolerated, faults, remedy, .. }: FileFinding) -> Self {
        let faults = faults.into_iter();
        let shards =
            faults.map(|((node, fault), shards)| ShardFaultJson { node: node.0, fault: fault.to_string(), shards });
        let file = AffectedFileJson::new(&path, condition);
        FileFindingJson { file, failures_tolerated, shards: shards.collect(), repair: remedy }
    }
}

/// Faulty shards of a file on one storage node.
#[derive(Debug, Serialize)]
pub struct ShardFaultJson {
    pub node: u32,
    pub fault: String,
    pub shards: u64,
}

/// The last line of `fsck --json`.
#[derive(Debug, Serialize)]
pub struct FsckTotalsJson {
    pub checked_files: u64,
    pub affected_files: u64,
    /// Storage nodes that do not answer.
    pub silent_nodes: Vec<u32>,
    /// Shards that no file needs, by storage node. Null if only some files were checked.
    pub unneeded_shards: Option<Vec<UnneededShardsJson>>,
}

impl From<&FsckReport> for FsckTotalsJson {
    fn from(report: &FsckReport) -> Self {
        FsckTotalsJson {
            checked_files: report.checked_files,
            affected_files: report.affected_files,
            silent_nodes: report.silent_nodes.iter().map(|node| node.0).collect(),
            unneeded_shards: report.unneeded_shards.as_ref().map(|nodes| {
                let nodes = nodes.iter();
                nodes
                    .map(|(node, found)| UnneededShardsJson { node: node.0, shards: found.shards, bytes: found.bytes })
                    .collect()
            }),
        }
    }
}

/// Shards on a storage node that no file needs.
#[derive(Debug, Serialize)]
pub struct UnneededShardsJson {
    pub node: u32,
    pub shards: u64,
    pub bytes: u64,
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

/// `trace summary --json`.
#[derive(Debug, Serialize)]
pub struct TraceSummaryJson {
    pub began: String,
    pub seconds: f64,
    pub operations: u64,
    /// Operations that were dropped because the recorder was too slow.
    pub lost: u64,
    /// Whether the end of the file is missing.
    pub is_torn: bool,
    pub ops: Vec<OpSummary>,
    pub reads: ReadPattern,
    pub epochs: Vec<EpochSummary>,
    /// Number of different files opened for reading.
    pub files_opened: u64,
    /// The most frequently opened files.
    pub files: Vec<TracedFileJson>,
}

/// A file of `trace summary --json`.
#[derive(Debug, Serialize)]
pub struct TracedFileJson {
    /// Null if its name was never looked up.
    pub path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path_hex: Option<String>,
    pub ino: u64,
    pub size: u64,
    pub opens: u64,
    pub read_bytes: u64,
}

impl From<&OpenedFile> for TracedFileJson {
    fn from(file: &OpenedFile) -> Self {
        let path = file.path.as_deref().map(LossyText::new);
        let (path, path_hex) = path.map_or((None, None), |path| (Some(path.text), path.hex));
        let OpenedFile { ino, bytes, opens, read_bytes, .. } = *file;
        TracedFileJson { path, path_hex, ino: ino.0, size: bytes, opens, read_bytes }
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

/// The output of `token ls --json`.
#[derive(Debug, Serialize)]
pub struct TokensJson {
    tokens: Vec<TokenJson>,
    revoked: Vec<String>,
}

#[derive(Debug, Serialize)]
struct TokenJson {
    id: String,
    /// The arguments of `token create`.
    grant: String,
    /// The storage node that joined without a token and has this one instead.
    node: Option<u32>,
    created: String,
    expires: String,
    uses: u32,
    last_used: Option<String>,
}

impl TokensJson {
    pub fn new(list: &TokenList) -> Self {
        let token = |token: &Token| TokenJson {
            id: token.id.to_string(),
            grant: token.grant.to_string(),
            node: list.node_of(token.id).map(|node| node.0),
            created: time_text(token.created),
            expires: time_text(token.expires),
            uses: token.uses,
            last_used: token.last_used.map(time_text),
        };
        TokensJson {
            tokens: list.tokens.iter().map(token).collect(),
            revoked: list.revoked.iter().map(ToString::to_string).collect(),
        }
    }
}
