//! [`follow_files`]: keeps a setting of a running gateway equal to its files. A load that fails leaves it as it is.

use crate::access_keys::FILE_BYTES_MAX;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use torchfs_core::Result;
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::private_dir;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Loads the setting again when its files have changed, and then stayed the same for one interval: editors and tools that
/// renew certificates write in several steps.
pub async fn follow_files<const N: usize, T: Send + 'static>(
    what: &str,
    files: Option<[PathBuf; N]>,
    load: fn(&[PathBuf; N]) -> Result<T>,
    setting: watch::Sender<T>,
) -> ! {
    // A pipe gives its content only once.
    let is_pipe = |path: &PathBuf| path.metadata().is_ok_and(|found| !found.is_file());
    let Some(files) = files.filter(|files| !files.iter().any(is_pipe)) else { std::future::pending::<!>().await };
    // Contents are compared, because Kubernetes replaces a link, and a copy may keep the time of its source.
    let read = |path: PathBuf| private_dir::read_bounded(&path, FILE_BYTES_MAX).ok().flatten();
    // The files may have changed since the setting was loaded, so the first content counts as a change.
    let (mut previous, mut loaded) = (None, None);
    loop {
        let paths = files.clone();
        let contents = blocking(move || Ok(paths.map(read))).await.ok();
        if contents == previous && contents != loaded {
            let paths = files.clone();
            match blocking(move || load(&paths)).await {
                Ok(changed) => {
                    setting.send_replace(changed);
                    if loaded.is_some() {
                        tracing::info!("loaded the changed {what}");
                    }
                }
                Err(error) => tracing::error!("still using the previous {what}: {error}"),
            }
            loaded.clone_from(&contents);
        }
        previous = contents;
        sleep(POLL_INTERVAL).await;
    }
}
