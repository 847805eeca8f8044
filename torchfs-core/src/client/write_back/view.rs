//! Gives the client read-your-writes consistency while changes are queued.
//!
//! Lookups and attributes come from the queue's overlay, or from metadata with the queued attributes on top. Any other
//! query that a queued change affects, such as a listing or a read, waits for the commit and then goes to metadata.

use super::ChangeQueue;
use super::state::QueueState;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::InodeId;
use torchfs_protocol::meta::{Attr, Content, FileKind, MetaQuery, Name, QueryReply};

/// Where the answer to a query comes from.
enum AnswerSource {
    Queue(Result<QueryReply>),
    /// Metadata has it, except for attributes.
    Metadata,
    /// Metadata has it after the commit.
    AfterCommit,
}

fn source(state: &QueueState, query: &MetaQuery) -> AnswerSource {
    let known = |reply| AnswerSource::Queue(Ok(reply));
    let missing = |kind, message: String| AnswerSource::Queue(Err(Error::new(kind, message)));
    let ino = match query {
        _ if state.is_returning() => return AnswerSource::AfterCommit,
        MetaQuery::Lookup { parent, name } => {
            return match state.name(*parent, name).map(|queued| queued.ino.and_then(|ino| state.attr(ino))) {
                Some(Some(attr)) => known(QueryReply::Attr(attr)),
                Some(None) => missing(ErrorKind::NotFound, format!("there is no '{name}'")),
                None => AnswerSource::Metadata,
            };
        }
        MetaQuery::Resolve { .. } | MetaQuery::Versions { .. } => return AnswerSource::AfterCommit,
        MetaQuery::Attr(ino) | MetaQuery::Open(ino) | MetaQuery::Parent(ino) | MetaQuery::ReadLink(ino) => *ino,
        MetaQuery::Xattrs(ino) | MetaQuery::Profile(ino) | MetaQuery::Retention(ino) => *ino,
        MetaQuery::List { ino, .. } | MetaQuery::Xattr { ino, .. } | MetaQuery::Lock { ino, .. } => *ino,
        _ => return AnswerSource::Metadata,
    };
    let Some(attr) = state.attr(ino) else { return AnswerSource::Metadata };
    match (query, state.grant.as_ref().and_then(|grant| grant.directories.get(&ino))) {
        (MetaQuery::Attr(_), _) => known(QueryReply::Attr(attr)),
        (MetaQuery::Open(_), _) if attr.kind == FileKind::File && attr.size == 0 => {
            known(QueryReply::Opened(attr, Content::default()))
        }
        (MetaQuery::Xattrs(_), _) if attr.xattr_bytes == 0 => known(QueryReply::Names(Vec::new())),
        (MetaQuery::Xattr { name, .. }, _) if attr.xattr_bytes == 0 => {
            missing(ErrorKind::NoAttribute, format!("there is no extended attribute {name}"))
        }
        (MetaQuery::Profile(_), Some(held)) if attr.nlink > 0 => {
            known(QueryReply::Profile(held.profile, held.has_own_profile))
        }
        _ => AnswerSource::AfterCommit,
    }
}

impl ChangeQueue {
    pub(super) async fn answer(&self, query: MetaQuery) -> Result<QueryReply> {
        // Metadata may answer before a commit, and this task may continue after it.
        let (source, views) = {
            let state = self.state.lock();
            (source(&state, &query), state.sequences.iter().map(|sequence| sequence.view.clone()).collect::<Vec<_>>())
        };
        let queued = |ino| views.iter().rev().find_map(|view| view.inodes.lock().get(&ino).cloned());
        match source {
            AnswerSource::Queue(answer) => return answer,
            AnswerSource::AfterCommit => {}
            AnswerSource::Metadata => match self.session.query(query.clone()).await? {
                QueryReply::Attr(attr) => return Ok(QueryReply::Attr(queued(attr.ino).unwrap_or(attr))),
                QueryReply::Listing(listing)
                    if listing.entries.iter().any(|entry| queued(entry.attr.ino).is_some()) => {}
                reply => return Ok(reply),
            },
        }
        tracing::debug!(?query, "a query waits for the queue");
        // After a refusal too, metadata has the answer.
        drop(self.drain().await);
        self.session.query(query).await
    }

    pub(super) fn known_entry(&self, parent: InodeId, name: &Name) -> Option<Attr> {
        let state = self.state.lock();
        if state.is_returning() {
            return None;
        } else if let Some(queued) = state.name(parent, name) {
            return state.attr(queued.ino?);
        }
        match self.session.leased_answer(&MetaQuery::Lookup { parent, name: name.clone() })? {
            Ok(QueryReply::Attr(attr)) => Some(state.attr(attr.ino).unwrap_or(attr)),
            _ => None,
        }
    }
}
