//! Where the sockets, locks and logs of a user's agents are.
//!
//! The place does not depend on `HOME`, `TMPDIR` or `XDG_RUNTIME_DIR`: machines share the first, and the others differ
//! between the jobs of one user.

use std::fs::{DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use torchfs_core::{Error, ErrorKind, IoContext, Result};

/// Longest path of a Unix socket on Linux.
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// Time between two attempts to take a lock.
const LOCK_INTERVAL: Duration = Duration::from_millis(10);

/// The directory of a user's agents. No other user can enter it.
#[derive(Clone, Debug)]
pub struct AgentDirectory(PathBuf);

/// The files of one agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentFiles {
    socket: PathBuf,
}

/// A lock that one process holds, until it drops this or ends.
#[derive(Debug)]
pub struct AgentLock(#[expect(dead_code, reason = "closing it releases the lock")] File);

impl AgentDirectory {
    /// Finds or creates the directory below `$TORCHFS_AGENT_DIR`, by default below /tmp.
    pub fn of_user() -> Result<AgentDirectory> {
        let parent = std::env::var_os("TORCHFS_AGENT_DIR").filter(|parent| !parent.is_empty());
        let parent = std::path::absolute(parent.unwrap_or_else(|| "/tmp".into())).io(|| "find TORCHFS_AGENT_DIR")?;
        AgentDirectory::below(&parent).io(|| {
            format!(
                "make a directory for the agent in {} (TORCHFS_AGENT_DIR chooses another location)",
                parent.display()
            )
        })
    }

    pub(crate) fn below(parent: &Path) -> io::Result<AgentDirectory> {
        let name = format!("torchfs-{}", rustix::process::geteuid().as_raw());
        let usual = parent.join(&name);
        std::fs::create_dir_all(parent)?;
        if is_private(&usual) {
            return Ok(AgentDirectory(usual));
        }
        // Any user can take a name in /tmp first. Then a name serves that cannot be foreseen.
        let substitute = || {
            let entries = std::fs::read_dir(parent).ok()?.flatten();
            let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(&format!("{name}-")));
            named.map(|entry| entry.path()).filter(|path| is_private(path)).min()
        };
        if let Some(found) = substitute() {
            return Ok(AgentDirectory(found));
        }
        let create = |path: &Path| match DirBuilder::new().mode(0o700).create(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        };
        create(&usual)?;
        if is_private(&usual) {
            return Ok(AgentDirectory(usual));
        }
        create(&parent.join(format!("{name}-{:08x}", rand::random::<u32>())))?;
        substitute().map(AgentDirectory).ok_or_else(|| io::Error::other("its file system has no private directories"))
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The files of the agent with this identity on this machine.
    /// Fails with `NameTooLong` if the path of the directory leaves no room for a socket.
    pub fn files(&self, identity: &str) -> Result<AgentFiles> {
        // The directory may be on a file system that several machines share.
        let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let hash = xxhash_rust::xxh3::xxh3_64(format!("{machine}{identity}").as_bytes());
        let socket = self.0.join(format!("{:012x}.sock", hash >> 16));
        if socket.as_os_str().len() > SOCKET_PATH_BYTES_MAX {
            let message = format!("{} is too long for a socket: set a shorter TORCHFS_AGENT_DIR", socket.display());
            return Err(Error::new(ErrorKind::NameTooLong, message));
        }
        Ok(AgentFiles { socket })
    }

    /// The files of all agents that have a socket. A killed agent leaves its socket behind.
    pub fn all_files(&self) -> Result<Vec<AgentFiles>> {
        let entries = std::fs::read_dir(&self.0).io(|| format!("list {}", self.0.display()))?;
        let mut sockets: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        sockets.retain(|path| path.extension().is_some_and(|extension| extension == "sock"));
        sockets.sort();
        Ok(sockets.into_iter().map(|socket| AgentFiles { socket }).collect())
    }
}

/// Whether a path is a directory of this user, not a link, and closed to all others.
fn is_private(path: &Path) -> bool {
    let uid = rustix::process::geteuid().as_raw();
    path.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == uid && found.mode() & 0o077 == 0)
}

