//! Random operations on a small tree. Some of each kind are invalid.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use std::collections::BTreeSet;
use std::sync::LazyLock;
use std::time::Duration;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::layout::{Extent, Profile, Stripe, StripeShape};
use torchfs_protocol::meta::publish::{
    ExpectedDirectory, ExpectedEntry, FilePublication, PublicationReceipt, PublishOp, PublishedContent,
};
use torchfs_protocol::meta::{
    AttrChange, ContentChange, DeferredOp, FeatureOp, FileLock, IfExists, InternalOp, LockAction, LockMode, LockOwner,
    MetaOp, Name, NewInode, NewKind, NodeState, OriginObject, OriginRecord, Quota, RenameMode, SetTime, Timestamp,
    XattrMode, XattrName,
};
use torchfs_protocol::placement::FailureDomain;
use torchfs_protocol::security::{
    AuthorityPem, ClientAccess, NewToken, PendingKey, PublicKey, SecurityOp, TokenGrant, TokenId, TokenSecret,
    TokenSecretHash,
};
use torchfs_protocol::{ClientId, InodeId, MetaId, NodeId, NodeUuid, ShardId, StripeId, Version};

pub(super) fn name() -> impl Strategy<Value = Name> {
    select(vec!["a", "b", "c", "d"]).prop_map(|text| Name::new(text).expect("a name"))
}

/// Few inodes, so that operations affect each other. Some do not exist.
pub(super) fn ino() -> impl Strategy<Value = InodeId> {
    prop_oneof![2 => Just(InodeId::ROOT), 7 => (2u64..10).prop_map(InodeId), 1 => (0u64..20).prop_map(InodeId)]
}

/// Mostly a directory.
pub(super) fn directory() -> impl Strategy<Value = InodeId> {
    prop_oneof![3 => Just(InodeId::ROOT), 6 => (2u64..5).prop_map(InodeId), 2 => ino()]
}

/// Mostly a file.
fn file() -> impl Strategy<Value = InodeId> {
    prop_oneof![6 => (5u64..8).prop_map(InodeId), 2 => ino()]
}

/// An inode that may be an earlier version.
fn version() -> impl Strategy<Value = InodeId> {
    prop_oneof![3 => file(), 1 => directory(), 3 => (9u64..20).prop_map(InodeId)]
}

/// The tree that every run starts with: directories 2 to 4, files 5 to 7, a link 8.
pub(super) fn start() -> Vec<MetaOp> {
    let make = |parent: u64, text: &str, kind: NewKind| MetaOp::Create {
        parent: InodeId(parent),
        name: Name::new(text).expect("a name"),
        inode: NewInode { kind, mode: 0o755, uid: 1, gid: 1, mtime: None },
        if_exists: IfExists::Fail,
        content: None,
    };
    let (directory, file) = (NewKind::Directory, NewKind::File);
    vec![
        make(1, "a", directory.clone()),
        make(1, "b", directory.clone()),
        make(2, "a", directory),
        make(1, "c", file.clone()),
        make(2, "b", file.clone()),
        make(4, "c", file),
        make(3, "d", NewKind::Symlink(b"../a/a".to_vec())),
        DeferredOp::CreateOrigin(origin(1)).into(),
    ]
}

fn time() -> impl Strategy<Value = SetTime> {
    let at = (-5i64..5, prop_oneof![9 => 0u32..1_000_000_000, 1 => Just(u32::MAX)]);
    prop_oneof![Just(SetTime::Now), at.prop_map(|(seconds, nanos)| SetTime::At(Timestamp { seconds, nanos }))]
}

pub(super) fn new_inode() -> impl Strategy<Value = NewInode> {
    let target = prop_oneof![
        8 => select(vec![&b"a"[..], b"/a/b", b"../c", b"./a/", b"/", b"..", b"b/../d"]).prop_map(<[u8]>::to_vec),
        1 => vec(any::<u8>(), 0..3),
        1 => Just(vec![b'x'; 4096]),
    ];
    let kind = prop_oneof![
        6 => Just(NewKind::File),
        5 => Just(NewKind::Directory),
        2 => target.prop_map(NewKind::Symlink),
        1 => Just(NewKind::Fifo),
        1 => any::<u32>().prop_map(NewKind::CharDevice),
    ];
    let mode = prop_oneof![8 => Just(0o644), 4 => Just(0o2755), 1 => any::<u32>()];
    (kind, mode, 0u32..3, 0u32..3, proptest::option::weighted(0.2, time())).prop_map(|(kind, mode, uid, gid, mtime)| {
        let mtime = mtime.and_then(|time| if let SetTime::At(time) = time { Some(time) } else { None });
        NewInode { kind, mode, uid, gid, mtime }
    })
}

