//! [`Transport`]: a tarpc transport over a byte stream, with frames of the [`codec`](super::codec) in both directions.
//!
//! Payloads are written with vectored writes without copying, and are read straight into one buffer per frame. Small
//! messages that are queued together are sent with one system call. Deadlines are sent as remaining milliseconds. They
//! are clamped, so that no number from a peer can overflow a clock.

mod progress;

pub(super) use progress::ConnectionProgress;

use super::codec::{self, FrameHeader, HEADER_BYTES};
use super::{
    admission::{Admission, Admitted},
    connection_limiter::ConnectionSlot,
    response_budget::{Budgeted, ResponseRoom},
    stall_detector::ConnectionSample,
};
use crate::buffer_pool;
use crate::error::{Error, ErrorKind, Result};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::{Sink, Stream};
use progress::ProgressStream;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tarpc::{ClientMessage, Response, ServerError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::poll_read_buf;

/// Bytes read from the socket at a time for headers and messages. Payload bytes among them are copied once.
const INBOX_BYTES: usize = 16 * 1024;

/// Maximum size of payloads that are copied behind their message. A copy is then cheaper than another slice in a
/// vectored write.
const INLINE_BYTES_MAX: usize = 4 * 1024;

/// Queued bytes above which the sender has to wait.
const QUEUED_BYTES_MAX: usize = 256 * 1024;

/// Maximum number of slices in one vectored write.
const SLICES_MAX: usize = 64;

/// Maximum deadline that the server grants to a request.
pub(super) const DEADLINE_MAX: Duration = Duration::from_secs(300);

/// A message from client to server, as encoded in a frame.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum WireRequest<T> {
    /// Execute this request.
    Request { id: u64, deadline_ms: u32, message: T },
    /// The client no longer waits for the answer to this request.
    Cancel { id: u64 },
}

/// A message from server to client, as encoded in a frame.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WireReply<T> {
    id: u64,
    result: Result<T, Error>,
}

/// A message that tarpc sends.
pub(super) trait Outgoing {
    /// Its encoded form.
    type Wire: Serialize;

    fn into_wire(self) -> Result<Self::Wire>;

    /// Takes the memory reservation of the message, if it has one. The transport keeps it until the message is sent.
    fn take_room(&mut self) -> Option<ResponseRoom> {
        None
    }

    /// Replaces a message that could not be encoded. `None` reports the error to the sender.
    fn replace(wire: &Self::Wire, error: &Error) -> Option<Self::Wire>;
}

/// A message that tarpc receives.
pub(super) trait Incoming: Sized {
    /// Its encoded form.
    type Wire: DeserializeOwned;

    fn from_wire(wire: Self::Wire, admission: &mut Admission) -> Self;
}

impl<T: Serialize> Outgoing for ClientMessage<T> {
    type Wire = WireRequest<T>;

    fn into_wire(self) -> Result<WireRequest<T>> {
        match self {
            ClientMessage::Request(request) => {
                let left = request.context.deadline.saturating_duration_since(Instant::now()).min(DEADLINE_MAX);
                Ok(WireRequest::Request {
                    id: request.id,
                    deadline_ms: left.as_millis() as u32,
                    message: request.message,
                })
            }
            ClientMessage::Cancel { request_id, .. } => Ok(WireRequest::Cancel { id: request_id }),
            _ => Err(Error::new(ErrorKind::Unsupported, "this kind of message cannot be encoded")),
        }
    }

    fn replace(_: &WireRequest<T>, _: &Error) -> Option<WireRequest<T>> {
        None
    }
}

impl<T: DeserializeOwned> Incoming for ClientMessage<Admitted<T>> {
    type Wire = WireRequest<T>;

    fn from_wire(wire: WireRequest<T>, admission: &mut Admission) -> Self {
        match wire {
            WireRequest::Request { id, deadline_ms, message } => {
                let mut context = tarpc::context::current();
                context.deadline = Instant::now() + Duration::from_millis(deadline_ms.into()).min(DEADLINE_MAX);
                ClientMessage::Request(tarpc::Request { context, id, message: admission.admit(message) })
            }
            WireRequest::Cancel { id } => ClientMessage::Cancel { trace_context: Default::default(), request_id: id },
        }
    }
}

impl<T: Serialize> Outgoing for Response<Budgeted<T>> {
    type Wire = WireReply<T>;

