//! [`MountDirectory`]: the state of one mount on the disk of its node, which the driver and the mount pod share.
//!
//! A mount pod outlives upgrades of the driver, so later releases must keep this layout. docs/operations/csi-volumes.md
//! lists it.

use crate::error::{FileContext, Result, if_present};
use crate::mount_table::BindAccess;
use crate::program::TorchfsProgram;
use crate::settings::MountSettings;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// A directory of the kubelet on which a pod expects the mount.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BindTarget {
    pub path: PathBuf,
    pub access: BindAccess,
    pub request: TargetRequest,
}

/// What the kubelet has asked for. A read-only token gets less.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TargetRequest {
    pub volume_id: String,
    pub access: BindAccess,
}

/// What a process of a mount pod tells the driver, by holding a lock. The kernel releases it if the process is killed.
#[derive(Clone, Copy)]
pub enum MountPhase {
    /// The supervisor exists.
    Running,
    /// The keeper holds the mount, so it can be bound.
    Ready,
}

#[derive(Clone, Debug, PartialEq)]
pub struct MountDirectory(pub PathBuf);

impl MountDirectory {
    /// All mounts below `parent`.
    pub fn list(parent: &Path) -> Result<Vec<Self>> {
        Ok(entries(parent)?.into_iter().map(MountDirectory).collect())
    }

    /// The hash of the token and the settings.
    pub fn volume_key(&self) -> String {
        self.key().split('.').next().unwrap_or_default().to_owned()
    }

