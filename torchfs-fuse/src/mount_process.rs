//! Finds in /proc the process that serves a mount, and the processes whose mount namespaces have a copy of it.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use torchfs_core::config::mount_table::{MountInfo, mounts_of};

/// The name of the thread that runs as long as the kernel's connection lasts.
pub const SESSION_THREAD: &str = "torchfs-mount";

/// A running `torchfs` process. The start time distinguishes it from a later process with the same id.
#[derive(Debug, PartialEq, Eq)]
pub struct Process {
    /// Its number in /proc.
    pub pid: u32,
    started: String,
}

impl Process {
    /// The process that has this id in its own pid namespace. Without a namespace, it is the id in ours.
    pub fn find(own_pid: u32, namespace: Option<&Path>) -> Option<Process> {
        let Some(namespace) = namespace else { return Process::at(own_pid) };
        process_ids().filter_map(Process::at).find(|&Process { pid, .. }| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            let innermost = status.lines().find_map(|line| line.strip_prefix("NSpid:")?.split_whitespace().last());
            match (fs::read_link(format!("/proc/{pid}/ns/pid")), innermost) {
                (Ok(found), Some(innermost)) => found == namespace && innermost.parse() == Ok(own_pid),
                _ => pid == own_pid,
            }
        })
    }

    fn at(pid: u32) -> Option<Process> {
        Process::with_stat(pid, &fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn with_stat(pid: u32, stat: &str) -> Option<Process> {
        // Fields: PID (NAME) STATE ... The 20th is the number of threads, and the 22nd the start time.
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let words: Vec<&str> = rest.split(' ').collect();
        // The state is that of the main thread. The last thread closes the files, which unlocks the cache directory.
        let has_ended = matches!(words.first(), Some(&"Z" | &"X")) && matches!(words.get(17), Some(&"0" | &"1"));
        (name == "torchfs" && !has_ended).then_some(Process { pid, started: words.get(19)?.to_string() })
    }

    pub fn is_running(&self) -> bool {
        Process::at(self.pid).as_ref() == Some(self)
    }

    /// Whether the kernel is still connected to it.
    pub fn is_serving(&self) -> bool {
        let mut threads = fs::read_dir(format!("/proc/{}/task", self.pid)).into_iter().flatten().flatten();
        threads.any(|thread| name_in(&thread.path()) == SESSION_THREAD)
    }
}

/// Another place where a file system is mounted: a bind mount, or a copy in another mount namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MountHolder {
    /// The mountpoint, as its namespace names it.
    pub point: PathBuf,
    /// Id and name of the first process in that namespace. `None` for the namespace of this process.
    pub process: Option<(u32, String)>,
}

impl MountHolder {
    /// The path by which this process reaches the mount.
    pub(crate) fn path(&self) -> PathBuf {
        let Some((pid, _)) = self.process else { return self.point.clone() };
        Path::new(&format!("/proc/{pid}/root")).join(self.point.strip_prefix("/").unwrap_or(&self.point))
    }
}

/// The mounts of the same file system, in the namespaces of all processes that /proc shows.
pub fn holders_of(mount: &MountInfo) -> Vec<MountHolder> {
    let (mut views, mut mounts, mut holders) = (HashSet::new(), HashSet::new(), Vec::new());
    for pid in [None].into_iter().chain(process_ids().map(Some)) {
        let dir = Path::new("/proc").join(pid.map_or_else(|| "self".to_owned(), |pid| pid.to_string()));
        // Processes with the same namespace and root see the same mounts.
        if let (Ok(namespace), Ok(root)) = (fs::read_link(dir.join("ns/mnt")), fs::read_link(dir.join("root")))
            && !views.insert((namespace, root))
        {
            continue;
        }
        // A process may have ended meanwhile.
        for other in mounts_of(&dir).unwrap_or_default() {
            if other.is_same_file_system(mount) && mounts.insert(other.id) {
                holders.push(MountHolder { point: other.point, process: pid.map(|pid| (pid, name_in(&dir))) });
            }
        }
    }
    holders
}

fn process_ids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The name of the process or thread with this directory in /proc.
fn name_in(dir: &Path) -> String {
    String::from_utf8_lossy(&fs::read(dir.join("comm")).unwrap_or_default()).trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::Process;

    #[test]
    fn a_process_runs_until_its_last_thread_has_ended() {
        let runs = |state: &str, threads: u32| {
            let stat = format!("7 (torchfs) {state} 1 7 7 0 -1 4194560 90 0 0 0 3 1 0 0 20 0 {threads} 0 8841 0 0");
            Process::with_stat(7, &stat).is_some()
        };
        assert_eq!([runs("S", 1), runs("Z", 3), runs("Z", 1), runs("X", 0)], [true, true, false, false]);
    }
}
