//! The queries of features. The model has no snapshots, scopes, backups or leader, and its answers say so.

use super::{NamespaceModel, fail};
use crate::error::{ErrorKind, Result};
use crate::ids::{InodeId, StripeId};
use crate::integrity::FileHashes;
use crate::layout::Profile;
use crate::meta::maintenance::{
    ClusterOverview, MaintenanceAnswer, MaintenanceQuery, NodeOrders, UnnamedFiles, wasted_bytes,
};
use crate::meta::moves::StripeFate;
use crate::meta::publish::is_staging_name;
use crate::meta::{
    FORMAT_LEVEL, FeatureAnswer, FeatureQuery, FileKind, InodeXattrs, NodeState, SnapshotAnswer, SnapshotQuery,
    SnapshotTotals, SnapshotUsage, WriteRoom,
};
use std::collections::{BTreeMap, BTreeSet};

impl NamespaceModel {
    pub(super) fn answer(&self, query: &FeatureQuery) -> Result<FeatureAnswer> {
        Ok(match query {
            FeatureQuery::Origin(id) => FeatureAnswer::Origin(self.origin(*id)?.clone()),
            FeatureQuery::OriginObjects(ids) => FeatureAnswer::OriginObjects(self.origin_objects(ids)),
            FeatureQuery::OriginTotals => FeatureAnswer::OriginTotals(self.origin_totals()),
            FeatureQuery::WriteBack(ino) => FeatureAnswer::WriteBack(self.write_back(*ino)),
            FeatureQuery::Holders => FeatureAnswer::Holders(self.holders()),
            FeatureQuery::IsDelegated(id) => {
                FeatureAnswer::IsDelegated(self.delegations.values().any(|held| held.id == *id))
            }
            FeatureQuery::Names { query, .. } if !query.reads_names() => {
                return fail(ErrorKind::InvalidInput, "a holder's query must be a lookup, a listing or a path");
            }
            FeatureQuery::Names { holder, query } => FeatureAnswer::Names(self.query(Some(*holder), query)?),
            FeatureQuery::TreeTotals(directories) => FeatureAnswer::TreeTotals(self.exact_totals(directories)?),
            FeatureQuery::QuotaRoom(ino) => FeatureAnswer::QuotaRoom(self.quota_room(*ino)?),
            FeatureQuery::Quotas { after } => FeatureAnswer::Quotas(self.list_quotas(*after)?),
            FeatureQuery::WriteRoom { ino, .. } => {
                FeatureAnswer::WriteRoom(WriteRoom { quota: self.quota_room(*ino)?.bytes, ..WriteRoom::default() })
            }
            FeatureQuery::Snapshots(query) => FeatureAnswer::Snapshots(self.answer_snapshots(query)?),
            FeatureQuery::SnapshotSource(directory) => return self.in_no_snapshot(*directory),
            FeatureQuery::SnapshotUsage(directories) => {
                FeatureAnswer::SnapshotUsage(vec![Some(SnapshotUsage::default()); directories.len()])
            }
            FeatureQuery::TokenDescriptions => FeatureAnswer::TokenDescriptions(Vec::new()),
            FeatureQuery::ScopeDirectories => FeatureAnswer::ScopeDirectories(Vec::new()),
            FeatureQuery::UnhashedStripes => FeatureAnswer::UnhashedStripes(Some(self.unhashed_stripes())),
            FeatureQuery::FileDirectory(file) => FeatureAnswer::FileDirectory(self.directory_of(*file)),
            FeatureQuery::FormatLevel => FeatureAnswer::FormatLevel(FORMAT_LEVEL),
            // The model refuses the marks of failed saves, and forgets the hashes of small files.
            FeatureQuery::FailedSave(_) => FeatureAnswer::FailedSave(None),
            FeatureQuery::FileHashes(stripes) => FeatureAnswer::FileHashes(vec![FileHashes::default(); stripes.len()]),
            FeatureQuery::Successor(ino) => FeatureAnswer::Successor(self.successor(*ino)),
            FeatureQuery::Xattrs { inodes, prefix } => {
                FeatureAnswer::Xattrs(inodes.iter().map(|ino| self.xattrs_with_prefix(*ino, prefix)).collect())
            }
            FeatureQuery::Maintenance(query) => FeatureAnswer::Maintenance(self.answer_maintenance(query)?),
            FeatureQuery::Machines => return no_machines(),
            FeatureQuery::Changes { .. } => unreachable!("the store answers it from its feed"),
        })
    }

