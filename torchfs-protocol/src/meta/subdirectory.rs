//! [`Subdirectory`]: a directory of a [`MetaStore`] as a separate file system.
//!
//! Its clients see the directory under the inode number of the root. Inode numbers in requests and answers are
//! translated, so clients cannot leave the directory. `..` and absolute links end at its root.

use super::maintenance::MaintenanceQuery;
use super::{
    Allocate, Allocation, Attr, ChangedObject, Command, FeatureAnswer, FeatureQuery, FileKind, Heartbeat,
    HeartbeatReply, MembersReply, MembersRequest, MetaQuery, MetaResponse, MetaStore, Name, OpenFilesReport,
    QueryReply, Resolved, SnapshotQuery, Watch, WatchAnswer, query_as,
};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, InodeId};
use crate::security::TokenId;
use crate::settings::{LINKS_FOLLOWED_MAX, PATH_BYTES_MAX};
use async_trait::async_trait;
use std::sync::Arc;

/// A directory as the root of a file system.
#[derive(Debug)]
pub struct Subdirectory {
    inner: Arc<dyn MetaStore>,
    /// The directory's number in `inner`.
    ino: InodeId,
    /// The client to name in queries: see [`FeatureQuery::Names`].
    holder: Option<ClientId>,
}

impl Subdirectory {
    /// Opens the directory at a path. Follows links.
    pub async fn open(inner: Arc<dyn MetaStore>, path: &[u8]) -> Result<Self> {
        let query = MetaQuery::Resolve { from: InodeId::ROOT, path: path.to_vec(), follow: true };
        let found = resolved(inner.query(query).await?)?;
        let attr = found.attr.ok_or_else(|| Error::new(ErrorKind::NotFound, "no such directory in the cluster"))?;
        match attr.kind {
            FileKind::Directory => Ok(Subdirectory { inner, ino: attr.ino, holder: None }),
            _ => Err(Error::new(ErrorKind::NotDirectory, "this is not a directory")),
        }
    }

    /// The directory with this number in the whole file system, whatever its name is by now.
    pub fn at(inner: Arc<dyn MetaStore>, ino: InodeId) -> Self {
        Subdirectory { inner, ino, holder: None }
    }

    /// The directory's number in the whole file system.
    pub fn ino(&self) -> InodeId {
        self.ino
    }

    /// Translates an inode number of a request.
    fn to_inner(&self, ino: &mut InodeId) {
        if *ino == InodeId::ROOT {
            *ino = self.ino;
        }
    }

    /// Translates an inode number of an answer. The real root gets a number that no inode has here.
    fn to_outer(&self, ino: &mut InodeId) {
        match *ino {
            found if found == self.ino => *ino = InodeId::ROOT,
            InodeId::ROOT => *ino = self.ino,
            _ => {}
        }
    }

    fn changes_to_outer(&self, changes: &mut WatchAnswer) {
        for change in changes.changed.iter_mut().flatten().flat_map(|changed| &mut changed.what) {
            let (ChangedObject::Inode(ino) | ChangedObject::Name(ino, _)) = change;
            self.to_outer(ino);
        }
    }

    /// Answers a query without leaving the directory.
    async fn answer(&self, query: MetaQuery) -> Result<QueryReply> {
        match query {
            MetaQuery::Resolve { from, path, follow } => {
                self.resolve(from, path, follow).await.map(QueryReply::Resolved)
            }
            MetaQuery::Parent(ino) => self.parent(ino).await,
            query => self.ask(query).await,
        }
    }

