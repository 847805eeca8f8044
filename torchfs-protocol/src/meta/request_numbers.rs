//! [`RequestNumbers`]: numbers the requests of one client, also across the processes of a mount that is restarted.
//!
//! A later process sends nothing of its own until metadata refuses all numbers of the earlier ones.

use super::{Command, MetaRequest, MetaResponse, MetaStore, OpReply};
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClientId, RequestId};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::sync::SetOnce;

/// Each process of a client has 2 to the power of this many numbers.
const GENERATION_SHIFT: u32 = 40;

/// Metadata keeps up to 65,536 answers of a client, and each request releases 256.
const FENCE_ROUNDS_MAX: u64 = 512;

/// One process of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// The same for all its processes.
    pub client: ClientId,
    /// The number of earlier processes. All of them have ended.
    pub generation: u64,
}

impl ClientIdentity {
    /// The first process of a new client.
    pub fn random() -> Self {
        ClientIdentity { client: ClientId::random(), generation: 0 }
    }
}

/// The place of an operation among the requests of its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SentOp {
    /// The number of the request. It is never 0.
    pub sequence: u64,
    /// The position in the batch.
    pub index: u64,
}

/// What became of an operation that an earlier process has sent.
#[derive(Debug)]
pub enum EarlierOutcome {
    /// It has succeeded.
    Applied(Box<OpReply>),
    /// It has failed or has not arrived, and will never take effect.
    NoEffect,
    /// Metadata has forgotten it.
    Unknown,
}

#[derive(Debug)]
pub(super) struct RequestNumbers {
    client: ClientId,
    state: Mutex<NumberState>,
    is_fenced: SetOnce<()>,
}

#[derive(Debug)]
struct NumberState {
    last: u64,
    open: BTreeSet<u64>,
}

/// Metadata keeps the answer to a request until this is dropped.
#[derive(Debug)]
pub(super) struct UnfinishedRequest {
    numbers: Arc<RequestNumbers>,
    pub sequence: u64,
}

impl Drop for UnfinishedRequest {
    fn drop(&mut self) {
        self.numbers.state.lock().open.remove(&self.sequence);
    }
}

impl RequestNumbers {
    pub fn new(ClientIdentity { client, generation }: ClientIdentity) -> Self {
        let state = Mutex::new(NumberState { last: generation << GENERATION_SHIFT, open: BTreeSet::new() });
        RequestNumbers { client, state, is_fenced: SetOnce::new_with((generation == 0).then_some(())) }
    }

    /// Gives a request the next number.
    pub async fn open(self: &Arc<Self>, op: MetaRequest) -> (Command, UnfinishedRequest) {
        if !self.is_fenced.initialized() {
            self.is_fenced.wait().await;
        }
        let mut state = self.state.lock();
        state.last += 1;
        let sequence = state.last;
        state.open.insert(sequence);
        let answered_below = state.open.first().copied().unwrap_or(sequence);
        let command = Command { request: RequestId { client: self.client, sequence }, answered_below, op };
        (command, UnfinishedRequest { numbers: self.clone(), sequence })
    }

    /// An empty batch with the number of an earlier request gets the answer of that, or else takes its place.
    async fn send_nothing(&self, store: &dyn MetaStore, sequence: u64, below: u64) -> Result<MetaResponse> {
        let request = RequestId { client: self.client, sequence };
        store.apply(Command { request, answered_below: below, op: MetaRequest::Batch(Vec::new()) }).await
    }

    pub async fn earlier_outcome(&self, store: &dyn MetaStore, sent: SentOp) -> Result<EarlierOutcome> {
        match self.send_nothing(store, sent.sequence, 0).await {
            Ok(response) => Ok(match response.outcomes().nth(sent.index as usize) {
                Some(Ok(reply)) => EarlierOutcome::Applied(Box::new(reply.clone())),
                Some(Err(_)) | None => EarlierOutcome::NoEffect,
            }),
            Err(error) => match error.kind() {
                ErrorKind::Unavailable | ErrorKind::Timeout | ErrorKind::Cancelled => Err(error),
                // These may be refusals of the empty batch, and no stored answers.
                ErrorKind::Stale | ErrorKind::PermissionDenied | ErrorKind::Protocol | ErrorKind::Io => {
                    Ok(EarlierOutcome::Unknown)
                }
                _ => Ok(EarlierOutcome::NoEffect),
            },
        }
    }

    pub async fn fence(&self, store: &dyn MetaStore) -> Result<()> {
        let first = self.state.lock().last;
        for sequence in first + 1..=first + FENCE_ROUNDS_MAX {
            self.state.lock().last = sequence;
            let probe = async {
                self.send_nothing(store, sequence, sequence).await?;
                self.send_nothing(store, first, 0).await
            };
            match probe.await {
                Ok(_) => {}
                // A client that may change nothing has no changes on their way.
                Err(error) if matches!(error.kind(), ErrorKind::Stale | ErrorKind::PermissionDenied) => {
                    let _ = self.is_fenced.set(());
                    return Ok(());
                }
                Err(error) => return Err(error),
            }
        }
        Err(Error::new(ErrorKind::Protocol, "metadata still accepts the requests of an earlier process"))
    }
}