/// The record of a stripe, which is the same wherever it is used. Some stripes are packed, some degraded, some invalid.
fn stripe(id: u64) -> Stripe {
    let profile = if id == 8 { Profile { parity: 1, ..Profile::DEFAULT } } else { Profile::DEFAULT };
    let shape = StripeShape::for_content(profile, 100 + id * 30_000);
    let place = |index: usize| match (id % 5, index) {
        _ if shape.shard_len(index) == 0 => None,
        (1, 5) => None,
        (2, 5) => Some(NodeId(5)),
        (4, _) if id == 14 => Some(NodeId(77)),
        _ => Some(NodeId(index as u32 + 1)),
    };
    // Stripes of format levels below 4 have no hashes.
    let hash = |index: usize| (shape.shard_len(index) > 0).then(|| ShardHash::of(&[id as u8, index as u8]));
    let hashes = if id.is_multiple_of(3) { Vec::new() } else { (0..profile.shards()).map(hash).collect() };
    Stripe { id: StripeId(id), shape, nodes: (0..profile.shards()).map(place).collect(), hashes }
}

fn offset() -> impl Strategy<Value = u64> {
    prop_oneof![60 => 0u64..400, 1 => Just(u64::MAX - 10), 1 => Just(i64::MAX as u64 - 20)]
}

pub(super) fn content() -> impl Strategy<Value = ContentChange> {
    let extent = (0u64..120, 1u32..90, prop_oneof![15 => 1u64..14, 1 => 14u64..16], 0u32..40);
    let edges = (proptest::option::of(offset()), vec((offset(), 0u64..100), 0..2), offset(), time());
    let slips = prop_oneof![15 => Just(0), 1 => 1u32..5];
    (vec(extent, 0..4), edges, slips).prop_map(|(extents, (keep_bytes, holes, size_min, mtime), slip)| {
        let mut at = 0;
        let extents: Vec<Extent> = extents
            .into_iter()
            .map(|(gap, len, id, stripe_offset)| {
                let offset = at + gap;
                at = offset + u64::from(len);
                Extent { offset, len, stripe: StripeId(id), stripe_offset }
            })
            .collect();
        let named: BTreeSet<u64> = extents.iter().map(|extent| extent.stripe.0).collect();
        let stripes = named.into_iter().map(stripe).collect();
        let size_min = if size_min < 300 { 0 } else { size_min };
        slipped(ContentChange { keep_bytes, extents, holes, stripes, size_min, mtime }, slip)
    })
}

/// A change with one mistake.
fn slipped(mut change: ContentChange, slip: u32) -> ContentChange {
    match slip {
        1 => change.stripes.clear(),
        2 => change.extents.clear(),
        3 => change.extents.reverse(),
        4 => change.stripes.iter_mut().for_each(|stripe| stripe.nodes.truncate(3)),
        _ => {}
    }
    change
}

fn shards() -> impl Strategy<Value = Vec<ShardId>> {
    let shard = (1u64..16, 0u8..8).prop_map(|(id, index)| ShardId { stripe: StripeId(id), index });
    vec(shard, 1..20)
}

fn attribute() -> impl Strategy<Value = XattrName> {
    select(vec!["user.a", "user.torchfs.content.b", "user.a/b", "."])
        .prop_map(|text| XattrName::new(text).expect("a name"))
}

fn lock_action() -> impl Strategy<Value = LockAction> {
    use LockAction::{Cancel, Close, Queue, Release, Try};
    select(vec![Try, Try, Queue, Queue, Queue, Release, Cancel, Close])
}

fn lock() -> impl Strategy<Value = FileLock> {
    let mode = select(vec![LockMode::Shared, LockMode::Exclusive]);
    (0u64..4, mode, 0u64..4, 0u64..9).prop_map(|(number, mode, start, end)| FileLock {
        owner: LockOwner { client: ClientId(number % 2), number },
        pid: 1,
        mode,
        start,
        end,
    })
}

