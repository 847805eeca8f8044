//! Acquires, extends and returns the delegation. A *grant* is the client's own record of it.
//!
//! Callers request a directory or more inode numbers through a channel, and one background loop sends these requests to
//! metadata. So a cancelled caller cannot leak a delegation. The loop commits the queue and returns the delegation when
//! it is recalled, idle, too old or too large.

use super::ChangeQueue;
use super::state::{Grant, HeldDirectory};
use crate::error::{ErrorKind, Result};
use crate::ids::InodeId;
use futures::future::BoxFuture;
use std::time::{Duration, SystemTime};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout};
use torchfs_protocol::meta::{
    DELEGATED_DEPTH_MAX, DELEGATION_PARTS_MAX, DeferredOp, FeatureOp, OpReply, RESERVED_INODES,
};
use torchfs_protocol::settings::META_ATTEMPT_DEADLINE;

/// Pause after a return that metadata has not confirmed.
const RETURN_PAUSE: Duration = Duration::from_secs(1);

/// What a caller needs of the delegation.
#[derive(Clone, Copy, Debug)]
pub(super) enum GrantRequest {
    Directory(InodeId),
    Numbers,
    /// Whether the cluster uses write-back at all, so that no change waits for that answer.
    Probe,
    Return,
}

/// A request, and the channel for whether the caller should try again.
pub(super) type PendingGrant = (GrantRequest, oneshot::Sender<bool>);

impl ChangeQueue {
    pub(super) fn request(&self, request: GrantRequest) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let (sender, answer) = oneshot::channel();
            self.grant_requests.send((request, sender)).await.is_ok() && answer.await.unwrap_or(false)
        })
    }

    pub(super) async fn grant_continually(&self, mut requests: mpsc::Receiver<PendingGrant>) -> ! {
        loop {
            let due = {
                let state = self.state.lock();
                state.grant.as_ref().map(Grant::due).or(state.owed_return)
            };
            if due.is_some_and(|due| due <= Instant::now()) {
                self.give_back().await;
                continue;
            }
            tokio::select! {
                biased;
                () = self.return_needed.notified() => {}
                Some((request, answer)) = requests.recv() => {
                    // The caller may have given up.
                    let _ = answer.send(self.serve(request).await);
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    async fn serve(&self, request: GrantRequest) -> bool {
        let is_met = |grant: &Grant| match request {
            GrantRequest::Directory(ino) => grant.directories.contains_key(&ino),
            GrantRequest::Numbers => !grant.unused.is_empty(),
            GrantRequest::Probe => true,
            GrantRequest::Return => false,
        };
        let (must_return, is_closed) = {
            let state = self.state.lock();
            if state.open_grant().is_some_and(is_met) {
                return true;
            }
            (
                state.grant.as_ref().is_some_and(|grant| grant.is_ending || grant.parts >= DELEGATION_PARTS_MAX),
                state.is_closed,
            )
        };
        if must_return {
            self.give_back().await;
        }
        let served = match request {
            GrantRequest::Directory(ino) if !is_closed => self.delegate(ino).await,
            GrantRequest::Numbers if !is_closed => self.reserve_numbers().await,
            GrantRequest::Probe if !is_closed => self.probe().await,
            _ => Ok(false),
        };
        served.inspect_err(|error| tracing::debug!("changes are not queued: {error}")).unwrap_or(false)
    }

    async fn probe(&self) -> Result<bool> {
        let generation = self.state.lock().denials.generation;
        let Ok(setting) = timeout(META_ATTEMPT_DEADLINE, self.session.write_back_setting(InodeId::ROOT)).await else {
            return Ok(false);
        };
        let denials = &mut self.state.lock().denials;
        denials.is_everywhere = !setting?.is_used && denials.generation == generation;
        Ok(true)
    }

    async fn delegate(&self, directory: InodeId) -> Result<bool> {
        let generation = {
            let denials = &self.state.lock().denials;
            if denials.covers(directory) {
                return Ok(false);
            }
            denials.generation
        };
        let setting = self.session.write_back_setting(directory).await?;
        let (delegation, is_new) = {
            let mut state = self.state.lock();
            if state.denials.generation != generation {
                return Ok(true);
            } else if !setting.is_on || setting.depth as usize > DELEGATED_DEPTH_MAX {
                state.denials.is_everywhere = !setting.is_used;
                state.denials.add(directory);
                return Ok(false);
            }
            // The grant exists before the answer, which a recall may overtake.
            let is_new = state.grant.is_none();
            state.delegation.number += u64::from(is_new);
            state.grant.get_or_insert_with(Grant::new);
            (state.delegation, is_new)
        };
        self.session.query_as_holder();
        let granted =
            self.extend(DeferredOp::Delegate { delegation, is_new, directory, time: SystemTime::now().into() }).await;
        let mut state = self.state.lock();
        if let Err(error) = granted {
            state.denials.add(directory);
            // A recall meanwhile was for an earlier delegation, whose return had no answer.
            if is_new && error.kind() == ErrorKind::Conflict && state.grant.take().is_some_and(|grant| grant.is_ending)
            {
                state.owed_return = Some(Instant::now());
            }
            return Err(error);
        }
        let held = HeldDirectory {
            depth: setting.depth as usize,
            profile: setting.profile.0,
            has_own_profile: setting.profile.1,
            delegated: directory,
        };
        state.grant.iter_mut().for_each(|grant| _ = grant.directories.insert(directory, held));
        Ok(true)
    }

    async fn reserve_numbers(&self) -> Result<bool> {
        let (delegation, has_grant) = {
            let state = self.state.lock();
            (state.delegation, state.open_grant().is_some())
        };
        if !has_grant {
            return Ok(true);
        }
        let OpReply::ReservedInodes(first) = self.extend(DeferredOp::ReserveInodes(delegation)).await? else {
            return Ok(false);
        };
        if let Some(grant) = &mut self.state.lock().grant {
            grant.unused = first.0..first.0 + RESERVED_INODES;
            grant.reserved.push(grant.unused.clone());
        }
        Ok(true)
    }

    /// Adds a part to the delegation. Ends it if the client can no longer be sure what it has.
    async fn extend(&self, op: DeferredOp) -> Result<OpReply> {
        let reply = self.session.apply(op.into()).await;
        if let Some(grant) = &mut self.state.lock().grant {
            match &reply {
                Ok(_) => (grant.parts, grant.used) = (grant.parts + 1, Instant::now()),
                Err(error) => grant.is_ending |= error.kind() != ErrorKind::Conflict,
            }
        }
        reply
    }

    /// Commits the queue, and returns the delegation.
    async fn give_back(&self) {
        let delegation = {
            let mut state = self.state.lock();
            state.end_grant();
            state.owed_return = None;
            state.delegation
        };
        // A refused queue is over too.
        let is_refused = self.drain().await.is_err();
        let ending = async {
            if is_refused && self.session.apply(FeatureOp::AbandonDelegation(delegation).into()).await.is_ok() {
                return Ok(());
            }
            self.session.apply(DeferredOp::ReturnDelegation(delegation).into()).await.map(drop)
        };
        let returned = timeout(META_ATTEMPT_DEADLINE, ending).await;
        let mut state = self.state.lock();
        state.grant = None;
        if returned.map_or(true, |answer| answer.is_err_and(|error| error.kind().is_transient())) && !state.is_closed {
            state.owed_return = Some(Instant::now() + RETURN_PAUSE);
        }
    }
}
