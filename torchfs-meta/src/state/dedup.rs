//! Exactly-once execution: stores the answer to each request until the client has received it or was silent for long.
//!
//! Errors of operations are answers too. A request below its client's floor was answered, and its answer was forgotten.
//! No client can be waiting for it, so it is refused as `Stale`.

use super::keys;
use super::levels::FORMAT_LEVEL_LIMITS;
use super::record::ClientRecord;
use super::tx::{Tx, TxResult, broken, encode, fail};
use crate::kv::KvRead;
use std::ops::Range;
use std::time::Duration;
use torchfs_protocol::meta::{Command, MetaResponse, StoredOutcome, Timestamp};
use torchfs_protocol::{ClientId, ErrorKind, RequestId, Result};

/// The accuracy of the time at which a client was last heard of. It saves a write per request.
const SEEN_STEP: Duration = Duration::from_secs(60);

/// Maximum number of clients that one collection forgets. After this many deleted answers, it begins with no further
/// client.
const FORGET_MAX: usize = 1024;
const FORGET_ANSWERS_MAX: usize = 1024;

/// Before format level 2: maximum number of clients that one collection forgets, and of answers that it deletes per
/// client.
const FORGET_MAX_LEVEL_1: usize = 64;
const FORGET_ANSWERS_MAX_LEVEL_1: usize = 4096;

/// Maximum number of stored answers per client. A client that never confirms its answers loses the oldest.
const ANSWERS_MAX: u64 = 65_536;

/// Limits the stored answers of one client: this many bytes if all answers are as long as the newest. With mixed
/// lengths, the total is at most about ten times as large.
const ANSWER_BYTES_MAX: u64 = 16 << 20;

/// Maximum number of answers that one request deletes. They are read before their deletion, and some are long.
const RELEASED_MAX: usize = 256;

/// Whether a request has a stored answer. A retry of it changes nothing.
pub fn is_answered(view: &dyn KvRead, request: RequestId) -> Result<bool> {
    Ok(view.get(&keys::answer(request.client, request.sequence))?.is_some())
}

/// The stored answer to this request, if there is one.
pub(super) fn recall(tx: &Tx<'_>, command: &Command) -> TxResult<Option<Result<MetaResponse>>> {
    let request = command.request;
    if let Some(stored) = tx.get::<StoredOutcome>(&keys::answer(request.client, request.sequence))? {
        return Ok(Some(stored.into_outcome(&command.op)));
    }
    let client: Option<ClientRecord> = tx.get(&keys::client(request.client))?;
    if client.is_some_and(|client| request.sequence < client.floor) {
        let message = format!("request {} of client {} was completed long ago", request.sequence, request.client);
        return fail(ErrorKind::Stale, message);
    }
    Ok(None)
}

/// Stores the answer, and deletes answers that the client has confirmed.
pub(super) fn remember(
    tx: &mut Tx<'_>,
    time: Timestamp,
    command: &Command,
    answer: &Result<MetaResponse>,
) -> TxResult<()> {
    let RequestId { client, sequence } = command.request;
    let known: Option<ClientRecord> = tx.get(&keys::client(client))?;
    let old_floor = known.map_or(0, |known| known.floor);
    let answer = encode(&StoredOutcome::new(answer.clone()))?;
    let (kept_from, released_max) = match tx.format_level()? {
        ..FORMAT_LEVEL_LIMITS => (0, usize::MAX),
        _ => (sequence.saturating_sub(ANSWERS_MAX.min(ANSWER_BYTES_MAX / answer.len() as u64)), RELEASED_MAX),
    };
    // The client cannot have the answer to the current request yet, whatever it reports.
    let mut floor = command.answered_below.max(kept_from).min(sequence).max(old_floor);
    if floor > old_floor {
        floor = forget_answers(tx, client, old_floor..floor, released_max)?.below;
    }
    let seen = known.map(|known| known.seen).filter(|&seen| time.since(seen) < SEEN_STEP);
    if seen.is_none() {
        if let Some(known) = known {
            tx.delete(keys::client_seen(known.seen, client));
        }
        tx.put(keys::client_seen(time, client), &())?;
    }
    let record = ClientRecord { floor, seen: seen.unwrap_or(time) };
    if known != Some(record) {
        tx.put(keys::client(client), &record)?;
    }
    tx.put_encoded(keys::answer(client, sequence), &answer);
    Ok(())
}

/// Forgets a batch of clients that were last heard of before `before`.
pub(super) fn forget_clients(tx: &mut Tx<'_>, before: Timestamp) -> TxResult<()> {
    let (clients_max, answers_max, total_max) = match tx.format_level()? {
        ..FORMAT_LEVEL_LIMITS => (FORGET_MAX_LEVEL_1, FORGET_ANSWERS_MAX_LEVEL_1, usize::MAX),
        _ => (FORGET_MAX, RELEASED_MAX, FORGET_ANSWERS_MAX),
    };
    let (from, mut total) = ([keys::CLIENTS_SEEN], 0);
    for (key, _) in tx.scan(&from, &keys::clients_seen_before(before), clients_max)? {
        if total >= total_max {
            break;
        }
        let Some(client) = keys::last_number(&key).map(ClientId) else {
            return broken(format!("client key {key:02x?} is too short"));
        };
        let floor = tx.get::<ClientRecord>(&keys::client(client))?.map_or(0, |known| known.floor);
        let forgotten = forget_answers(tx, client, floor..u64::MAX, answers_max)?;
        total += forgotten.answers;
        if forgotten.below == u64::MAX {
            tx.delete(keys::client(client));
            tx.delete(key);
        }
    }
    Ok(())
}

/// The result of [`forget_answers`].
struct ForgetProgress {
    /// All answers below this sequence number are deleted.
    below: u64,
    /// Number of deleted answers.
    answers: usize,
}

/// Deletes the first answers in a range of sequence numbers.
///
/// The range must begin at the client's floor. Below it are the tombstones of all earlier deletions. A scan over them
/// would make each request slower than the last.
fn forget_answers(tx: &mut Tx<'_>, client: ClientId, range: Range<u64>, limit: usize) -> TxResult<ForgetProgress> {
    let below = range.end;
    let end =
        if below == u64::MAX { keys::end_of(&keys::answers(client)) } else { keys::answer(client, below).to_vec() };
    let found = tx.scan(&keys::answer(client, range.start), &end, limit)?;
    let last = found.last().filter(|_| found.len() >= limit).and_then(|(key, _)| keys::last_number(key));
    let answers = found.len();
    found.into_iter().for_each(|(key, _)| tx.delete(key));
    Ok(ForgetProgress { below: last.map_or(below, |last| last.saturating_add(1)), answers })
}
