//! [`ReceiveFetcher`]: the tasks that give received files their content. No file gets content with another hash.

use crate::offsite::large_file::store_verified;
use crate::offsite::report::is_damage;
use crate::offsite::source::{ExportCopy, SnapshotSender, WantedFile};
use crate::options::Progress;
use crate::sharing::shared_file;
use crate::walk::{EntryContent, SharedContent, SourceEntry};
use futures::future::BoxFuture;
use std::sync::Arc;
use torchfs_core::client::bulk::StreamRoom;
use torchfs_core::layout::Profile;
use torchfs_core::{Client, Error, InodeId, Result};
use torchfs_protocol::settings::PACK_BYTES_MAX;

/// An entry to create.
pub struct ReceivedItem {
    pub created: Box<SourceEntry>,
    pub supply: ContentSupply,
    pub failure: Option<Error>,
}

pub enum ContentSupply {
    /// It is no regular file, or a further name of one.
    Nothing,
    /// A file of the base snapshot has it.
    Base {
        ino: InodeId,
        size: u64,
    },
    Sender(Box<WantedFile>),
}

pub struct ReceiveFetcher {
    pub client: Client,
    pub sender: SnapshotSender,
    pub directory: InodeId,
    pub profile: Profile,
    pub progress: Arc<Progress>,
}

impl ReceiveFetcher {
    pub fn fill(self: Arc<Self>, mut items: Vec<ReceivedItem>) -> BoxFuture<'static, Result<Vec<ReceivedItem>>> {
        Box::pin(async move {
            let mut shared = Vec::new();
            let mut small = Vec::new();
            for item in &items {
                match &item.supply {
                    ContentSupply::Base { ino, .. } => shared.push(*ino),
                    ContentSupply::Sender(file) if file.entry.size <= PACK_BYTES_MAX => small.push(&**file),
                    _ => {}
                }
            }
            let mut versions = self.client.stored_versions(&shared).await.into_iter();
            let mut contents = self.sender.read_small(&small).await?.into_iter();

            for item in &mut items {
                let content = match &item.supply {
                    ContentSupply::Nothing => continue,
                    &ContentSupply::Base { ino, size } => {
                        let Some(version) = versions.next() else { unreachable!("each inode has a result") };
                        let stored = Some(shared_file(&version?)?);
                        Ok(EntryContent::Shared(Box::new(SharedContent { ino, size, stored })))
                    }
                    ContentSupply::Sender(file) if file.entry.size <= PACK_BYTES_MAX => {
                        let Some(content) = contents.next() else { unreachable!("each file has a result") };
                        content.map(EntryContent::Memory)
                    }
                    ContentSupply::Sender(file) => Box::pin(self.fetch_large(file)).await,
                };
                match content {
                    Ok(content) => item.created.what = content,
                    Err(error) => item.failure = Some(error),
                }
            }
            Ok(items)
        })
    }

    async fn fetch_large(&self, file: &WantedFile) -> Result<EntryContent> {
        let entry = &file.entry;
        if !entry.is_sparse {
            StreamRoom::new(self.directory, self.profile, None).admit_whole(&self.client, entry.size).await?;
        }
        let [likely, other] = self.sender.copies_of(entry).await?;
        match self.fetch_copy(file, likely).await {
            Err(error) if self.sender.may_have_other_copy(&error) => {
                self.fetch_copy(file, other).await.map_err(|second| if is_damage(&second) { error } else { second })
            }
            content => content,
        }
    }

    async fn fetch_copy(&self, file: &WantedFile, copy: ExportCopy) -> Result<EntryContent> {
        let entry = &file.entry;
        let pieces = self.sender.stream(file, copy).await?;
        let written = store_verified(&self.client, self.profile, entry, pieces, &self.progress).await?;
        Ok(EntryContent::Stored { written: Box::new(written), size: entry.size })
    }
}
