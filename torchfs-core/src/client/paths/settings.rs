//! What a directory has of its own, and would lose with its inode.

use crate::AsPath;
use crate::client::Client;
use crate::error::{Context, Error, ErrorKind, Result};
use crate::ids::InodeId;
use crate::namespace::shown;
use futures::future::{BoxFuture, try_join_all};
use torchfs_protocol::meta::MetaOp;
use torchfs_protocol::meta::publish::PublishOp;

/// Directories that are queried at a time.
const DIRECTORIES_AT_A_TIME: usize = 128;

impl Client {
    /// [`Client::rmdir`], unless the directory has a policy or a quota of its own, or is in the scope of a token by name.
    ///
    /// # Errors
    /// As [`Client::rmdir`], with `NotEmpty` for such a directory.
    pub async fn rmdir_if_unconfigured<F>(&self, path: impl AsPath<F>) -> Result<()> {
        self.rmdir_if_unconfigured_after(path.path_bytes(), None).await
    }

    /// [`Client::rmdir_if_unconfigured`], if another operation succeeds in the same change.
    pub(crate) async fn rmdir_if_unconfigured_after(&self, path: &[u8], condition: Option<MetaOp>) -> Result<()> {
        let (ino, namespace) = (self.lstat(path).await?.ino, self.namespace());
        let rmdir = async {
            let (parent, name) = self.entry(path).await?;
            let begin = PublishOp::Transaction { without_settings: Some(ino), expected: Vec::new() };
            let ops = [Some(begin.into()), condition, Some(MetaOp::Rmdir { parent, name })];
            namespace.batch(ops.into_iter().flatten().collect()).await.map(drop)
        };
        Box::pin(rmdir).await.context(|| shown(path))
    }

    /// The names of the settings that each directory has itself, and does not inherit.
    #[doc(hidden)]
    pub fn own_settings<'a>(&'a self, directories: &'a [InodeId]) -> BoxFuture<'a, Result<Vec<Vec<&'static str>>>> {
        Box::pin(async move {
            let namespace = self.namespace();
            let quotas = &match namespace.quotas().await {
                // The client of a subdirectory cannot list them, and a cluster that still counts its files has none.
                Err(error) if matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::Conflict) => Vec::new(),
                quotas => quotas?,
            };
            let settings = |ino: InodeId| async move {
                let own = [
                    ("quota", quotas.iter().any(|quota| quota.ino == ino)),
                    ("ec", namespace.profile(ino).await?.1),
                    ("keep-deleted", namespace.retention(ino).await?.1),
                    ("write-back", namespace.write_back_setting(ino).await?.is_own),
                ];
                Ok::<Vec<_>, Error>(own.into_iter().filter_map(|(name, is_own)| is_own.then_some(name)).collect())
            };
            let mut found = Vec::new();
            for some in directories.chunks(DIRECTORIES_AT_A_TIME) {
                found.extend(try_join_all(some.iter().copied().map(settings)).await?);
            }
            Ok(found)
        })
    }
}