static KEYS: LazyLock<[PublicKey; 2]> =
    LazyLock::new(|| [(); 2].map(|()| PendingKey::generate().expect("random numbers").public_key()));

fn security() -> impl Strategy<Value = SecurityOp> {
    let grant = select(vec![TokenGrant::Store, TokenGrant::Client(ClientAccess::ReadOnly)]);
    let new = (0u32..4, grant, 0u64..90).prop_map(|(id, grant, seconds)| {
        let secret = TokenSecretHash::of(&TokenSecret([0; 16]));
        SecurityOp::CreateToken(NewToken { id: TokenId(id), secret, grant, lifetime: Duration::from_secs(seconds) })
    });
    prop_oneof![
        4 => new,
        1 => (0u32..4).prop_map(|id| SecurityOp::RevokeToken(TokenId(id))),
        1 => any::<bool>().prop_map(SecurityOp::SetPlainAccess),
        1 => Just(SecurityOp::ReplaceAuthority(AuthorityPem("key".to_owned()))),
    ]
}

/// The first one is invalid.
pub(super) fn origin(number: usize) -> OriginRecord {
    OriginRecord::new(["", "s3://a", "s3://b"][number], "options")
}

fn deferred_op() -> impl Strategy<Value = DeferredOp> {
    let exists = select(vec![IfExists::Fail, IfExists::Keep, IfExists::Replace, IfExists::Replace]);
    let size = prop_oneof![12 => 0u64..600, 1 => Just(5 << 30), 1 => Just(u64::MAX)];
    let object = (select(vec![1, 1, 1, 2]), size).prop_map(|(at, size)| OriginObject::new(origin(at).id(), "k", size));
    let xattr = proptest::option::of((attribute(), vec(any::<u8>(), 0..4)));
    let create = (directory(), name(), new_inode(), exists, object, xattr);
    prop_oneof![
        1 => (0usize..3).prop_map(|number| DeferredOp::CreateOrigin(origin(number))),
        9 => create.prop_map(|(parent, name, mut inode, if_exists, object, xattr)| {
            if name.as_bytes() != b"d" {
                inode.kind = NewKind::File;
            }
            DeferredOp::CreateLazy { parent, name, inode, if_exists, object, xattr }
        }),
    ]
}

fn publication() -> BoxedStrategy<MetaOp> {
    let version = (file(), 0u64..3).prop_map(|(ino, version)| ExpectedEntry::Version(ino, Version(version)));
    let expected = prop_oneof![8 => Just(ExpectedEntry::Anything), 1 => Just(ExpectedEntry::Nothing), 1 => version];
    let lazy = (0u64..600).prop_map(|size| PublishedContent::Lazy(OriginObject::new(origin(1).id(), "k", size)));
    let content = prop_oneof![content().prop_map(PublishedContent::Stored), lazy];
    let (attributes, receipt) =
        (vec((attribute(), vec(any::<u8>(), 0..4)), 0..3), proptest::option::weighted(0.2, directory()));
    let parts = (directory(), name(), new_inode(), content, attributes, expected, any::<bool>(), receipt);
    let publication = parts.prop_map(|(parent, name, inode, content, attributes, expected, breaks_links, receipt)| {
        let inode = NewInode { kind: NewKind::File, ..inode };
        let receipt = receipt.map(|directory| PublicationReceipt { directory, label: "label".to_owned() });
        let file = FilePublication { parent, name, inode, content, attributes, expected, breaks_links, receipt };
        PublishOp::File(Box::new(file)).into()
    });
    publication.boxed()
}

pub(super) fn transaction() -> BoxedStrategy<Vec<MetaOp>> {
    let op = (0..4, directory(), name(), directory(), name()).prop_map(|(kind, parent, name, new_parent, new_name)| {
        match kind {
            0 => MetaOp::Unlink { parent, name },
            1 => MetaOp::Rmdir { parent, name },
            _ => MetaOp::Rename { parent, name, new_parent, new_name, mode: RenameMode::Replace },
        }
    });
    let expected = (directory(), name(), directory(), 0u64..3);
    let expected = expected.prop_map(|(parent, name, ino, entries)| ExpectedDirectory { parent, name, ino, entries });
    let parts =
        (proptest::option::weighted(0.3, directory()), proptest::option::weighted(0.2, expected), vec(op, 0..3));
    let batch = parts.prop_map(|(without_settings, expected, ops)| {
        [vec![PublishOp::Transaction { without_settings, expected: Vec::from_iter(expected) }.into()], ops].concat()
    });
    batch.boxed()
}

