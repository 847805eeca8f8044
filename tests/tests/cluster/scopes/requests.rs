//! Every request of metadata from a client with a scope, against a directory that it may write, one that it may read, an
//! ancestor directory, and a foreign one. A new request does not compile without its row.

use super::{
    CLIENT, DELEGATION, LIFETIME, SECRET, TokenHolder, create_file, delegate, exclusive_lock, ino, name, new_inode,
    snapshot, start,
};
use async_trait::async_trait;
use serde::Serialize;
use std::sync::Arc;
use torchfs_core::admin::{self, TokenOptions};
use torchfs_core::layout::{Profile, Stripe};
use torchfs_core::namespace::as_publication;
use torchfs_core::{Client, ClientId, Error, ErrorKind, InodeId, MetaId, NodeId, Result};
use torchfs_protocol::group::{CacheNodeId, CacheNodeService, GroupAnswer, GroupRequest};
use torchfs_protocol::meta::maintenance::{MaintenanceAnswer, MaintenanceOp, MaintenanceQuery};
use torchfs_protocol::meta::publish::{ExpectedDirectory, FailedSave, PublishOp};
use torchfs_protocol::meta::{
    Allocate, AllocationOp, Attr, AttrChange, BuildStep, ContentChange, ContentHash, DeferredOp, FeatureAnswer,
    FeatureOp, FeatureQuery, Heartbeat, IfExists, InternalOp, LeaseRequest, LockAction, MembersRequest, MetaOp,
    MetaQuery, MetaStore, NewInode, NewKind, NodeLoad, NodeRecord, OpenFilesReport, OriginId, OriginObject,
    OriginObjectId, OriginRecord, QueryReply, Quota, RenameMode, SnapshotAnswer, SnapshotOp, SnapshotQuery, Watch,
    XattrMode, XattrName,
};
use torchfs_protocol::rpc::{
    Introduction, MetaClient, MetaRpcRequest, PeerInfo, PeerKind, cache_groups, connect_group, peer_report_of, renew,
    suspect_stripes,
};
use torchfs_protocol::security::{
    AuthorityPem, JoinRequest, NewToken, PendingKey, Role, SecurityOp, TokenDescription, TokenGrant, TokenId,
};
use torchfs_tests::wait_until_ok;

/// What a request can end with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Answered,
    /// The answer is empty, or says that there is no such thing.
    Nothing,
    Failed(ErrorKind),
}

const DENIED: Outcome = Outcome::Failed(ErrorKind::PermissionDenied);

const YES: &[Outcome] = &[Outcome::Answered];
const NO: &[Outcome] = &[DENIED];
const EMPTY: &[Outcome] = &[Outcome::Nothing];
const HIDDEN: &[Outcome] = &[Outcome::Nothing, DENIED];
const STALE: &[Outcome] = &[Outcome::Failed(ErrorKind::Stale)];
/// The request is harmless, as long as it tells no secret and changes nothing.
const EITHER: &[Outcome] = &[Outcome::Answered, Outcome::Nothing, DENIED];
const INVALID: &[Outcome] = &[Outcome::Failed(ErrorKind::InvalidInput), Outcome::Nothing, DENIED];

/// The outcomes that are right in each of [`PATHS`].
type Rule = [&'static [Outcome]; 4];

const PATHS: [&str; 4] = ["/writable", "/readable", "/passage", "/foreign"];

const ANYWHERE: Rule = [YES; 4];
const NOWHERE: Rule = [NO; 4];
const WRITE: Rule = [YES, NO, NO, NO];
const READ: Rule = [YES, YES, NO, NO];
const STAT: Rule = [YES, YES, YES, NO];
/// An ancestor directory seems not to have it.
const CONTAINED: Rule = [YES, YES, EMPTY, NO];
const MISSING: Rule = [EMPTY, EMPTY, EMPTY, NO];
const SETTING: Rule = [YES, YES, EITHER, NO];
const FILTERED: Rule = [YES, YES, HIDDEN, HIDDEN];
/// The client gets a delegation only where it may write.
const DELEGATED: Rule = [YES, STALE, STALE, STALE];

const HASH: ContentHash = [7; 32];

#[derive(Debug)]
enum Request {
    Op(MetaOp),
    Query(MetaQuery),
    Feature(FeatureQuery),
    Members(MembersRequest),
    Rpc(MetaRpcRequest),
}

/// The rows for one enum. The patterns must cover it, and each has at least one request, which must match it.
macro_rules! rows {
    ($kind:ident($type:ty) { $($pattern:pat => [$(($rule:expr, $request:expr)),+ $(,)?]),+ $(,)? } $(except $unused:pat)?) => {{
        let row_of = |request: &$type| match request {
            $($pattern => stringify!($pattern),)+
            $($unused => "unused",)?
        };
        vec![$($({
            let request: $type = $request;
            assert_eq!(row_of(&request), stringify!($pattern), "the request is in the wrong row");
            ($rule, Request::$kind(request.into()))
        }),+),+]
    }};
}

/// A directory with something for each request. All four have the same, so a request that is refused in one of them is
/// known to be valid.
struct Target {
    path: &'static str,
    directory: InodeId,
    /// The name of a subdirectory with a quota and a snapshot. It is [`SECRET`] where the client may not read.
    marker: &'static str,
    file: Attr,
    stripe: Stripe,
    locked: InodeId,
    empty_directory: InodeId,
    link: InodeId,
    /// Deleted files.
    versions: [InodeId; 3],
    origin: OriginId,
    object: OriginObjectId,
    snapshot: u64,
    snapshot_root: InodeId,
    frozen: Attr,
}

impl Target {
    async fn create(admin: &Client, path: &'static str, marker: &'static str, origin: OriginId) -> Result<Self> {
        let (meta, below) = (admin.meta(), |name: &str| format!("{path}/{name}"));
        for directory in [marker, "empty", "expected", "inner"] {
            admin.mkdir_all(below(directory)).await?;
        }
        let directory = ino(admin, path).await;
        let write = async |name: &str| Box::pin(admin.write_file(below(name), below(name))).await;
        for name in ["file", "unlinked", "renamed", "moved in", "moved out"] {
            write(name).await?;
        }
        // The file gets earlier content.
        let (file, locked) = (write("file").await?, write("locked").await?.ino);
        let mut versions = [InodeId(0); 3];
        for (number, version) in versions.iter_mut().enumerate() {
            *version = write(&format!("{marker} {number}")).await?.ino;
            admin.unlink(below(&format!("{marker} {number}"))).await?;
        }
        let link = admin.symlink(marker, below("link")).await?.ino;
        meta.set_xattr(file.ino, label(), marker.into(), XattrMode::Either).await?;
        meta.set_xattr(directory, label(), b"directory".to_vec(), XattrMode::Either).await?;
        let lazy = meta.apply_for_attr(create_lazy(directory, "lazy", OriginObject::new(origin, marker, 5)).into());
        let lazy = lazy.await?.ino;
        let object = OriginObjectId::of(meta.open(lazy).await?.1.extents[0].stripe).expect("is at the origin");
        admin.set_write_back(path, Some(true)).await?;
        admin.set_quota(below(marker), Quota::new(Some(1 << 40), None)).await?;

        write(&format!("{marker}/frozen")).await?;
        let snapshot = Box::pin(snapshot(admin, path, marker)).await?;
        let snapshot_root = ino(admin, &below(&format!("{marker}@v1"))).await;
        let frozen = meta.lookup(snapshot_root, name("frozen")).await?;
        meta.apply_for_done(FeatureOp::Snapshot(SnapshotOp::SetHashes(vec![(frozen.ino, HASH)])).into()).await?;
        let stripe = meta.open(file.ino).await?.1.stripes.remove(0);
        Ok(Target {
            path,
            directory,
            marker,
            file,
            stripe,
            locked,
            empty_directory: ino(admin, &below("expected")).await,
            link,
            versions,
            origin,
            object,
            snapshot,
            snapshot_root,
            frozen,
        })
    }

    /// What an administrator sees of it.
    async fn state(&self, admin: &Client) -> Vec<Result<QueryReply>> {
        let (directory, file, mut state) = (self.directory, self.file.ino, Vec::new());
        for query in [
            MetaQuery::Attr(directory),
            MetaQuery::List { ino: directory, after: None, limit: 100, extents: true },
            MetaQuery::Profile(directory),
            MetaQuery::Retention(directory),
            MetaQuery::Versions { ino: directory, name: None, after: None },
            MetaQuery::Versions { ino: file, name: None, after: None },
            MetaQuery::Xattr { ino: directory, name: label() },
            MetaQuery::Xattr { ino: file, name: label() },
            MetaQuery::Open(self.frozen.ino),
        ] {
            state.push(admin.meta().store().query(query).await);
        }
        state
    }
}

fn label() -> XattrName {
    XattrName::new("user.label").expect("a name")
}

fn create_lazy(parent: InodeId, text: &str, object: OriginObject) -> DeferredOp {
    let (inode, if_exists) = (new_inode(NewKind::File), IfExists::Fail);
    DeferredOp::CreateLazy { parent, name: name(text), inode, if_exists, object, xattr: None }
}

/// What the rows need besides their target.
struct RowContext<'a> {
    /// The target that the client may write.
    own: &'a Target,
    sender: ClientId,
    other_token: TokenId,
    /// A storage node. Requests with an address name this one.
    node: &'a NodeRecord,
}

