//! [`NodePluginState`]: the driver's directory on a node, with its mounts and what ended mounts leave behind.

use crate::error::{FileContext, Result, if_present};
use crate::mount_directory::{MountDirectory, entries};
use crate::settings::MountSettings;
use parking_lot::Mutex;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tonic::Status;

pub struct NodePluginState {
    root: PathBuf,
    mounts_max: usize,
    /// Held between counting the mounts and adding one.
    admission: Mutex<()>,
}

impl NodePluginState {
    pub fn new(root: PathBuf, mounts_max: usize) -> Self {
        NodePluginState { root, mounts_max, admission: Mutex::default() }
    }

    pub fn mount(&self, key: &str) -> MountDirectory {
        MountDirectory(self.root.join("mounts").join(key))
    }

    pub fn mounts(&self) -> Result<Vec<MountDirectory>> {
        MountDirectory::list(&self.root.join("mounts"))
    }

    /// Creates the directory of a mount, if the node has room. Mount pods displace other pods, and count in no quota.
    pub fn admit(&self, directory: &MountDirectory, settings: &MountSettings) -> Result<()> {
        let _admission = self.admission.lock();
        let mounts = self.mounts()?;
        if mounts.len() >= self.mounts_max && !mounts.contains(directory) {
            return Err(Status::resource_exhausted(format!(
                "this node has {} TorchFS mounts, and driver.mount.maxPerNode permits no more",
                mounts.len()
            )));
        }
        directory.create(settings)
    }

    /// Moves an ended mount with its unsaved writes out of the way of the next one. Returns its new path.
    pub fn keep_unsaved(&self, directory: &MountDirectory) -> Result<PathBuf> {
        for cached in ["files", "cache-group"] {
            self.discard(directory, &directory.cache().join(cached))?;
        }
        let kept = self.root.join("unsaved").join(format!("{}-{}", directory.volume_key(), now().as_secs()));
        move_to(&directory.0, &kept).map(|()| kept)
    }

    /// Refuses more writes while the earlier mounts of a volume keep more unsaved ones than its cache may hold.
    pub async fn check_unsaved(&self, directory: &MountDirectory) -> Result<()> {
        let (parent, prefix) = (self.root.join("unsaved"), format!("{}-", directory.volume_key()));
        let mut kept = entries(&parent)?;
        kept.retain(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix)));
        let count = tokio::task::spawn_blocking(move || disk_bytes(&kept));
        let bytes = count.await.map_err(|error| Status::internal(error.to_string()))??;
        if bytes <= directory.settings()?.cache_bytes {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!(
            "unsaved writes to this volume take {}Mi of the node, more than its cacheSize: an administrator must \
             recover and delete {}*",
            bytes.div_ceil(1 << 20),
            parent.join(prefix).display()
        )))
    }

    /// Moves the directory of an ended mount, or a part of it, into the trash. Removing a cache can take minutes.
    pub fn discard(&self, directory: &MountDirectory, part: &Path) -> Result<()> {
        move_to(part, &self.root.join("trash").join(format!("{}-{}", directory.key(), now().as_nanos())))
    }

    pub async fn empty_trash(&self) -> Result<()> {
        let mut outcome = Ok(());
        for path in entries(&self.root.join("trash"))? {
            outcome = outcome.and(tokio::fs::remove_dir_all(&path).await.on("remove", &path));
        }
        outcome
    }
}

fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Does nothing if `from` is missing.
fn move_to(from: &Path, to: &Path) -> Result<()> {
    to.parent().map_or(Ok(()), fs::create_dir_all).on("create", to)?;
    if_present(fs::rename(from, to)).on("move", from).map(drop)
}

/// The space that these trees take.
fn disk_bytes(paths: &[PathBuf]) -> Result<u64> {
    let mut bytes = 0;
    for path in paths {
        let Some(metadata) = if_present(path.symlink_metadata()).on("find", path)? else { continue };
        bytes += metadata.blocks() * 512;
        if metadata.is_dir() {
            bytes += disk_bytes(&entries(path)?)?;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::parse;

    fn admit(state: &NodePluginState, key: &str) -> Result<MountDirectory> {
        state.admit(&state.mount(key), &parse(&[("path", "/data")])?).map(|()| state.mount(key))
    }

    /// Writes bytes that no file system compresses.
    fn fill(directory: &MountDirectory, part: &str, bytes: usize) {
        let mut content = vec![0; bytes];
        blake3::Hasher::new().finalize_xof().fill(&mut content);
        fs::create_dir_all(directory.cache().join(part)).unwrap();
        fs::write(directory.cache().join(part).join("data"), content).unwrap();
    }

    #[tokio::test]
    async fn a_full_node_takes_a_new_mount_when_one_has_ended() {
        let root = tempfile::tempdir().unwrap();
        let state = NodePluginState::new(root.path().to_owned(), 2);
        let first = ["a", "b", "a"].map(|key| admit(&state, key).unwrap())[0].clone();
        assert!(admit(&state, "c").unwrap_err().message().contains("has 2 TorchFS mounts"));
        state.discard(&first, &first.0).unwrap();
        admit(&state, "c").unwrap();
        state.empty_trash().await.unwrap();
        assert!(entries(&root.path().join("trash")).unwrap().is_empty());
    }

    #[tokio::test]
    async fn unsaved_writes_beyond_the_cache_size_stop_only_their_volume() {
        let root = tempfile::tempdir().unwrap();
        let state = NodePluginState::new(root.path().to_owned(), 2);
        let mount = admit(&state, "a").unwrap();
        fill(&mount, "files", 2 << 20);
        fill(&mount, "recover", 600 << 10);
        let earlier = root.path().join("unsaved/a-1");
        fs::rename(state.keep_unsaved(&mount).unwrap(), &earlier).unwrap();
        state.check_unsaved(&admit(&state, "a").unwrap()).await.unwrap();

        fill(&mount, "recover", 600 << 10);
        state.keep_unsaved(&mount).unwrap();
        let refusal = state.check_unsaved(&admit(&state, "a").unwrap()).await.unwrap_err();
        assert!(refusal.message().ends_with("/unsaved/a-*"), "{refusal}");
        state.check_unsaved(&admit(&state, "ab").unwrap()).await.unwrap();
        fs::remove_dir_all(earlier).unwrap();
        state.check_unsaved(&mount).await.unwrap();
    }
}
