//! [`DamagedFiles`]: the large lazy files that this client knows to have failed their checksum.
//!
//! It serves no byte of such a version, and fetches nothing more of its object. Otherwise a retry would hide the error
//! from a program that has damaged bytes.

use crate::cache::DamageMarks;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{FileKey, InodeId};
use crate::messages::hinted;
use crate::namespace::Namespace;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use torchfs_protocol::meta::{FeatureOp, OriginObject};

const RESTART_REMEDY: &str = "earlier reads may have returned damaged bytes; restart this mount, agent or job, \
     which then fetches the file again";

const CACHE_REMEDY: &str = "earlier reads may have returned damaged bytes, and the cache may still have them; stop \
     this mount, agent or job, and remove its cache directory";

const IMPORT_REMEDY: &str = "earlier reads may have returned damaged bytes, and the cluster may still have them; \
     remove the file and import it again";

#[derive(Debug)]
pub(crate) struct DamagedFiles {
    /// It only grows, because a forgotten version would be served from the cache. Each entry takes a large download.
    found: watch::Sender<Vec<DamagedVersion>>,
    /// Spares each read the lock of `found`.
    has_any: AtomicBool,
    marks: Option<Arc<DamageMarks>>,
}

#[derive(Debug)]
struct DamagedVersion {
    key: FileKey,
    /// `None` if another process has found the mismatch.
    object: Option<OriginObject>,
    error: Error,
}

impl DamagedFiles {
    pub(super) fn new(marks: Option<Arc<DamageMarks>>) -> Self {
        DamagedFiles { found: watch::Sender::default(), has_any: AtomicBool::new(false), marks }
    }

    /// Fails for a damaged version. It precedes each read from a cache or from memory.
    pub fn check(&self, key: FileKey) -> Result<()> {
        self.refuse_if(|file| file.key == key)
    }

    /// Also fails for a later version, unless an import has given the file another object since.
    pub(super) fn check_fetch(&self, key: FileKey, object: Option<&OriginObject>) -> Result<()> {
        let has_object = |file: &DamagedVersion| object.is_some() && file.object.as_ref() == object;
        self.refuse_if(|file| file.key == key || (file.key.ino == key.ino && has_object(file)))
    }

    fn refuse_if(&self, is_match: impl Fn(&DamagedVersion) -> bool) -> Result<()> {
        if !self.has_any.load(Ordering::Acquire) {
            return Ok(());
        }
        self.found.borrow().iter().find(|file| is_match(file)).map_or(Ok(()), |file| Err(file.error.clone()))
    }

    /// Records a mismatch, marks the version in the cache, and drops its stored parts. Returns the error for readers.
    pub(super) async fn add(
        &self,
        namespace: &Namespace,
        key: FileKey,
        object: &OriginObject,
        mismatch: Error,
    ) -> Error {
        let record = |remedy| {
            let error = hinted(mismatch.clone(), remedy);
            self.record(DamagedVersion { key, object: Some(object.clone()), error: error.clone() });
            error
        };
        record(RESTART_REMEDY);
        let is_cache_safe = match &self.marks {
            Some(marks) => marks.add(key).await.is_ok(),
            None => true,
        };

        let revert = FeatureOp::RevertToOrigin { ino: key.ino, version: key.version };
        record(match Box::pin(namespace.apply(revert.into())).await.map_err(|error| error.kind()) {
            Ok(_) => RESTART_REMEDY,
            // A client that may not change the file has stored nothing of it.
            Err(ErrorKind::PermissionDenied) if is_cache_safe => RESTART_REMEDY,
            Err(ErrorKind::PermissionDenied) => CACHE_REMEDY,
            Err(_) => IMPORT_REMEDY,
        })
    }

    /// Learns the mismatches of the processes with which it shares the pages of its cache.
    pub async fn follow_marks(&self) {
        let Some(marks) = &self.marks else { return };
        // A disk that fails serves no pages either.
        let Ok(keys) = marks.added_to_shared().await else { return };
        for key in keys.into_iter().filter(|key| self.check(*key).is_ok()) {
            let message = "checksum mismatch: another process of this cache has received damaged bytes of the file";
            let error = hinted(Error::new(ErrorKind::Corrupt, message), RESTART_REMEDY);
            self.record(DamagedVersion { key, object: None, error });
        }
    }

    /// The inode of each damaged version, past and future, once its reads fail.
    pub fn inodes(&self) -> BoxStream<'static, InodeId> {
        let next = |(mut found, index): (watch::Receiver<Vec<DamagedVersion>>, usize)| async move {
            let ino = found.wait_for(|files| files.len() > index).await.ok()?[index].key.ino;
            Some((ino, (found, index + 1)))
        };
        stream::unfold((self.found.subscribe(), 0), next).boxed()
    }

    fn record(&self, file: DamagedVersion) {
        self.has_any.store(true, Ordering::Release);
        self.found.send_modify(|files| match files.iter_mut().find(|known| known.key == file.key) {
            Some(known) => *known = file,
            None => files.push(file),
        });
    }
}
