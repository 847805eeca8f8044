//! A client without a lease asks for the changes that it has missed. Its cache is then correct for all that was
//! acknowledged before it asked: see `docs/decisions/0104-readers-without-a-lease.md`.

use super::MetaCache;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ClientId;
use crate::meta::{FeatureAnswer, FeatureQuery, WatchAnswer};

/// Maximum number of answers in one catch-up. The whole feed fits into eight.
const ANSWERS_MAX: usize = 16;

impl MetaCache {
    /// Learns all changes that were acknowledged before the call, and passes the answers on. Returns `false` if the
    /// client has left, or waits for the first answer to a watch with a new token.
    pub async fn catch_up(&self, client: ClientId, pass_on: &(dyn Fn(&WatchAnswer) + Sync)) -> Result<bool> {
        let mut due = None;
        for _ in 0..ANSWERS_MAX {
            let (seen, restarts) = {
                let state = self.state();
                if state.has_left || state.has_new_token {
                    return Ok(false);
                }
                (state.seen, state.restarts)
            };
            let (answer, last) = self.ask_changes(client, seen).await?;
            {
                let mut state = self.state();
                state.catch_up_answers += 1;
                if state.has_new_token || state.restarts != restarts {
                    // The answer may be of another token, or older than what a watch has brought meanwhile.
                    continue;
                }
                state.learn_changes(client, seen, &answer);
            }
            pass_on(&answer);
            if answer.changed.is_none() || answer.upto >= *due.get_or_insert(last) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The changes after `seen`, and a number that no acknowledged change exceeds.
    async fn ask_changes(&self, client: ClientId, seen: Option<u64>) -> Result<(WatchAnswer, u64)> {
        match self.store.query_feature(FeatureQuery::Changes { client, seen }).await? {
            FeatureAnswer::Changes { answer, last } => Ok((answer, last)),
            _ => Err(Error::new(ErrorKind::Protocol, "metadata sent a response of the wrong kind")),
        }
    }
}
