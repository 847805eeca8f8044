//! Administration of a cluster: what `torchfs status`, `fsck`, `repair`, `node`, `meta`, `token` and `tls` do.
//!
//! The metadata leader knows the nodes and the reported state of each shard, and directs repair. So most functions only
//! query it, or change a setting and poll for the result. [`fsck()`] and [`repair()`] also check the storage
//! nodes themselves, and so find damage that no node has reported yet.
//!
//! Most functions take a [`Client`](crate::Client). Changes need the credentials of an administrator. Besides the
//! errors that they name, all functions return `PermissionDenied`, and `Unavailable` if metadata does not respond.
//!
//! ```no_run
//! use torchfs_core::Client;
//! use torchfs_core::admin::{self, CheckDepth, Verdict};
//! # async fn example() -> torchfs_core::Result<()> {
//! let client = Client::connect_default().await?;
//! let health = admin::health(&client).await?;
//! println!("{health}"); // HEALTHY: tolerates 2 storage node failures and 1 metadata node failure, or ...
//!
//! let mut check = admin::fsck(&client, "/data", CheckDepth::Data, Default::default()).await?;
//! while let Some(file) = check.next_finding().await? {
//!     println!("{} is {:?}: {}", file.path, file.condition, file.remedy);
//! }
//! if check.finish().await?.verdict != Verdict::Healthy {
//!     for (path, error) in admin::repair(&client, "/data").await?.failed {
//!         println!("{path} cannot be repaired now: {error}");
//!     }
//! }
//! # Ok(())
//! # }
//! ```

mod assessment;
mod comparison;
mod faults;
mod files;
mod findings;
mod fsck;
mod health;
mod loss;
mod machines;
mod maintenance;
mod members;
mod nodes;
mod peers;
mod repair;
mod repair_status;
mod tls;
mod tokens;
mod tolerance;
mod upkeep;

pub use assessment::{HealthReport, Verdict};
pub use comparison::{CheckDepth, UnneededShards};
pub use faults::ShardFault;
pub use files::{AffectedFile, affected_files};
pub use findings::HealthFindings;
pub use fsck::{FileFinding, FileSystemCheck, FsckReport, fsck};
pub use health::{health, retained_totals};
pub use maintenance::{StopCheck, check_stop, hold_repair, set_repair_rate};
pub use members::{add_metadata_node, backup_source, confirm_restore, metadata_nodes, remove_metadata_node};
pub use nodes::{
    cancel_drain, drain_node, profile_warning, remove_node, scrub, set_rebalancing, storage_nodes, wait_until_balanced,
    wait_until_drained,
};
pub use peers::ListedClient;
pub use repair::{FileRepair, RepairReport, repair};
pub use repair_status::StorageNode;
pub use tls::{TlsStatus, allow_plain, finish_rotation, force_rotation_end, require_tls, rotate_authority, tls_status};
pub use tokens::{TokenList, TokenOptions, create_token, create_token_with, revoke_token, tokens};
pub use tolerance::set_tolerance;

// For the front ends of this workspace.
#[doc(hidden)]
pub use {
    machines::MachineSummary,
    tokens::{TOKEN_NAME_CHARS_MAX, token_id_in},
};

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, ErrorKind, NodeId, Progress};
    use futures::TryStreamExt;
    use std::time::Duration;
    use torchfs_protocol::security::{Keyring, TokenGrant};
    use torchfs_protocol::shard::ScrubRequest;

    /// Programs can spawn the functions. The compiler checks this.
    fn _run_as_task(client: Client, keyring: Keyring) {
        tokio::spawn(async move {
            let (node, progress) = (NodeId(1), Progress::default());
            let mut check = fsck(&client, "/", CheckDepth::Data, Default::default()).await?;
            check.next_finding().await?;
            check.finish().await?;
            Box::pin(health(&client)).await?;
            repair(&client, "/").await?;
            storage_nodes(&client).await?;
            scrub(&client, None, ScrubRequest::Status).await?;
            wait_until_drained(&client, node, &progress).await?;
            remove_node(&client, node, |_| ()).await?;
            let options = TokenOptions::default().name("vision").write("/vision");
            create_token_with(&client, TokenGrant::Admin, Duration::ZERO, &options).await?;
            client.glob("/*").await?;
            client.usage("/").await?;
            finish_rotation(&[], &keyring).await
        });
    }

    #[tokio::test]
    async fn a_client_without_a_network_refuses_what_needs_one() {
        let client = Client::in_memory().await.expect("builds");
        client.write_file("/a", "whole").await.expect("writes");
        assert_eq!(affected_files(&client).try_collect::<Vec<_>>().await.expect("walks"), []);
        let check = fsck(&client, "/", CheckDepth::Lists, Default::default()).await;
        assert_eq!(check.expect_err("reaches no node").kind(), ErrorKind::Unsupported);
        let token = create_token(&client, TokenGrant::Store, Duration::from_secs(60)).await;
        assert_eq!(token.expect_err("has no authority").kind(), ErrorKind::Unsupported);
    }
}
