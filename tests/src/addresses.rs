//! Addresses and ports that no other test uses, whether that runs in this process or in another one.

use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

/// The tests of the Python package have the ports from 20,000 to 30,000, and the kernel assigns those from 32,768.
const PORTS: Range<u16> = 10_000..20_000;

const PORTS_PER_BLOCK: u16 = 4;

/// Returns one of 16 million loopback addresses at random. Scripts and fixtures have those from 127.251.0.0.
pub fn random_loopback_address() -> Ipv4Addr {
    Ipv4Addr::new(127, rand::random_range(1..=250), rand::random(), rand::random_range(1..=254))
}

/// Returns the first of four unused ports on 127.0.0.1. No other test gets them until this process ends, so a node can
/// restart on its port.
///
/// # Panics
/// If no ports are free.
pub fn reserve_ports() -> u16 {
    let blocks = PORTS.start / PORTS_PER_BLOCK..PORTS.end / PORTS_PER_BLOCK;
    let mut candidates = (0..100).map(|_| rand::random_range(blocks.clone()) * PORTS_PER_BLOCK);
    let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    candidates.find(|&first| reserve(first) && (first..first + PORTS_PER_BLOCK).all(is_free)).expect("free ports")
}

/// The name of an abstract socket is a lock with the same scope as a port. The kernel releases it with the process.
fn reserve(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("torchfs-tests-port-{port}")).expect("a short name");
    UnixListener::bind_addr(&name).map(std::mem::forget).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_reserved_while_nothing_listens_on_them() {
        assert!(!reserve(reserve_ports()));
    }
}
