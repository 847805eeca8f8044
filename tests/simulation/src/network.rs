//! Connections over the network of turmoil.

use crate::STEP;
use crate::links::{SimulatedLinks, TURN_BYTES};
use async_trait::async_trait;
use parking_lot::Mutex;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use torchfs_protocol::rpc::{Dialer, Listener, Socket};
use torchfs_simulation::trace::Trace;
use turmoil::net::{TcpListener, TcpStream};

/// The network of all simulated nodes.
#[derive(Debug)]
pub struct SimulatedDialer(pub Arc<Connections>);

/// All connections. The kernel of either machine may end one.
#[derive(Debug, Default)]
pub struct Connections {
    /// The bandwidth of the machines.
    pub links: Arc<SimulatedLinks>,
    trace: Arc<Trace>,
    open: Mutex<Vec<Weak<ConnectionEnd>>>,
}

/// What ends a connection from outside.
#[derive(Debug)]
struct ConnectionEnd {
    machines: [IpAddr; 2],
    is_reset: AtomicBool,
    wakers: Mutex<[Option<Waker>; 2]>,
}

impl Connections {
    /// Creates the list. `trace` gets an event for every message.
    pub fn new(trace: Arc<Trace>) -> Self {
        Connections { trace, ..Connections::default() }
    }

    /// Ends all connections between two machines.
    pub fn reset(&self, one: IpAddr, other: IpAddr) {
        let mut open = self.open.lock();
        open.retain(|end| end.strong_count() > 0);
        let between = open.iter().filter_map(Weak::upgrade);
        for end in between.filter(|end| end.machines.contains(&one) && end.machines.contains(&other)) {
            end.is_reset.store(true, Ordering::Relaxed);
            end.wakers.lock().iter_mut().filter_map(Option::take).for_each(Waker::wake);
        }
    }

    fn socket(&self, stream: TcpStream) -> io::Result<Box<dyn Socket>> {
        let machines = [stream.local_addr()?.ip(), stream.peer_addr()?.ip()];
        let end = Arc::new(ConnectionEnd { machines, is_reset: AtomicBool::new(false), wakers: Mutex::default() });
        self.open.lock().push(Arc::downgrade(&end));
        Ok(Box::new(SimulatedSocket {
            stream,
            trace: self.trace.clone(),
            end,
            links: self.links.clone(),
            next_turn: None,
        }))
    }
}

impl ConnectionEnd {
    /// Fails if the connection was reset. Otherwise, wakes the task when that happens.
    fn check(&self, direction: usize, cx: &Context<'_>) -> io::Result<()> {
        if self.is_reset.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        self.wakers.lock()[direction] = Some(cx.waker().clone());
        Ok(())
    }
}

/// Accepts connections of simulated nodes.
pub struct SimulatedListener {
    listener: TcpListener,
    connections: Arc<Connections>,
}

/// One end of a simulated connection. The trace has the time and the length of every message.
#[derive(Debug)]
struct SimulatedSocket {
    stream: TcpStream,
    trace: Arc<Trace>,
    end: Arc<ConnectionEnd>,
    links: Arc<SimulatedLinks>,
    /// Ends when a limited link has carried what was written.
    next_turn: Option<Pin<Box<Sleep>>>,
}

impl SimulatedListener {
    /// Listens on all addresses of the current node. Fails if the port is in use.
    pub async fn bind(port: u16, connections: Arc<Connections>) -> io::Result<Self> {
        Ok(SimulatedListener { listener: TcpListener::bind(("0.0.0.0", port)).await?, connections })
    }
}

#[async_trait]
impl Dialer for SimulatedDialer {
    async fn connect(&self, addr: SocketAddr) -> io::Result<Box<dyn Socket>> {
        self.0.socket(TcpStream::connect(addr).await?)
    }

    async fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(SimulatedListener::bind(addr.port(), self.0.clone()).await?))
    }

    /// turmoil binds only to all addresses of a machine.
    fn local_ip(&self, _remote: SocketAddr) -> io::Result<IpAddr> {
        Ok(IpAddr::from([0u8; 4]))
    }
}

#[async_trait]
impl Listener for SimulatedListener {
    async fn accept(&self) -> io::Result<Box<dyn Socket>> {
        let (stream, _) = self.listener.accept().await?;
        self.connections.socket(stream)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl Socket for SimulatedSocket {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.stream.peer_addr()
    }

    fn poll_peek(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        self.stream.poll_peek(cx, buffer)
    }
}

impl AsyncRead for SimulatedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.end.check(0, cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for SimulatedSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.end.check(1, cx)?;
        if let Some(turn) = &mut self.next_turn {
            ready!(turn.as_mut().poll(cx));
        }
        let len = if self.links.is_limited(self.end.machines) { bytes.len().min(TURN_BYTES) } else { bytes.len() };
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &bytes[..len]))?;
        // One step early, so that the link is not idle until this machine runs again.
        let wait = self.links.carry(self.end.machines, written).checked_sub(STEP);
        self.next_turn = wait.map(|wait| Box::pin(sleep(wait)));
        // Not the bytes: metadata nodes tell each other how full the real disk is.
        self.trace.add(&written.to_le_bytes());
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
