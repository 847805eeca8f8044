//! The keys of all records: one prefix byte per table, then big-endian numbers. `docs/internals/metadata-state.md`
//! lists them.

use super::key::Key;
use super::tx::{TxResult, broken};
use torchfs_protocol::meta::{ChangedObject, Name, OriginId, OriginObjectId, Timestamp, WRITE_BACK_INODE, XattrName};
use torchfs_protocol::security::TokenId;
use torchfs_protocol::{ClientId, InodeId, NodeId, NodeUuid, ShardId, StripeId};

/// Every key of the state is in `FROM..TO`. Other users of the same store must use keys outside of it.
pub const FROM: &[u8] = &[0x01];

/// See [`FROM`].
pub const TO: &[u8] = &[0x20];

const META: u8 = 0x01;
pub(super) const INODES: u8 = 0x02;
pub(super) const ENTRIES: u8 = 0x03;
pub(super) const EXTENTS: u8 = 0x04;
pub(super) const XATTRS: u8 = 0x05;
pub(super) const STRIPES: u8 = 0x06;
pub(super) const STRIPES_OF_NODE: u8 = 0x07;
pub(super) const FLAWED: u8 = 0x08;
pub(super) const GARBAGE: u8 = 0x09;
pub(super) const FORGOTTEN: u8 = 0x0a;
pub(super) const ORPHANS: u8 = 0x0b;
pub(super) const NODES: u8 = 0x0c;
pub(super) const CLIENTS: u8 = 0x0d;
pub(super) const CLIENTS_SEEN: u8 = 0x0e;
pub(super) const ANSWERS: u8 = 0x0f;
pub(super) const TRIMMED: u8 = 0x10;
const REMOVED_NODES: u8 = 0x11;
pub(super) const LOCKS: u8 = 0x12;
pub(super) const LOCK_QUEUES: u8 = 0x13;
pub(super) const CLIENT_LOCKS: u8 = 0x14;
pub(super) const DRAINING_NODES: u8 = 0x15;
pub(super) const TREES: u8 = 0x16;
pub(super) const NAMES: u8 = 0x17;
pub(super) const TOKENS: u8 = 0x18;
pub(super) const ACCESS: u8 = 0x19;
pub(super) const VERSIONS: u8 = 0x1a;
pub(super) const XATTR_TOTALS: u8 = 0x1b;
pub(super) const ORIGINS: u8 = 0x1c;
pub(super) const OBJECTS: u8 = 0x1d;
pub(super) const ORIGIN_BYTES: u8 = 0x1e;
pub(super) const RECALLS: u8 = 0x1f;

pub(super) fn cluster() -> Key {
    Key::of(&[&[META, 0]])
}

pub(super) fn counters() -> Key {
    Key::of(&[&[META, 1]])
}

pub(super) fn garbage_bytes() -> Key {
    Key::of(&[&[META, 2]])
}

pub(super) fn format_level() -> Key {
    Key::of(&[&[META, 3]])
}

pub(super) fn parity_counts() -> Key {
    Key::of(&[&[META, 4]])
}

pub(super) fn unhashed_stripes() -> Key {
    Key::of(&[&[META, 4, 0]])
}

/// The key of the owners of the entries in a table that is one record.
pub(super) fn owners_in(table: &[u8]) -> Key {
    Key::of(&[table, &[0]])
}

pub(super) fn skipped_numbers() -> Key {
    Key::of(&[&[META, 5]])
}

pub(super) fn rebalancing() -> Key {
    Key::of(&[&[META, 6]])
}

pub(super) fn last_meta_id() -> Key {
    Key::of(&[&[META, 7]])
}

pub(super) fn restored_backup() -> Key {
    Key::of(&[&[META, 8]])
}

pub(super) fn retained_totals() -> Key {
    Key::of(&[&[META, 9]])
}

pub(super) fn retentions() -> Key {
    Key::of(&[&[META, 10]])
}

pub(super) fn last_backup() -> Key {
    Key::of(&[&[META, 11]])
}

pub(super) fn origin_totals() -> Key {
    Key::of(&[&[META, 12]])
}

pub(super) fn write_backs() -> Key {
    Key::of(&[&[META, 13]])
}

pub(super) fn delegations() -> Key {
    Key::of(&[&[META, 14]])
}

pub(super) fn held_appends() -> Key {
    Key::of(&[&[META, 19]])
}

pub(super) fn lost_delegations() -> Key {
    Key::of(&[&[META, 20]])
}

pub(super) fn repair_settings() -> Key {
    Key::of(&[&[META, 21]])
}

