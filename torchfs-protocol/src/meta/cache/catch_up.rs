//! A client without a lease asks for the changes that it has missed. Its cache is then correct for all that was
//! acknowledged before it asked: see `docs/decisions/0104-readers-without-a-lease.md`.

use super::MetaCache;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::ClientId;
use crate::meta::{ExtendedAnswer, ExtendedQuery, LeaseRequest, Watch, WatchAnswer};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of answers in one catch-up. The whole feed fits into eight.
const ANSWERS_MAX: usize = 16;

/// How long a refusal of [`ExtendedQuery::Changes`] counts. The format level of a cluster rises with an upgrade.
const UNSUPPORTED_TIME: Duration = Duration::from_secs(60);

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
            let (answer, last) = self.ask_changes(client, seen, due).await?;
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

    /// The changes after `seen`, and a number that no acknowledged change exceeds. `due` is that number, if it is known.
    async fn ask_changes(&self, client: ClientId, seen: Option<u64>, due: Option<u64>) -> Result<(WatchAnswer, u64)> {
        if self.state().changes_refused.is_none_or(|at| at.elapsed() >= UNSUPPORTED_TIME) {
            match self.store.query_extended(ExtendedQuery::Changes { client, seen }).await {
                Ok(ExtendedAnswer::Changes { answer, last }) => return Ok((answer, last)),
                Ok(_) => return Err(Error::new(ErrorKind::Protocol, "metadata sent a response of the wrong kind")),
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    self.state().changes_refused = Some(Instant::now());
                }
                Err(error) => return Err(error),
            }
        }
        // Earlier releases answer `Leave` at once. Under another id, it ends no lease of this client.
        let watch = |seen| self.store.watch(Watch { client: ClientId(!client.0), seen, wish: LeaseRequest::Leave });
        let answer = watch(seen).await?;
        // The answer does not say whether it is cut short, and a scope hides how many changes it had.
        let last = match due {
            Some(due) => due,
            None => watch(None).await?.upto,
        };
        Ok((answer, last))
    }
}
