//! [`NewKeys`]: the keys that a plain copy adds to a bucket.
//!
//! The rule: a server may store an object under another name, which then looks like an extra object. So nothing is deleted
//! before a listing has shown each new key.

use super::keys::{directories_of, may_be_rewritten};
use crate::scratch::{ScratchList, ScratchTable};
use futures::TryStreamExt;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_objects::ObjectSource;

#[derive(Debug, Default)]
pub struct NewKeys {
    keys: ScratchList<String>,
    has_risky_key: bool,
}

impl NewKeys {
    pub fn push(&mut self, key: &str) -> Result<()> {
        self.has_risky_key |= may_be_rewritten(key);
        self.keys.push(&key.to_owned())
    }

    /// Adds the written keys that the bucket does not list to `failed`. Returns whether `extra` may be deleted.
    pub async fn check(
        &mut self,
        source: &ObjectSource,
        extra: &[String],
        failed: &mut Vec<(PathBuf, Error)>,
    ) -> Result<bool> {
        if !self.has_risky_key && (extra.is_empty() || self.keys.count() == 0) {
            return Ok(true);
        }
        let listed = ScratchTable::<str, ()>::default();
        let mut listing = source.list();
        while let Some(object) = listing.try_next().await? {
            listed.insert(&object.key, &())?;
        }

        let unwritten: HashSet<_> = failed.iter().map(|(path, _)| path.clone()).collect();
        let extra: HashSet<_> = extra.iter().map(String::as_str).collect();
        let earlier_failures = failed.len();
        for key in self.keys.read() {
            let key = key?;
            // MinIO does not list `a/b` while it has `a`.
            let is_hidden = directories_of(&key).any(|directory| extra.contains(directory));
            if !listed.contains(&key)? && !is_hidden && !unwritten.contains(Path::new(&key)) {
                let message = "the server has accepted this key, but does not list it, so it may have rewritten the \
                               name; nothing is deleted until the file is renamed or excluded";
                failed.push((key.into(), Error::new(ErrorKind::Unsupported, message)));
            }
            tokio::task::consume_budget().await;
        }
        Ok(failed.len() == earlier_failures)
    }
}