fn queries(at: &Target, context: &RowContext<'_>) -> Vec<(Rule, Request)> {
    let (directory, file, stripes) = (at.directory, at.file.ino, || vec![at.stripe.id]);
    let (node, unknown_node) = (context.node.id, NodeId(99));
    let list = |ino, extents| MetaQuery::List { ino, after: None, limit: 100, extents };
    let resolve = |from, path: &str| MetaQuery::Resolve { from, path: path.into(), follow: true };
    rows!(Query(MetaQuery) {
        MetaQuery::Lookup { .. } => [
            (CONTAINED, MetaQuery::Lookup { parent: directory, name: name("file") }),
            (STAT, MetaQuery::Lookup { parent: directory, name: name("inner") }),
            ([YES, YES, YES, EMPTY], MetaQuery::Lookup { parent: InodeId::ROOT, name: name(&at.path[1..]) }),
            (MISSING, MetaQuery::Lookup { parent: directory, name: name("missing") }),
        ],
        MetaQuery::Attr(_) => [
            (STAT, MetaQuery::Attr(directory)),
            (READ, MetaQuery::Attr(file)),
            (READ, MetaQuery::Attr(at.link)),
            (READ, MetaQuery::Attr(at.versions[0])),
            (READ, MetaQuery::Attr(at.frozen.ino)),
        ],
        MetaQuery::Open(_) => [
            (READ, MetaQuery::Open(file)),
            (READ, MetaQuery::Open(at.versions[0])),
            (READ, MetaQuery::Open(at.frozen.ino)),
        ],
        MetaQuery::List { .. } => [
            (STAT, list(directory, false)),
            (STAT, list(directory, true)),
            (READ, list(at.snapshot_root, true)),
        ],
        MetaQuery::Resolve { .. } => [
            ([YES, YES, YES, EMPTY], resolve(InodeId::ROOT, at.path)),
            ([YES, YES, EMPTY, EMPTY], resolve(InodeId::ROOT, &format!("{}/file", at.path))),
            ([YES, YES, EMPTY, EMPTY], resolve(context.own.directory, &format!("..{}/file", at.path))),
            (STAT, resolve(directory, "..")),
            (CONTAINED, resolve(directory, "link")),
            (MISSING, resolve(directory, "missing")),
            (CONTAINED, resolve(directory, "empty/../inner")),
        ],
        MetaQuery::Parent(_) => [(STAT, MetaQuery::Parent(directory)), (READ, MetaQuery::Parent(at.snapshot_root))],
        MetaQuery::ReadLink(_) => [(READ, MetaQuery::ReadLink(at.link))],
        MetaQuery::Xattr { .. } => [
            (READ, MetaQuery::Xattr { ino: file, name: label() }),
            (CONTAINED, MetaQuery::Xattr { ino: directory, name: label() }),
        ],
        MetaQuery::Xattrs(_) => [(READ, MetaQuery::Xattrs(file)), (CONTAINED, MetaQuery::Xattrs(directory))],
        MetaQuery::Profile(_) => [(READ, MetaQuery::Profile(file)), (SETTING, MetaQuery::Profile(directory))],
        MetaQuery::Retention(_) => [(SETTING, MetaQuery::Retention(directory))],
        MetaQuery::Lock { .. } => [(READ, MetaQuery::Lock { ino: file, lock: exclusive_lock(context.sender) })],
        MetaQuery::Versions { .. } => [
            (READ, MetaQuery::Versions { ino: file, name: None, after: None }),
            // `undelete` asks this for each directory of its path.
            (MISSING, MetaQuery::Versions { ino: directory, name: Some(name("inner")), after: None }),
            (CONTAINED, MetaQuery::Versions { ino: directory, name: None, after: None }),
            (
                CONTAINED,
                MetaQuery::Versions { ino: directory, name: Some(name(&format!("{} 0", at.marker))), after: None }
            ),
        ],
        MetaQuery::StripeRecords(_) => [([EMPTY; 4], MetaQuery::StripeRecords(stripes()))],
        MetaQuery::ShardHashes(_) => [(NOWHERE, MetaQuery::ShardHashes(vec![at.stripe.shard(0)]))],
        MetaQuery::NodeShards { .. } => [
            (NOWHERE, MetaQuery::NodeShards { node, after: None }),
            (NOWHERE, MetaQuery::NodeShards { node: unknown_node, after: None }),
        ],
        MetaQuery::ShardMoves(_) => [
            (NOWHERE, MetaQuery::ShardMoves(node)),
            (NOWHERE, MetaQuery::ShardMoves(unknown_node)),
        ],
        MetaQuery::Abandoned(_) => [(ANYWHERE, MetaQuery::Abandoned(stripes()))],
        MetaQuery::StripeConditions(_) => [(ANYWHERE, MetaQuery::StripeConditions(stripes()))],
        MetaQuery::StripeUsage(_) => [(ANYWHERE, MetaQuery::StripeUsage(stripes()))],
        MetaQuery::FsStat => [(ANYWHERE, MetaQuery::FsStat)],
        MetaQuery::Map => [(ANYWHERE, MetaQuery::Map)],
        MetaQuery::Status => [(ANYWHERE, MetaQuery::Status)],
        MetaQuery::Health => [(ANYWHERE, MetaQuery::Health)],
        MetaQuery::Security => [(ANYWHERE, MetaQuery::Security)],
        MetaQuery::BadShards => [(ANYWHERE, MetaQuery::BadShards)],
        MetaQuery::Repair => [(ANYWHERE, MetaQuery::Repair)],
        MetaQuery::RetainedTotals => [(ANYWHERE, MetaQuery::RetainedTotals)],
    } except MetaQuery::Feature(_))
}