    async fn answer_feature(&self, query: FeatureQuery) -> Result<FeatureAnswer> {
        match query {
            FeatureQuery::Names { holder, query } => {
                let of_holder = Subdirectory { inner: self.inner.clone(), ino: self.ino, holder: Some(holder) };
                of_holder.answer(query).await.map(FeatureAnswer::Names)
            }
            FeatureQuery::WriteBack(mut ino) => {
                self.to_inner(&mut ino);
                self.inner.query_feature(FeatureQuery::WriteBack(ino)).await
            }
            FeatureQuery::QuotaRoom(mut ino) => {
                self.to_inner(&mut ino);
                self.inner.query_feature(FeatureQuery::QuotaRoom(ino)).await
            }
            FeatureQuery::WriteRoom { mut ino, profile, bytes } => {
                self.to_inner(&mut ino);
                self.inner.query_feature(FeatureQuery::WriteRoom { ino, profile, bytes }).await
            }
            FeatureQuery::SnapshotSource(mut ino) => {
                self.to_inner(&mut ino);
                let mut answer = self.inner.query_feature(FeatureQuery::SnapshotSource(ino)).await?;
                if let FeatureAnswer::SnapshotSource(source) = &mut answer {
                    self.to_outer(source);
                }
                Ok(answer)
            }
            FeatureQuery::FormatLevel
            | FeatureQuery::FailedSave(_)
            | FeatureQuery::Successor(_)
            | FeatureQuery::FileHashes(_) => self.inner.query_feature(query).await,
            FeatureQuery::Maintenance(mut query) => {
                if let MaintenanceQuery::ContentProfile(ino)
                | MaintenanceQuery::LostEntries(ino)
                | MaintenanceQuery::StagedBelow(ino) = &mut query
                {
                    self.to_inner(ino);
                }
                // Borders are only compared with each other, so the answer keeps its numbers.
                if let MaintenanceQuery::ScopeBorders(inodes) | MaintenanceQuery::UnnamedFiles { owners: inodes, .. } =
                    &mut query
                {
                    inodes.iter_mut().for_each(|ino| self.to_inner(ino));
                }
                if let MaintenanceQuery::WidensAccess(moves) = &mut query {
                    moves.iter_mut().flat_map(|(source, target)| [source, target]).for_each(|ino| self.to_inner(ino));
                }
                self.inner.query_feature(FeatureQuery::Maintenance(query)).await
            }
            FeatureQuery::FileDirectory(file) => {
                let mut answer = self.inner.query_feature(FeatureQuery::FileDirectory(file)).await?;
                if let FeatureAnswer::FileDirectory(Some(directory)) = &mut answer {
                    self.to_outer(directory);
                }
                Ok(answer)
            }
            FeatureQuery::Xattrs { mut inodes, prefix } => {
                inodes.iter_mut().for_each(|ino| self.to_inner(ino));
                self.inner.query_feature(FeatureQuery::Xattrs { inodes, prefix }).await
            }
            FeatureQuery::TreeTotals(mut directories) => {
                directories.iter_mut().for_each(|ino| self.to_inner(ino));
                self.inner.query_feature(FeatureQuery::TreeTotals(directories)).await
            }
            FeatureQuery::SnapshotUsage(mut directories) => {
                directories.iter_mut().for_each(|ino| self.to_inner(ino));
                self.inner.query_feature(FeatureQuery::SnapshotUsage(directories)).await
            }
            FeatureQuery::ScopeDirectories => {
                let mut answer = self.inner.query_feature(query).await?;
                if let FeatureAnswer::ScopeDirectories(directories) = &mut answer {
                    directories.iter_mut().for_each(|ino| self.to_outer(ino));
                }
                Ok(answer)
            }
            FeatureQuery::Changes { .. } => {
                let mut answer = self.inner.query_feature(query).await?;
                if let FeatureAnswer::Changes { answer, .. } = &mut answer {
                    self.changes_to_outer(answer);
                }
                Ok(answer)
            }
            FeatureQuery::Quotas { .. } => {
                Err(Error::new(ErrorKind::Unsupported, "only a client of the whole file system can list its quotas"))
            }
            FeatureQuery::Snapshots(mut query) => {
                match &mut query {
                    SnapshotQuery::OfRoot(ino) | SnapshotQuery::OfDirectory(ino) | SnapshotQuery::Index(ino) => {
                        self.to_inner(ino)
                    }
                    SnapshotQuery::List { .. } => {
                        let message = "only a client of the whole file system can list its snapshots";
                        return Err(Error::new(ErrorKind::Unsupported, message));
                    }
                    SnapshotQuery::Progress(_) | SnapshotQuery::Totals | SnapshotQuery::Hashes(_) => {}
                    SnapshotQuery::Details(_) => {}
                }
                self.inner.query_feature(FeatureQuery::Snapshots(query)).await
            }
            // It describes the whole cluster.
            FeatureQuery::Machines | FeatureQuery::UnhashedStripes | FeatureQuery::TokenDescriptions => {
                self.inner.query_feature(query).await
            }
            // Neither these queries nor their answers have the number of a file or directory.
            FeatureQuery::Origin(_)
            | FeatureQuery::OriginObjects(_)
            | FeatureQuery::OriginTotals
            | FeatureQuery::Holders
            | FeatureQuery::IsDelegated(_) => self.inner.query_feature(query).await,
        }
    }

    async fn ask(&self, mut query: MetaQuery) -> Result<QueryReply> {
        if let Some(ino) = query.inode_mut() {
            self.to_inner(ino);
        }
        let mut answer = query_as(&*self.inner, self.holder, query).await?;
        match &mut answer {
            QueryReply::Attr(attr) => self.to_outer(&mut attr.ino),
            QueryReply::Resolved(Resolved { parent, attr, .. }) => {
                self.to_outer(parent);
                attr.iter_mut().for_each(|attr| self.to_outer(&mut attr.ino));
            }
            // Files, entries below the directory, and answers without an inode number.
            _ => {}
        }
        Ok(answer)
    }

