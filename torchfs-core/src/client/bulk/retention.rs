//! What a bulk loader needs besides [`Client::namespace`] and [`Client::stripes`]: the owner and permissions of its
//! files, and time to commit them.

use crate::client::{Client, FileCreator};
use std::sync::Arc;

/// Keeps written stripes in the cluster until they are committed; see [`Client::retain_uncommitted`].
#[derive(Debug)]
#[must_use = "the stripes are retained until this is dropped"]
pub struct StripeRetention(#[expect(dead_code, reason = "the client counts its clones")] Arc<()>);

impl Client {
    /// User and group that own the files and directories which this client creates by path.
    pub fn owner(&self) -> (u32, u32) {
        self.creator.owner
    }

    /// Permission bits that new files and directories do not get; see [`ClientBuilder::umask`].
    ///
    /// [`ClientBuilder::umask`]: crate::client::ClientBuilder::umask
    pub fn umask(&self) -> u32 {
        self.creator.umask
    }

    /// A clone whose new files and directories have another [owner](Client::owner) and [umask](Client::umask).
    pub fn with_creator(&self, owner: (u32, u32), umask: u32) -> Client {
        Client { creator: FileCreator { owner, umask: umask & 0o777 }, ..self.clone() }
    }

    /// A clone for one upload. The cluster retains what is written with its [stripes](Client::stripes). When it and its
    /// clones are dropped, the stripes that were not committed are freed.
    pub fn for_upload(&self) -> Client {
        Client { upload_stripes: Some(self.inner.stripes.with_new_owner()), ..self.clone() }
    }

    /// Retains all stripes that this client has written and not committed, now and later, until the result is dropped.
    /// Otherwise the cluster deletes a stripe that no file refers to after a day, or after ten minutes for a token
    /// with a scope.
    ///
    /// Programs need it if they write stripes with [`Client::stripes`]. An open [`File`](crate::client::File) retains its own.
    pub fn retain_uncommitted(&self) -> StripeRetention {
        StripeRetention(self.inner.writing.retentions.clone())
    }
}