pub(super) fn simple_op() -> impl Strategy<Value = MetaOp> {
    let exists = select(vec![IfExists::Fail, IfExists::Keep, IfExists::Replace]);
    let create = (directory(), name(), new_inode(), exists, proptest::option::weighted(0.4, content()));
    let rename_mode =
        select(vec![RenameMode::Replace, RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange]);
    let xattr_mode = select(vec![XattrMode::Either, XattrMode::Create, XattrMode::Replace]);
    let attrs = (proptest::option::of(0u32..0o10100), proptest::option::of(0u32..3), proptest::option::of(time()));
    let profile = (0u8..5, 0u8..3).prop_map(|(data, parity)| Profile { data, parity, ..Profile::DEFAULT });
    let limit = |end: u64| proptest::option::of(0..end);
    let value = prop_oneof![9 => vec(any::<u8>(), 0..4), 1 => Just(vec![0; 70_000])];
    prop_oneof![
        10 => create.prop_map(|(parent, name, inode, if_exists, content)| {
            let content = content.filter(|_| inode.kind == NewKind::File || name.as_bytes() == b"d");
            MetaOp::Create { parent, name, inode, if_exists, content }
        }),
        3 => (directory(), limit(400), limit(9)).prop_map(|(ino, bytes, files)| {
            FeatureOp::SetQuota { ino, quota: Quota::new(bytes, files), path: "/a/a".to_owned() }.into()
        }),
        6 => deferred_op().prop_map(MetaOp::from),
        2 => (file(), 1u64..4).prop_map(|(ino, version)| {
            FeatureOp::RevertToOrigin { ino, version: Version(version) }.into()
        }),
        8 => publication(),
        3 => (file(), directory(), name()).prop_map(|(ino, parent, name)| MetaOp::Link { ino, parent, name }),
        3 => (directory(), name()).prop_map(|(parent, name)| MetaOp::Unlink { parent, name }),
        3 => (directory(), name()).prop_map(|(parent, name)| MetaOp::Rmdir { parent, name }),
        8 => (directory(), name(), directory(), name(), rename_mode).prop_map(
            |(parent, name, new_parent, new_name, mode)| MetaOp::Rename { parent, name, new_parent, new_name, mode }
        ),
        2 => (ino(), attrs).prop_map(|(ino, (mode, uid, mtime))| {
            MetaOp::SetAttr { ino, change: AttrChange { mode, uid, gid: uid, atime: mtime, mtime } }
        }),
        8 => (file(), content()).prop_map(|(ino, change)| MetaOp::Commit { ino, change }),
        3 => (file(), 1u64..6, content()).prop_map(|(ino, version, change)| {
            MetaOp::CommitIfVersion { ino, version: Version(version), change }
        }),
        3 => (file(), 1u64..4, content(), any::<[bool; 2]>()).prop_map(|(ino, version, mut change, flags)| {
            let (version, [has_only_extents, is_separation]) = (Version(version), flags);
            if has_only_extents {
                (change.keep_bytes, change.holes, change.size_min) = (None, Vec::new(), 0);
            }
            if is_separation {
                FeatureOp::SeparateExtents { ino, version, change }.into()
            } else {
                MetaOp::MoveExtents { ino, version, change }
            }
        }),
        3 => (file(), attribute(), value, xattr_mode).prop_map(|(ino, name, value, mode)| {
            MetaOp::SetXattr { ino, name, value, mode }
        }),
        2 => (file(), attribute()).prop_map(|(ino, name)| MetaOp::RemoveXattr { ino, name }),
        1 => (directory(), proptest::option::of(profile))
            .prop_map(|(ino, profile)| MetaOp::SetProfile { ino, profile }),
        1 => shards().prop_map(MetaOp::ReportShards),
        1 => shards().prop_map(MetaOp::ReportGoodShards),
        1 => (1u128..9, 1u32..9).prop_map(|(uuid, addr)| register(uuid, addr)),
        4 => (1u32..9).prop_map(|node| MetaOp::RemoveNode(NodeId(node))),
        3 => internal().prop_map(MetaOp::Internal),
        8 => (file(), lock_action(), lock()).prop_map(|(ino, action, lock)| MetaOp::SetLock { ino, action, lock }),
        1 => security().prop_map(MetaOp::Security),
        6 => (1u64..16, 0u8..8, 0u32..9, 1u32..9).prop_map(|(stripe, index, from, to)| {
            // Most shards are on the node of the same number.
            let from = if from == 0 { None } else { Some(NodeId(if from < 8 { u32::from(index) + 1 } else { from })) };
            MetaOp::MoveShard { shard: ShardId { stripe: StripeId(stripe), index }, from, to: NodeId(to) }
        }),
        1 => (1u32..9, shards()).prop_map(|(node, shards)| {
            let hash = |shard: ShardId| (shard, ShardHash::of(&[shard.index]));
            MetaOp::ReportHashes { node: NodeId(node), hashes: shards.into_iter().map(hash).collect() }
        }),
        1 => any::<bool>().prop_map(MetaOp::SetRebalancing),
        6 => (version(), directory(), name(), any::<bool>()).prop_map(|(version, parent, name, may_replace)| {
            MetaOp::RestoreVersion { version, parent, name, may_replace }
        }),
        1 => vec(version(), 0..4).prop_map(MetaOp::DropVersions),
        2 => (directory(), proptest::option::of(0u64..60)).prop_map(|(ino, seconds)| {
            MetaOp::SetRetention { ino, retention: seconds.map(Duration::from_secs) }
        }),
        1 => (1u32..9, any::<bool>())
            .prop_map(|(node, is_draining)| MetaOp::SetDraining { node: NodeId(node), is_draining }),
    ]
}

