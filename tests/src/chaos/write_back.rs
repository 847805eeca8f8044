//! [`ChaosMount`]: a mount that writes in a directory with write-back, and is killed or cut off meanwhile.
//!
//! It leaves a prefix of its calls, with all synced files. If it lives, each accepted file is committed or in `recover`.

use crate::cluster::{Cluster, run};
use crate::mount::Mount;
use crate::network::{ClusterNode, NodeNetwork, PacketLoss};
use crate::numbered_files::{NumberedWriter, numbered_prefix};
use crate::waiting::wait_until;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// The directory with write-back. Each mount has a directory in it.
const DIRECTORY: &str = "/write-back";

/// Each fault happens once in this time.
const ROUND_SECONDS: u64 = 120;

/// The usual time from the start of a writer to the end of the longest fault.
const FAULT_TIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MountFault {
    Kill,
    /// It keeps its delegation.
    ShortDisconnect,
    /// Until another client has got its directory.
    LongDisconnect,
}

const FAULTS: [MountFault; 3] = [MountFault::Kill, MountFault::ShortDisconnect, MountFault::LongDisconnect];

/// The machines of the mounts in a run of this duration. They have the addresses of storage nodes that the cluster lacks.
pub fn mount_machines(stores: usize, duration: Duration) -> Vec<ClusterNode> {
    let rounds = duration.as_secs().div_ceil(ROUND_SECONDS).min(10) as usize;
    (stores..stores + rounds * FAULTS.len()).map(ClusterNode::Store).collect()
}

/// A mount with one fault.
#[derive(Debug)]
pub struct ChaosMount {
    mount: Mount,
    machine: ClusterNode,
    fault: MountFault,
    /// Its directory in the cluster.
    directory: String,
    /// Lists that directory as another client.
    recall: Command,
    rng: StdRng,
}

impl ChaosMount {
    /// Mounts the cluster on each machine.
    pub fn start_all(cluster: &Cluster, network: &NodeNetwork, machines: &[ClusterNode], seed: u64) -> Vec<ChaosMount> {
        cluster.torchfs(["mkdir", DIRECTORY]).ok();
        cluster.torchfs(["policy", "set", DIRECTORY, "--write-back"]).ok();
        let start = |(number, &machine): (usize, &ClusterNode)| {
            let directory = format!("{DIRECTORY}/{number}");
            cluster.torchfs(["mkdir", &directory]).ok();
            let enter = network.command(machine, Path::new("env"));
            let words = [enter.get_program()].into_iter().chain(enter.get_args());
            let wrapper: Vec<&str> = words.map(|word| word.to_str().expect("UTF-8")).collect();
            let mount = Mount::start_under(cluster, &format!("mount-{number}"), &wrapper, &[]);
            let (recall, rng) = (cluster.command(["ls", &directory]), StdRng::seed_from_u64(seed ^ number as u64));
            ChaosMount { mount, machine, fault: FAULTS[number % FAULTS.len()], directory, recall, rng }
        };
        machines.iter().enumerate().map(start).collect()
    }

    /// Writes from a random time on, and suffers the fault. Returns the writer, which has ended.
    pub fn run(&mut self, network: &NodeNetwork, duration: Duration) -> NumberedWriter {
        pause(duration.saturating_sub(FAULT_TIME).mul_f64(self.rng.random()));
        let mut writer = NumberedWriter::start(&self.mounted_directory(), self.beside_mount("-progress"));
        wait_until("the mount accepts a file", || writer.accepted() > 0);
        pause(Duration::from_millis(self.rng.random_range(500..3_000)));
        if self.fault == MountFault::Kill {
            self.mount.crash();
            // Before the mountpoint is an ordinary directory again.
            writer.stop();
            run(Command::new("umount").arg("-l").arg(self.mount.path())).ok();
            return writer;
        }
        network.disconnect(self.machine, PacketLoss::Both);
        if self.fault == MountFault::LongDisconnect {
            // It may fail, because nodes have faults too.
            drop(run(&mut self.recall));
        } else {
            pause(Duration::from_millis(self.rng.random_range(500..4_000)));
        }
        network.reconnect(self.machine);
        pause(Duration::from_secs(1));
        writer.stop();
        writer
    }

    /// Compares the cluster with what the writer was told. All nodes must run. The error names the violated promise.
    pub fn check(self, cluster: &Cluster, writer: &NumberedWriter) -> Result<(), String> {
        let require = |count: usize, what: &str| {
            let found = numbered_prefix(cluster, &self.directory)?;
            let lost = format!("{} has {found} of {count} {what} files after {:?}", self.directory, self.fault);
            if found < count { Err(lost) } else { Ok(()) }
        };
        if self.fault == MountFault::Kill {
            return require(writer.synced(), "synced");
        }
        // Afterwards the queue is committed or refused.
        drop(run(Command::new("sync").arg(self.mounted_directory())));
        require(writer.synced(), "synced")?;
        let cache = self.beside_mount("-cache");
        let recover = |words: &[&str]| run(cluster.command(["recover", "--cache-dir"]).arg(&cache).args(words));
        let saved: Vec<Value> = serde_json::from_str(&recover(&["list", "--json"]).ok()).expect("JSON");
        // Other records have writes whose close(2) has failed.
        for queue in saved.iter().filter(|record| record["ino"] == 0) {
            let stored = recover(&["put", queue["id"].as_str().expect("an id")]);
            if stored.code != Some(0) {
                return Err(format!("the queue of {} is not recovered: {}", self.directory, stored.stderr));
            }
        }
        require(writer.accepted(), "accepted")
    }

    fn mounted_directory(&self) -> PathBuf {
        self.mount.join(self.directory.trim_start_matches('/'))
    }

    fn beside_mount(&self, suffix: &str) -> PathBuf {
        format!("{}{suffix}", self.mount.path().display()).into()
    }
}

fn pause(time: Duration) {
    let began = Instant::now();
    while let Some(rest) = time.checked_sub(began.elapsed()).filter(|rest| !rest.is_zero()) {
        std::thread::park_timeout(rest);
    }
}