fn feature_queries(at: &Target, context: &RowContext<'_>) -> Vec<(Rule, Request)> {
    use FeatureQuery::Snapshots;
    let (directory, file) = (at.directory, at.file.ino);
    let names = |query| FeatureQuery::Names { holder: context.sender, query };
    rows!(Feature(FeatureQuery) {
        FeatureQuery::Origin(_) => [(ANYWHERE, FeatureQuery::Origin(at.origin))],
        FeatureQuery::OriginObjects(_) => [(FILTERED, FeatureQuery::OriginObjects(vec![at.object]))],
        FeatureQuery::OriginTotals => [(ANYWHERE, FeatureQuery::OriginTotals)],
        FeatureQuery::WriteBack(_) => [
            ([YES, EMPTY, EMPTY, EMPTY], FeatureQuery::WriteBack(directory)),
            ([YES, EMPTY, EMPTY, EMPTY], FeatureQuery::WriteBack(file)),
        ],
        FeatureQuery::Holders => [([EMPTY; 4], FeatureQuery::Holders)],
        FeatureQuery::UnhashedStripes => [(ANYWHERE, FeatureQuery::UnhashedStripes)],
        FeatureQuery::Changes { .. } => [(ANYWHERE, FeatureQuery::Changes { client: context.sender, seen: None })],
        FeatureQuery::Machines => [(ANYWHERE, FeatureQuery::Machines)],
        FeatureQuery::IsDelegated(_) => [(ANYWHERE, FeatureQuery::IsDelegated(DELEGATION))],
        FeatureQuery::Names { .. } => [
            (CONTAINED, names(MetaQuery::Lookup { parent: directory, name: name("file") })),
            (STAT, names(MetaQuery::List { ino: directory, after: None, limit: 100, extents: true })),
            (CONTAINED, names(MetaQuery::Resolve { from: directory, path: b"file".to_vec(), follow: true })),
            ([INVALID; 4], names(MetaQuery::Open(file))),
        ],
        FeatureQuery::TreeTotals(_) => [([YES, YES, EMPTY, EMPTY], FeatureQuery::TreeTotals(vec![directory]))],
        // `df` asks for the root, which is an ancestor directory.
        FeatureQuery::QuotaRoom(_) => [
            (STAT, FeatureQuery::QuotaRoom(directory)),
            (READ, FeatureQuery::QuotaRoom(file)),
        ],
        FeatureQuery::WriteRoom { .. } => [
            (WRITE, FeatureQuery::WriteRoom { ino: file, profile: Profile::DEFAULT, bytes: 1 }),
        ],
        FeatureQuery::SnapshotSource(_) => [(READ, FeatureQuery::SnapshotSource(at.snapshot_root))],
        FeatureQuery::FileDirectory(_) => [(READ, FeatureQuery::FileDirectory(file))],
        FeatureQuery::FailedSave(_) => [(READ, FeatureQuery::FailedSave(file))],
        FeatureQuery::Successor(_) => [(READ, FeatureQuery::Successor(file))],
        FeatureQuery::Maintenance(_) => [
            (STAT, FeatureQuery::Maintenance(MaintenanceQuery::ContentProfile(directory))),
            (READ, FeatureQuery::Maintenance(MaintenanceQuery::ContentProfile(file))),
            (READ, FeatureQuery::Maintenance(MaintenanceQuery::LostEntries(file))),
            (READ, FeatureQuery::Maintenance(MaintenanceQuery::StagedBelow(directory))),
            (NOWHERE, FeatureQuery::Maintenance(MaintenanceQuery::StripeCopies(Vec::new()))),
            (NOWHERE, FeatureQuery::Maintenance(MaintenanceQuery::NodeOrders(torchfs_core::NodeUuid(1)))),
            (NOWHERE, FeatureQuery::Maintenance(MaintenanceQuery::BackupBoundary)),
            (NOWHERE, FeatureQuery::Maintenance(MaintenanceQuery::Revocations {
                node: torchfs_core::NodeUuid(1), stored: Vec::new(),
            })),
            (ANYWHERE, FeatureQuery::Maintenance(MaintenanceQuery::ScopeBorders(Vec::new()))),
            (ANYWHERE, FeatureQuery::Maintenance(MaintenanceQuery::WidensAccess(vec![(file, directory)]))),
            (ANYWHERE, FeatureQuery::Maintenance(MaintenanceQuery::LazyFiles(Vec::new()))),
            (ANYWHERE, FeatureQuery::Maintenance(MaintenanceQuery::MayBeAtOrigin("bucket".to_owned()))),
            (ANYWHERE, FeatureQuery::Maintenance(MaintenanceQuery::StripeFates(Vec::new()))),
            (ANYWHERE, FeatureQuery::Maintenance(MaintenanceQuery::Overview)),
            (ANYWHERE, FeatureQuery::Maintenance(MaintenanceQuery::Tolerance)),
            (ANYWHERE, FeatureQuery::Maintenance(MaintenanceQuery::EarlyExpiry)),
            (FILTERED, FeatureQuery::Maintenance(MaintenanceQuery::FileProfiles(vec![file]))),
        ],
        FeatureQuery::Xattrs { .. } => [
            (FILTERED, FeatureQuery::Xattrs { inodes: vec![file], prefix: "user.".to_owned() }),
        ],
        FeatureQuery::FileHashes(_) => [(ANYWHERE, FeatureQuery::FileHashes(Vec::new()))],
        FeatureQuery::FormatLevel => [(ANYWHERE, FeatureQuery::FormatLevel)],
        FeatureQuery::SnapshotUsage(_) => [(FILTERED, FeatureQuery::SnapshotUsage(vec![directory]))],
        FeatureQuery::ScopeDirectories => [(ANYWHERE, FeatureQuery::ScopeDirectories)],
        FeatureQuery::Quotas { .. } => [(ANYWHERE, FeatureQuery::Quotas { after: None })],
        FeatureQuery::TokenDescriptions => [(ANYWHERE, FeatureQuery::TokenDescriptions)],
        Snapshots(SnapshotQuery::List { .. }) => [(ANYWHERE, Snapshots(SnapshotQuery::List { after: None }))],
        Snapshots(SnapshotQuery::Progress(_)) => [(FILTERED, Snapshots(SnapshotQuery::Progress(at.snapshot)))],
        Snapshots(SnapshotQuery::OfRoot(_)) => [(FILTERED, Snapshots(SnapshotQuery::OfRoot(at.snapshot_root)))],
        Snapshots(SnapshotQuery::OfDirectory(_)) => [
            (FILTERED, Snapshots(SnapshotQuery::OfDirectory(at.snapshot_root))),
        ],
        Snapshots(SnapshotQuery::Details(_)) => [(FILTERED, Snapshots(SnapshotQuery::Details(vec![at.snapshot])))],
        Snapshots(SnapshotQuery::Index(_)) => [(READ, Snapshots(SnapshotQuery::Index(at.snapshot_root)))],
        Snapshots(SnapshotQuery::Totals) => [(ANYWHERE, Snapshots(SnapshotQuery::Totals))],
        Snapshots(SnapshotQuery::Hashes(_)) => [(FILTERED, Snapshots(SnapshotQuery::Hashes(vec![at.frozen.ino])))],
    })
}