/// The files of the agent that has this descriptor open, if it is its lock.
fn files_with_lock(process: &Path, descriptor: &Path) -> Option<AgentFiles> {
    let target = std::fs::read_link(descriptor).ok()?;
    let name = target.file_name()?.to_str()?;
    let lock = target.with_file_name(name.strip_suffix(" (deleted)").unwrap_or(name));
    let is_in_directory = lock.parent()?.file_name()?.to_str()?.starts_with("torchfs-");
    if !is_in_directory || lock.extension()? != "lock" {
        return None;
    }
    // A job may have a /tmp of its own.
    let through_process = process.join("root").join(lock.strip_prefix("/").ok()?);
    let id = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    let lock = if id(&through_process) == id(&lock) { lock } else { through_process };
    Some(AgentFiles { socket: lock.with_extension("sock") })
}

impl AgentFiles {
    /// The files of this user's agent processes, whatever their directories. One that starts or ends has no socket.
    pub fn of_processes() -> Vec<AgentFiles> {
        let list = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path());
        let is_agent = |process: &PathBuf| {
            let is_own = process
                .symlink_metadata()
                .is_ok_and(|found| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw());
            let arguments = || std::fs::read(process.join("cmdline")).unwrap_or_default();
            let has = |arguments: &[u8], word: &[u8]| arguments.split(|&byte| byte == 0).any(|each| each == word);
            is_own && ["agent", "run"].iter().all(|word| has(&arguments(), word.as_bytes()))
        };
        let files = |process: PathBuf| list(&process.join("fd")).find_map(|open| files_with_lock(&process, &open));
        list(Path::new("/proc")).filter(is_agent).filter_map(files).collect()
    }

    /// Makes the directory again after it was removed, and takes the lock of the running agent in it.
    pub(crate) fn restore(&self) -> io::Result<Option<AgentLock>> {
        let directory = self.socket.parent().ok_or(io::ErrorKind::NotFound)?;
        directory.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        // If it exists, the next check decides.
        DirBuilder::new().mode(0o700).create(directory).ok();
        if !is_private(directory) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let file = File::options().create(true).append(true).mode(0o600).open(self.socket.with_extension("lock"))?;
        // If only the socket was removed, this process still holds the lock.
        Ok(file.try_lock().ok().map(|()| AgentLock(file)))
    }

    /// The path of the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// The path of the log of an agent in the background.
    pub fn log(&self) -> PathBuf {
        self.socket.with_extension("log")
    }

    /// Takes the lock that the agent holds from before it opens its cache until its process ends.
    /// Fails with `Timeout` if another process still has it after `deadline`.
    pub async fn lock_running(&self, deadline: Duration) -> Result<AgentLock> {
        lock(&self.socket.with_extension("lock"), deadline).await
    }

    /// Takes the lock of the one process that starts the agent.
    pub async fn lock_starting(&self, deadline: Duration) -> Result<AgentLock> {
        lock(&self.socket.with_extension("start"), deadline).await
    }
}

async fn lock(path: &Path, deadline: Duration) -> Result<AgentLock> {
    let (what, began) = (|| format!("lock {}", path.display()), Instant::now());
    let file = File::options().create(true).append(true).mode(0o600).open(path).io(what)?;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(AgentLock(file)),
            Err(TryLockError::WouldBlock) if began.elapsed() < deadline => sleep(LOCK_INTERVAL).await,
            Err(TryLockError::WouldBlock) => {
                let message = format!("another process still holds {} after {} s", path.display(), deadline.as_secs());
                return Err(Error::new(ErrorKind::Timeout, message));
            }
            Err(TryLockError::Error(error)) => return Err(Error::io(what(), error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_planted_directory_or_link_is_not_used() {
        let open = |path: &Path| {
            std::fs::create_dir(path).unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o777)).unwrap();
        };
        let link = |path: &Path| std::os::unix::fs::symlink(".", path).unwrap();
        for plant in [&open as &dyn Fn(&Path), &link] {
            let parent = tempfile::tempdir().unwrap();
            let usual = AgentDirectory::below(parent.path()).unwrap().0;
            std::fs::remove_dir(&usual).unwrap();
            plant(&usual);
            let found = AgentDirectory::below(parent.path()).unwrap().0;
            assert!(found != usual && is_private(&found), "{found:?}");
            assert_eq!(AgentDirectory::below(parent.path()).unwrap().0, found, "all processes find the same one");
        }
    }

    #[test]
    fn a_long_directory_is_refused_with_a_hint() {
        let error = AgentDirectory("/x".repeat(50).into()).files("cluster").unwrap_err();
        assert!(error.to_string().contains("TORCHFS_AGENT_DIR"), "{error}");
    }
}
