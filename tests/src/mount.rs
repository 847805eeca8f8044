//! A `torchfs mount` process.

use crate::cluster::{Cluster, command, freeze_process, run};
use crate::waiting::wait_until;
use rustix::process::{Pid, Signal, kill_process};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

/// Returns whether this machine can mount. If not, the test is [skipped](torchfs_skip::skip).
pub fn fuse_or_skip() -> bool {
    if Path::new("/dev/fuse").exists() {
        return true;
    }
    torchfs_skip::skip("no /dev/fuse");
    false
}

/// Mounts a new cluster on `mnt`, if this machine can mount; see [`fuse_or_skip`].
pub fn mounted_or_skip() -> Option<(Cluster, Mount)> {
    mount_new(Cluster::start, &[])
}

/// Like [`mounted_or_skip`], with a [small cluster](Cluster::start_small).
pub fn small_mounted_or_skip() -> Option<(Cluster, Mount)> {
    mount_new(Cluster::start_small, &[])
}

/// Like [`mounted_or_skip`], with a mount that returns errors after some seconds instead of waiting for the cluster.
pub fn soft_mounted_or_skip() -> Option<(Cluster, Mount)> {
    mount_new(Cluster::start, &["-o", "soft,timeo=5"])
}

fn mount_new(start: fn() -> Cluster, args: &[&str]) -> Option<(Cluster, Mount)> {
    let cluster = fuse_or_skip().then(start)?;
    let mount = Mount::start_with(&cluster, "mnt", args);
    Some((cluster, mount))
}

/// A `torchfs mount` process. Unmounted and killed when dropped.
#[derive(Debug)]
pub struct Mount {
    process: Option<Child>,
    point: PathBuf,
}

impl Mount {
    /// Mounts the cluster on a new directory `name` inside the cluster's directory, with a separate cache.
    ///
    /// # Panics
    /// If the mount is not usable in time.
    pub fn start(cluster: &Cluster, name: &str) -> Self {
        Mount::start_with(cluster, name, &[])
    }

    /// Like [`Mount::start`], with further arguments.
    ///
    /// # Panics
    /// If the mount is not usable in time.
    pub fn start_with(cluster: &Cluster, name: &str, args: &[&str]) -> Self {
        Mount::start_under(cluster, name, &[], args)
    }

    /// Like [`Mount::start_with`], started by a command such as env(1) or unshare(1).
    ///
    /// # Panics
    /// If the mount is not usable in time.
    pub fn start_under(cluster: &Cluster, name: &str, wrapper: &[&str], args: &[&str]) -> Self {
        let point = cluster.dir().join(name);
        std::fs::create_dir_all(&point).expect("a mountpoint");
        Mount::start_on(cluster, point, name, wrapper, args)
    }

    /// Mounts the cluster on `point`, with a separate cache.
    ///
    /// # Panics
    /// If the mount is not usable in time.
    pub fn start_on_path(cluster: &Cluster, point: &Path, name: &str) -> Self {
        Mount::start_on(cluster, point.to_owned(), name, &[], &[])
    }

    fn start_on(cluster: &Cluster, point: PathBuf, name: &str, wrapper: &[&str], args: &[&str]) -> Self {
        let cache = cluster.dir().join(format!("{name}-cache"));
        let mut command = cluster.command(["mount"]);
        command.arg(&point).arg("--cache-dir").arg(cache).args(args);
        if let Some((program, words)) = wrapper.split_first() {
            let inner = std::mem::replace(&mut command, Command::new(program));
            command.args(words).arg(inner.get_program()).args(inner.get_args());
            for (variable, value) in inner.get_envs() {
                match value {
                    Some(value) => command.env(variable, value),
                    None => command.env_remove(variable),
                };
            }
        }
        Mount::spawn(command, point, &cluster.dir().join(format!("{name}.log")))
    }