/// The rows run in their order, so those that need the first version of the file precede those that change it.
fn operations(at: &Target, context: &RowContext<'_>) -> Vec<(Rule, Request)> {
    use MetaOp::Security;
    let (parent, file, version, own) = (at.directory, at.file.ino, at.file.version, context.own);
    let (node, shard, nothing) = (context.node, at.stripe.shard(0), ContentChange::nothing);
    let create = |text: &str, kind, if_exists| MetaOp::Create {
        parent,
        name: name(text),
        inode: new_inode(kind),
        if_exists,
        content: None,
    };
    let rename = |parent, from: &str, new_parent, to: &str, mode| MetaOp::Rename {
        parent,
        name: name(from),
        new_parent,
        new_name: name(to),
        mode,
    };
    let restore =
        |version, parent, text: &str| MetaOp::RestoreVersion { version, parent, name: name(text), may_replace: true };
    let chmod = |ino| MetaOp::SetAttr { ino, change: AttrChange { mode: Some(0o700), ..AttrChange::default() } };
    let set_xattr = |ino| MetaOp::SetXattr { ino, name: label(), value: b"changed".to_vec(), mode: XattrMode::Either };
    let lock = |action| MetaOp::SetLock { ino: at.locked, action, lock: exclusive_lock(context.sender) };
    let (addr, domain) = (node.addr.clone(), node.domain.clone());
    rows!(Op(MetaOp) {
        MetaOp::MoveExtents { .. } => [
            (WRITE, MetaOp::MoveExtents { ino: file, version, change: nothing() }),
            (NOWHERE, MetaOp::MoveExtents { ino: at.frozen.ino, version: at.frozen.version, change: nothing() }),
        ],
        MetaOp::CommitIfVersion { .. } => [(WRITE, MetaOp::CommitIfVersion { ino: file, version, change: nothing() })],
        MetaOp::Commit { .. } => [
            (WRITE, MetaOp::Commit { ino: file, change: ContentChange { keep_bytes: Some(1), ..nothing() } }),
            (WRITE, MetaOp::Commit { ino: at.versions[2], change: ContentChange { keep_bytes: Some(1), ..nothing() } }),
        ],
        MetaOp::Create { .. } => [
            (WRITE, create_file(parent, "new", None)),
            (WRITE, create("unlinked", NewKind::File, IfExists::Replace)),
            ([YES, EITHER, NO, NO], create("empty", NewKind::Directory, IfExists::Keep)),
            ([YES, EITHER, YES, NO], create("inner", NewKind::Directory, IfExists::Keep)),
        ],
        MetaOp::Link { .. } => [
            (WRITE, MetaOp::Link { ino: file, parent: own.directory, name: name("linked out") }),
            (WRITE, MetaOp::Link { ino: own.file.ino, parent, name: name("linked in") }),
        ],
        MetaOp::Unlink { .. } => [(WRITE, MetaOp::Unlink { parent, name: name("unlinked") })],
        MetaOp::Rmdir { .. } => [
            (WRITE, MetaOp::Rmdir { parent, name: name("empty") }),
            (WRITE, MetaOp::Rmdir { parent, name: name("inner") }),
            (NOWHERE, MetaOp::Rmdir { parent: InodeId::ROOT, name: name(&at.path[1..]) }),
        ],
        MetaOp::Rename { .. } => [
            (WRITE, rename(own.directory, "moved in", parent, "renamed", RenameMode::Exchange)),
            (WRITE, rename(parent, "renamed", parent, "renamed 2", RenameMode::NoReplace)),
            (WRITE, rename(parent, "moved out", own.directory, "moved out 2", RenameMode::Replace)),
            (WRITE, rename(own.directory, "moved in", parent, "moved in 2", RenameMode::Replace)),
            (NOWHERE, rename(InodeId::ROOT, &at.path[1..], own.directory, "taken", RenameMode::Replace)),
        ],
        MetaOp::SetAttr { .. } => [(WRITE, chmod(file)), (WRITE, chmod(parent)), (WRITE, chmod(at.link))],
        MetaOp::SetXattr { .. } => [(WRITE, set_xattr(file)), (WRITE, set_xattr(parent))],
        MetaOp::RemoveXattr { .. } => [
            (WRITE, MetaOp::RemoveXattr { ino: file, name: label() }),
            (WRITE, MetaOp::RemoveXattr { ino: parent, name: label() }),
        ],
        MetaOp::SetProfile { .. } => [(WRITE, MetaOp::SetProfile { ino: parent, profile: Profile::new(1, 1).ok() })],
        MetaOp::SetLock { .. } => [(READ, lock(LockAction::Try)), (READ, lock(LockAction::Queue))],
        MetaOp::RestoreVersion { .. } => [
            (WRITE, restore(at.versions[0], own.directory, "restored out")),
            (WRITE, restore(own.versions[1], parent, "restored in")),
        ],
        MetaOp::DropVersions(_) => [(WRITE, MetaOp::DropVersions(vec![at.versions[2]]))],
        MetaOp::SetRetention { .. } => [(WRITE, MetaOp::SetRetention { ino: parent, retention: Some(2 * LIFETIME) })],
        // `feature_operations` has the rows for its content.
        MetaOp::Feature(_) => [(WRITE, DeferredOp::SetWriteBack { ino: parent, write_back: Some(true) }.into())],
        MetaOp::ReportShards(_) => [(NOWHERE, MetaOp::ReportShards(vec![shard]))],
        MetaOp::ReportGoodShards(_) => [(NOWHERE, MetaOp::ReportGoodShards(vec![shard]))],
        MetaOp::ReportHashes { .. } => [(NOWHERE, MetaOp::ReportHashes { node: node.id, hashes: Vec::new() })],
        MetaOp::MoveShard { .. } => [(NOWHERE, MetaOp::MoveShard { shard, from: at.stripe.nodes[0], to: node.id })],
        MetaOp::Register { .. } => [(NOWHERE, MetaOp::Register { uuid: node.uuid, addr, domain, capacity_bytes: 1 })],
        MetaOp::RemoveNode(_) => [(NOWHERE, MetaOp::RemoveNode(node.id))],
        MetaOp::SetDraining { .. } => [(NOWHERE, MetaOp::SetDraining { node: node.id, is_draining: true })],
        MetaOp::SetRebalancing(_) => [(NOWHERE, MetaOp::SetRebalancing(true))],
        MetaOp::Internal(_) => [(NOWHERE, MetaOp::Internal(InternalOp::CollectInodes(at.versions.to_vec())))],
        Security(SecurityOp::CreateToken(_)) => [(NOWHERE, Security(SecurityOp::CreateToken(new_token())))],
        Security(SecurityOp::RevokeToken(_)) => [(NOWHERE, Security(SecurityOp::RevokeToken(context.other_token)))],
        Security(SecurityOp::SetPlainAccess(_)) => [(NOWHERE, Security(SecurityOp::SetPlainAccess(true)))],
        Security(SecurityOp::ReplaceAuthority(_)) => [
            (NOWHERE, Security(SecurityOp::ReplaceAuthority(AuthorityPem(String::new())))),
        ],
    } except MetaOp::NestedBatch)
}