    fn take_room(&mut self) -> Option<ResponseRoom> {
        self.message.as_mut().ok()?.room.take()
    }

    fn into_wire(self) -> Result<WireReply<T>> {
        Ok(WireReply {
            id: self.request_id,
            result: self
                .message
                .map(|budgeted| budgeted.response)
                .map_err(|error| Error::new(kind_of(&error), error.detail)),
        })
    }

    fn replace(wire: &WireReply<T>, error: &Error) -> Option<WireReply<T>> {
        Some(WireReply { id: wire.id, result: Err(error.clone()) })
    }
}

impl<T: DeserializeOwned> Incoming for Response<T> {
    type Wire = WireReply<T>;

    fn from_wire(wire: WireReply<T>, _: &mut Admission) -> Self {
        let failed = |error: Error| {
            let kind = match error.kind() {
                ErrorKind::TooLarge => io::ErrorKind::FileTooLarge,
                ErrorKind::PermissionDenied => io::ErrorKind::PermissionDenied,
                // The server has not begun the request. An unavailable service says so in its own answer.
                ErrorKind::Unavailable => io::ErrorKind::ResourceBusy,
                _ => io::ErrorKind::Other,
            };
            ServerError::new(kind, error.to_string())
        };
        Response { request_id: wire.id, message: wire.result.map_err(failed) }
    }
}

/// The kind of an error that the server itself reports, not a service.
fn kind_of(error: &ServerError) -> ErrorKind {
    match error.kind {
        io::ErrorKind::PermissionDenied => ErrorKind::PermissionDenied,
        _ => ErrorKind::Unavailable,
    }
}

/// Receives messages of type `In` from the peer at the other end of `S`, and sends messages of type `Out`.
#[derive(Debug)]
pub(super) struct Transport<S, In, Out> {
    stream: ProgressStream<S>,
    inbox: BytesMut,
    arriving: Option<PartialFrame>,
    admission: Admission,
    slot: Option<ConnectionSlot>,
    heard: Arc<AtomicU64>,
    outbox: Outbox,
    messages: PhantomData<fn(Out) -> In>,
}

impl FrameHeader {
    fn bytes(self) -> usize {
        self.message_bytes + self.payload_bytes
    }

    /// Whether the frame has more bytes than a connection may always read.
    fn is_large(self) -> bool {
        self.bytes() > INBOX_BYTES
    }
}

/// A frame whose header was read.
#[derive(Debug)]
struct PartialFrame {
    header: FrameHeader,
    /// Payload bytes that lie in the inbox after the message. They are already copied into `payload`.
    early_bytes: usize,
    payload: Option<Vec<u8>>,
}

#[derive(Debug, Default)]
struct Outbox {
    segments: VecDeque<Bytes>,
    tail: BytesMut,
    bytes: usize,
    sent_bytes: u64,
    /// Memory reservations, each with the count of sent bytes at which it is released.
    rooms: VecDeque<(u64, ResponseRoom)>,
}

impl<S, In, Out> Transport<S, In, Out> {
    /// Creates a transport over a stream after its handshake.
    pub(super) fn new(stream: S, admission: Admission) -> Self {
        Transport {
            stream: ProgressStream::new(stream),
            inbox: BytesMut::with_capacity(INBOX_BYTES),
            arriving: None,
            admission,
            slot: None,
            heard: Arc::default(),
            outbox: Outbox::default(),
            messages: PhantomData,
        }
    }

    /// Counts the bytes of large frames against this slot.
    pub(super) fn with_slot(self, slot: ConnectionSlot) -> Self {
        Transport { slot: Some(slot), ..self }
    }

    /// Records the progress of the stream there.
    pub(super) fn with_progress(mut self, progress: ConnectionProgress) -> Self {
        self.stream.progress = progress;
        self
    }

    /// A counter of received frames.
    pub(super) fn heard(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.heard)
    }

    /// Samples the progress of the connection. The requests and the state of other connections are left out.
    pub(super) fn sample(&self) -> ConnectionSample {
        let peer_owes = if self.arriving.is_some() { !self.admission.is_waiting() } else { !self.inbox.is_empty() };
        ConnectionSample {
            frames: self.heard.load(Ordering::Relaxed),
            received_steps: self.stream.received_steps(),
            sent_bytes: self.outbox.sent_bytes,
            is_receiving: peer_owes,
            is_sending: self.outbox.bytes > 0,
            ..ConnectionSample::default()
        }
    }
}