pub(super) fn backup_hold() -> Key {
    Key::of(&[&[META, 22]])
}

pub(super) fn backup_inodes() -> Key {
    Key::of(&[&[META, 23]])
}

pub(super) fn tolerances() -> Key {
    Key::of(&[&[META, 32]])
}

pub(super) fn early_expiry() -> Key {
    Key::of(&[&[META, 33]])
}

pub(super) fn count_progress() -> Key {
    Key::of(&[&[META, 15]])
}

pub(super) fn snapshot_summary() -> Key {
    Key::of(&[&[META, 16]])
}

pub(super) fn snapshot_jobs() -> Key {
    Key::of(&[&[META, 17]])
}

/// No record has this key. A command deletes it to say that no client can have cached what it changes.
pub(super) fn unwatched() -> Key {
    Key::of(&[&[META, 18]])
}

/// The tables inside of [`TREES`], by the second byte of their keys.
#[derive(Clone, Copy, Debug)]
pub(super) enum TreeTable {
    Totals,
    Quotas,
    Snapshots,
    Frozen,
    LatestCopies,
    HeldStripes,
    FrozenBytes,
    ObjectFiles,
    SnapshotLimits,
    Accounts,
    AccountIds,
    AccountNames,
    SnapshotDetails,
    SnapshotCounts,
    BuildCopies,
    RunningBuilds,
    Allocations,
    TokenAllocations,
    TokenHoldings,
    PendingDeletions,
    SnapshotIndexes,
    FailedSaves,
    FailedSavesBelow,
    StripeCopies,
    VersionAuthors,
    FileHashes,
    UncommittedFileHashes,
    MovedStripes,
    Forwards,
    ForwardExpiries,
    LostEntries,
    StagingNames,
    ParityClaims,
}

impl TreeTable {
    pub(super) fn start(self) -> Key {
        Key::of(&[&[TREES, self as u8]])
    }

    pub(super) fn end(self) -> Key {
        Key::of(&[&[TREES, self as u8 + 1]])
    }

    pub(super) fn key(self, number: u64) -> Key {
        Key::of(&[&[TREES, self as u8], &number.to_be_bytes()])
    }
}

pub(super) fn tree_totals(directory: InodeId) -> Key {
    TreeTable::Totals.key(directory.0)
}

pub(super) fn frozen(ino: InodeId) -> Key {
    TreeTable::Frozen.key(ino.0)
}

pub(super) fn frozen_names_in(ino: InodeId, directory: InodeId) -> Key {
    Key::of(&[&frozen(ino), &directory.0.to_be_bytes()])
}

pub(super) fn failed_save_below(directory: InodeId, file: InodeId) -> Key {
    Key::of(&[&TreeTable::FailedSavesBelow.key(directory.0), &file.0.to_be_bytes()])
}

pub(super) fn forward(source: StripeId, offset: u32) -> Key {
    Key::of(&[&TreeTable::Forwards.key(source.0), &offset.to_be_bytes()])
}

pub(super) fn forward_expiry(emptied: Timestamp, source: StripeId) -> Key {
    Key::of(&[&TreeTable::ForwardExpiries.start(), &time_bytes(emptied), &source.0.to_be_bytes()])
}

pub(super) fn build_copy(snapshot: u64, source: InodeId) -> Key {
    Key::of(&[&TreeTable::BuildCopies.key(snapshot), &source.0.to_be_bytes()])
}

pub(super) fn quotas() -> Key {
    TreeTable::Quotas.start()
}

pub(super) fn quota(directory: InodeId) -> Key {
    TreeTable::Quotas.key(directory.0)
}

pub(super) fn names(ino: InodeId) -> Key {
    number(NAMES, ino.0)
}

pub(super) fn names_in(ino: InodeId, directory: InodeId) -> Key {
    Key::of(&[&names(ino), &directory.0.to_be_bytes()])
}

pub(super) fn recall(notice: InodeId) -> Key {
    number(RECALLS, notice.0)
}

pub(super) fn plain_access() -> Key {
    Key::of(&[&[ACCESS, 0]])
}

pub(super) fn authority() -> Key {
    Key::of(&[&[ACCESS, 1]])
}

pub(super) fn replacement_authority() -> Key {
    Key::of(&[&[ACCESS, 2]])
}

pub(super) fn listed_access() -> Key {
    Key::of(&[&[ACCESS, 3]])
}

pub(super) fn token_descriptions() -> Key {
    Key::of(&[&[ACCESS, 4]])
}