fn new_token() -> NewToken {
    NewToken::generate(TokenGrant::Admin, LIFETIME).0
}

fn feature_operations(at: &Target, context: &RowContext<'_>) -> Vec<(Rule, Request)> {
    use FeatureOp::{Deferred, Publish, Snapshot};
    let (parent, root, delegation) = (at.directory, at.snapshot_root, DELEGATION);
    let origin = OriginRecord::new(format!("http://{}/other/", context.node.addr), "");
    let (source, label, parent_path) = (Some(name(at.marker)), "v2".to_owned(), at.path.to_owned());
    let publication = |op: MetaOp| Publish(PublishOp::File(as_publication(&op).expect("it makes a file")));
    let inode = NewInode { kind: NewKind::File, mode: 0o644, uid: 0, gid: 0, mtime: None };
    let create = MetaOp::Create { parent, name: name("published"), inode, if_exists: IfExists::Replace, content: None };
    let save = FailedSave::new(&Error::new(ErrorKind::Io, "lost"), Some(Default::default()));
    let expected = vec![ExpectedDirectory { parent, name: name("expected"), ino: at.empty_directory, entries: 0 }];
    let separate =
        |ino| FeatureOp::SeparateExtents { ino, version: torchfs_core::Version(0), change: ContentChange::nothing() };
    rows!(Op(FeatureOp) {
        Publish(PublishOp::File(_)) => [
            (WRITE, publication(create)),
            (NOWHERE, publication(create_lazy(parent, "imported", OriginObject::new(at.origin, "key", 5)).into())),
        ],
        Publish(PublishOp::MarkFailedSave { .. }) => [
            (WRITE, Publish(PublishOp::MarkFailedSave { ino: at.file.ino, version: None, save })),
        ],
        Publish(PublishOp::Transaction { .. }) => [
            (WRITE, Publish(PublishOp::Transaction { without_settings: Some(at.empty_directory), expected: Vec::new() })),
            (WRITE, Publish(PublishOp::Transaction { without_settings: None, expected })),
        ],
        Deferred(DeferredOp::CreateOrigin(_)) => [(NOWHERE, Deferred(DeferredOp::CreateOrigin(origin)))],
        Deferred(DeferredOp::CreateLazy { .. }) => [
            (NOWHERE, Deferred(create_lazy(parent, "imported", OriginObject::new(at.origin, "key", 5)))),
        ],
        Deferred(DeferredOp::SetWriteBack { .. }) => [
            (WRITE, Deferred(DeferredOp::SetWriteBack { ino: parent, write_back: Some(true) })),
        ],
        Deferred(DeferredOp::Delegate { .. }) => [(WRITE, Deferred(delegate(parent)))],
        Deferred(DeferredOp::ReserveInodes(_)) => [(DELEGATED, Deferred(DeferredOp::ReserveInodes(delegation)))],
        Deferred(DeferredOp::Sequence { .. }) => [
            (DELEGATED, Deferred(DeferredOp::Sequence { delegation, steps: Vec::new(), is_last: false })),
        ],
        Deferred(DeferredOp::RecallDelegation { .. }) => [
            (NOWHERE, Deferred(DeferredOp::RecallDelegation { delegation, revokes: true })),
        ],
        Deferred(DeferredOp::ReturnDelegation(_)) => [(ANYWHERE, Deferred(DeferredOp::ReturnDelegation(delegation)))],
        FeatureOp::HoldAppends { .. } => [(WRITE, FeatureOp::HoldAppends { delegation, directory: parent })],
        FeatureOp::AbandonDelegation(_) => [(ANYWHERE, FeatureOp::AbandonDelegation(delegation))],
        FeatureOp::SetQuota { .. } => [
            (NOWHERE, FeatureOp::SetQuota { ino: parent, quota: Quota::default(), path: at.path.to_owned() }),
        ],
        FeatureOp::SetSnapshotQuota { .. } => [
            (NOWHERE, FeatureOp::SetSnapshotQuota { ino: parent, bytes: Some(0), path: at.path.to_owned() }),
        ],
        FeatureOp::RevertToOrigin { .. } => [
            ([STALE, NO, NO, NO], FeatureOp::RevertToOrigin { ino: at.file.ino, version: torchfs_core::Version(0) }),
        ],
        FeatureOp::SeparateExtents { .. } => [
            ([STALE, NO, NO, NO], separate(at.file.ino)),
            (NOWHERE, separate(at.frozen.ino)),
        ],
        FeatureOp::RecordFileHashes(..) => [
            (ANYWHERE, FeatureOp::RecordFileHashes(torchfs_core::StripeId(1), Default::default())),
        ],
        FeatureOp::Allocation(_) => [
            (ANYWHERE, FeatureOp::Allocation(AllocationOp::Release(Vec::new()))),
            (NOWHERE, FeatureOp::Allocation(AllocationOp::Expire(Vec::new()))),
        ],
        FeatureOp::Maintenance(_) => [
            (NOWHERE, FeatureOp::Maintenance(MaintenanceOp::SetRepairRate(None))),
            (NOWHERE, FeatureOp::Maintenance(MaintenanceOp::SetTolerance(Default::default()))),
            (NOWHERE, FeatureOp::Maintenance(MaintenanceOp::NoteCopy {
                of: torchfs_core::StripeId(1), offset: 0, profile: Profile::DEFAULT, copy: torchfs_core::StripeId(2),
            })),
        ],
        FeatureOp::RecoverScope(..) => [(NOWHERE, FeatureOp::RecoverScope(new_token().id, Vec::new()))],
        FeatureOp::CountEntries(_) => [(NOWHERE, FeatureOp::CountEntries(1))],
        FeatureOp::CreateToken(..) => [(NOWHERE, FeatureOp::CreateToken(new_token(), TokenDescription::default()))],
        // Hashes and digests are written once, so a reader could spoil them for everybody.
        Snapshot(SnapshotOp::SetHashes(_)) => [(WRITE, Snapshot(SnapshotOp::SetHashes(vec![(at.frozen.ino, HASH)])))],
        Snapshot(SnapshotOp::SetDigest { .. }) => [(WRITE, Snapshot(SnapshotOp::SetDigest { root, digest: HASH }))],
        Snapshot(SnapshotOp::AddIndex { .. }) => [
            ([INVALID, NO, NO, NO], Snapshot(SnapshotOp::AddIndex { root, content: ContentChange::nothing() })),
        ],
        Snapshot(SnapshotOp::RenewIndex { .. }) => [
            (NOWHERE, Snapshot(SnapshotOp::RenewIndex { root, outdated: root, content: ContentChange::nothing() })),
        ],
        Snapshot(SnapshotOp::RemoveIndex { .. }) => [(WRITE, Snapshot(SnapshotOp::RemoveIndex { root }))],
        Snapshot(SnapshotOp::Cancel(_)) => [([INVALID, NO, NO, NO], Snapshot(SnapshotOp::Cancel(at.snapshot)))],
        // The directory is no snapshot. A protected one could not be removed by the next row.
        Snapshot(SnapshotOp::SetProtection { .. }) => [
            ([INVALID, NO, NO, NO], Snapshot(SnapshotOp::SetProtection { root: parent, is_protected: true })),
            (NOWHERE, Snapshot(SnapshotOp::SetProtection { root, is_protected: false })),
        ],
        Snapshot(SnapshotOp::BeginWith { .. }) => [
            (WRITE, Snapshot(SnapshotOp::BeginWith {
                parent,
                source: Some(name(at.marker)),
                label: "v3".to_owned(),
                parent_path: at.path.to_owned(),
                details: torchfs_protocol::meta::SnapshotDetails::default(),
            })),
        ],
        Snapshot(SnapshotOp::Clear(_)) => [(NOWHERE, Snapshot(SnapshotOp::Clear(at.snapshot)))],
        Snapshot(SnapshotOp::Remove { .. }) => [
            (WRITE, Snapshot(SnapshotOp::Remove { parent, name: name(&format!("{}@v1", at.marker)) })),
        ],
        Snapshot(SnapshotOp::Begin { .. }) => [
            (WRITE, Snapshot(SnapshotOp::Begin { parent, source, label, parent_path })),
        ],
        Snapshot(SnapshotOp::Build { .. }) => [
            (NOWHERE, Snapshot(SnapshotOp::Build { number: at.snapshot, attempt: 1, step: BuildStep::Start })),
        ],
        Snapshot(SnapshotOp::Clean) => [(NOWHERE, Snapshot(SnapshotOp::Clean))],
    })
}

