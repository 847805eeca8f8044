//! [`DamagedFiles`]: the large lazy files in which this client has found a checksum mismatch.
//!
//! It fetches nothing more for them. Otherwise a retry would hide the error from a program that has damaged bytes.

use crate::error::{Error, Result};
use crate::ids::{FileKey, InodeId};
use crate::messages::hinted;
use crate::meta::{ExtendedOp, OriginObject};
use crate::namespace::Namespace;
use crate::recent_map::RecentMap;
use parking_lot::Mutex;

const FILES_KEPT: usize = 1024;

const REMEDY_AFTER_REVERT: &str = "earlier reads may have returned damaged bytes; restart this mount, agent or job, \
     which then fetches the file again";

const REMEDY_WITHOUT_REVERT: &str = "earlier reads may have returned damaged bytes, and the cluster or the cache may \
     still have them; remove the file and import it again, or remove the cache directory of a mounted bucket";

#[derive(Debug, Default)]
pub(super) struct DamagedFiles(Mutex<RecentMap<InodeId, (OriginObject, Error), FILES_KEPT>>);

impl DamagedFiles {
    /// Fails for a damaged file, unless an import has given it another object since.
    pub fn check(&self, ino: InodeId, object: Option<&OriginObject>) -> Result<()> {
        match self.0.lock().get(ino) {
            Some((damaged, error)) if object.is_none_or(|object| object == damaged) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    /// Records a mismatch, and drops the stored parts of the file. Returns the error for its readers.
    pub async fn add(&self, namespace: &Namespace, file: FileKey, object: &OriginObject, mismatch: Error) -> Error {
        let record = |remedy| {
            let error = hinted(mismatch.clone(), remedy);
            self.0.lock().insert(file.ino, (object.clone(), error.clone()));
            error
        };
        let error = record(REMEDY_WITHOUT_REVERT);
        let revert = ExtendedOp::RevertToOrigin { ino: file.ino, version: file.version };
        if Box::pin(namespace.apply(revert.into())).await.is_ok() { record(REMEDY_AFTER_REVERT) } else { error }
    }
}
