//! Tells systemd that a service of `Type=notify` is ready, as sd_notify(3) does.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Once;
use std::time::Duration;

const SEND_DEADLINE: Duration = Duration::from_secs(5);

/// Only the first call counts. Does nothing outside such a service.
pub fn notify_ready() {
    static NOTIFIED: Once = Once::new();
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else { return };
    let send = || {
        let address = match name.as_bytes().strip_prefix(b"@") {
            Some(name) => SocketAddr::from_abstract_name(name)?,
            None => SocketAddr::from_pathname(&name)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_DEADLINE))?;
        socket.send_to_addr(b"READY=1", &address)
    };
    NOTIFIED.call_once(|| {
        if let Err(error) = send() {
            tracing::warn!("cannot notify the service manager at {} that this is ready: {error}", name.display());
        }
    });
}
