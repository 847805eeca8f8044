//! Opens the port of a cache node. By default it is open only on the network that leads to the metadata nodes.

use crate::error::{Error, ErrorKind, IoContext, Result};
use crate::rpc::network::{BoxedListener, dialer};
use crate::rpc::resolve;
use crate::settings::CONNECT_DEADLINE;
use std::net::{IpAddr, SocketAddr};
use tokio::time::timeout;

/// Listens at `listen`: `HOST:PORT`, or an IP address for a free port. Returns the listener and its address.
/// Fails with `InvalidInput` for an invalid address.
pub(super) async fn open(listen: Option<&str>, meta_addrs: &[String]) -> Result<(BoxedListener, SocketAddr)> {
    let addr = match listen {
        Some(listen) => parse(listen).await?,
        None => SocketAddr::new(local_ip(meta_addrs).await?, 0),
    };
    let what = || format!("listen on {addr} for the cache group");
    let listener = dialer().listen(addr).await.io(what)?;
    let bound = listener.local_addr().io(what)?;
    Ok((BoxedListener(listener), bound))
}

async fn parse(listen: &str) -> Result<SocketAddr> {
    if let Ok(addr) = listen.parse::<SocketAddr>() {
        return Ok(addr);
    }
    if let Ok(ip) = listen.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, 0));
    }
    let has_none = || Error::new(ErrorKind::InvalidInput, format!("the host of {listen} has no address"));
    resolve(listen).await?.first().copied().ok_or_else(has_none)
}

/// The local address that leads to the first metadata node. Loopback is the last choice, because other machines cannot
/// reach it.
async fn local_ip(meta_addrs: &[String]) -> Result<IpAddr> {
    let mut loopback = None;
    for addr in meta_addrs {
        let Ok(Ok(mut remotes)) = timeout(CONNECT_DEADLINE, resolve(addr)).await else { continue };
        remotes.sort_by_key(SocketAddr::is_ipv6);
        for ip in remotes.into_iter().filter_map(|remote| dialer().local_ip(remote).ok()) {
            if !ip.is_loopback() {
                return Ok(ip);
            }
            loopback = loopback.or(Some(ip));
        }
    }
    loopback.ok_or_else(|| {
        let message = "no local address leads to a metadata node; give the cache group an address to listen on";
        Error::new(ErrorKind::Unavailable, message)
    })
}
