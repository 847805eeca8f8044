//! [`StagedDirectory`]: a tree that is written under a staging name, and then takes the place of another in one step.

use super::displaced::record_path;
use super::plan::{
    CHANGED_NAMES_MAX, KeptDirectories, ListedTrees, NamedDirectory, ReplacementPlan, inheritance, rename,
};
use crate::AsPath;
use crate::RemotePath;
use crate::client::Client;
use crate::error::{Context, Error, ErrorKind, IfFound, Result};
use crate::ids::InodeId;
use crate::namespace::{TreePages, TreeRoot, refuse_frozen, shown, staging_name};
use futures::future::BoxFuture;
use std::time::SystemTime;
use torchfs_protocol::meta::publish::{MULTIPART_NAME, PublishOp, is_staging_name};
use torchfs_protocol::meta::{Attr, FileKind, MetaOp, RenameMode};
use torchfs_protocol::settings::BATCH_OPS_MAX;

/// The name of the new tree in its staging directory.
const TREE_NAME: &[u8] = b"new";

/// How often a publication is planned while other clients change its target.
const ATTEMPTS_MAX: usize = 32;

/// The next content of a directory. Any process may write below its [path](StagedDirectory::path), with any call.
///
/// Until it is published, it is *unfinished work*: no walk, dataset, copy or new snapshot has it. If it is neither
/// published nor aborted, it expires a day after its last change.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> torchfs_core::Result<()> {
/// # let client = torchfs_core::Client::in_memory().await?;
/// let staged = client.stage_directory("/models/small").await?;
/// client.write_file(staged.path().join(b"weights"), "1 2 3").await?;
/// assert!(client.stat("/models").await.is_err());
/// staged.publish().await?;
/// assert_eq!(client.read_file("/models/small/weights").await?, "1 2 3");
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct StagedDirectory {
    client: Client,
    target: RemotePath,
    path: RemotePath,
    ino: InodeId,
}

impl Client {
    /// Begins the next content of a directory, which need not exist. It is staged beside the target, or inside if the
    /// client may only write there.
    ///
    /// # Errors
    /// `NotDirectory` if a file or link has the name, `NotPermitted` for the root, `ReadOnly` in a snapshot, `NotEmpty`
    /// if the directory contains one, `PermissionDenied`.
    pub async fn stage_directory<F>(&self, target: impl AsPath<F>) -> Result<StagedDirectory> {
        let target = RemotePath::new(target.path_bytes());
        self.begin_directory(&target).await.context(|| &target)
    }

    /// Continues the staged directory with this [path](StagedDirectory::path) and [inode](StagedDirectory::ino), which
    /// another process may have begun.
    ///
    /// # Errors
    /// `InvalidInput` if the path is not that of a staged directory.
    pub fn resume_directory<F, G>(
        &self,
        target: impl AsPath<F>,
        path: impl AsPath<G>,
        ino: InodeId,
    ) -> Result<StagedDirectory> {
        let (target, path) = (RemotePath::new(target.path_bytes()), RemotePath::new(path.path_bytes()));
        if name_of(&path) != TREE_NAME || !is_staging_name(name_of(&path.parent())) {
            return Err(Error::new(ErrorKind::InvalidInput, format!("{path} is no staged directory")));
        }
        Ok(StagedDirectory { client: self.clone(), target, path, ino })
    }

    fn begin_directory<'a>(&'a self, target: &'a RemotePath) -> BoxFuture<'a, Result<StagedDirectory>> {
        Box::pin(async move {
            let old = self.list_target(target, &mut ListedTrees::default()).await?;
            let mut nearest = target.parent();
            while self.stat(&nearest).await.if_found()?.is_none() && nearest.bytes() != b"/" {
                nearest = nearest.parent();
            }
            let staging = match self.make_staging(&nearest, target).await {
                Err(error) if error.kind() == ErrorKind::PermissionDenied && old.is_some() => {
                    self.make_staging(target, target).await?
                }
                made => made?,
            };
            let path = staging.join(TREE_NAME);
            let made = async {
                let new = self.mkdir(&path).await?;
                if let Some((_, old)) = &old {
                    self.imitate(old, &new).await?;
                }
                Ok(StagedDirectory { client: self.clone(), target: target.clone(), path, ino: new.ino })
            };
            let made = made.await;
            if made.is_err() {
                warn_of_rest(&staging, self.purge_staged(&staging).await);
            }
            made
        })
    }

