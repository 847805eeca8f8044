//! Raises the format level. Below [`FORMAT_LEVEL_MIN`] the leader serves no request and proposes nothing else, so only the
//! state machine knows the lower levels.

use crate::propose::check_migrated;
use crate::service::MetadataServer;
use torchfs_protocol::Result;
use torchfs_protocol::meta::FORMAT_LEVEL_MIN;
use torchfs_protocol::meta::InternalOp;
use torchfs_protocol::rpc::MetaFault;
use tracing::info;

impl MetadataServer {
    /// Waits until this leader has applied its log, and then activates the highest format level that it may.
    ///
    /// A quorum suffices for [`FORMAT_LEVEL_MIN`], because a lost node would otherwise lock the data. A higher level ends
    /// the rollback, so every member must support it.
    pub(crate) async fn raise_format_level(&self) -> Result<(), MetaFault> {
        self.consensus.read_barrier().await.map_err(|refused| self.proposer.fault(refused))?;

        let is_founded = self.state.cluster().borrow().is_some();
        let common = if is_founded {
            self.consensus.common_format_level()
        } else {
            Some(self.consensus.founding_format_level().await?)
        };
        let level = match common {
            Some(common) if common >= FORMAT_LEVEL_MIN => Some(common),
            _ => self.consensus.does_quorum_support(FORMAT_LEVEL_MIN).then_some(FORMAT_LEVEL_MIN),
        };

        if let Some(level) = level.filter(|level| *level > self.state.format_level()) {
            info!(level, "the metadata cluster uses this format level from now on");
            let release = env!("CARGO_PKG_VERSION").to_owned();
            self.proposer.propose_internal(InternalOp::SetFormatLevel { level, release }).await?;
        }
        Ok(check_migrated(&self.state)?)
    }
}
