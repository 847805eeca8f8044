//! [`HandleTable`]: the open files and uploads of all connections. Each ends with the connection that made it.

use crate::answer::{RequestError, RequestResult};
use parking_lot::Mutex;
use rustix::io::Errno;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit};
use torchfs_core::{FileSnapshot, RemotePath, Upload};

/// Most handles of one connection.
const CONNECTION_HANDLES_MAX: usize = 16_384;

/// Most handles of all connections.
const HANDLES_MAX: usize = 16 * CONNECTION_HANDLES_MAX;

/// An upload that is neither committed nor discarded.
#[derive(Debug)]
pub struct OpenUpload {
    pub upload: Upload,
    pub is_sealed: bool,
    /// For its buffered bytes.
    pub memory: Option<OwnedSemaphorePermit>,
    pub _writing: OwnedRwLockReadGuard<()>,
}

/// Empty after the commit.
pub type SharedUpload = Arc<tokio::sync::Mutex<Option<OpenUpload>>>;

#[derive(Clone, Debug)]
pub enum AgentHandle {
    File(Arc<FileSnapshot>),
    Upload { path: Vec<u8>, upload: SharedUpload },
}

#[derive(Debug)]
pub struct HandleTable {
    state: Mutex<OpenHandles>,
}

#[derive(Debug)]
struct OpenHandles {
    next: u64,
    /// Each with its connection.
    handles: HashMap<u64, (u64, AgentHandle)>,
    by_connection: HashMap<u64, HashSet<u64>>,
}

pub fn bad_handle(number: u64, what: &str) -> RequestError {
    RequestError::new(
        Errno::BADF,
        format!("handle {number} is no {what}: it was closed, or its connection or agent has ended"),
    )
}

impl HandleTable {
    pub fn new() -> Self {
        // A handle of an earlier agent must not name another file. The numbers stay exact as JSON's doubles.
        let next = rand::random::<u64>() >> 12;
        HandleTable { state: Mutex::new(OpenHandles { next, handles: HashMap::new(), by_connection: HashMap::new() }) }
    }

    pub fn insert(&self, connection: u64, handle: AgentHandle) -> RequestResult<u64> {
        let OpenHandles { next, handles, by_connection } = &mut *self.state.lock();
        let own = by_connection.entry(connection).or_default();
        if own.len() >= CONNECTION_HANDLES_MAX || handles.len() >= HANDLES_MAX {
            let message = format!("a connection may have {CONNECTION_HANDLES_MAX} open files, and all {HANDLES_MAX}");
            return Err(RequestError::new(Errno::MFILE, message));
        }
        *next += 1;
        own.insert(*next);
        handles.insert(*next, (connection, handle));
        Ok(*next)
    }

    pub fn file(&self, number: u64) -> RequestResult<Arc<FileSnapshot>> {
        match self.state.lock().handles.get(&number) {
            Some((_, AgentHandle::File(file))) => Ok(file.clone()),
            _ => Err(bad_handle(number, "open file")),
        }
    }

    pub fn upload(&self, number: u64) -> RequestResult<SharedUpload> {
        match self.state.lock().handles.get(&number) {
            Some((_, AgentHandle::Upload { upload, .. })) => Ok(upload.clone()),
            _ => Err(bad_handle(number, "upload")),
        }
    }

    pub fn remove(&self, number: u64) -> Option<AgentHandle> {
        let mut state = self.state.lock();
        let (connection, handle) = state.handles.remove(&number)?;
        state.by_connection.get_mut(&connection)?.remove(&number);
        Some(handle)
    }

    /// The open uploads in words, unless there is none.
    pub fn shown_uploads(&self) -> Option<String> {
        let state = self.state.lock();
        let paths = state.handles.values().filter_map(|(_, handle)| match handle {
            AgentHandle::Upload { path, .. } => Some(path),
            AgentHandle::File(_) => None,
        });
        let first = RemotePath::new(paths.clone().min()?);
        Some(match paths.count() {
            1 => format!("the upload to {first}"),
            count => format!("{count} uploads, such as that to {first}"),
        })
    }

    /// Closes the handles of all connections.
    pub fn clear(&self) {
        self.state.lock().handles.clear();
    }

    /// Removes the handles of a connection.
    pub fn remove_of_connection(&self, connection: u64) -> Vec<AgentHandle> {
        let mut state = self.state.lock();
        let own = state.by_connection.remove(&connection).unwrap_or_default();
        own.iter().filter_map(|number| Some(state.handles.remove(number)?.1)).collect()
    }
}
