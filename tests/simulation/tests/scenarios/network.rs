//! Connections in memory. Each message takes simulated time, so a node can stop while requests are in flight.

use crate::system_calls::elapsed;
use async_trait::async_trait;
use futures::FutureExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, BufReader, DuplexStream, ReadBuf, duplex};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, advance, sleep, sleep_until};
use torchfs_protocol::rpc::{Dialer, Listener, Socket};
use torchfs_simulation::trace::Trace;

const LATENCY: Duration = Duration::from_millis(1);

/// Bytes that a connection buffers in each direction.
const BUFFER_BYTES: usize = 64 << 10;

/// Connections that a listener has not accepted yet.
const BACKLOG: usize = 128;

/// A new connection costs as much as this many messages: it stands for the handshake of TLS.
const CONNECTION_MESSAGES: u32 = 10;

/// This many bytes cost as much as a message.
const MESSAGE_BYTES: usize = 4096;

/// The time of each write, and the port of the peer. Not its bytes: they have signatures, process ids, and the free space of the real disk.
pub static TRACE: LazyLock<Trace> = LazyLock::new(Trace::default);

static LISTENERS: Mutex<BTreeMap<SocketAddr, mpsc::Sender<MemorySocket>>> = Mutex::new(BTreeMap::new());

/// The addresses that were used.
static PORTS: Mutex<BTreeMap<SocketAddr, MemoryPort>> = Mutex::new(BTreeMap::new());

/// What the connections to one address share.
#[derive(Clone, Debug, Default)]
struct MemoryPort {
    sent_bytes: Arc<AtomicU64>,
    cut_off_until: Arc<Mutex<Option<Instant>>>,
    messages: Arc<AtomicU64>,
    message_cost: Arc<Mutex<Duration>>,
}

impl MemoryPort {
    fn at(addr: SocketAddr) -> MemoryPort {
        PORTS.lock().entry(addr).or_default().clone()
    }

    /// Lets time pass within the running task, as work on a CPU does. All other tasks wait meanwhile.
    fn work(&self, messages: u32) {
        self.messages.fetch_add(messages.into(), Ordering::Relaxed);
        let cost = *self.message_cost.lock() * messages;
        if !cost.is_zero() {
            // The first poll advances the clock.
            advance(cost).now_or_never();
        }
    }

    /// When a message arrives that is sent now.
    fn arrival(&self) -> Instant {
        let usual = Instant::now() + LATENCY;
        self.cut_off_until.lock().map_or(usual, |until| until.max(usual))
    }
}

/// Delays all messages of the connections to an address, also of new ones, until `duration` has passed.
pub fn cut_off(addr: SocketAddr, duration: Duration) {
    let port = MemoryPort::at(addr);
    *port.cut_off_until.lock() = Some(Instant::now() + duration);
}

/// The bytes that the listener at an address has sent on all its connections.
pub fn sent_bytes(addr: SocketAddr) -> u64 {
    MemoryPort::at(addr).sent_bytes.load(Ordering::Relaxed)
}

/// The work of the listener at an address, in messages that it has received and sent.
pub fn handled_messages(addr: SocketAddr) -> u64 {
    MemoryPort::at(addr).messages.load(Ordering::Relaxed)
}

/// Sets the CPU time that the listener at an address takes for each message. All nodes share one CPU.
pub fn set_message_cost(addr: SocketAddr, cost: Duration) {
    *MemoryPort::at(addr).message_cost.lock() = cost;
}

/// Whether an address has a listener.
pub fn is_listening(addr: SocketAddr) -> bool {
    LISTENERS.lock().get(&addr).is_some_and(|listener| !listener.is_closed())
}

/// Returns an address that no other node of this process has or had.
pub fn new_addr() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(10_000);
    (Ipv4Addr::LOCALHOST, NEXT_PORT.fetch_add(1, Ordering::Relaxed)).into()
}

/// Connects to [`MemoryListener`]s.
#[derive(Debug)]
pub struct MemoryDialer;

#[async_trait]
impl Dialer for MemoryDialer {
    async fn connect(&self, addr: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let port = MemoryPort::at(addr);
        sleep_until(port.arrival()).await;
        let (near, far) = duplex(BUFFER_BYTES);
        let far = MemorySocket::new(far, (Ipv4Addr::LOCALHOST, 0).into(), port.clone());
        let uncounted = MemoryPort { cut_off_until: port.cut_off_until, ..MemoryPort::default() };
        match LISTENERS.lock().get(&addr).map(|listener| listener.try_send(far).is_ok()) {
            Some(true) => Ok(Box::new(MemorySocket::new(near, addr, uncounted))),
            _ => Err(io::ErrorKind::ConnectionRefused.into()),
        }
    }

    async fn listen(&self, addr: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(MemoryListener::bind(if addr.port() == 0 { new_addr() } else { addr })))
    }
}

/// Accepts connections until it is dropped.
pub struct MemoryListener {
    addr: SocketAddr,
    connections: tokio::sync::Mutex<mpsc::Receiver<MemorySocket>>,
}

impl MemoryListener {
    /// Listens at an address that is not in use.
    pub fn bind(addr: SocketAddr) -> MemoryListener {
        let (sender, connections) = mpsc::channel(BACKLOG);
        let previous = LISTENERS.lock().insert(addr, sender);
        assert!(previous.is_none_or(|previous| previous.is_closed()), "{addr} is in use");
        MemoryListener { addr, connections: connections.into() }
    }
}

#[async_trait]
impl Listener for MemoryListener {
    async fn accept(&self) -> io::Result<Box<dyn Socket>> {
        Ok(Box::new(self.connections.lock().await.recv().await.expect("the table keeps the sender")))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }
}

#[derive(Debug)]
struct MemorySocket {
    stream: BufReader<DuplexStream>,
    /// Ends when the bytes in the buffer of `stream` have arrived.
    arrival: Pin<Box<Sleep>>,
    is_new: bool,
    peer: SocketAddr,
    port: MemoryPort,
}

impl MemorySocket {
    fn new(stream: DuplexStream, peer: SocketAddr, port: MemoryPort) -> MemorySocket {
        let stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        MemorySocket { stream, arrival: Box::pin(sleep(LATENCY)), is_new: true, peer, port }
    }
}

impl Socket for MemorySocket {
    fn peer_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.peer)
    }

    fn poll_peek(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<usize>> {
        if self.stream.buffer().is_empty() {
            if ready!(Pin::new(&mut self.stream).poll_fill_buf(cx))?.is_empty() {
                return Poll::Ready(Ok(0));
            }
            let arrival = self.port.arrival();
            self.arrival.as_mut().reset(arrival);
        }
        ready!(self.arrival.as_mut().poll(cx));
        let len = self.stream.buffer().len().min(buffer.remaining());
        buffer.put_slice(&self.stream.buffer()[..len]);
        Poll::Ready(Ok(len))
    }
}

impl AsyncRead for MemorySocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let len = ready!(self.poll_peek(cx, buffer))?;
        Pin::new(&mut self.stream).consume(len);
        if len > 0 && self.stream.buffer().is_empty() {
            let messages = if std::mem::take(&mut self.is_new) { CONNECTION_MESSAGES } else { 1 };
            self.port.work(messages);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MemorySocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes))?;
        TRACE.add(&[elapsed().as_nanos(), self.peer.port().into()].map(u128::to_le_bytes).concat());
        self.port.sent_bytes.fetch_add(written as u64, Ordering::Relaxed);
        self.port.work(written.div_ceil(MESSAGE_BYTES) as u32);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
