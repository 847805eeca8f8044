//! [`Link`]: messages and descriptors between the processes of a mount.
//!
//! A keeper talks to servers of all later releases. So messages and their fields are only added, and unknown ones are
//! ignored.

use crate::exit::CommandError;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketAddrUnix, SocketFlags, SocketType,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};
use torchfs_core::control::RestartStats;

const MESSAGE_BYTES_MAX: usize = 128 * 1024;
const DESCRIPTORS_MAX: usize = 32;

const FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);

/// Descriptors by name.
pub type NamedDescriptors = BTreeMap<String, OwnedFd>;

/// What outlives a server, besides descriptors.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HandoverState {
    /// Only servers understand it. `None` until the file system is mounted.
    pub setup: Option<serde_json::Value>,
    pub restarts: RestartStats,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Message {
    /// Keeper to server, first, with the descriptors. `is_lingering`: the last server still has its ports.
    Start {
        #[serde(rename = "heritage")]
        handover: HandoverState,
        address: String,
        is_lingering: bool,
    },
    /// Server to keeper: its number in /proc.
    Started { proc_id: Option<u32> },
    /// To a keeper or a holder, and from a holder: replaces all that it has by this and the descriptors.
    Hold {
        #[serde(rename = "heritage")]
        handover: HandoverState,
    },
    /// Server to keeper: it answers requests.
    Serving,
    /// Keeper to server: a signal.
    Stop,
    /// To a keeper or a holder: the mount is over.
    Ending,
    /// Keeper to server: it has closed all descriptors.
    Released,
    /// Command to keeper, with the descriptor `program`, and on to the server: the formats of the journal that it reads.
    Upgrade { formats: Vec<u64> },
    /// Keeper to server: the command has gone.
    CancelUpgrade,
    /// Server to keeper, and on to the command.
    UpgradeWaits { obstacle: String },
    /// The same way.
    UpgradeFailed { failure: CommandError },
    /// Server to keeper: it may be killed.
    HandedOver,
    /// Keeper to command.
    Upgraded,
    #[serde(other)]
    Unknown,
}

/// One end of a connection. The socket keeps the bounds of messages; tokio only tells when it is ready.
#[derive(Debug)]
pub struct Link(UnixStream);

impl Link {
    /// The socket must not block.
    pub fn new(socket: OwnedFd) -> io::Result<Link> {
        UnixStream::from_std(socket.into()).map(Link)
    }

    /// A link, and the other end for a child process.
    pub fn pair() -> io::Result<(Link, OwnedFd)> {
        let (own, other) = rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, FLAGS, None)?;
        Ok((Link::new(own)?, other))
    }

    pub fn connect(address: &SocketAddrUnix) -> io::Result<Link> {
        let socket = socket()?;
        rustix::net::connect(&socket, address)?;
        Link::new(socket)
    }

    /// Whether the other end is of root or of this user.
    pub fn is_trusted(&self) -> bool {
        let peer = rustix::net::sockopt::socket_peercred(&self.0);
        peer.is_ok_and(|peer| peer.uid.is_root() || peer.uid == rustix::process::geteuid())
    }

    /// Drops the message if the other end has gone or does not read. [`Link::receive`] shows the former.
    pub fn send(&self, message: &Message) {
        if let Err(error) = self.send_with(message, &NamedDescriptors::new()) {
            tracing::debug!("cannot send {message:?}: {error}");
        }
    }

    pub fn send_with(&self, message: &Message, descriptors: &NamedDescriptors) -> io::Result<()> {
        let bytes = serde_json::to_vec(&(message, descriptors.keys().collect::<Vec<_>>()))?;
        let borrowed: Vec<BorrowedFd<'_>> = descriptors.values().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if !borrowed.is_empty() && !ancillary.push(SendAncillaryMessage::ScmRights(&borrowed)) {
            return Err(io::Error::other("too many descriptors"));
        }
        rustix::net::sendmsg(&self.0, &[IoSlice::new(&bytes)], &mut ancillary, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// `None` when the other end has gone. Loses nothing if it is cancelled.
    pub async fn receive(&self) -> Option<(Message, NamedDescriptors)> {
        let received = self.0.async_io(Interest::READABLE, || {
            let mut bytes = vec![0; MESSAGE_BYTES_MAX];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
            let mut ancillary = RecvAncillaryBuffer::new(&mut space);
            let buffers = &mut [IoSliceMut::new(&mut bytes)];
            let len = rustix::net::recvmsg(&self.0, buffers, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?.bytes;
            let rights = ancillary.drain().filter_map(|message| match message {
                RecvAncillaryMessage::ScmRights(descriptors) => Some(descriptors),
                _ => None,
            });
            bytes.truncate(len);
            Ok((bytes, rights.flatten().collect::<Vec<_>>()))
        });
        let (bytes, descriptors) = received.await.ok().filter(|(bytes, _)| !bytes.is_empty())?;
        let (message, names): (_, Vec<String>) =
            serde_json::from_slice(&bytes).unwrap_or((Message::Unknown, Vec::new()));
        Some((message, names.into_iter().zip(descriptors).collect()))
    }
}

/// The next message of a link, if there is one. Waits forever otherwise.
pub async fn receive_if_linked(link: Option<&Link>) -> Option<(Message, NamedDescriptors)> {
    match link {
        Some(link) => link.receive().await,
        None => std::future::pending().await,
    }
}

#[derive(Debug)]
pub struct LinkListener(UnixListener);

impl LinkListener {
    pub fn bind(address: &SocketAddrUnix) -> io::Result<LinkListener> {
        let socket = socket()?;
        rustix::net::bind(&socket, address)?;
        rustix::net::listen(&socket, 8)?;
        UnixListener::from_std(socket.into()).map(LinkListener)
    }

    pub async fn accept(&self) -> io::Result<Link> {
        Ok(Link(self.0.accept().await?.0))
    }
}

fn socket() -> io::Result<OwnedFd> {
    Ok(rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, FLAGS, None)?)
}

/// Uses the address of a path of any length. An address itself has room for only 107 bytes.
pub fn at_path<T>(path: &Path, work: impl FnOnce(&SocketAddrUnix) -> io::Result<T>) -> io::Result<T> {
    let path = std::path::absolute(path)?;
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    let directory = std::fs::File::open(parent)?;
    work(&SocketAddrUnix::new(Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn descriptors_keep_their_names_and_messages_of_later_releases_are_ignored() {
        let (keeper, server) = Link::pair().expect("a pair");
        let later = br#"[{"kind": "later", "field": 1}, []]"#;
        rustix::io::write(&server, later).expect("sends");
        let (server, file) = (Link::new(server).expect("a link"), tempfile::tempfile().expect("a file"));
        file.set_len(7).expect("grows");
        let other = tempfile::tempfile().expect("a file");
        let descriptors = NamedDescriptors::from([("b".to_owned(), file.into()), ("a".to_owned(), other.into())]);
        server.send_with(&Message::Hold { handover: HandoverState::default() }, &descriptors).expect("sends");
        drop(server);
        assert!(matches!(keeper.receive().await, Some((Message::Unknown, _))));
        let Some((Message::Hold { .. }, received)) = keeper.receive().await else { panic!("the second message") };
        assert_eq!(["a", "b"].map(|name| rustix::fs::fstat(&received[name]).expect("is open").st_size), [0, 7]);
        assert!(keeper.receive().await.is_none());
    }
}
