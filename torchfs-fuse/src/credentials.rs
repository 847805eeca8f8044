//! Tells running mounts that their keyring has changed.

use crate::fs::special::CREDENTIALS_ATTRIBUTE;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use torchfs_core::Result;
use torchfs_core::config::mount_table::mounted_directories;

/// How long the mounts may take together.
const ANSWER_DEADLINE: Duration = Duration::from_secs(5);

/// Makes the mounts of the cluster at these addresses read their keyrings, and waits until the kernel shows the view of
/// their tokens. A mount that this call does not reach reads its keyring by itself within some seconds.
pub async fn reload_credentials(metadata_addrs: &[String]) -> Result<()> {
    let (running, mut ended) = mpsc::channel::<!>(1);
    let mut mounts = mounted_directories()?;
    mounts.retain(|mount| mount.metadata_addrs.iter().any(|addr| metadata_addrs.contains(addr)));
    for mount in mounts {
        let running = running.clone();
        // A separate thread, because a request to a mount that hangs cannot be cancelled.
        std::thread::spawn(move || {
            let _ = rustix::fs::getxattr(&mount.point, CREDENTIALS_ATTRIBUTE, &mut [0_u8; 0][..]);
            drop(running);
        });
    }
    drop(running);
    timeout(ANSWER_DEADLINE, ended.recv()).await.ok();
    Ok(())
}