    /// The key of the volume. A number follows if an earlier mount of it was still ending.
    pub fn key(&self) -> String {
        self.0.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    pub fn mountpoint(&self) -> PathBuf {
        self.0.join("mount")
    }

    pub fn cache(&self) -> PathBuf {
        self.0.join("cache")
    }

    pub fn keeper_socket(&self) -> PathBuf {
        self.0.join("keeper")
    }

    pub fn credentials(&self) -> PathBuf {
        self.0.join("credentials")
    }

    pub fn program(&self, meta: &str) -> TorchfsProgram {
        TorchfsProgram { meta: meta.to_owned(), credentials: self.credentials() }
    }

    pub fn create(&self, settings: &MountSettings) -> Result<()> {
        for path in [self.mountpoint(), self.0.join("targets")] {
            // Not `recursive` alone: it would ask a mount on the path whether it is a directory.
            if !entries(&self.0)?.contains(&path) {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(&path).on("create", &path)?;
            }
        }
        self.write(&self.0.join("settings.json"), settings)
    }

    pub fn settings(&self) -> Result<MountSettings> {
        read(&self.0.join("settings.json"))
    }

    pub fn has_credentials(&self) -> Result<bool> {
        Ok(entries(&self.credentials())?.iter().any(|path| path.extension().is_some_and(|suffix| suffix == "pem")))
    }

    pub fn targets(&self) -> Result<Vec<BindTarget>> {
        entries(&self.0.join("targets"))?.iter().filter_map(|path| read_if_present(path).transpose()).collect()
    }

    pub fn is_used(&self) -> Result<bool> {
        Ok(!entries(&self.0.join("targets"))?.is_empty())
    }

    pub fn target(&self, target: &Path) -> Result<Option<BindTarget>> {
        read_if_present(&self.target_file(target))
    }

    pub fn add_target(&self, target: &BindTarget) -> Result<()> {
        self.write(&self.target_file(&target.path), target)
    }

    pub fn remove_target(&self, target: &Path) -> Result<()> {
        let file = self.target_file(target);
        if_present(fs::remove_file(&file)).on("remove", &file).map(drop)
    }

    /// Leaves a warning, which the driver turns into events of the pods. Only the last one of a reason stays.
    pub fn add_notice(&self, reason: &str, message: &str) {
        tracing::warn!("{message}");
        let (notices, temporary) = (self.0.join("notices"), self.0.join("new-notice"));
        let written = fs::create_dir_all(&notices).and_then(|()| fs::write(&temporary, message));
        if let Err(error) = written.and_then(|()| fs::rename(&temporary, notices.join(reason))) {
            tracing::warn!("the pods get no event: cannot write to {}: {error}", notices.display());
        }
    }

    /// Removes the notices, and returns their reasons and messages.
    pub fn take_notices(&self) -> Result<Vec<(String, String)>> {
        let take = |path: &PathBuf| {
            let message = fs::read_to_string(path).on("read", path)?;
            fs::remove_file(path).on("remove", path)?;
            Ok((path.file_name().unwrap_or_default().to_string_lossy().into_owned(), message))
        };
        entries(&self.0.join("notices"))?.iter().map(take).collect()
    }

    /// Announces a phase until the file is closed. Blocks while another process announces it.
    pub fn enter(&self, phase: MountPhase) -> Result<File> {
        let path = self.lock_file(phase);
        let file = File::create(&path).on("create", &path)?;
        file.lock().on("lock", &path)?;
        Ok(file)
    }

    pub fn is_in(&self, phase: MountPhase) -> Result<bool> {
        let path = self.lock_file(phase);
        match if_present(File::open(&path)).on("open", &path)?.map(|file| file.try_lock_shared()) {
            None | Some(Ok(())) => Ok(false),
            Some(Err(TryLockError::WouldBlock)) => Ok(true),
            Some(Err(TryLockError::Error(error))) => Err(error).on("lock", &path),
        }
    }

    fn lock_file(&self, phase: MountPhase) -> PathBuf {
        self.0.join(match phase {
            MountPhase::Running => "running",
            MountPhase::Ready => "ready",
        })
    }

    fn target_file(&self, target: &Path) -> PathBuf {
        self.0.join("targets").join(&blake3::hash(target.as_os_str().as_bytes()).to_hex()[..32])
    }

    /// A crash leaves the old content or the new one. The kubelet repeats its calls after a crash of the node.
    fn write(&self, path: &Path, content: &impl Serialize) -> Result<()> {
        let temporary = self.0.join("new");
        let replace = || -> io::Result<()> {
            let mut file = File::create(&temporary)?;
            file.write_all(&serde_json::to_vec(content)?)?;
            file.sync_all()?;
            fs::rename(&temporary, path)
        };
        replace().on("write", path)
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T> {
    serde_json::from_slice(&fs::read(path).on("read", path)?).on("parse", path)
}

fn read_if_present<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    let content = if_present(fs::read(path)).on("read", path)?;
    content.map(|content| serde_json::from_slice(&content).on("parse", path)).transpose()
}

/// The paths in a directory, which has none if it is missing.
pub fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let found = if_present(fs::read_dir(directory)).on("list", directory)?;
    found.into_iter().flatten().map(|entry| Ok(entry.on("list", directory)?.path())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_calls_count_once_and_survive_a_restart() {
        let state = tempfile::tempdir().unwrap();
        let directory = MountDirectory(state.path().join("key"));
        let settings = crate::settings::tests::parse(&[("path", "/data")]).unwrap();
        let request = TargetRequest { volume_id: "data".to_owned(), access: BindAccess::ReadWrite };
        let target = BindTarget { path: "/pods/1".into(), access: BindAccess::ReadOnly, request };
        for _ in 0..2 {
            directory.create(&settings).unwrap();
            directory.add_target(&target).unwrap();
        }
        let found = MountDirectory::list(state.path()).unwrap().remove(0);
        assert_eq!((found.settings().unwrap(), found.targets().unwrap()), (settings, vec![target.clone()]));
        for _ in 0..2 {
            found.remove_target(&target.path).unwrap();
            assert!(!found.is_used().unwrap());
        }
    }

    #[test]
    fn a_phase_ends_with_its_holder() {
        let state = tempfile::tempdir().unwrap();
        let directory = MountDirectory(state.path().to_owned());
        assert!(!directory.is_in(MountPhase::Ready).unwrap());
        let holder = directory.enter(MountPhase::Ready).unwrap();
        assert!(directory.is_in(MountPhase::Ready).unwrap());
        drop(holder);
        assert!(!directory.is_in(MountPhase::Ready).unwrap());
    }
}
