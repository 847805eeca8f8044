//! [`AgentConnection`]: the program's end of a connection, for the commands that inspect and control an agent.

use crate::request::PROTOCOL;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;
use torchfs_core::control::ControlAnswer;
use torchfs_core::{Error, ErrorKind, Result};

/// An agent answers these requests from memory; after this time it counts as hanging.
const ANSWER_DEADLINE: Duration = Duration::from_secs(20);

/// A stopping agent gives up its open uploads after this time.
pub(crate) const UPLOADS_DEADLINE: Duration = Duration::from_secs(600);

/// What an agent says about itself. Fields have defaults, so that `torchfs agent stop` stops an agent of any release.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AgentInfo {
    /// The version of the protocol.
    pub protocol: u32,
    /// The version of the program.
    pub version: String,
    /// Its process.
    pub pid: u32,
    /// The id of its cluster.
    pub cluster: String,
    /// The metadata nodes with which it was started.
    pub metadata_addrs: Vec<String>,
    /// The directory of its cache.
    pub cache_dir: Option<String>,
    /// A random text that no other agent has, whatever its process id.
    #[serde(default)]
    pub instance: String,
    /// The settings with which it was started, by the names of their environment variables.
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
    /// What it can do beyond the first requests of its protocol.
    #[serde(default)]
    pub capabilities: Vec<String>,
}

/// A connection to an agent of this user.
#[derive(Debug)]
pub struct AgentConnection {
    socket: UnixStream,
    info: AgentInfo,
}

/// Whether an error shows that no agent runs, or that it is just ending.
fn is_absent(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof};
    matches!(error.kind(), NotFound | ConnectionRefused | ConnectionReset | BrokenPipe | UnexpectedEof)
}

fn failure(error: io::Error) -> Error {
    let message = match error.kind() {
        io::ErrorKind::TimedOut => "the agent does not respond",
        _ if is_absent(&error) => "the agent has ended",
        _ => return Error::io("talk to the agent", error),
    };
    Error::new(ErrorKind::Unavailable, message)
}

/// The value in a header, or the error that it reports.
fn decode<T: DeserializeOwned>(header: Value) -> Result<T> {
    if let Some(message) = header["error"]["message"].as_str() {
        return Err(Error::new(ErrorKind::Protocol, format!("the agent refuses the request: {message}")));
    }
    let unknown = |error| Error::caused(ErrorKind::Protocol, "the agent runs another version of torchfs", error);
    serde_json::from_value(header).map_err(unknown)
}

impl AgentConnection {
    /// Connects. Returns `None` if no agent runs there.
    /// Fails with `PermissionDenied` for a process of another user, `Unavailable` for one that hangs, and `Protocol` if
    /// it refuses.
    pub async fn open(socket: &Path) -> Result<Option<AgentConnection>> {
        let greet = async {
            let socket = UnixStream::connect(socket).await?;
            if socket.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
                return Err(io::Error::new(io::ErrorKind::PermissionDenied, "the socket belongs to another user"));
            }
            let mut connection = AgentConnection { socket, info: AgentInfo::default() };
            let header = connection.call(&json!({"op": "hello", "protocol": PROTOCOL}), &[]).await?;
            Ok((connection, header))
        };
        match greet.await {
            Ok((connection, header)) => Ok(Some(AgentConnection { info: decode(header)?, ..connection })),
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(failure(error).context(socket.display())),
        }
    }

    /// What the agent has said about itself.
    pub fn info(&self) -> &AgentInfo {
        &self.info
    }

    /// The agent's process as the caller sees it. In a container, the agent knows itself by another number.
    pub fn pid(&self) -> u32 {
        let seen = self.socket.peer_cred().ok().and_then(|peer| peer.pid()).filter(|&pid| pid > 0);
        seen.map_or(self.info.pid, i32::cast_unsigned)
    }

    /// The statistics of the agent, such as a [`MountReport`](torchfs_core::control::MountReport).
    /// Fails with `Unavailable` if the agent has ended or hangs.
    pub async fn stats<T: DeserializeOwned>(&mut self) -> Result<T> {
        decode(self.call(&json!({"op": "stats"}), &[]).await.map_err(failure)?)
    }

    /// Sends the text of a request of `.torchfs/control`. Passes intermediate answers to `on_answer`, and returns the last.
    pub async fn control(mut self, text: &[u8], mut on_answer: impl FnMut(&ControlAnswer)) -> Result<ControlAnswer> {
        let mut header = self.call(&json!({"op": "control"}), text).await;
        loop {
            let answer: ControlAnswer = decode(decode::<Value>(header.map_err(failure)?)?["answer"].take())?;
            if answer.is_last() {
                return Ok(answer);
            }
            on_answer(&answer);
            header = self.receive().await;
        }
    }

    /// Stops the agent, and returns when it takes no more requests. It first waits for open uploads.
    pub async fn stop(self) -> Result<()> {
        self.stop_with(|_| ()).await
    }

    /// Like [`AgentConnection::stop`], and tells `on_wait` what the agent waits for.
    pub async fn stop_with(mut self, on_wait: impl FnOnce(&str)) -> Result<()> {
        let answer: Value = decode(self.call(&json!({"op": "stop"}), &[]).await.map_err(failure)?)?;
        if let Some(uploads) = answer["waits_for"].as_str() {
            on_wait(uploads);
        }
        // The agent sends nothing more, so this read ends with the connection.
        let closed = timeout(UPLOADS_DEADLINE + ANSWER_DEADLINE, self.socket.read_u8()).await;
        closed.map(drop).map_err(|elapsed| failure(elapsed.into()))
    }

    async fn call(&mut self, header: &Value, payload: &[u8]) -> io::Result<Value> {
        let (header, payload_bytes) = (header.to_string(), u32::try_from(payload.len()).unwrap_or(u32::MAX));
        let start =
            [&(header.len() as u32).to_le_bytes()[..], &payload_bytes.to_le_bytes(), header.as_bytes()].concat();
        let send = async {
            self.socket.write_all(&start).await?;
            self.socket.write_all(payload).await
        };
        // An agent that refuses a request sends the reason before it closes the connection.
        let sent = timeout(ANSWER_DEADLINE, send).await?;
        self.receive().await.map_err(|error| sent.err().unwrap_or(error))
    }

    /// Receives an answer without a payload.
    async fn receive(&mut self) -> io::Result<Value> {
        let receive = async {
            if self.socket.read_u64_le().await? != 0 {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the response has an unexpected payload"));
            }
            let mut header = vec![0; self.socket.read_u32_le().await? as usize];
            self.socket.read_exact(&mut header).await?;
            Ok(serde_json::from_slice(&header)?)
        };
        timeout(ANSWER_DEADLINE, receive).await?
    }
}