pub(super) fn retired_tokens() -> Key {
    Key::of(&[&[ACCESS, 5]])
}

pub(super) fn awaited_revocations() -> Key {
    Key::of(&[&[ACCESS, 6]])
}

pub(super) fn backup_boundaries() -> Key {
    Key::of(&[&[ACCESS, 7]])
}

pub(super) fn token_description(id: TokenId) -> Key {
    Key::of(&[&token_descriptions(), &id.0.to_be_bytes()])
}

pub(super) fn token(id: TokenId) -> Key {
    Key::of(&[&[TOKENS], &id.0.to_be_bytes()])
}

/// The token at the end of a key.
pub(super) fn token_id(key: &[u8]) -> TxResult<TokenId> {
    match key.last_chunk() {
        Some(id) => Ok(TokenId(u32::from_be_bytes(*id))),
        None => broken(format!("key {key:02x?} does not name a token")),
    }
}

pub(super) fn inode(ino: InodeId) -> Key {
    number(INODES, ino.0)
}

pub(super) fn entries(parent: InodeId) -> Key {
    number(ENTRIES, parent.0)
}

pub(super) fn entry(parent: InodeId, name: &Name) -> Key {
    Key::of(&[&entries(parent), name.as_bytes()])
}

/// The key of a chunk of extents contains the end of its last extent. A forward scan from an offset thus starts with
/// the chunk that covers it.
pub(super) fn extents(ino: InodeId, end: u64) -> Key {
    Key::of(&[&extents_of(ino), &end.to_be_bytes()])
}

pub(super) fn extents_of(ino: InodeId) -> Key {
    number(EXTENTS, ino.0)
}

pub(super) fn xattrs(ino: InodeId) -> Key {
    number(XATTRS, ino.0)
}

pub(super) fn xattr_total(ino: InodeId) -> Key {
    number(XATTR_TOTALS, ino.0)
}

pub(super) fn xattr(ino: InodeId, name: &XattrName) -> Key {
    Key::of(&[&xattrs(ino), name.as_bytes()])
}

pub(super) fn origin(id: OriginId) -> Key {
    number(ORIGINS, id.0)
}

pub(super) fn object(id: OriginObjectId) -> Key {
    number(OBJECTS, id.0)
}

pub(super) fn origin_bytes(ino: InodeId) -> Key {
    number(ORIGIN_BYTES, ino.0)
}

pub(super) fn stripe(id: StripeId) -> Key {
    number(STRIPES, id.0)
}

pub(super) fn stripes_of_node(node: NodeId) -> Key {
    Key::of(&[&[STRIPES_OF_NODE], &node.0.to_be_bytes()])
}

pub(super) fn stripe_of_node(node: NodeId, id: StripeId) -> Key {
    Key::of(&[&stripes_of_node(node), &id.0.to_be_bytes()])
}

pub(super) fn flawed(id: StripeId) -> Key {
    number(FLAWED, id.0)
}

pub(super) fn garbage_before(node: NodeId, time: Timestamp) -> Key {
    Key::of(&[&[GARBAGE], &node.0.to_be_bytes(), &time_bytes(time)])
}

pub(super) fn garbage_of(node: NodeId) -> Key {
    Key::of(&[&[GARBAGE], &node.0.to_be_bytes()])
}

pub(super) fn garbage(node: NodeId, since: Timestamp, shard: ShardId) -> Key {
    Key::of(&[&garbage_before(node, since), &shard.stripe.0.to_be_bytes(), &[shard.index]])
}

pub(super) fn trimmed(id: StripeId) -> Key {
    number(TRIMMED, id.0)
}

pub(super) fn forgotten(id: StripeId) -> Key {
    number(FORGOTTEN, id.0)
}

pub(super) fn orphans_before(time: Timestamp) -> Key {
    Key::of(&[&[ORPHANS], &time_bytes(time)])
}

pub(super) fn orphan(since: Timestamp, ino: InodeId) -> Key {
    Key::of(&[&orphans_before(since), &ino.0.to_be_bytes()])
}

pub(super) fn versions_in(owner: InodeId) -> Key {
    number(VERSIONS, owner.0)
}

/// The key of the earlier versions of a name in a directory, or of a file's content.
pub(super) fn versions(owner: InodeId, name: Option<&Name>) -> Key {
    Key::of(&[&versions_in(owner), name.map_or(&[], Name::as_bytes)])
}

pub(super) fn node(id: NodeId) -> Key {
    Key::of(&[&[NODES], &id.0.to_be_bytes()])
}