impl<S: AsyncRead + Unpin, In: Incoming, Out> Transport<S, In, Out> {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<In>>> {
        let arriving = match &mut self.arriving {
            Some(arriving) => arriving,
            None => {
                if ready!(poll_inbox(&mut self.stream, &mut self.inbox, HEADER_BYTES, None, cx))? == Filled::Ended {
                    return Poll::Ready(Ok(None));
                }
                let mut header = [0; HEADER_BYTES];
                self.inbox.copy_to_slice(&mut header);
                self.arriving.insert(PartialFrame {
                    header: FrameHeader::parse(header)?,
                    early_bytes: 0,
                    payload: None,
                })
            }
        };
        let header = arriving.header;
        ready!(self.admission.poll_room(header.bytes(), cx))?;
        let mut slot = self.slot.as_mut().filter(|_| header.is_large());
        let filled = poll_inbox(&mut self.stream, &mut self.inbox, header.message_bytes, slot.as_deref_mut(), cx);
        if ready!(filled)? == Filled::Ended {
            return Poll::Ready(Err(cut_off()));
        }
        if header.payload_bytes > 0 {
            let payload = match &mut arriving.payload {
                Some(payload) => payload,
                None => {
                    let payload = start_payload(&self.inbox, header);
                    arriving.early_bytes = payload.len();
                    arriving.payload.insert(payload)
                }
            };
            ready!(poll_payload(&mut self.stream, payload, header.payload_bytes, slot.as_deref_mut(), cx))?;
        }
        ready!(self.admission.poll_memory(header.bytes(), cx));
        if let Some(slot) = slot {
            slot.release();
        }
        let area = arriving.payload.take().map(buffer_pool::share).unwrap_or_default();
        let used = header.message_bytes + arriving.early_bytes;
        self.arriving = None;
        let wire = codec::decode(&self.inbox[..header.message_bytes], area)?;
        self.inbox.advance(used);
        if header.message_bytes > INBOX_BYTES {
            // Otherwise the connection would keep the memory for as long as it lasts.
            self.inbox = BytesMut::from(&self.inbox[..]);
        }
        self.heard.fetch_add(1, Ordering::Relaxed);
        Poll::Ready(Ok(Some(In::from_wire(wire, &mut self.admission))))
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Filled {
    Enough,
    Ended,
}

/// Reads available bytes when the slot permits.
fn poll_more<S: AsyncRead + Unpin>(
    stream: &mut S,
    buffer: &mut impl BufMut,
    slot: Option<&mut ConnectionSlot>,
    cx: &mut Context<'_>,
) -> Poll<Result<usize>> {
    let Some(slot) = slot else { return poll_read_buf(Pin::new(stream), cx, buffer).map_err(lost) };
    ready!(slot.poll_room(cx));
    let bytes = ready!(poll_read_buf(Pin::new(stream), cx, buffer)).map_err(lost)?;
    slot.arrived(bytes);
    Poll::Ready(Ok(bytes))
}

/// Reads until the inbox holds `bytes`. The stream may end only while the inbox is empty.
fn poll_inbox<S: AsyncRead + Unpin>(
    stream: &mut S,
    inbox: &mut BytesMut,
    bytes: usize,
    mut slot: Option<&mut ConnectionSlot>,
    cx: &mut Context<'_>,
) -> Poll<Result<Filled>> {
    while inbox.len() < bytes {
        inbox.reserve((bytes - inbox.len()).max(INBOX_BYTES));
        match ready!(poll_more(stream, inbox, slot.as_deref_mut(), cx))? {
            0 if inbox.is_empty() => return Poll::Ready(Ok(Filled::Ended)),
            0 => return Poll::Ready(Err(cut_off())),
            _ => {}
        }
    }
    Poll::Ready(Ok(Filled::Enough))
}

/// Returns a buffer for the frame's payloads, with the payload bytes that were read together with the message.
fn start_payload(inbox: &BytesMut, header: FrameHeader) -> Vec<u8> {
    let mut payload = buffer_pool::take(header.payload_bytes);
    let behind_message = &inbox[header.message_bytes..];
    payload.extend_from_slice(&behind_message[..behind_message.len().min(header.payload_bytes)]);
    payload
}

fn poll_payload<S: AsyncRead + Unpin>(
    stream: &mut S,
    payload: &mut Vec<u8>,
    bytes: usize,
    mut slot: Option<&mut ConnectionSlot>,
    cx: &mut Context<'_>,
) -> Poll<Result<()>> {
    while payload.len() < bytes {
        let left = bytes - payload.len();
        if ready!(poll_more(stream, &mut (&mut *payload).limit(left), slot.as_deref_mut(), cx))? == 0 {
            return Poll::Ready(Err(cut_off()));
        }
    }
    Poll::Ready(Ok(()))
}

fn cut_off() -> Error {
    Error::new(ErrorKind::Unavailable, "the peer closed the connection in the middle of a message")
}

fn lost(error: io::Error) -> Error {
    Error::caused(ErrorKind::Unavailable, "the connection was lost", error)
}

impl Outbox {
    fn push(&mut self, message: &impl Serialize) -> Result<()> {
        let before = self.tail.len();
        let payloads = codec::encode(message, &mut self.tail)?;
        self.bytes += self.tail.len() - before;
        for payload in payloads {
            self.bytes += payload.len();
            if payload.len() <= INLINE_BYTES_MAX {
                self.tail.extend_from_slice(&payload);
            } else {
                let before_payload = self.tail.split().freeze();
                if !before_payload.is_empty() {
                    self.segments.push_back(before_payload);
                }
                self.segments.push_back(payload);
            }
        }
        Ok(())
    }

