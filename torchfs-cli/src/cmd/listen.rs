//! Opens the ports of servers.

use crate::exit::{CommandError, CommandResult};
use rustix::io::Errno;
use std::io;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::time::Instant;
use torchfs_core::{Error, ErrorKind, IoContext};

/// How long to wait for a port that the previous process still holds, and how often to try.
const PORT_DEADLINE: Duration = Duration::from_secs(3);
const PORT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Listens on the address of a flag, and waits until a previous process has closed the port.
pub async fn listen(flag: &str, addr: &str) -> CommandResult<TcpListener> {
    crate::args::address(addr).map_err(|message| CommandError::usage(format!("{flag}: {message}")))?;
    let begin = Instant::now();
    let bound = loop {
        match TcpListener::bind(addr).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && begin.elapsed() < PORT_DEADLINE => {
                tokio::time::sleep(PORT_RETRY_INTERVAL).await;
            }
            // `[::]` means all addresses, also on a kernel without IPv6.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) && addr.starts_with("[::]:") => {
                break TcpListener::bind(addr.replacen("[::]", "0.0.0.0", 1)).await;
            }
            bound => break bound,
        }
    };
    match bound {
        Ok(listener) => {
            // All ranks of a job connect at once. The kernel lowers this backlog to net.core.somaxconn.
            rustix::net::listen(&listener, i32::MAX).io(|| format!("listen on {addr}"))?;
            Ok(listener)
        }
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let failure = CommandError::from(Error::caused(ErrorKind::Exists, format!("listen on {addr}"), error));
            Err(failure.hint(format!("another process uses the port: choose another with {flag}")))
        }
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
            let failure =
                CommandError::from(Error::io(format!("listen on {addr}: this machine has no such address"), error));
            Err(failure.hint("use an address of this machine (`ip addr` lists them), or 0.0.0.0:PORT for all"))
        }
        Err(error) => Err(error).io(|| format!("listen on {addr}")).map_err(CommandError::from),
    }
}