    /// Resolves a path name by name. The store itself would follow `..` and absolute links out of the directory.
    async fn resolve(&self, from: InodeId, path: Vec<u8>, follow: bool) -> Result<Resolved> {
        if path.len() > PATH_BYTES_MAX {
            return Err(Error::new(ErrorKind::NameTooLong, format!("path of {} bytes", path.len())));
        }
        let (mut at, mut path, mut links) = (from, path, 0);
        loop {
            let end = path.iter().position(|&byte| byte == b'/').unwrap_or(path.len());
            let (first, rest) = (path[..end].to_vec(), path.get(end + 1..).map(<[u8]>::to_vec));
            if first.is_empty() || first == b"." {
                match rest {
                    Some(rest) => path = rest,
                    None => return self.arrive(at).await,
                }
                continue;
            }
            if first == b".." {
                at = attr(self.parent(at).await?)?.ino;
                path = rest.unwrap_or_default();
                continue;
            }
            let found = self.step(at, first).await?;
            let is_last = |rest: &[u8]| rest.split(|&byte| byte == b'/').all(|part| part.is_empty() || part == b".");
            match (found.attr.as_ref().map(|attr| (attr.ino, attr.kind)), rest) {
                (None, rest) if rest.as_deref().is_none_or(is_last) => return Ok(found),
                (None, _) => {
                    let name = found.name.as_ref().map(Name::to_string).unwrap_or_default();
                    return Err(Error::new(ErrorKind::NotFound, format!("no such directory: {name}")));
                }
                (Some((ino, FileKind::Directory)), rest) => (at, path) = (ino, rest.unwrap_or_default()),
                (Some((ino, FileKind::Symlink)), rest) if rest.is_some() || follow => {
                    links += 1;
                    if links > LINKS_FOLLOWED_MAX {
                        return Err(Error::new(ErrorKind::SymlinkLoop, "too many levels of symbolic links"));
                    }
                    let QueryReply::Bytes(target) = self.ask(MetaQuery::ReadLink(ino)).await? else { return wrong() };
                    at = if target.starts_with(b"/") { InodeId::ROOT } else { at };
                    path = rest.map_or_else(|| target.clone(), |rest| [&target, &b"/"[..], &rest].concat());
                }
                (_, Some(_)) => return Err(Error::new(ErrorKind::NotDirectory, "this is not a directory")),
                (_, None) => return Ok(found),
            }
        }
    }

    /// Resolves one name in a directory.
    async fn step(&self, from: InodeId, name: Vec<u8>) -> Result<Resolved> {
        let name = Name::new(name)?;
        let query = MetaQuery::Resolve { from, path: name.as_bytes().to_vec(), follow: false };
        resolved(self.ask(query).await?)
    }

    /// Returns the directory at the end of a path.
    async fn arrive(&self, at: InodeId) -> Result<Resolved> {
        if at == InodeId::ROOT {
            let root = attr(self.ask(MetaQuery::Attr(at)).await?)?;
            return Ok(Resolved { parent: at, name: None, attr: Some(root) });
        }
        resolved(self.ask(MetaQuery::Resolve { from: at, path: Vec::new(), follow: false }).await?)
    }

    async fn parent(&self, ino: InodeId) -> Result<QueryReply> {
        let query = if ino == InodeId::ROOT { MetaQuery::Attr(ino) } else { MetaQuery::Parent(ino) };
        self.ask(query).await
    }
}

fn wrong<T>() -> Result<T> {
    Err(Error::new(ErrorKind::Protocol, "metadata sent a response of the wrong kind"))
}

fn attr(answer: QueryReply) -> Result<Attr> {
    if let QueryReply::Attr(attr) = answer { Ok(attr) } else { wrong() }
}

fn resolved(answer: QueryReply) -> Result<Resolved> {
    if let QueryReply::Resolved(resolved) = answer { Ok(resolved) } else { wrong() }
}