fn members_requests(context: &RowContext<'_>) -> Vec<(Rule, Request)> {
    rows!(Members(MembersRequest) {
        MembersRequest::List => [(ANYWHERE, MembersRequest::List)],
        MembersRequest::Add(_) => [(NOWHERE, MembersRequest::Add(context.node.addr.clone()))],
        MembersRequest::Remove(_) => [(NOWHERE, MembersRequest::Remove(MetaId(1)))],
        MembersRequest::Backup { .. } => [(NOWHERE, MembersRequest::Backup { transfer: 1, offset: 0 })],
        MembersRequest::ConfirmRestore => [(NOWHERE, MembersRequest::ConfirmRestore)],
    })
}

fn rpc_requests(at: &Target, context: &RowContext<'_>) -> Vec<(Rule, Request)> {
    let (file, node) = (at.file.ino, context.node);
    let profile = at.stripe.shape.profile;
    let allocate = Allocate { profile, stripes: 1, shard_bytes: 1, avoid: Vec::new() };
    let (load, deleted, damaged) = (NodeLoad::default(), Vec::new(), vec![at.stripe.shard(0)]);
    let beat = Heartbeat { node: node.id, uuid: node.uuid, addr: node.addr.clone(), load, deleted, damaged };
    let watch = Watch { client: context.sender, seen: Some(0), wish: LeaseRequest::Nothing };
    let report = OpenFilesReport { files: vec![file], oldest_uncommitted: None };
    let join = |role| {
        let key = PendingKey::generate().expect("a key").public_key();
        MetaRpcRequest::Join { request: JoinRequest { role, key, token: None } }
    };
    let info = PeerInfo::new(PeerKind::Program(format!("program in {}", at.path)));
    rows!(Rpc(MetaRpcRequest) {
        MetaRpcRequest::Query { .. } => [(READ, MetaRpcRequest::Query { query: MetaQuery::Attr(file) })],
        MetaRpcRequest::QueryWithHashes { .. } => [
            (READ, MetaRpcRequest::QueryWithHashes { query: MetaQuery::Open(file) }),
        ],
        MetaRpcRequest::Allocate { .. } => [(ANYWHERE, MetaRpcRequest::Allocate { request: allocate })],
        MetaRpcRequest::Heartbeat { .. } => [(NOWHERE, MetaRpcRequest::Heartbeat { beat })],
        MetaRpcRequest::Watch { .. } => [(ANYWHERE, MetaRpcRequest::Watch { watch })],
        MetaRpcRequest::ReportOpenFiles { .. } => [(ANYWHERE, MetaRpcRequest::ReportOpenFiles { report })],
        MetaRpcRequest::Join { .. } => [
            (ANYWHERE, join(CLIENT)),
            (NOWHERE, join(Role::Admin)),
            (NOWHERE, join(Role::Store(node.uuid))),
            (NOWHERE, join(Role::Meta(MetaId(1)))),
        ],
        MetaRpcRequest::FormatLevel {} => [(ANYWHERE, MetaRpcRequest::FormatLevel {})],
        MetaRpcRequest::ChangeMembers { .. } => [
            (ANYWHERE, MetaRpcRequest::ChangeMembers { request: MembersRequest::List }),
        ],
        MetaRpcRequest::Introduce { .. } => [(ANYWHERE, MetaRpcRequest::Introduce { info })],
        MetaRpcRequest::SuspectStripes {} => [(ANYWHERE, MetaRpcRequest::SuspectStripes {})],
    } except MetaRpcRequest::Apply { .. } | MetaRpcRequest::Peers { .. })
}

