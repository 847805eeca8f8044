//! Access to the dataset: through a mount with its own cache, or through the library on machines without FUSE. For
//! comparison, the source is read without TorchFS.

use super::DATASET_PATH;
use crate::exit::CommandResult;
use std::fs;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use tokio::runtime::Handle;
use torchfs_core::cache::Cache;
use torchfs_core::{Client, IoContext, Result};
use torchfs_fuse::{MountOptions, MountSession, mount};
use torchfs_local::LocalCluster;
use torchfs_protocol::blocking::blocking;

const FUSE_DEVICE: &str = "/dev/fuse";

/// The cache is this much larger than the files, so that all of them stay in it.
const CACHE_SPARE_BYTES: u64 = 1 << 30;

/// A way to the files. Each one through TorchFS begins with an empty cache.
#[derive(Debug)]
pub enum DatasetAccess {
    Mount { mounted: MountSession, client: Client },
    Library { client: Client, runtime: Handle, because: String },
    Source(PathBuf),
}

/// An open file that is read sequentially.
#[derive(Debug)]
pub enum DatasetFile {
    Local(fs::File),
    Library { file: torchfs_core::File, offset: u64, runtime: Handle },
}

impl DatasetAccess {
    /// Mounts below `directory` if this machine supports it. `bytes` is the size of the dataset.
    pub async fn open(cluster: &LocalCluster, directory: &Path, epoch: u64, bytes: u64) -> CommandResult<Self> {
        let (mountpoint, cache) = (directory.join("mount"), directory.join(format!("cache-{epoch}")));
        for dir in [&mountpoint, &cache] {
            fs::create_dir_all(dir).io(|| format!("create {}", dir.display()))?;
        }
        let cache = Cache::builder(cache).max_bytes(2 * bytes + CACHE_SPARE_BYTES);
        let client = cluster.client_builder().cache(cache).connect().await?;
        let mounted = match Path::new(FUSE_DEVICE).exists() {
            true => mount(client.clone(), &mountpoint, MountOptions { read_only: true, ..MountOptions::default() })
                .map_err(|error| error.to_string()),
            false => Err(format!("there is no {FUSE_DEVICE}")),
        };
        Ok(match mounted {
            Ok(mounted) => DatasetAccess::Mount { mounted, client },
            Err(because) => DatasetAccess::Library { client, runtime: Handle::current(), because },
        })
    }

    /// The client that reads the files, unless they are read without TorchFS.
    pub fn client(&self) -> Option<&Client> {
        match self {
            DatasetAccess::Mount { client, .. } | DatasetAccess::Library { client, .. } => Some(client),
            DatasetAccess::Source(_) => None,
        }
    }

    /// Describes the access in one line.
    pub fn description(&self) -> String {
        match self {
            DatasetAccess::Mount { mounted, .. } => {
                format!("through a mount on {}, read-only", mounted.mountpoint().display())
            }
            DatasetAccess::Library { because, .. } => format!("through the library, not through a mount: {because}"),
            DatasetAccess::Source(root) => format!("without TorchFS, from {}", root.display()),
        }
    }

    /// Opens a file of the dataset. Blocks.
    pub fn reader(&self, path: &Path) -> Result<DatasetFile> {
        match self {
            DatasetAccess::Mount { mounted, .. } => {
                DatasetFile::open_local(&mounted.mountpoint().join(DATASET_PATH.trim_start_matches('/')).join(path))
            }
            DatasetAccess::Source(root) => DatasetFile::open_local(&root.join(path)),
            DatasetAccess::Library { client, runtime, .. } => {
                let path = Path::new(DATASET_PATH).join(path);
                let file = runtime.block_on(client.open(path.as_os_str().as_bytes()))?;
                Ok(DatasetFile::Library { file, offset: 0, runtime: runtime.clone() })
            }
        }
    }

    /// Unmounts and deletes the cache.
    pub async fn close(&self) -> CommandResult {
        if let DatasetAccess::Mount { mounted, .. } = self {
            mounted.unmount().await?;
        }
        let Some(client) = self.client() else { return Ok(()) };

        // The cache writes files after they were read, also after an unmount.
        client.clone().shutdown().await?;
        if let Some(cache) = client.cache_dir().map(Path::to_owned) {
            blocking(move || fs::remove_dir_all(cache).io(|| "remove the cache")).await?;
        }
        Ok(())
    }
}

impl DatasetFile {
    /// Opens a file through the kernel. Blocks.
    pub fn open_local(path: &Path) -> Result<DatasetFile> {
        Ok(DatasetFile::Local(fs::File::open(path).io(|| path.display().to_string())?))
    }

    /// Fills `buffer` with the next bytes. Returns less only at the end of the file. Blocks.
    pub fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        match self {
            DatasetFile::Local(file) => {
                let mut filled = 0;
                while filled < buffer.len() {
                    match file.read(&mut buffer[filled..]).io(|| "read the file")? {
                        0 => break,
                        bytes => filled += bytes,
                    }
                }
                Ok(filled)
            }
            DatasetFile::Library { file, offset, runtime } => {
                let bytes = runtime.block_on(file.read_at(*offset, buffer.len()))?;
                buffer[..bytes.len()].copy_from_slice(&bytes);
                *offset += bytes.len() as u64;
                Ok(bytes.len())
            }
        }
    }
}