#[async_trait]
#[warn(clippy::missing_trait_methods)]
impl MetaStore for Subdirectory {
    async fn apply(&self, mut command: Command) -> Result<MetaResponse> {
        command.op.ops_mut().iter_mut().flat_map(|op| op.inodes_mut()).for_each(|ino| self.to_inner(ino));
        let mut response = self.inner.apply(command).await?;
        let inodes = match &mut response {
            MetaResponse::Single(reply) => reply.inodes_mut(),
            MetaResponse::Batch(replies) => replies.iter_mut().flatten().flat_map(|reply| reply.inodes_mut()).collect(),
        };
        inodes.into_iter().for_each(|ino| self.to_outer(ino));
        Ok(response)
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        match query {
            MetaQuery::Feature(query) => self.answer_feature(*query).await.map(QueryReply::from),
            query => self.answer(query).await,
        }
    }

    async fn allocate(&self, request: Allocate) -> Result<Vec<Allocation>> {
        self.inner.allocate(request).await
    }

    async fn heartbeat(&self, beat: Heartbeat) -> Result<HeartbeatReply> {
        self.inner.heartbeat(beat).await
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        let mut changes = self.inner.watch(watch).await?;
        self.changes_to_outer(&mut changes);
        Ok(changes)
    }

    async fn report_open_files(&self, report: OpenFilesReport) -> Result<()> {
        self.inner.report_open_files(report).await
    }

    fn token(&self) -> Option<TokenId> {
        self.inner.token()
    }

    async fn change_members(&self, request: MembersRequest) -> Result<MembersReply> {
        self.inner.change_members(request).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::ClusterId;
    use crate::layout::Profile;
    use crate::meta::memory::MemoryMeta;
    use crate::meta::{IfExists, MetaSession, NewInode, NewKind, conformance};

    fn name(text: &str) -> Name {
        Name::new(text).expect("a name")
    }

    fn inode(kind: NewKind) -> NewInode {
        NewInode { kind, mode: 0o755, uid: 0, gid: 0, mtime: None }
    }

    /// A new cluster with an empty directory `/sub`, its number, and the directory as a store.
    async fn cluster() -> (MetaSession, InodeId, Arc<dyn MetaStore>) {
        let whole = Arc::new(MemoryMeta::new(ClusterId(1), Profile::DEFAULT));
        let session = MetaSession::new(whole.clone());
        let made = session.create(InodeId::ROOT, name("sub"), inode(NewKind::Directory), IfExists::Fail).await;
        let sub = Subdirectory::open(whole, b"/sub").await.expect("opens");
        (session, made.expect("makes").ino, Arc::new(sub))
    }

    #[tokio::test]
    async fn a_subdirectory_is_a_file_system() {
        conformance::run(|| async { cluster().await.2 }).await;
    }

    #[tokio::test]
    async fn nothing_outside_the_directory_can_be_reached() {
        let (whole, ino, store) = cluster().await;
        let sub = MetaSession::new(store.clone());
        let make = async |meta: &MetaSession, text: &str, kind: NewKind| {
            meta.create(InodeId::ROOT, name(text), inode(kind), IfExists::Fail).await.expect("makes")
        };
        make(&whole, "secret", NewKind::File).await;
        make(&sub, "up", NewKind::Symlink(b"../secret".to_vec())).await;
        make(&sub, "absolute", NewKind::Symlink(b"/secret".to_vec())).await;
        for path in ["secret", "../secret", "/../secret", "up", "absolute"] {
            assert_eq!(sub.resolve(path.as_bytes()).await.expect("is missing").attr, None, "{path}");
        }
        assert_eq!(sub.parent(InodeId::ROOT).await.expect("is its own").ino, InodeId::ROOT);
        assert_eq!(whole.attr(ino).await.expect("is there").mtime, sub.attr(InodeId::ROOT).await.expect("is").mtime);
        let mut seen = sub.watch(None).await.expect("watches").upto;
        make(&whole, "other", NewKind::File).await;
        whole.create(ino, name("new"), inode(NewKind::File), IfExists::Fail).await.expect("makes");
        let (new, mut told) = (ChangedObject::Name(InodeId::ROOT, name("new")), Vec::new());
        while !told.contains(&new) {
            let changes = sub.watch(Some(seen)).await.expect("watches");
            seen = changes.upto;
            told.extend(changes.changed.expect("nothing was missed").into_iter().flat_map(|changed| changed.what));
        }
        assert!(!told.contains(&ChangedObject::Name(InodeId::ROOT, name("other"))), "{told:?}");
        for (path, kind) in
            [("/none", ErrorKind::NotFound), ("/none/x", ErrorKind::NotFound), ("/secret", ErrorKind::NotDirectory)]
        {
            let refused = Subdirectory::open(whole.store().clone(), path.as_bytes()).await.expect_err(path);
            assert_eq!(refused.kind(), kind, "{refused}");
        }
        whole.rmdir(InodeId::ROOT, name("sub")).await.expect_err("is not empty");
    }
}
