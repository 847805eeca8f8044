//! [`Dialer`]: opens the sockets of all connections. It is TCP, except in simulations.

use async_trait::async_trait;
use rustix::net::sockopt;
use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::OnceLock;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};

/// Idle time before the first keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);

/// Time between two keepalive probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Keepalive probes without an answer after which the connection is closed.
const KEEPALIVE_QUESTIONS: u32 = 3;

/// Time without an acknowledgement after which the peer counts as gone.
const UNACKNOWLEDGED_MS_MAX: u32 = 15_000;

/// Unsent bytes that a socket takes. The rest waits in the process, where a cancelled answer can still be dropped, and
/// where a sender sees that a slow link makes progress.
const UNSENT_BYTES_MAX: u32 = 256 * 1024;

/// One end of a connection.
pub trait Socket: AsyncRead + AsyncWrite + Debug + Send + Sync + Unpin + 'static {
    /// Sets the options of every connection: no delay of small messages, and detection of peers whose machine is gone.
    fn configure(&self) -> io::Result<()> {
        Ok(())
    }

    /// The address of the other end.
    fn peer_addr(&self) -> io::Result<SocketAddr>;

    /// Reads bytes that the next read returns again.
    fn poll_peek(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>>;
}

/// Accepts connections at one address.
#[async_trait]
pub trait Listener: Send + Sync + 'static {
    /// Waits for the next connection.
    async fn accept(&self) -> io::Result<Box<dyn Socket>>;

    /// The address that the listener is bound to.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

#[async_trait]
impl Listener for Box<dyn Listener> {
    async fn accept(&self) -> io::Result<Box<dyn Socket>> {
        (**self).accept().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        (**self).local_addr()
    }
}

/// Opens connections to other processes.
#[async_trait]
pub trait Dialer: Debug + Send + Sync + 'static {
    /// Connects to an address.
    async fn connect(&self, addr: SocketAddr) -> io::Result<Box<dyn Socket>>;

    /// Opens the port of a cache node. Other servers get their listener from their caller.
    async fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TcpListener::bind(addr).await?))
    }

    /// The local address from which this machine reaches another. An unspecified one stands for all local addresses.
    fn local_ip(&self, remote: SocketAddr) -> io::Result<IpAddr> {
        let any: IpAddr = if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Connecting a datagram socket looks up the route, and sends nothing.
        let probe = UdpSocket::bind((any, 0))?;
        probe.connect(remote)?;
        Ok(probe.local_addr()?.ip())
    }
}

/// The result of [`Dialer::listen`], for functions that take any listener.
pub(super) struct BoxedListener(pub(super) Box<dyn Listener>);

#[async_trait]
impl Listener for BoxedListener {
    async fn accept(&self) -> io::Result<Box<dyn Socket>> {
        self.0.accept().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// Opens the connections of this process, if it is not TCP.
static DIALER: OnceLock<Box<dyn Dialer>> = OnceLock::new();

/// Replaces TCP for all connections that this process opens from now on. Only the first call has an effect.
pub fn set_dialer(dialer: impl Dialer) {
    DIALER.get_or_init(|| Box::new(dialer));
}

/// Opens the connections of this process.
pub(super) fn dialer() -> &'static dyn Dialer {
    DIALER.get().map_or(&Tcp, |dialer| &**dialer)
}

#[derive(Debug)]
struct Tcp;

#[async_trait]
impl Dialer for Tcp {
    async fn connect(&self, addr: SocketAddr) -> io::Result<Box<dyn Socket>> {
        Ok(Box::new(TcpStream::connect(addr).await?))
    }
}

#[async_trait]
impl Listener for TcpListener {
    async fn accept(&self) -> io::Result<Box<dyn Socket>> {
        Ok(Box::new(TcpListener::accept(self).await?.0))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        TcpListener::local_addr(self)
    }
}

impl Socket for TcpStream {
    fn configure(&self) -> io::Result<()> {
        self.set_nodelay(true)?;
        socket2::SockRef::from(self).set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
        sockopt::set_socket_keepalive(self, true)?;
        sockopt::set_tcp_keepidle(self, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepintvl(self, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepcnt(self, KEEPALIVE_QUESTIONS)?;
        sockopt::set_tcp_user_timeout(self, UNACKNOWLEDGED_MS_MAX)?;
        Ok(())
    }

    fn peer_addr(&self) -> io::Result<SocketAddr> {
        TcpStream::peer_addr(self)
    }

    fn poll_peek(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        TcpStream::poll_peek(self, cx, buffer)
    }
}
