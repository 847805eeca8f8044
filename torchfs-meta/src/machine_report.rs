//! [`MachineReport`]: what a metadata node knows about the machine that it runs on.

use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt;

/// The inode of the kernel's initial namespace for host names (`PROC_UTS_INIT_INO`).
const INITIAL_UTS_NAMESPACE: u64 = 0xEFFF_FFFE;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineReport {
    /// The address that the node listens on.
    pub ip: IpAddr,
    pub host_name: String,
    /// Whether other processes on the machine may have another host name.
    pub is_in_container: bool,
    /// The same in all containers of a machine.
    pub boot_id: String,
}

impl MachineReport {
    /// `None` without `/proc`.
    pub(crate) fn of_this_process(ip: IpAddr) -> Option<Self> {
        let read = |path| std::fs::read_to_string(path).ok().map(|text| text.trim().to_lowercase());
        Some(MachineReport {
            ip,
            host_name: read("/proc/sys/kernel/hostname")?,
            is_in_container: !std::fs::metadata("/proc/self/ns/uts").is_ok_and(|it| it.ino() == INITIAL_UTS_NAMESPACE),
            boot_id: read("/proc/sys/kernel/random/boot_id")?,
        })
    }
}
