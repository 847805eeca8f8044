//! [`ProcessLimit`]: how much memory this process may use, by its cgroups and its machine.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// The limits of a cgroup in versions 2 and 1. Beyond `memory.high`, the kernel stalls the process.
const LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// The smallest limit of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessLimit {
    /// The limit.
    pub bytes: u64,
    /// `cgroup` or `machine`.
    pub source: &'static str,
}

impl ProcessLimit {
    /// Reads it from `proc` and the mounted cgroups below `root`. A file that is missing sets no limit.
    pub fn read(root: &Path) -> Option<ProcessLimit> {
        let machine = field(&root.join("proc/meminfo"), "MemTotal:").map(|kilobytes| kilobytes * 1024);
        let cgroup = cgroup_directories(root).iter().filter_map(|directory| limit_of(directory)).min();
        let limits = [(machine, "machine"), (cgroup, "cgroup")].into_iter();
        limits.filter_map(|(bytes, source)| Some(ProcessLimit { bytes: bytes?, source })).min_by_key(|it| it.bytes)
    }
}

/// The file whose line `oom_kill` counts the kills for memory in the cgroup of this process, or else on its machine.
pub fn memory_kills_file(root: &Path) -> PathBuf {
    let in_group = |directory: &PathBuf| ["memory.events", "memory.oom_control"].map(|name| directory.join(name));
    let files: Vec<_> = cgroup_directories(root).iter().flat_map(in_group).collect();
    files.into_iter().find(|file| field(file, "oom_kill ").is_some()).unwrap_or_else(|| root.join("proc/vmstat"))
}

/// The directories of the process's memory cgroup and of its ancestors, as far as they are mounted.
fn cgroup_directories(root: &Path) -> Vec<PathBuf> {
    let text = |name| String::from_utf8_lossy(&std::fs::read(root.join(name)).unwrap_or_default()).into_owned();
    let (groups, mounts) = (text("proc/self/cgroup"), text("proc/self/mountinfo"));
    let has_memory = |list: &str| list.split(',').any(|controller| controller == "memory");
    let mut directories = Vec::new();
    for (mount, file_system) in mounts.lines().filter_map(|line| line.split_once(" - ")) {
        let is_unified = match file_system.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup2", ..] => true,
            ["cgroup", _, options] if has_memory(options) => false,
            _ => continue,
        };
        let own = groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            (if is_unified { controllers.is_empty() } else { has_memory(controllers) }).then_some(Path::new(path))
        });
        // A container has only a part of the hierarchy mounted, which begins at `top`.
        let mut paths = mount.split(' ').skip(3).map(|path| path.replace("\\040", " ").replace("\\134", "\\"));
        if let (Some(top), Some(point)) = (paths.next(), paths.next())
            && let Some(below) = own.and_then(|own| own.strip_prefix(top).ok())
        {
            let point = root.join(point.trim_start_matches('/'));
            directories.extend(below.ancestors().map(|group| point.join(group)));
        }
    }
    directories
}

fn limit_of(directory: &Path) -> Option<u64> {
    let own = LIMIT_FILES.iter().filter_map(|name| read_to_string(directory.join(name)).ok()?.trim().parse().ok());
    // Version 1 also tells the limit of ancestors that are not mounted.
    own.chain(field(&directory.join("memory.stat"), "hierarchical_memory_limit")).min()
}

/// The number after `name` in a file with a name and a number on each line.
fn field(file: &Path, name: &str) -> Option<u64> {
    read_to_string(file).ok()?.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNIFIED: &str = "30 20 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";
    const MACHINE: Option<(u64, &str)> = Some((8 << 30, "machine"));

    /// The limit on a machine of 8 GiB with these files below /sys/fs/cgroup.
    fn limit(groups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<(u64, &'static str)> {
        let root = tempfile::tempdir().expect("a directory");
        let write = |path: PathBuf, text: &str| {
            std::fs::create_dir_all(path.parent().expect("has one")).expect("creates");
            std::fs::write(path, text).expect("writes");
        };
        write(root.path().join("proc/meminfo"), "MemTotal:        8388608 kB\nMemFree: 5 kB\n");
        write(root.path().join("proc/self/cgroup"), groups);
        write(root.path().join("proc/self/mountinfo"), mounts);
        files.iter().for_each(|(path, text)| write(root.path().join("sys/fs/cgroup").join(path), text));
        ProcessLimit::read(root.path()).map(|limit| (limit.bytes, limit.source))
    }

    #[test]
    fn the_smallest_limit_of_a_group_and_its_ancestors_counts() {
        let mut files = vec![("job/step/memory.max", "max\n"), ("other/memory.max", "1\n")];
        assert_eq!(limit("0::/job/step\n", UNIFIED, &files), MACHINE);
        files.push(("job/memory.max", "3000\n"));
        assert_eq!(limit("0::/job/step\n", UNIFIED, &files), Some((3000, "cgroup")));
        files.push(("job/step/memory.high", "2000\n"));
        assert_eq!(limit("0::/job/step\n", UNIFIED, &files), Some((2000, "cgroup")));
    }

    #[test]
    fn kills_for_memory_are_counted_in_the_own_group() {
        let root = tempfile::tempdir().expect("a directory");
        let (proc, group) = (root.path().join("proc/self"), root.path().join("sys/fs/cgroup/job"));
        [&proc, &group].iter().for_each(|directory| std::fs::create_dir_all(directory).expect("creates"));
        std::fs::write(proc.join("cgroup"), "0::/job\n").expect("writes");
        std::fs::write(proc.join("mountinfo"), UNIFIED).expect("writes");
        assert_eq!(memory_kills_file(root.path()), root.path().join("proc/vmstat"));
        std::fs::write(group.join("memory.events"), "oom 3\noom_kill 2\n").expect("writes");
        assert_eq!(memory_kills_file(root.path()), group.join("memory.events"));
    }

    #[test]
    fn a_container_finds_its_limit_at_the_mountpoint() {
        assert_eq!(limit("0::/\n", UNIFIED, &[("memory.max", "5000\n")]), Some((5000, "cgroup")));
        let groups = "5:cpu:/elsewhere\n4:memory:/pods/a\\x2db:c\n0::/\n";
        let mounts = "40 36 0:36 /pods/a\\134x2db:c /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n";
        let unlimited = ("memory/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(limit(groups, mounts, &[unlimited]), MACHINE);
        assert_eq!(limit(groups, mounts, &[("memory/memory.limit_in_bytes", "7000\n")]), Some((7000, "cgroup")));
        let of_pod = ("memory/memory.stat", "cache 1\nhierarchical_memory_limit 6000\n");
        assert_eq!(limit(groups, mounts, &[unlimited, of_pod]), Some((6000, "cgroup")));
    }

    #[test]
    fn a_group_outside_of_the_mount_sets_no_limit() {
        let mounts = UNIFIED.replace(" / ", " /other ");
        assert_eq!(limit("0::/job\n", &mounts, &[("memory.max", "1\n")]), MACHINE);
        assert_eq!(ProcessLimit::read(Path::new("/nonexistent")), None);
    }
}
