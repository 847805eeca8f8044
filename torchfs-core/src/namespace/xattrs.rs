//! Reads the extended attributes of many inodes in few requests.

use super::Namespace;
use crate::error::{Error, ErrorKind, IfFound, Result};
use crate::ids::{InodeId, Version};
use crate::meta::{Attr, ExtendedAnswer, ExtendedQuery, InodeXattrs, TOTALS_MAX};
use futures::future::{BoxFuture, try_join_all};
use std::collections::HashMap;

/// Below format level 11, so many inodes are asked for at a time.
const INODES_AT_A_TIME: usize = 16;

#[doc(hidden)]
impl Namespace {
    /// The attributes whose names begin with a prefix, which is not empty. Inodes without any may be left out.
    pub fn xattrs_of_all<'a, 'b>(
        &'a self,
        inodes: impl IntoIterator<Item = &'b Attr>,
        prefix: &'a str,
    ) -> BoxFuture<'a, Result<HashMap<InodeId, InodeXattrs>>> {
        let having = inodes.into_iter().filter(|attr| attr.xattr_bytes as usize > prefix.len());
        self.read_xattrs(having.map(|attr| (attr.ino, attr.version)).collect(), prefix)
    }

    fn read_xattrs<'a>(
        &'a self,
        inodes: Vec<(InodeId, Version)>,
        prefix: &'a str,
    ) -> BoxFuture<'a, Result<HashMap<InodeId, InodeXattrs>>> {
        self.home().boxed(async move {
            let (mut found, mut rest) = (HashMap::new(), &inodes[..]);
            while !rest.is_empty() {
                let inodes = rest.iter().take(TOTALS_MAX).map(|(ino, _)| *ino).collect();
                let query = ExtendedQuery::Xattrs { inodes, prefix: prefix.to_owned() };
                let answers = match self.store().query_extended(query).await {
                    Ok(ExtendedAnswer::Xattrs(answers)) if (1..=rest.len()).contains(&answers.len()) => answers,
                    Ok(_) => return Err(Error::new(ErrorKind::Protocol, "metadata returned no attributes")),
                    Err(error) if error.kind() == ErrorKind::Unsupported => {
                        let first = rest.iter().take(INODES_AT_A_TIME);
                        let reads: Vec<_> = first.map(|inode| self.read_each_xattr(*inode, prefix)).collect();
                        try_join_all(reads).await?
                    }
                    Err(error) => return Err(error),
                };
                let answered;
                (answered, rest) = rest.split_at(answers.len());
                found.extend(answered.iter().zip(answers).filter_map(|((ino, _), answer)| Some((*ino, answer?))));
            }
            Ok(found)
        })
    }

    async fn read_each_xattr(&self, (ino, version): (InodeId, Version), prefix: &str) -> Result<Option<InodeXattrs>> {
        let Some(mut names) = self.xattrs(ino).await.if_found()? else { return Ok(None) };
        names.retain(|name| name.as_bytes().starts_with(prefix.as_bytes()));
        let mut found = Vec::new();
        for name in names {
            match self.xattr(ino, name.clone()).await {
                Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NoAttribute) => {}
                value => found.push((name, value?)),
            }
        }
        Ok(Some((version, found)))
    }
}