pub(super) fn register(uuid: u128, addr: u32) -> MetaOp {
    let domain = FailureDomain::default();
    MetaOp::Register { uuid: NodeUuid(uuid), addr: format!("n{addr}:1"), domain, capacity_bytes: 1 << 30 }
}

fn internal() -> impl Strategy<Value = InternalOp> {
    let state = select(vec![NodeState::Up, NodeState::Down, NodeState::Draining]);
    // Clients are never forgotten in this test, because the model and the state machine record their last contact with
    // different accuracy.
    let clients_before = Timestamp { seconds: i64::MIN, nanos: 0 };
    prop_oneof![
        3 => (1u32..9, state).prop_map(|(node, state)| InternalOp::SetNodeState { node: NodeId(node), state }),
        1 => (0u32..2).prop_map(|count| InternalOp::ReserveStripes { count }),
        1 => (0u64..6).prop_map(|stripe| InternalOp::AdvanceLowWatermark { stripe: StripeId(stripe) }),
        1 => shards().prop_map(InternalOp::Deleted),
        1 => shards().prop_map(InternalOp::Damaged),
        2 => shards().prop_map(InternalOp::DropShards),
        1 => (1u32..9, any::<bool>())
            .prop_map(|(node, has_begun)| InternalOp::SetRemoval { node: NodeId(node), has_begun }),
        1 => (1u32..9).prop_map(|node| InternalOp::ForgetNode(NodeId(node))),
        1 => (0u64..6).prop_map(|first| InternalOp::SkipNumbers { first }),
        1 => (0u64..2).prop_map(|client| InternalOp::ExpireLocks(ClientId(client))),
        3 => (0u32..4, 0usize..3)
            .prop_map(|(id, key)| InternalOp::UseToken { token: TokenId(id), key: KEYS.get(key).cloned() }),
        1 => (1u64..9).prop_map(|id| InternalOp::UseMetaId(MetaId(id))),
        1 => Just(InternalOp::ConfirmRestore),
        1 => Just(InternalOp::BeginBackup),
        1 => Just(InternalOp::ShareAuthority(AuthorityPem("key".to_owned()))),
        1 => vec(1u64..12, 0..4)
            .prop_map(|inodes| InternalOp::CollectInodes(inodes.into_iter().map(InodeId).collect())),
        1 => (0i64..200).prop_map(move |seconds| {
            InternalOp::Collect { before: Timestamp { seconds, nanos: 0 }, clients_before }
        }),
    ]
}

pub(super) fn path() -> impl Strategy<Value = Vec<u8>> {
    let part = select(vec![&b"a"[..], b"b", b"c", b"d", b"..", b".", b"", b"e\0"]);
    vec(part, 0..6).prop_map(|parts| parts.join(&b'/'))
}
