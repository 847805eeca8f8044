//! [`PublishOptions`]: the condition and the attributes with which a file is published, and its receipt.

use crate::client::Client;
use crate::error::{ErrorKind, Result};
use crate::ids::{FileKey, InodeId};
use torchfs_protocol::meta::publish::{PublicationReceipt, RECEIPT_ATTRIBUTE};
use torchfs_protocol::meta::{XattrMode, XattrName};

/// Settings of [`Upload::publish`](crate::Upload::publish).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PublishOptions {
    /// What must have the name. Default: anything.
    pub condition: PublishCondition,
    /// Extended attributes that appear together with the content. Those whose names begin with `user.torchfs.content.`
    /// describe it: the next commit of the file drops them, and copies take them along.
    pub attributes: Vec<(XattrName, Vec<u8>)>,
    /// A directory and a label. The same change records the publication there, and a directory takes only one. So a
    /// process can repeat the work of one that has crashed: see [`Client::receipt`].
    pub receipt: Option<(InodeId, String)>,
}

/// What must have a name for a file to be published there. Of several writers with one condition, one succeeds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum PublishCondition {
    /// A file, or nothing.
    #[default]
    Always,
    /// Nothing.
    Absent,
    /// This version of this file.
    Unchanged(FileKey),
}

/// Which names get the content of a published file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum LinkHandling {
    /// The target of a symbolic link, and all its hard links.
    #[default]
    Follow,
    /// Only the given name, as in an object store. A symbolic link is replaced, and hard links keep the old content.
    Replace,
}

/// What has become of the publication with its [receipt](PublishOptions::receipt) in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReceiptState {
    /// It may still happen.
    Open,
    /// It has made this version, and had this label.
    Published(FileKey, String),
    /// It can no longer happen.
    Cancelled,
}

impl Client {
    /// Reads the [receipt](PublishOptions::receipt) in a directory.
    pub async fn receipt(&self, directory: InodeId) -> Result<ReceiptState> {
        match self.namespace().xattr(directory, XattrName::new(RECEIPT_ATTRIBUTE)?).await {
            Err(error) if error.kind() == ErrorKind::NoAttribute => Ok(ReceiptState::Open),
            value => Ok(match PublicationReceipt::decode(&value?) {
                Some((file, label)) => ReceiptState::Published(file, label.to_owned()),
                None => ReceiptState::Cancelled,
            }),
        }
    }

    /// Cancels the [receipt](PublishOptions::receipt) in a directory if it is open. Returns its state afterwards.
    ///
    /// # Errors
    /// As [`Client::receipt`].
    pub async fn cancel_receipt(&self, directory: InodeId) -> Result<ReceiptState> {
        let name = XattrName::new(RECEIPT_ATTRIBUTE)?;
        match self.namespace().set_xattr(directory, name, Vec::new(), XattrMode::Create).await {
            Err(error) if error.kind() == ErrorKind::Exists => self.receipt(directory).await,
            set => set.map(|()| ReceiptState::Cancelled),
        }
    }
}
