//! Reads the extended attributes of many inodes in few requests.

use super::Namespace;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use futures::future::BoxFuture;
use std::collections::HashMap;
use torchfs_protocol::meta::{Attr, FeatureAnswer, FeatureQuery, InodeXattrs, TOTALS_MAX};

#[doc(hidden)]
impl Namespace {
    /// The attributes whose names begin with a prefix, which is not empty. Inodes without any may be left out.
    pub fn xattrs_of_all<'a, 'b>(
        &'a self,
        inodes: impl IntoIterator<Item = &'b Attr>,
        prefix: &'a str,
    ) -> BoxFuture<'a, Result<HashMap<InodeId, InodeXattrs>>> {
        let having = inodes.into_iter().filter(|attr| attr.xattr_bytes as usize > prefix.len());
        self.read_xattrs(having.map(|attr| attr.ino).collect(), prefix)
    }

    fn read_xattrs<'a>(
        &'a self,
        inodes: Vec<InodeId>,
        prefix: &'a str,
    ) -> BoxFuture<'a, Result<HashMap<InodeId, InodeXattrs>>> {
        self.home().boxed(async move {
            let (mut found, mut rest) = (HashMap::new(), &inodes[..]);
            while !rest.is_empty() {
                let inodes = rest.iter().take(TOTALS_MAX).copied().collect();
                let query = FeatureQuery::Xattrs { inodes, prefix: prefix.to_owned() };
                let answers = match self.store().query_feature(query).await? {
                    FeatureAnswer::Xattrs(answers) if (1..=rest.len()).contains(&answers.len()) => answers,
                    _ => return Err(Error::new(ErrorKind::Protocol, "metadata returned no attributes")),
                };
                let answered;
                (answered, rest) = rest.split_at(answers.len());
                found.extend(answered.iter().zip(answers).filter_map(|(ino, answer)| Some((*ino, answer?))));
            }
            Ok(found)
        })
    }
}
