//! [`StoredRevocations`]: the revoked tokens, in the data directory. Metadata that is restored from a backup learns the later
//! revocations from there.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use torchfs_core::{NodeUuid, Result};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::meta::MetaSession;
use torchfs_protocol::private_dir;
use torchfs_protocol::security::TokenId;

/// The file in the data directory. It has one token on each line.
const FILE: &str = "revoked-tokens";

#[derive(Debug)]
pub(crate) struct StoredRevocations {
    node: NodeUuid,
    file: PathBuf,
    /// `None` until the file is read.
    tokens: Option<BTreeSet<TokenId>>,
}

impl StoredRevocations {
    pub(crate) fn new(node: NodeUuid, directory: &Path) -> Self {
        StoredRevocations { node, file: directory.join(FILE), tokens: None }
    }

    pub(crate) fn tokens(&self) -> impl Iterator<Item = TokenId> {
        self.tokens.iter().flatten().copied()
    }

    /// Reports the stored tokens, and stores the answer. Fails with `Unsupported` below format level 14.
    pub(crate) async fn exchange(&mut self, meta: &MetaSession) -> Result<()> {
        if self.tokens.is_none() {
            let file = self.file.clone();
            let bytes = blocking(move || private_dir::read_bounded(&file, u32::MAX.into())).await?.unwrap_or_default();
            // A damaged line is left out. Other nodes have the token too.
            self.tokens = Some(String::from_utf8_lossy(&bytes).lines().filter_map(|line| line.parse().ok()).collect());
        }
        let revoked = meta.exchange_revocations(self.node, self.tokens().collect()).await?;
        if self.tokens().eq(revoked.iter().copied()) {
            return Ok(());
        }

        let file = self.file.clone();
        let text: String = revoked.iter().map(|token| format!("{token}\n")).collect();
        blocking(move || private_dir::replace_file(&file, &file.with_extension("tmp"), text.as_bytes())).await?;
        self.tokens = Some(revoked.iter().copied().collect());
        // The revocation waits for this report.
        meta.exchange_revocations(self.node, revoked).await.map(drop)
    }
}
