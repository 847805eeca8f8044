//! [`SimulatedLinks`]: the bandwidth of machines. A link carries its rate in each direction, and connections share it in
//! turns.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// The most that a connection sends in one turn.
pub const TURN_BYTES: usize = 16 * 1024;

/// The limited links. Other machines send and receive at once.
#[derive(Debug, Default)]
pub struct SimulatedLinks(Mutex<BTreeMap<IpAddr, MachineLink>>);

#[derive(Debug)]
struct MachineLink {
    bytes_per_second: f64,
    /// When all bytes so far are through: sent ones, and received ones.
    free_at: [Duration; 2],
    carried_bytes: u64,
}

impl SimulatedLinks {
    /// Limits these machines, and no others.
    pub fn limit(&self, machines: impl IntoIterator<Item = IpAddr>, bytes_per_second: f64) {
        let link = |ip| (ip, MachineLink { bytes_per_second, free_at: [Duration::ZERO; 2], carried_bytes: 0 });
        *self.0.lock() = machines.into_iter().map(link).collect();
    }

    /// Whether a connection between these machines passes a limited link.
    pub fn is_limited(&self, machines: [IpAddr; 2]) -> bool {
        let links = self.0.lock();
        machines.iter().any(|ip| links.contains_key(ip))
    }

    /// Queues bytes from the first machine to the second. Returns the time until they are through.
    pub fn carry(&self, machines: [IpAddr; 2], bytes: usize) -> Duration {
        let (mut links, now) = (self.0.lock(), turmoil::sim_elapsed().unwrap_or_default());
        let mut through_at = now;
        for (direction, ip) in machines.iter().enumerate() {
            let Some(link) = links.get_mut(ip) else { continue };
            let free_at = &mut link.free_at[direction];
            *free_at = now.max(*free_at) + Duration::from_secs_f64(bytes as f64 / link.bytes_per_second);
            through_at = through_at.max(*free_at);
            link.carried_bytes += bytes as u64;
        }
        through_at - now
    }

    /// The bytes on all links, in both directions, since they were limited.
    pub fn carried_bytes(&self) -> u64 {
        self.0.lock().values().map(|link| link.carried_bytes).sum()
    }
}