    async fn make_staging(&self, directory: &RemotePath, target: &RemotePath) -> Result<RemotePath> {
        // What has expired may fill the quota.
        if let Err(error) = self.expire_staged(directory, SystemTime::now().into()).await {
            tracing::debug!("unfinished work in {directory} stays: {error}");
        }
        let path = directory.join(staging_name(name_of(target))?.as_bytes());
        self.mkdir(&path).await.map(|_| path)
    }

    /// Gives a staged directory what new files inherit from the one that it stands for, and what protects them.
    async fn imitate(&self, old: &Attr, new: &Attr) -> Result<()> {
        let (profile, is_own) = self.namespace().profile(old.ino).await?;
        let code = is_own.then_some(MetaOp::SetProfile { ino: new.ino, profile: Some(profile) });
        self.apply_all(inheritance(old, new).into_iter().chain(code).collect()).await
    }

    async fn apply_all(&self, ops: Vec<MetaOp>) -> Result<()> {
        for ops in ops.chunks(BATCH_OPS_MAX) {
            self.namespace().batch(ops.to_vec()).await?.into_iter().try_for_each(|reply| reply.map(drop))?;
        }
        Ok(())
    }

    /// `None` if nothing has the name.
    async fn named_directory(&self, path: &RemotePath) -> Result<Option<(NamedDirectory, Attr)>> {
        let Some(resolved) = self.namespace().resolve_no_follow(path.bytes()).await.if_found()? else {
            return Ok(None);
        };
        let root = || Error::new(ErrorKind::NotPermitted, "the root cannot be replaced: name a directory below it");
        let (name, Some(attr)) = (resolved.name.ok_or_else(root)?, resolved.attr) else { return Ok(None) };
        refuse_frozen(&attr)?;
        let other = match attr.kind {
            FileKind::Directory => {
                return Ok(Some((
                    NamedDirectory { parent: resolved.parent, name, ino: attr.ino, path: path.clone() },
                    attr,
                )));
            }
            FileKind::Symlink => {
                format!(
                    "a symbolic link to {}: name the directory itself",
                    shown(&self.namespace().read_link(attr.ino).await?)
                )
            }
            _ => "no directory".to_owned(),
        };
        Err(Error::new(ErrorKind::NotDirectory, format!("this is {other}")))
    }

    async fn list_target(&self, path: &RemotePath, trees: &mut ListedTrees) -> Result<Option<(NamedDirectory, Attr)>> {
        let Some(found) = self.named_directory(path).await? else { return Ok(None) };
        Ok(self.list_tree(path, &found.1, trees).await.if_found()?.map(|()| found))
    }

    async fn list_tree(&self, path: &RemotePath, top: &Attr, trees: &mut ListedTrees) -> Result<()> {
        let mut pages = TreePages::new(self.namespace(), TreeRoot::from(top).with_staged(), path.clone(), usize::MAX);
        while let Some(page) = pages.next_page().await? {
            if let Some(snapshot) = page.omitted.first() {
                let snapshot = page.directory.join(snapshot.name.as_bytes());
                let message = format!("it contains the snapshot {snapshot}: remove that, or choose another directory");
                return Err(Error::new(ErrorKind::NotEmpty, message));
            }
            trees.0.entry(page.ino).or_default().extend(page.listing.entries.into_iter().map(|it| (it.name, it.attr)));
        }
        Ok(())
    }
}

/// Splits a path into the innermost staged directory that has it, and the path below that.
pub(crate) fn split_staged(path: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut found = None;
    let mut previous: &[u8] = &[];
    let mut start = 0;
    for name in path.split(|&byte| byte == b'/') {
        let end = start + name.len();
        if name == TREE_NAME && is_staging_name(previous) && previous != MULTIPART_NAME.as_bytes() {
            found = Some((&path[..end], path.get(end + 1..).unwrap_or_default()));
        }
        previous = name;
        start = end + 1;
    }
    found
}