pub(super) fn removed_node(uuid: NodeUuid) -> Key {
    Key::of(&[&[REMOVED_NODES], &uuid.0.to_be_bytes()])
}

pub(super) fn draining_node(id: NodeId) -> Key {
    Key::of(&[&[DRAINING_NODES], &id.0.to_be_bytes()])
}

pub(super) fn locks(ino: InodeId) -> Key {
    number(LOCKS, ino.0)
}

pub(super) fn lock_queue(ino: InodeId) -> Key {
    number(LOCK_QUEUES, ino.0)
}

pub(super) fn locks_of_client(id: ClientId) -> Key {
    number(CLIENT_LOCKS, id.0)
}

pub(super) fn client_lock(id: ClientId, ino: InodeId) -> Key {
    Key::of(&[&locks_of_client(id), &ino.0.to_be_bytes()])
}

pub(super) fn client(id: ClientId) -> Key {
    number(CLIENTS, id.0)
}

pub(super) fn clients_seen_before(time: Timestamp) -> Key {
    Key::of(&[&[CLIENTS_SEEN], &time_bytes(time)])
}

pub(super) fn client_seen(time: Timestamp, id: ClientId) -> Key {
    Key::of(&[&clients_seen_before(time), &id.0.to_be_bytes()])
}

pub(super) fn answers(client: ClientId) -> Key {
    number(ANSWERS, client.0)
}

pub(super) fn answer(client: ClientId, sequence: u64) -> Key {
    Key::of(&[&answers(client), &sequence.to_be_bytes()])
}

/// The inode or name that a record belongs to, if clients cache this kind of record.
pub(super) fn subject(key: &[u8]) -> Option<ChangedObject> {
    let (table, rest) = key.split_first()?;
    if *table == META {
        return (write_backs() == key).then_some(ChangedObject::Inode(WRITE_BACK_INODE));
    }
    // Clients remember that no token has a scope.
    if *table == ACCESS && key.starts_with(&token_descriptions()) {
        return Some(ChangedObject::Inode(WRITE_BACK_INODE));
    }
    let (number, name) = rest.split_first_chunk()?;
    let ino = InodeId(u64::from_be_bytes(*number));
    match *table {
        // A client that waits for a lock asks again when the queue has changed.
        INODES | EXTENTS | XATTRS | LOCK_QUEUES => Some(ChangedObject::Inode(ino)),
        RECALLS => Some(ChangedObject::Inode(ino)),
        ENTRIES => Some(ChangedObject::Name(ino, Name::new(name).ok()?)),
        _ => None,
    }
}

/// The first key after all keys with this prefix. No prefix consists only of 0xff.
pub(super) fn end_of(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while end.last() == Some(&0xff) {
        end.pop();
    }
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end
}

/// The inode number at the start of a key.
pub(super) fn numbered(key: &[u8]) -> TxResult<InodeId> {
    match key.get(1..).and_then(|rest| rest.first_chunk()) {
        Some(number) => Ok(InodeId(u64::from_be_bytes(*number))),
        None => broken(format!("key {key:02x?} does not begin with an inode")),
    }
}

/// The last eight bytes of a key as a number.
pub(super) fn last_number(key: &[u8]) -> Option<u64> {
    key.last_chunk().map(|bytes| u64::from_be_bytes(*bytes))
}

fn number(table: u8, number: u64) -> Key {
    Key::of(&[&[table], &number.to_be_bytes()])
}

/// Encodes a time in twelve bytes that sort chronologically, including times before 1970.
fn time_bytes(time: Timestamp) -> [u8; 12] {
    let mut bytes = [0; 12];
    bytes[..8].copy_from_slice(&(time.seconds as u64 ^ 1 << 63).to_be_bytes());
    bytes[8..].copy_from_slice(&time.nanos.to_be_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_sort_as_they_pass() {
        let times = [(i64::MIN, 0), (-1, 999), (0, 0), (0, 1), (1, 0), (i64::MAX, 999_999_999)];
        let keys: Vec<_> = times.iter().map(|&(seconds, nanos)| time_bytes(Timestamp { seconds, nanos })).collect();
        assert!(keys.is_sorted());
    }

    #[test]
    fn the_end_of_a_prefix_is_after_all_its_keys_and_before_the_next_prefix() {
        assert_eq!(end_of(&[2, 0, 0xff]), [2, 1]);
        assert_eq!(end_of(&[2, 7]), [2, 8]);
        assert_eq!(end_of(&number(INODES, u64::MAX)), [INODES + 1]);
    }
}
