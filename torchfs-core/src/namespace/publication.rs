//! Sends the operations that give a name a whole new content.

use super::Namespace;
use crate::error::{Error, ErrorKind, Result};
use futures::future::BoxFuture;
use torchfs_protocol::meta::publish::{
    ExpectedEntry, FilePublication, PublishOp, PublishedContent, REVERTED_ATTRIBUTE, STAGING_PREFIX,
};
use torchfs_protocol::meta::{
    Attr, ContentChange, DeferredOp, IfExists, MetaOp, Name, NewKind, OpReply, OriginObject, XattrName,
};

/// How much of its target's name a staging name has.
const LABEL_LENGTH_MAX: usize = 40;

/// A new name for unfinished work. Its label tells a later job which leftovers are its own.
///
/// The label has the target in hexadecimal, because other programs search directories for parts of names.
pub(crate) fn staging_name(target: &[u8]) -> Result<Name> {
    let label: String = match target.strip_prefix(STAGING_PREFIX.as_bytes()) {
        Some(label) => String::from_utf8_lossy(label).chars().take(LABEL_LENGTH_MAX).collect(),
        None => target.iter().take(LABEL_LENGTH_MAX).map(|byte| format!("{byte:02x}")).collect(),
    };
    Name::new(format!("{STAGING_PREFIX}{label}-{:016x}", rand::random::<u64>()))
}

/// The publication with the effect of an operation that creates or replaces a regular file.
pub fn as_publication(op: &MetaOp) -> Option<Box<FilePublication>> {
    let (parent, name, inode, if_exists, content, attribute) = match (op, op.deferred()) {
        (MetaOp::Create { parent, name, inode, if_exists, content }, _) if inode.kind == NewKind::File => {
            let content = PublishedContent::Stored(content.clone().unwrap_or_else(ContentChange::nothing));
            (*parent, name.clone(), inode.clone(), if_exists, content, None)
        }
        (_, Some(DeferredOp::CreateLazy { parent, name, inode, if_exists, object, xattr })) => {
            (*parent, name.clone(), inode.clone(), if_exists, PublishedContent::Lazy(object.clone()), xattr.clone())
        }
        _ => return None,
    };
    let expected = match if_exists {
        IfExists::Replace => ExpectedEntry::Anything,
        IfExists::Fail => ExpectedEntry::Nothing,
        IfExists::Keep => return None,
    };
    let mut attributes = Vec::from_iter(attribute);
    let has_parts = matches!(&content, PublishedContent::Lazy(object) if object.size > OriginObject::PART_BYTES);
    if has_parts && expected == ExpectedEntry::Anything {
        // Once a part is stored, nothing else tells a replacement from a version that a write has made.
        attributes.push((XattrName::new(REVERTED_ATTRIBUTE).expect("the name is valid"), Vec::new()));
    }
    Some(Box::new(FilePublication {
        parent,
        name,
        inode,
        content,
        attributes,
        expected,
        breaks_links: false,
        receipt: None,
    }))
}

fn publication_in(op: &MetaOp) -> Option<&FilePublication> {
    if let Some(PublishOp::File(file)) = op.publishing() { Some(file) } else { None }
}

fn publishes(op: &MetaOp) -> bool {
    matches!(op, MetaOp::Create { if_exists: IfExists::Replace, .. })
        || matches!(op.deferred(), Some(DeferredOp::CreateLazy { if_exists: IfExists::Replace, .. }))
        || publication_in(op).is_some()
}

#[doc(hidden)]
impl Namespace {
    /// [`Namespace::apply_for_attr`], but readers of a file that the operation replaces keep their version.
    pub fn publish(&self, op: MetaOp) -> BoxFuture<'_, Result<Attr>> {
        Box::pin(async move {
            if !publishes(&op) {
                return self.apply_for_attr(op).await;
            }
            let reply = self.publish_batch(vec![op]).await?.remove(0)?;
            reply.attr().cloned().ok_or_else(|| Error::new(ErrorKind::Protocol, "metadata returned no inode"))
        })
    }

    /// The same for a [batch](crate::meta::MetaSession::batch).
    pub fn publish_batch(&self, mut ops: Vec<MetaOp>) -> BoxFuture<'_, Result<Vec<Result<OpReply>>>> {
        Box::pin(async move {
            if !ops.iter().any(publishes) {
                return self.batch(ops).await;
            }
            for op in ops.iter_mut().filter(|op| publishes(op)) {
                as_publication(op).into_iter().for_each(|file| *op = PublishOp::File(file).into());
            }
            let mut replies = self.send_together(ops.clone()).await?;
            // The search for hard links has a limit for each request.
            for (op, reply) in ops.into_iter().zip(&mut replies) {
                let may_replace = publication_in(&op).is_some_and(|file| file.expected != ExpectedEntry::Nothing);
                if may_replace && reply.as_ref().is_err_and(|error| error.kind() == ErrorKind::TooLarge) {
                    *reply = self.batch(vec![op]).await?.remove(0);
                }
            }
            Ok(replies)
        })
    }

    /// A single operation may share a request with those of other callers.
    async fn send_together(&self, mut ops: Vec<MetaOp>) -> Result<Vec<Result<OpReply>>> {
        if ops.len() == 1 { Ok(vec![self.apply(ops.remove(0)).await]) } else { self.batch(ops).await }
    }
}
