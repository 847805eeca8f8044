//! [`CpuWeight`]: gives a mount pod the share of busy processors that a request would, without reserving any.
//!
//! The kubelet derives the weight of a pod from its requests. A request would displace the pods of a full node.

use crate::error::{FileContext, Result};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::Status;

/// Where the chart mounts the node's /sys/fs/cgroup.
const CGROUPS: &str = "/node/cgroup";
/// systemd restores its own weights when it reloads.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
const SHARES_MAX: u64 = 1 << 18;

#[derive(clap::Args)]
pub struct CpuWeight {
    /// Weigh as much as a pod that requests these processors, like 2 or 500m
    #[arg(long = "cpu", env = "MOUNT_CPU", value_parser = parse_shares, requires = "pod_uid")]
    shares: Option<u64>,
    /// The uid of this pod
    #[arg(long, env = "POD_UID")]
    pod_uid: Option<String>,
}

impl CpuWeight {
    /// A mount without its weight still works, so `report` only gets the first failure.
    pub async fn apply_forever(&self, report: impl Fn(&str)) -> ! {
        while let (Some(shares), Some(uid)) = (self.shares, &self.pod_uid) {
            if let Err(error) = apply(shares, uid) {
                report(&format!("busy pods can starve the mount; set driver.mount.reserveCpu: {}", error.message()));
                break;
            }
            tokio::time::sleep(REPEAT_INTERVAL).await;
        }
        std::future::pending().await
    }
}

fn apply(shares: u64, pod_uid: &str) -> Result<()> {
    let own = Path::new("/proc/self/cgroup");
    let found = setting(&std::fs::read_to_string(own).on("read", own)?, pod_uid, shares);
    let (file, value) = found.ok_or_else(|| Status::internal("the container cannot see the cgroup of its pod"))?;
    std::fs::write(&file, value.to_string()).on("write", &file)
}

/// The file with the weight of the pod, and its value. `memberships` is the text of /proc/self/cgroup.
fn setting(memberships: &str, pod_uid: &str, shares: u64) -> Option<(PathBuf, u64)> {
    let pod_in = |controller: &str| {
        let mut lines = memberships.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/"));
        let (_, path) = lines.find(|(controllers, _)| controllers.split(',').any(|name| name == controller))?;
        // Names of systemd have `_` for `-`.
        let is_pod = |name: &str| name.replace('_', "-").contains(&format!("pod{pod_uid}"));
        let pod = Path::new(path)
            .ancestors()
            .find(|group| group.file_name().is_some_and(|name| is_pod(&name.to_string_lossy())))?;
        Some(Path::new(CGROUPS).join(controller).join(pod))
    };
    match pod_in("cpu") {
        Some(pod) => Some((pod.join("cpu.shares"), shares)),
        // cgroup v2 has weights from 1 to 10,000.
        None => Some((pod_in("")?.join("cpu.weight"), 1 + (shares - 2) * 9999 / (SHARES_MAX - 2))),
    }
}

/// A processor has 1,024 shares.
fn parse_shares(text: &str) -> std::result::Result<u64, String> {
    let (number, per_cpu) = text.strip_suffix('m').map_or((text, 1.0), |number| (number, 1000.0));
    match number.parse::<f64>() {
        Ok(number) if number >= 0.0 => Ok(((number * 1024.0 / per_cpu) as u64).clamp(2, SHARES_MAX)),
        _ => Err(format!("{text:?} is not a number of CPUs like 2 or 500m")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_cgroup_of_the_own_pod_gets_the_weight() {
        let found = |memberships| {
            let (file, value) = setting(memberships, "1-a", parse_shares("1000m").unwrap())?;
            Some(format!("{}={value}", file.strip_prefix(CGROUPS).unwrap().display()))
        };
        let v1 = "3:cpuset:/\n2:cpu,cpuacct:/kubepods/burstable/pod1-a/c\n0::/\n";
        assert_eq!(found(v1).unwrap(), "cpu/kubepods/burstable/pod1-a/cpu.shares=1024");
        let v2 = "0::/kubepods.slice/kubepods-pod1_a.slice/crio-c.scope/container\n";
        assert_eq!(found(v2).unwrap(), "kubepods.slice/kubepods-pod1_a.slice/cpu.weight=39");
        assert_eq!(found("0::/\n"), None);
        assert_eq!(found("0::/kubepods/pod2-b/c\n"), None);
        assert!(["", "-1", "NaN", "1Gi"].iter().all(|text| parse_shares(text).is_err()));
    }
}