/// An answer as it travels.
struct Answer {
    bytes: Vec<u8>,
    is_empty: bool,
}

impl Answer {
    fn of(answer: impl Serialize) -> Self {
        Answer { bytes: postcard::to_vec(&answer).expect("encodes"), is_empty: false }
    }

    fn of_query(reply: QueryReply) -> Self {
        let is_empty = match &reply {
            QueryReply::Versions(listing) => listing.versions.is_empty(),
            QueryReply::Resolved(resolved) => resolved.attr.is_none(),
            QueryReply::Names(names) => names.is_empty(),
            QueryReply::StripeRecords(records) => records.iter().flatten().all(|record| record.hashes.is_empty()),
            _ => false,
        };
        Answer { is_empty, ..Answer::of(reply) }
    }

    fn of_feature(answer: FeatureAnswer) -> Self {
        let is_empty = match &answer {
            FeatureAnswer::Names(reply) => Answer::of_query(reply.clone()).is_empty,
            FeatureAnswer::OriginObjects(objects) => objects.is_empty(),
            FeatureAnswer::WriteBack(setting) => !setting.is_on,
            FeatureAnswer::Holders(holders) => holders.is_empty(),
            FeatureAnswer::TreeTotals(totals) => totals.iter().all(Option::is_none),
            FeatureAnswer::SnapshotUsage(usage) => usage.iter().all(Option::is_none),
            FeatureAnswer::Xattrs(inodes) => inodes.iter().all(Option::is_none),
            FeatureAnswer::Maintenance(MaintenanceAnswer::FileProfiles(all)) => all.iter().all(Option::is_none),
            FeatureAnswer::Quotas(quotas) => quotas.is_empty(),
            FeatureAnswer::Snapshots(SnapshotAnswer::Snapshots(found)) => found.is_empty(),
            FeatureAnswer::Snapshots(SnapshotAnswer::Hashes(hashes)) => hashes.iter().all(Option::is_none),
            FeatureAnswer::Snapshots(SnapshotAnswer::Details(all)) => all.iter().all(Option::is_none),
            FeatureAnswer::TokenDescriptions(found) => found.is_empty(),
            _ => false,
        };
        Answer { is_empty, ..Answer::of(answer) }
    }
}

/// Sends a request in each way that it can travel. An operation that is to succeed is sent once.
async fn send(holder: &TokenHolder, addr: &str, request: Request, expected: &[Outcome]) -> Vec<Result<Answer>> {
    let (session, store) = (&holder.session, holder.session.store());
    match request {
        Request::Op(op) => {
            let begins_batch = matches!(op.deferred(), Some(DeferredOp::Sequence { .. }))
                || matches!(op.publishing(), Some(PublishOp::Transaction { .. }));
            let mut answers = Vec::new();
            if !begins_batch {
                answers.push(session.apply(op.clone()).await.map(Answer::of));
            }
            if begins_batch || expected == NO {
                answers.push(session.batch(vec![op]).await.and_then(|mut replies| replies.remove(0)).map(Answer::of));
            }
            answers
        }
        Request::Query(query) => vec![store.query(query).await.map(Answer::of_query)],
        Request::Feature(query) => vec![store.query_feature(query).await.map(Answer::of_feature)],
        Request::Members(request) => vec![store.change_members(request).await.map(Answer::of)],
        Request::Rpc(request) => vec![Box::pin(call(holder, addr, request)).await],
    }
}

/// Calls the function of the library that sends a request. It chooses the encoding; the tests of `torchfs-protocol` show
/// that all encodings reach the same service.
async fn call(holder: &TokenHolder, addr: &str, request: MetaRpcRequest) -> Result<Answer> {
    let (store, endpoint, addrs) = (holder.session.store(), &holder.endpoint, vec![addr.to_owned()]);
    match request {
        MetaRpcRequest::Apply { unused } | MetaRpcRequest::Peers { unused } => match unused {},
        MetaRpcRequest::Query { query } | MetaRpcRequest::QueryWithHashes { query } => {
            store.query(query).await.map(Answer::of)
        }
        MetaRpcRequest::Allocate { request } => store.allocate(request).await.map(Answer::of),
        MetaRpcRequest::Heartbeat { beat } => store.heartbeat(beat).await.map(Answer::of),
        MetaRpcRequest::Watch { watch } => store.watch(watch).await.map(Answer::of),
        MetaRpcRequest::ReportOpenFiles { report } => store.report_open_files(report).await.map(Answer::of),
        MetaRpcRequest::ChangeMembers { request } => store.change_members(request).await.map(Answer::of),
        MetaRpcRequest::SuspectStripes {} => suspect_stripes(addr, endpoint).await.map(Answer::of),
        MetaRpcRequest::Join { request } => {
            let (credentials, authority_key) = renew(&addrs, endpoint, request.role).await?;
            assert!(credentials.is_scoped() && authority_key.is_none(), "{credentials:?}");
            Ok(Answer::of(()))
        }
        // A new client asks for the level before this query.
        MetaRpcRequest::FormatLevel {} => {
            let store = MetaClient::connect(addrs, endpoint.clone()).await?;
            store.query(FeatureQuery::TokenDescriptions.into()).await.map(Answer::of)
        }
        MetaRpcRequest::Introduce { info } => {
            let introduction = Introduction::new(info.clone());
            let _connected = MetaClient::connect(addrs, endpoint.clone().introducing(introduction)).await?;
            let listed = async || match peer_report_of(addr, endpoint).await {
                Ok(report) if report.list.clients.iter().any(|it| it.info.kind == info.kind) => Ok(report),
                other => Err(other),
            };
            Ok(Answer::of(wait_until_ok("the client is listed", listed).await))
        }
    }
}