    /// The command that mounts a URL on `point`, with the cache directory `POINT.cache`. It has no credentials for clusters.
    ///
    /// # Panics
    /// If the mountpoint cannot be created.
    pub fn url_command(url: &str, point: &Path, variables: &[(String, String)]) -> Command {
        std::fs::create_dir_all(point).expect("a mountpoint");
        let mut command = command();
        command.args(["mount", url]).arg(point).arg("--cache-dir").arg(point.with_extension("cache"));
        command.env(crate::CREDENTIALS, point.with_extension("credentials")).envs(variables.iter().cloned());
        command
    }

    /// Runs [`Mount::url_command`] with further arguments. Its messages are in `POINT.log`.
    ///
    /// # Panics
    /// If the mount is not usable in time.
    pub fn start_url(url: &str, point: &Path, variables: &[(String, String)], args: &[&str]) -> Self {
        let mut command = Mount::url_command(url, point, variables);
        command.args(args);
        Mount::spawn(command, point.to_owned(), &point.with_extension("log"))
    }

    fn spawn(mut command: Command, point: PathBuf, log: &Path) -> Self {
        let log = std::fs::OpenOptions::new().create(true).append(true).open(log);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log.expect("a log file"));
        let before = mounts_on(&point);
        let process = Some(command.spawn().expect("torchfs mount starts"));
        wait_until("the mount is there", || mounts_on(&point) > before);
        Mount { process, point }
    }

    /// The mountpoint.
    pub fn path(&self) -> &Path {
        &self.point
    }

    /// Returns the content of `.torchfs/stats`.
    ///
    /// # Panics
    /// If it cannot be read.
    pub fn stats(&self) -> serde_json::Value {
        let text = std::fs::read_to_string(self.join(".torchfs/stats")).expect("reads the stats");
        serde_json::from_str(&text).expect("JSON")
    }

    /// Returns the number of operations in flight that last. It is the least of several samples, because the kernel sends
    /// the release of a closed file in the background.
    ///
    /// # Panics
    /// If the stats cannot be read.
    pub fn lasting_operations(&self) -> u64 {
        let sample = |_| self.stats()["operations_in_flight"].as_u64().expect("a number");
        (0..10).map(sample).fold(u64::MAX, u64::min)
    }

    /// Returns a path inside the mount.
    pub fn join(&self, path: impl AsRef<Path>) -> PathBuf {
        self.point.join(path)
    }

    /// The server: the only child of the keeper, if the mount has one.
    fn server(&self) -> Pid {
        self.children().next().unwrap_or_else(|| Pid::from_child(self.process.as_ref().expect("it runs")))
    }

    fn children(&self) -> impl Iterator<Item = Pid> {
        let started = self.process.as_ref().expect("it runs").id().to_string();
        let processes = std::fs::read_dir("/proc").expect("lists").flatten();
        let ids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ids.filter(move |&id| stat_fields(id).get(1) == Some(&started)).filter_map(|id| Pid::from_raw(id as i32))
    }

    /// Kills the keeper with SIGKILL, which ends its server, and leaves the dead mountpoint.
    ///
    /// # Panics
    /// If that fails.
    pub fn crash(&mut self) {
        let server = self.server().as_raw_nonzero().get() as u32;
        self.process.as_mut().expect("it runs").kill().expect("it can be killed");
        self.wait_for_end();
        // The last thread closes the files.
        let has_ended = |fields: Vec<String>| fields.is_empty() || (fields[0] == "Z" && fields[17] == "1");
        wait_until("the server has ended", || has_ended(stat_fields(server)));
    }

    /// Kills only the server with SIGKILL, and waits until the keeper has started the next one.
    ///
    /// # Panics
    /// If that fails.
    pub fn kill_server(&self) {
        let server = self.server();
        kill_process(server, Signal::KILL).expect("it can be killed");
        wait_until("the next server has started", || self.children().any(|child| child != server));
    }

    /// Like [`Mount::crash`], and cleans the mountpoint.
    ///
    /// # Panics
    /// If that fails.
    pub fn kill(&mut self) {
        self.crash();
        let unmounted = Command::new("umount").arg("-l").arg(&self.point).status().expect("umount runs");
        assert!(unmounted.success());
    }

    /// Suspends the server with SIGSTOP, like a hung machine; [`Mount::thaw`] resumes it. Returns when all threads are
    /// suspended: a thread that still receives a request would block the program that sent it, even after a SIGKILL.
    ///
    /// # Panics
    /// If it does not run.
    pub fn freeze(&self) {
        freeze_process(self.server());
    }

    /// Resumes the process after [`Mount::freeze`].
    ///
    /// # Panics
    /// If it does not run.
    pub fn thaw(&self) {
        kill_process(self.server(), Signal::CONT).expect("it can be signalled");
    }

    /// Interrupts the process with SIGINT, like Ctrl-C.
    ///
    /// # Panics
    /// If it does not run.
    pub fn interrupt(&self) {
        self.signal(Signal::INT);
    }

    /// Sends SIGTERM to the process, like a service manager.
    ///
    /// # Panics
    /// If it does not run.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(self.process.as_ref().expect("it runs"));
        kill_process(pid, signal).expect("it can be signalled");
    }

    /// Returns the current number of threads.
    ///
    /// # Panics
    /// If it does not run.
    pub fn threads(&self) -> usize {
        let id = self.server().as_raw_nonzero();
        std::fs::read_dir(format!("/proc/{id}/task")).expect("every process has it").count()
    }

    /// Returns whether the process has ended.
    ///
    /// # Panics
    /// If the process was already waited for.
    pub fn has_ended(&mut self) -> bool {
        self.process.as_mut().expect("it was started").try_wait().expect("it can be asked").is_some()
    }

    /// Returns the peak memory of the process.
    ///
    /// # Panics
    /// If the process has ended.
    pub fn resident_bytes_peak(&self) -> u64 {
        let id = self.server().as_raw_nonzero();
        let status = std::fs::read_to_string(format!("/proc/{id}/status")).expect("it runs");
        let bytes = |field| {
            let kilobytes = status.lines().find_map(|line| line.strip_prefix(field)?.strip_suffix("kB"));
            kilobytes.and_then(|number| number.trim().parse::<u64>().ok()).expect("the kernel says") * 1024
        };
        // The pages of the program itself, 50 MiB in a debug build, say nothing about its buffers.
        bytes("VmHWM:") - bytes("RssFile:")
    }

    /// Unmounts with umount(8), and waits until the process ends successfully. Other tests start processes at the same
    /// time, which have the open files of this one until they run their program.
    ///
    /// # Panics
    /// If either fails.
    pub fn unmount(mut self) {
        wait_until("the mount is not in use", || run(Command::new("umount").arg(&self.point)).code == Some(0));
        assert!(self.wait_for_end().success(), "the mount's process failed");
    }

    /// Waits for the process, and returns its exit status.
    ///
    /// # Panics
    /// If it does not end in time.
    pub fn wait_for_end(&mut self) -> ExitStatus {
        wait_until("the mount's process ends", || self.has_ended());
        self.process.take().expect("it was started").wait().expect("it has ended")
    }
}

/// The fields of /proc/ID/stat from the state on, or none if there is no such process.
fn stat_fields(id: u32) -> Vec<String> {
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").into_iter().flat_map(|(_, fields)| fields.split(' ')).map(str::to_owned).collect()
}

fn mounts_on(point: &Path) -> usize {
    mounts_below(point).iter().filter(|mounted| *mounted == point).count()
}

/// Returns the mountpoints on and below a directory.
pub fn mounts_below(dir: &Path) -> Vec<PathBuf> {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    // The kernel escapes spaces.
    let points = points.map(|point| PathBuf::from(point.replace("\\040", " ")));
    points.filter(|point| point.starts_with(dir)).collect()
}

impl Drop for Mount {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            // `-f` also ends threads that wait for the mount, which SIGKILL does not.
            let _ = Command::new("umount").arg("-fl").arg(&self.point).stderr(Stdio::null()).status();
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
