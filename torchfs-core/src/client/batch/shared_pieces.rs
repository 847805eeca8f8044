//! [`SharedPieces`]: batches that name the same large ranges fetch them once, as the replicas of a model do.
//!
//! A batch claims all its pieces when it is opened. A piece stays in memory until the last claim has read it.

use crate::cache::{ReadBuffers, RecordMemory};
use crate::error::Result;
use crate::ids::FileKey;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep_until};

/// Most pieces of a client. Further ranges are not shared.
const PIECES_MAX: usize = 65_536;

/// For this long after a second batch has begun, the first one waits whenever the memory between them is full. Otherwise the
/// second would never catch up.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);

type PieceKey = (FileKey, Range<u64>);

/// The claimed pieces of one client.
#[derive(Debug)]
pub(in crate::client) struct SharedPieces {
    claimed: Mutex<HashMap<PieceKey, Weak<SharedPiece>>>,
    /// The KiB of `buffers` that pieces may take while they wait for a further reader.
    room: Arc<Semaphore>,
    buffers: Arc<ReadBuffers>,
}

#[derive(Debug)]
struct SharedPiece {
    all: Arc<SharedPieces>,
    key: PieceKey,
    /// Each claim has a receiver until it reads.
    unread: watch::Sender<()>,
    shared_since: OnceLock<Instant>,
    /// Readers take turns, so one of them fetches.
    content: tokio::sync::Mutex<Option<Vec<Bytes>>>,
    memory: tokio::sync::OnceCell<Option<(OwnedSemaphorePermit, RecordMemory)>>,
}

/// The intention of one batch to read a piece.
#[derive(Debug)]
pub(in crate::client) struct PieceClaim {
    piece: Arc<SharedPiece>,
    unread: Mutex<Option<watch::Receiver<()>>>,
}

impl SharedPieces {
    pub fn new(buffers: Arc<ReadBuffers>) -> Arc<Self> {
        let room = Arc::new(Semaphore::new((buffers.record_bytes_max() >> 10) as usize));
        Arc::new(SharedPieces { claimed: Mutex::default(), room, buffers })
    }

    /// `None` if there are too many pieces.
    pub(super) fn claim(self: &Arc<Self>, key: PieceKey) -> Option<PieceClaim> {
        let mut claimed = self.claimed.lock();
        let piece = match claimed.get(&key).and_then(Weak::upgrade) {
            Some(piece) => {
                piece.shared_since.get_or_init(Instant::now);
                piece
            }
            None if claimed.len() >= PIECES_MAX => return None,
            None => {
                let (all, (unread, shared_since, content, memory)) = (self.clone(), Default::default());
                let piece = Arc::new(SharedPiece { all, key: key.clone(), unread, shared_since, content, memory });
                claimed.insert(key, Arc::downgrade(&piece));
                piece
            }
        };
        Some(PieceClaim { unread: Mutex::new(Some(piece.unread.subscribe())), piece })
    }
}

impl PieceClaim {
    /// Returns the bytes that another claim has left, or else those of `fetch`. An error is not shared.
    pub async fn read(&self, fetch: impl Future<Output = Result<Vec<Bytes>>>) -> Result<Vec<Bytes>> {
        let piece = &self.piece;
        drop(self.unread.lock().take());
        let bytes = match &mut *piece.content.lock().await {
            Some(bytes) => bytes.clone(),
            none => none.insert(fetch.await?).clone(),
        };
        let len = bytes.iter().map(Bytes::len).sum();
        if piece.memory.get_or_init(|| piece.reserve(len)).await.is_none() && !piece.unread.is_closed() {
            *piece.content.lock().await = None;
        }
        Ok(bytes)
    }
}

impl SharedPiece {
    /// The memory to keep it for the other claims. `None` if there is none in time, or if they have read it meanwhile.
    async fn reserve(&self, bytes: usize) -> Option<(OwnedSemaphorePermit, RecordMemory)> {
        let deadline = *self.shared_since.get()? + CATCH_UP_TIME;
        tokio::select! {
            biased;
            () = self.unread.closed() => None,
            room = self.all.room.clone().acquire_many_owned((bytes >> 10) as u32) => {
                room.ok().zip(self.all.buffers.take_for_records(bytes as u64))
            }
            () = sleep_until(deadline) => None,
        }
    }
}

impl Drop for SharedPiece {
    fn drop(&mut self) {
        let mut claimed = self.all.claimed.lock();
        // A new piece may have taken its place.
        if claimed.get(&self.key).is_some_and(|piece| piece.strong_count() == 0) {
            claimed.remove(&self.key);
        }
    }
}