/// Says what is wrong with the answer to the request that `asked` shows.
fn fault(asked: &str, answer: &Result<Answer>, expected: &[Outcome], secrets: &[Vec<u8>]) -> Option<String> {
    let (outcome, told) = match answer {
        Ok(Answer { bytes, is_empty: false }) => (Outcome::Answered, bytes.clone()),
        Ok(Answer { bytes, is_empty: true }) => (Outcome::Nothing, bytes.clone()),
        Err(error) => {
            let is_missing = matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NoAttribute);
            // An error may repeat the request.
            let told = if asked.contains(SECRET) { Vec::new() } else { error.to_string().into_bytes() };
            (if is_missing { Outcome::Nothing } else { Outcome::Failed(error.kind()) }, told)
        }
    };
    if secrets.iter().any(|secret| told.windows(secret.len()).any(|part| part == secret.as_slice())) {
        return Some(format!("tells a secret: {}", told.escape_ascii()));
    }
    let error = answer.as_ref().err();
    (!expected.contains(&outcome)).then(|| format!("{outcome:?} instead of {expected:?} ({error:?})"))
}

/// Everything that the client must not change.
async fn protected_state(admin: &Client, targets: &[Target]) -> Result<String> {
    let (mut files, mut write_back) = (Vec::new(), Vec::new());
    for target in &targets[1..] {
        files.push(target.state(admin).await);
        write_back.push(admin.write_back(target.path).await?);
    }
    let (root, security) = (admin.stat("/").await?, admin.meta().security().await?);
    let tokens: Vec<TokenId> = security.tokens.iter().map(|token| token.id).collect();
    let (mut snapshots, mut quotas) = (admin.meta().snapshots().await?, admin.quotas().await?);
    snapshots.retain(|snapshot| !snapshot.path.starts_with(PATHS[0].as_bytes()));
    quotas.retain(|quota| !quota.path.starts_with(PATHS[0].as_bytes()));
    Ok(format!("{:#?}", (files, write_back, root, tokens, security.allows_plain, snapshots, quotas)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_request_stays_within_the_scope() {
    let (cluster, admin) = Box::pin(start()).await;
    let (addr, node) = (cluster.meta_addr(0), admin.meta().map().await.expect("answers").nodes.remove(0));
    // Nothing reads from the origin.
    let origin = OriginRecord::new(format!("http://{}/", node.addr), "");
    let origin = admin.meta().create_origin(origin).await.expect("creates");
    let mut targets = Vec::new();
    for (path, marker) in PATHS.into_iter().zip(["visible", "visible", SECRET, SECRET]) {
        targets.push(Box::pin(Target::create(&admin, path, marker, origin)).await.expect(path));
    }
    let other = TokenOptions::default().name(SECRET);
    let other_token = admin::create_token_with(&admin, TokenGrant::Admin, LIFETIME, &other).await.expect("creates").id;
    let scope = TokenOptions::default().name("team").write("/writable").read("/readable").read("/passage/inner");
    let holder = Box::pin(TokenHolder::join(&cluster, &admin, scope)).await;

    let hashes = targets[2..].iter().map(|target| target.stripe.hash(0).expect("has a hash"));
    let mut secrets: Vec<Vec<u8>> = hashes.map(|hash| Answer::of(hash).bytes).collect();
    secrets.push(SECRET.into());
    let before = Box::pin(protected_state(&admin, &targets)).await.expect("answers");
    let context = RowContext { own: &targets[0], sender: holder.session.client(), other_token, node: &node };
    let mut faults = Vec::new();
    // The writable target is the last one, because its rows use up files that the others name.
    for (column, at) in targets.iter().enumerate().rev() {
        let tables = [
            queries(at, &context),
            feature_queries(at, &context),
            members_requests(&context),
            rpc_requests(at, &context),
            operations(at, &context),
            feature_operations(at, &context),
        ];
        for (rule, request) in tables.into_iter().flatten() {
            let asked = format!("{request:?}");
            let answers = Box::pin(send(&holder, &addr, request, rule[column])).await;
            assert!(!answers.is_empty(), "{asked} was not sent");
            let found = answers.iter().filter_map(|answer| fault(&asked, answer, rule[column], &secrets));
            faults.extend(found.map(|fault| format!("{}: {asked}: {fault}", at.path)));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert_eq!(Box::pin(protected_state(&admin, &targets)).await.expect("answers"), before);
    let security = holder.session.security().await.expect("answers");
    assert_eq!(security.tokens.iter().map(|token| token.id).collect::<Vec<_>>(), [holder.token]);
}

#[derive(Debug)]
struct EmptyCache;

#[async_trait]
impl CacheNodeService for EmptyCache {
    async fn read(&self, request: GroupRequest) -> Result<Vec<GroupAnswer>> {
        Ok(vec![GroupAnswer::Absent; request.reads.len()])
    }
}

/// The requests about cache groups name no files, so the table has no rows for them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_with_a_scope_sees_only_the_cache_nodes_of_its_token() {
    let (cluster, admin) = Box::pin(start()).await;
    admin.mkdir_all("/team").await.expect("creates");
    let mut machines = Vec::new();
    for (id, options) in [(1, TokenOptions::default().name("all")), (2, TokenOptions::default().read("/team"))] {
        let holder = Box::pin(TokenHolder::join(&cluster, &admin, options)).await;
        let meta = MetaClient::connect(vec![cluster.meta_addr(0)], holder.endpoint.clone()).await.expect("connects");
        let meta = Arc::new(meta);
        let link = connect_group(meta.clone(), "job").await.expect("a valid name");
        link.serve(CacheNodeId(id), 1, None, Arc::new(EmptyCache)).await.expect("serves");
        let is_alone = async || match link.nodes().iter().map(|node| node.id.0).collect::<Vec<_>>() {
            ids if ids == [id] => Ok(()),
            ids => Err(ids),
        };
        wait_until_ok("the node is the only one of its group", is_alone).await;
        machines.push((holder.token, meta, link));
    }
    let team = Some(machines[1].0);
    for ((_, meta, _), expected) in machines.iter().zip([vec![None, team], vec![team]]) {
        let groups = cache_groups(meta).await.expect("answers");
        assert_eq!(groups.iter().map(|group| group.token).collect::<Vec<_>>(), expected);
    }
}