    fn slices<'a>(&'a self, slices: &mut [IoSlice<'a>; SLICES_MAX]) -> usize {
        let queued = self.segments.iter().map(|segment| &segment[..]);
        let tail = Some(&self.tail[..]).filter(|tail| !tail.is_empty());
        let mut count = 0;
        for (slot, segment) in slices.iter_mut().zip(queued.chain(tail)) {
            *slot = IoSlice::new(segment);
            count += 1;
        }
        count
    }

    fn advance(&mut self, mut written: usize) {
        self.bytes -= written;
        self.sent_bytes += written as u64;
        while self.rooms.front().is_some_and(|(end, _)| *end <= self.sent_bytes) {
            self.rooms.pop_front();
        }
        while let Some(front) = self.segments.front_mut() {
            if written < front.len() {
                front.advance(written);
                return;
            }
            written -= front.len();
            self.segments.pop_front();
        }
        self.tail.advance(written);
    }
}

impl<S: AsyncWrite + Unpin, In, Out> Transport<S, In, Out> {
    /// Writes until at most `rest` bytes are queued.
    fn poll_drain(&mut self, rest: usize, cx: &mut Context<'_>) -> Poll<Result<()>> {
        while self.outbox.bytes > rest {
            let mut slices = [IoSlice::new(&[]); SLICES_MAX];
            let count = self.outbox.slices(&mut slices);
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, &slices[..count])).map_err(lost)?;
            if written == 0 {
                return Poll::Ready(Err(Error::new(ErrorKind::Unavailable, "the connection accepts no more bytes")));
            }
            self.outbox.advance(written);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin, In: Incoming, Out> Stream for Transport<S, In, Out> {
    type Item = Result<In>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_message(cx).map(Result::transpose)
    }
}

impl<S: AsyncWrite + Unpin, In, Out: Outgoing> Sink<Out> for Transport<S, In, Out> {
    type Error = Error;

    fn poll_ready(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.get_mut().poll_drain(QUEUED_BYTES_MAX, cx)
    }

    fn start_send(self: Pin<&mut Self>, mut item: Out) -> Result<()> {
        let outbox = &mut self.get_mut().outbox;
        let (room, before) = (item.take_room(), outbox.bytes);
        let wire = item.into_wire()?;
        if let Err(error) = outbox.push(&wire) {
            outbox.push(&Out::replace(&wire, &error).ok_or(error)?)?;
        }
        if let Some(mut room) = room {
            room.shrink_to(outbox.bytes - before);
            outbox.rooms.push_back((outbox.sent_bytes + outbox.bytes as u64, room));
        }
        Ok(())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        let transport = self.get_mut();
        ready!(transport.poll_drain(0, cx))?;
        Pin::new(&mut transport.stream).poll_flush(cx).map_err(lost)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        ready!(self.as_mut().get_mut().poll_drain(0, cx))?;
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx).map_err(lost)
    }
}
