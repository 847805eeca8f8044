//! Tests of unpacking. Other programs write the archives, and tar(1) or unzip(1) gives the expected result.

mod bad_input;
mod existing;
mod formats;
mod sharing;
mod trees;
mod zip_variants;

use crate::rig_test::{TransferRig, assert_same, bytes, write};
use crate::{ArchiveSource, UnpackOptions, UnpackReport, unpack};
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;
use torchfs_core::RemotePath;

/// Defines `tar(path, *members)`. A member is a name, a content or link target, and perhaps a type.
const PYTHON_PRELUDE: &str = "
import io, tarfile, zipfile
from tarfile import DIRTYPE, LNKTYPE, SYMTYPE, CHRTYPE, FIFOTYPE
def tar(path, *members, format=tarfile.PAX_FORMAT):
    with tarfile.open(path, 'w', format=format) as archive:
        for name, data, *kind in members:
            info = tarfile.TarInfo(name)
            info.mtime, info.mode = 1_000_000, 0o755
            if kind:
                info.type, info.linkname, data = kind[0], data, ''
            info.size = len(data)
            archive.addfile(info, io.BytesIO(data.encode()))
";

/// A cluster in memory, and a directory for archives.
struct UnpackRig {
    rig: TransferRig,
    directory: TempDir,
}

impl UnpackRig {
    async fn new() -> Self {
        UnpackRig { rig: TransferRig::new().await, directory: tempfile::tempdir().unwrap() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    #[track_caller]
    fn run(&self, program: &str, script: &str) {
        let mut command = Command::new(program);
        let output = command.args(["-c", script]).env("TZ", "UTC").current_dir(&self.directory).output().unwrap();
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    }

    #[track_caller]
    fn shell(&self, script: &str) {
        self.run("bash", &format!("set -e; umask 022; {script}"));
    }

    #[track_caller]
    fn python(&self, script: &str) {
        self.run("python3", &format!("{PYTHON_PRELUDE}{script}"));
    }

    /// Writes files with these sizes to the directory `source`.
    fn write_files(&self, sizes: impl IntoIterator<Item = usize>) {
        std::fs::create_dir_all(self.path("source")).unwrap();
        for (number, size) in sizes.into_iter().enumerate() {
            write(self.path(&format!("source/{number:05}")), bytes(number as u64, size));
        }
    }

    fn local(&self, name: &str) -> ArchiveSource {
        ArchiveSource::Local(self.path(name))
    }

    /// Copies an archive to the root of the cluster.
    async fn stored(&self, name: &str) -> ArchiveSource {
        let path = format!("/{name}");
        self.rig.put(&self.path(name), &path).await;
        ArchiveSource::Stored(RemotePath::from_bytes(path.into_bytes()))
    }

    /// In a task, which shows that programs can spawn it.
    async fn unpack_with(&self, archives: &[ArchiveSource], target: &str, options: UnpackOptions) -> UnpackReport {
        let (client, archives, target) = (self.rig.client.clone(), archives.to_vec(), target.to_owned());
        tokio::spawn(async move { unpack(&client, &archives, target, options).await }).await.unwrap().unwrap()
    }

    /// Expects no failure.
    async fn unpack(&self, archives: &[ArchiveSource], target: &str) -> UnpackReport {
        let report = self.unpack_with(archives, target, UnpackOptions::default()).await;
        assert!(report.failed.is_empty(), "{archives:?}: {:?}", report.failed);
        report
    }

    /// Compares a directory of the cluster with a local one.
    async fn assert_equal(&self, target: &str, expected: &str) {
        self.rig.get(target, &self.path("copy")).await;
        assert_same(&self.path(expected), &self.path("copy"));
        self.shell("chmod -R u+rwX copy; rm -r copy");
    }

    async fn text(&self, path: &str) -> String {
        String::from_utf8(self.rig.client.read_file(path).await.unwrap().to_vec()).unwrap()
    }

    async fn names(&self, path: &str) -> Vec<String> {
        self.rig.client.list(path).await.unwrap().iter().map(|entry| entry.name.to_string()).collect()
    }

    async fn stored_bytes(&self) -> u64 {
        self.rig.client.status().await.unwrap().stored_bytes
    }
}