fn name_of(path: &RemotePath) -> &[u8] {
    path.file_name().unwrap_or_default().as_encoded_bytes()
}

fn warn_of_rest(staging: &RemotePath, removed: Result<()>) {
    if let Err(error) = removed {
        tracing::warn!("{staging} stays until it expires: {error}");
    }
}

/// The result of a step that another client may have disturbed. `None` if it is worth planning again.
fn unless_disturbed<T>(result: Result<T>) -> Result<Option<T>> {
    use ErrorKind::{Exists, IsDirectory, NotDirectory, NotEmpty, NotFound, Stale};
    match result {
        Err(error) if matches!(error.kind(), Stale | Exists | NotFound | NotEmpty | IsDirectory | NotDirectory) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}

impl StagedDirectory {
    /// Where the new files belong.
    pub fn path(&self) -> &RemotePath {
        &self.path
    }

    /// The inode at its path.
    pub fn ino(&self) -> InodeId {
        self.ino
    }

    /// Makes a directory at a path below it. Files in there get the erasure code that the target has at that path.
    ///
    /// # Errors
    /// As [`Client::mkdir`].
    pub fn mkdir<'a>(&'a self, below: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let new = self.client.mkdir(self.path.join(below)).await?;
            match unless_disturbed(self.client.lstat(self.target.join(below)).await)? {
                Some(old) if old.kind == FileKind::Directory => {
                    self.client.imitate(&old, &new).await.if_found().map(drop)
                }
                _ => Ok(()),
            }
        })
    }

    /// Gives the target exactly the staged entries, in one durable change. Missing parents are made.
    ///
    /// Directories that stay keep their inodes, and so their scopes, quotas and policies. Replaced and removed files become
    /// earlier versions at their paths, and pass their owners on. If more than 4,095 names change, the largest subdirectories
    /// are exchanged whole, or else the target itself.
    ///
    /// # Errors
    /// Those of [`Client::stage_directory`]. `NotEmpty` if a setting or scope would be lost, `NoSpace` at a quota, and
    /// `Stale` if it was published or aborted before, or has expired. Unless the error is `Timeout`, the target is unchanged.
    /// `Io` if a write below it was discarded and not repeated, or if a writer of this client has uncommitted bytes there.
    pub fn publish(&self) -> BoxFuture<'_, Result<()>> {
        self.publish_in_mode(RenameMode::Replace)
    }

    /// [`StagedDirectory::publish`] on the condition that the target does not exist.
    ///
    /// # Errors
    /// Also `Exists`.
    pub fn publish_if_absent(&self) -> BoxFuture<'_, Result<()>> {
        self.publish_in_mode(RenameMode::NoReplace)
    }

    /// Removes what is staged, for good. It never changes the target, so it may follow any result of a publication.
    pub fn abort(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { self.client.discard_staged(&self.path.parent()).await })
    }

    fn publish_in_mode(&self, mode: RenameMode) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let (client, staging) = (&self.client, self.path.parent());
            for _ in 0..ATTEMPTS_MAX {
                let removed = match Box::pin(self.attempt(mode)).await.context(|| &self.target)? {
                    None => continue,
                    Some(0) => client.purge_staged(&staging).await,
                    Some(_) => client.discard_staged(&staging).await,
                };
                warn_of_rest(&staging, removed);
                return Ok(());
            }
            Err(Error::new(ErrorKind::Conflict, format!("other clients keep changing {}", self.target)))
        })
    }

    /// Returns the number of old trees that are in the staging directory now, or `None` if another client came between.
    pub(in crate::client) async fn attempt(&self, mode: RenameMode) -> Result<Option<u64>> {
        let (client, mut trees) = (&self.client, ListedTrees::default());
        let gone = || Error::new(ErrorKind::Stale, "what was staged for it is published, aborted or expired");
        let (staging, staging_attr) = client.named_directory(&self.path.parent()).await?.ok_or_else(gone)?;
        let (new, new_attr) =
            client.named_directory(&self.path).await?.filter(|it| it.0.ino == self.ino).ok_or_else(gone)?;
        Box::pin(client.require_complete(&self.path, &staging_attr)).await?;
        client.vfs().require_stored(&new_attr).await?;
        // This also recalls what other clients have queued there.
        client.list_tree(&self.path, &new_attr, &mut trees).await?;
        let Some((old, old_attr)) = client.list_target(&self.target, &mut trees).await? else {
            if client.stat(self.target.parent()).await.if_found()?.is_none() {
                client.mkdir_all(self.target.parent()).await?;
            }
            let (parent, name) = client.entry(self.target.bytes()).await?;
            let ops = vec![rename((new.parent, &new.name), (parent, &name), RenameMode::NoReplace)];
            return self
                .send(ReplacementPlan { ops, expected: vec![staging.with_entries(0)], ..Default::default() })
                .await;
        };
        if mode == RenameMode::NoReplace {
            return Err(Error::new(ErrorKind::Exists, "the name is taken"));
        }
        client.apply_all(trees.inheritances(&old_attr, &new_attr)).await?;
        for kept in KeptDirectories::CHOICES {
            let Some(plan) = ReplacementPlan::new(&trees, (&staging, &new), &old, kept)? else { continue };
            let reason = match kept {
                KeptDirectories::Below(u64::MAX) => "the new content lacks that directory".to_owned(),
                _ => format!("one step changes at most {CHANGED_NAMES_MAX} names"),
            };
            self.refuse_losses(&trees, &plan, &reason).await?;
            let records = plan.displaced.iter().map(|tree| record_path(&staging, tree)).collect::<Result<_>>()?;
            let sent = async {
                client.apply_all(records).await?;
                self.send(plan).await
            };
            match sent.await {
                // Metadata also limits the steps towards the root, and the recorded paths.
                Err(error) if error.kind() == ErrorKind::TooLarge => {}
                sent => return sent,
            }
        }
        Err(Error::new(ErrorKind::TooLarge, "the directory has too many others above it"))
    }

    /// Fails if a directory with a setting or a scope would lose its inode.
    async fn refuse_losses(&self, trees: &ListedTrees, plan: &ReplacementPlan, reason: &str) -> Result<()> {
        let mut lost: Vec<_> = plan.dropped.iter().flat_map(|top| trees.directories(top)).collect();
        let below_target = self.target.bytes().len();
        lost.retain(|it| !it.path.bytes()[below_target..].split(|&byte| byte == b'/').any(is_staging_name));
        if lost.is_empty() {
            return Ok(());
        }
        let inodes: Vec<InodeId> = lost.iter().map(|directory| directory.ino).collect();
        let scopes = self.client.namespace().scope_directories().await?;
        // Another writer may be replacing them. That one has checked them.
        let settings = self.client.own_settings(&inodes).await.if_found()?.unwrap_or_default();
        for (NamedDirectory { ino, path, .. }, settings) in lost.iter().zip(settings) {
            let what = match settings.first() {
                Some(setting) => format!("the setting `{setting}` of {path}"),
                None if scopes.contains(ino) => format!("the scope of a token on {path}"),
                None => continue,
            };
            let message =
                format!("{what} would be lost, because {reason}: set it on a directory above, or publish one below");
            return Err(Error::new(ErrorKind::NotEmpty, message));
        }
        Ok(())
    }

    async fn send(&self, ReplacementPlan { mut ops, expected, displaced, .. }: ReplacementPlan) -> Result<Option<u64>> {
        let namespace = self.client.namespace();
        self.client.separate_for(&ops).await?;
        ops.insert(0, PublishOp::Transaction { without_settings: None, expected }.into());
        let replies = namespace.batch(ops).await.and_then(|replies| replies.into_iter().collect::<Result<Vec<_>>>());
        Ok(unless_disturbed(replies)?.map(|_| displaced.len() as u64))
    }
}