    fn answer_snapshots(&self, query: &SnapshotQuery) -> Result<SnapshotAnswer> {
        Ok(match query {
            SnapshotQuery::List { .. } => SnapshotAnswer::Snapshots(Vec::new()),
            SnapshotQuery::Progress(number) => {
                return fail(ErrorKind::NotFound, format!("there is no snapshot {number}"));
            }
            SnapshotQuery::OfRoot(directory) | SnapshotQuery::OfDirectory(directory) => {
                self.entries(*directory)?;
                SnapshotAnswer::Snapshots(Vec::new())
            }
            SnapshotQuery::Totals => SnapshotAnswer::Totals(SnapshotTotals::default()),
            SnapshotQuery::Hashes(files) => SnapshotAnswer::Hashes(vec![None; files.len()]),
            SnapshotQuery::Details(numbers) => SnapshotAnswer::Details(vec![None; numbers.len()]),
            SnapshotQuery::Index(directory) => return self.in_no_snapshot(*directory),
        })
    }

    fn answer_maintenance(&self, query: &MaintenanceQuery) -> Result<MaintenanceAnswer> {
        Ok(match query {
            MaintenanceQuery::Overview => MaintenanceAnswer::Overview(Box::new(self.overview())),
            MaintenanceQuery::WritableBytes(profile) => {
                MaintenanceAnswer::WritableBytes(self.writable_bytes(profile.checked()?))
            }
            MaintenanceQuery::ContentProfile(ino) => MaintenanceAnswer::ContentProfile(self.content_profile(*ino)?),
            MaintenanceQuery::FileProfiles(files) => {
                MaintenanceAnswer::FileProfiles(files.iter().map(|ino| self.content_profile(*ino).ok()).collect())
            }
            MaintenanceQuery::StagedBelow(top) => MaintenanceAnswer::StagedBelow(Some(self.staged_below(*top))),
            MaintenanceQuery::MayBeAtOrigin(location) => {
                MaintenanceAnswer::MayBeAtOrigin(self.has_origin_for(location))
            }
            MaintenanceQuery::LazyFiles(files) => {
                let is_lazy = |ino: &InodeId| self.inodes.get(ino).is_some_and(|inode| inode.origin_bytes() > 0);
                MaintenanceAnswer::LazyFiles(files.iter().copied().filter(is_lazy).collect())
            }
            MaintenanceQuery::UnnamedFiles { owners, .. } => {
                MaintenanceAnswer::UnnamedFiles(UnnamedFiles { files: self.unnamed_files(owners), next: None })
            }
            MaintenanceQuery::ScopeBorders(inodes) => {
                MaintenanceAnswer::ScopeBorders(vec![InodeId::ROOT; inodes.len()])
            }
            MaintenanceQuery::WidensAccess(moves) => MaintenanceAnswer::WidensAccess(vec![false; moves.len()]),
            // The model remembers no forwards, copies, authors or lost entries.
            MaintenanceQuery::StripeFates(stripes) => {
                let fate = |id| StripeFate { condition: self.condition(id), forwards: Vec::new(), targets: Vec::new() };
                MaintenanceAnswer::StripeFates(stripes.iter().map(|(id, _)| fate(*id)).collect())
            }
            MaintenanceQuery::StripeCopies(stripes) => MaintenanceAnswer::StripeCopies(vec![Vec::new(); stripes.len()]),
            MaintenanceQuery::Authors(versions) => MaintenanceAnswer::Authors(vec![None; versions.len()]),
            MaintenanceQuery::LostEntries(_) => MaintenanceAnswer::LostEntries(None),
            MaintenanceQuery::BackupBoundary => MaintenanceAnswer::BackupBoundary(StripeId(0)),
            // These concern the work of a leader.
            MaintenanceQuery::NodeOrders(_) => MaintenanceAnswer::NodeOrders(NodeOrders::default()),
            MaintenanceQuery::Report(_) => MaintenanceAnswer::Report(None),
            MaintenanceQuery::Peers => MaintenanceAnswer::Peers(Vec::new()),
            MaintenanceQuery::Uncommitted(_) => MaintenanceAnswer::Uncommitted,
            MaintenanceQuery::Tolerance => MaintenanceAnswer::Tolerance(None),
            MaintenanceQuery::EarlyExpiry => MaintenanceAnswer::EarlyExpiry(None),
            MaintenanceQuery::Revocations { .. } => {
                let revoked = self.tokens.iter().filter(|(_, token)| token.is_revoked());
                MaintenanceAnswer::Revocations(revoked.map(|(id, _)| *id).collect())
            }
            MaintenanceQuery::Stop(_) => return no_machines(),
        })
    }

    fn in_no_snapshot<T>(&self, directory: InodeId) -> Result<T> {
        self.entries(directory)?;
        fail(ErrorKind::InvalidInput, "this directory is in no snapshot")
    }

    /// A directory that has a name of the file.
    fn directory_of(&self, file: InodeId) -> Option<InodeId> {
        self.inodes.get(&file).filter(|inode| !inode.is_directory())?;
        let found = self.directories.iter().find(|(_, entries)| entries.values().any(|ino| *ino == file));
        found.map(|(directory, _)| *directory)
    }

    fn xattrs_with_prefix(&self, ino: InodeId, prefix: &str) -> Option<InodeXattrs> {
        let inode = self.inodes.get(&ino)?;
        let found = inode.xattrs.iter().filter(|(name, _)| name.as_bytes().starts_with(prefix.as_bytes()));
        Some((inode.version, found.map(|(name, value)| (name.clone(), value.clone())).collect()))
    }

    /// A file follows the directory of its latest name, while that exists.
    fn content_profile(&self, ino: InodeId) -> Result<Profile> {
        let inode = self.inode(ino)?;
        let last_directory = Some(inode.parent).filter(|parent| self.directories.contains_key(parent));
        let source = match inode.kind.kind() {
            FileKind::File => last_directory.or_else(|| self.directory_of(ino)).unwrap_or(ino),
            _ => ino,
        };
        self.profile(source).map(|(profile, _)| profile)
    }

    fn staged_below(&self, top: InodeId) -> Vec<InodeId> {
        let mut found = BTreeSet::new();
        for (directory, entries) in &self.directories {
            let has_staged = entries.keys().any(|name| is_staging_name(name.as_bytes()));
            if has_staged && self.upwards(*directory).any(|above| above == top) {
                found.extend(self.upwards(*directory).take_while(|above| *above != top).chain([top]));
            }
        }
        found.into_iter().collect()
    }

    fn has_origin_for(&self, location: &str) -> bool {
        self.origins.values().any(|origin| {
            let own = origin.url.split_once("://").map_or(origin.url.as_str(), |(_, own)| own).trim_end_matches('/');
            location.strip_prefix(own).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        })
    }

    fn unnamed_files(&self, owners: &[InodeId]) -> Vec<InodeId> {
        let mut files = Vec::new();
        for (&ino, inode) in &self.inodes {
            let mut possible_owners = self.upwards(inode.parent).chain(self.successor(ino));
            let is_unnamed_file = inode.kind.kind() == FileKind::File && inode.orphan_since.is_some();
            if is_unnamed_file && possible_owners.any(|owner| owners.contains(&owner)) {
                files.push(ino);
            }
        }
        files
    }

    fn unhashed_stripes(&self) -> u64 {
        let stripes = self.stripes.values().filter(|known| known.garbage_since.is_none()).map(|known| &known.stripe);
        stripes.filter(|stripe| stripe.shape.stored_shards().any(|index| stripe.hash(index).is_none())).count() as u64
    }

    /// It assumes that all nodes have the same free space.
    fn writable_bytes(&self, profile: Profile) -> Option<u64> {
        let running_nodes = self.nodes.iter().filter(|record| record.state == NodeState::Up).count();
        let stat = self.fs_stat();
        let bytes_per_shard = stat.capacity_bytes.saturating_sub(stat.used_bytes) / profile.shards() as u64;
        (running_nodes >= profile.shards()).then_some(bytes_per_shard * u64::from(profile.data))
    }

    fn overview(&self) -> ClusterOverview {
        let mut codes = BTreeMap::new();
        let mut node_bytes = BTreeMap::new();
        let mut compactable_bytes = 0;
        for known in self.stripes.values().filter(|known| known.garbage_since.is_none()) {
            let shape = &known.stripe.shape;
            let (_, code_bytes) = codes.entry((shape.profile.parity, shape.profile.data)).or_insert((shape.profile, 0));
            for (index, node) in known.stripe.nodes.iter().enumerate() {
                let Some(node) = node else { continue };
                *code_bytes += shape.shard_len(index) as u64;
                *node_bytes.entry(*node).or_default() += shape.shard_len(index) as u64;
            }
            compactable_bytes += wasted_bytes(shape, known.live_bytes);
        }

        ClusterOverview {
            codes: codes.into_values().collect(),
            node_bytes: node_bytes.into_iter().collect(),
            compactable_bytes,
            ..ClusterOverview::default()
        }
    }
}

fn no_machines<T>() -> Result<T> {
    fail(ErrorKind::Unsupported, "metadata in memory has no machines")
}
