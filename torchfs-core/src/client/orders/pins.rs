//! Pins: paths whose files stay in the disk cache until they are unpinned.
//!
//! A pin covers the file at its path, or all regular files below that directory, including future ones. Only the paths
//! are stored, in the cache directory. A background task checks them every few seconds, lists those that have changed,
//! protects their files from eviction, and fetches missing ones. A pin never makes an old version of a file readable.

use super::warm::{FileListing, list};
use crate::cache::{self, Cache, CacheCoverage, PinnedPath};
use crate::client::tables::catalog::Catalogs;
use crate::credentials::UserCredentials;
use crate::error::{Error, ErrorKind, Result};
use crate::namespace::{Namespace, shown};
use crate::policy::Dataset;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;
use torchfs_protocol::blocking::blocking;

/// Maximum number of pinned paths per cache.
const PINS_MAX: usize = 1024;

/// Minimum time between two checks of the pinned paths.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// After a check, the pause is at least this many times as long as the check took.
const CHECK_PAUSE_FACTOR: u32 = 20;

/// Interval after which missing files are fetched again even without changes, because the last attempt may have failed.
const REFETCH_INTERVAL: Duration = Duration::from_secs(60);

/// A path whose files stay in the cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    /// The path from the root of the file system.
    pub path: String,
    /// Number of files and bytes, and how much of them is cached. Without files, nothing exists at the path.
    #[serde(flatten)]
    pub warmth: CacheCoverage,
}

/// Lists and fetches pinned files in the background until it is dropped.
#[derive(Debug)]
pub(in crate::client) struct PinManager {
    shared: Arc<PinContext>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct PinContext {
    cache: Cache,
    namespace: Namespace,
    catalogs: Arc<Catalogs>,
    /// Only one task at a time changes or lists the pins.
    turn: tokio::sync::Mutex<PinTable>,
    changed: Notify,
}

#[derive(Debug, Default)]
struct PinTable {
    pins: Vec<PinEntry>,
    /// The running fetch and its start time.
    warming: Option<(cache::Warming, Instant)>,
}

#[derive(Clone, Debug)]
struct PinEntry {
    path: Vec<u8>,
    /// The user who pinned the path. The pin covers only files that this user may read.
    owner: UserCredentials,
    /// The files at the path, if they were listed successfully.
    listed: Option<FileListing>,
}

impl PinManager {
    /// Starts with the pins that are stored in the cache directory.
    pub fn start(cache: Cache, pins: Vec<PinnedPath>, namespace: Namespace, catalogs: Arc<Catalogs>) -> Self {
        let pins = pins.into_iter().map(|(path, owner)| PinEntry { path, owner, listed: None }).collect();
        let turn = tokio::sync::Mutex::new(PinTable { pins, warming: None });
        let shared = Arc::new(PinContext { cache, namespace, catalogs, turn, changed: Notify::new() });
        let task = AbortOnDropHandle::new(tokio::spawn(run(shared.clone())));
        PinManager { shared, _task: task }
    }

    pub async fn pin(&self, path: Vec<u8>, owner: &UserCredentials) -> Result<()> {
        let shared = &self.shared;
        let listed = list(&shared.namespace, &shared.catalogs, &path, owner).await?;
        let mut state = shared.turn.lock().await;
        for pin in state.pins.iter_mut().filter(|pin| pin.listed.is_none()) {
            shared.refresh_pin(pin).await;
        }
        let before = bytes_of(&state.pins);
        let mut pins = state.pins.clone();
        pins.retain(|pin| pin.path != path || pin.owner.uid != owner.uid);
        if pins.len() >= PINS_MAX {
            let message =
                format!("{PINS_MAX} paths are pinned, which is the maximum: pin a common parent directory instead");
            return Err(Error::new(ErrorKind::TooLarge, message));
        }
        pins.push(PinEntry { path: path.clone(), owner: owner.clone(), listed: Some(listed) });
        let (cache, files, paths) = (shared.cache.clone(), union(&pins).await?, paths(&pins));
        cache.disk_health().require_in_use()?;
        let room = cache.room_bytes();
        if files.bytes() > room {
            let message = format!(
                "pinning {} would raise the size of all pinned files to {} bytes (now {before}), but the cache can \
                 hold only {room}: `torchfs mount --cache-size` sets its limit",
                shown(&path),
                files.bytes(),
            );
            return Err(Error::new(ErrorKind::NoSpace, message));
        }
        blocking(move || cache.set_pins(&paths)).await?;
        state.pins = pins;
        shared.protect_and_fetch(&mut state).await?;
        shared.changed.notify_one();
        Ok(())
    }

    pub async fn unpin(&self, path: &[u8], user: &UserCredentials) -> Result<()> {
        let is_own = |pin: &PinEntry| user.may_withdraw(pin.owner.uid);
        let mut state = self.shared.turn.lock().await;
        let mut pins = state.pins.clone();
        pins.retain(|pin| pin.path != path || !is_own(pin));
        if pins.len() == state.pins.len() {
            let around = state.pins.iter().find(|pin| is_own(pin) && is_below(path, &pin.path));
            let around = around.map(|pin| format!(", but its parent {} is", shown(&pin.path))).unwrap_or_default();
            return Err(Error::new(ErrorKind::NotFound, format!("{} is not pinned{around}", shown(path))));
        }
        let (cache, paths) = (self.shared.cache.clone(), paths(&pins));
        blocking(move || cache.set_pins(&paths)).await?;
        state.pins = pins;
        self.shared.protect_and_fetch(&mut state).await
    }

    pub async fn pins(&self, user: &UserCredentials) -> Result<Vec<Pin>> {
        let mut pins = self.shared.turn.lock().await.pins.clone();
        pins.retain(|pin| user.may_withdraw(pin.owner.uid));
        let cache = self.shared.cache.clone();
        blocking(move || {
            let pin = |pin: &PinEntry| {
                let warmth = pin.listed.as_ref().map(|listed| cache.warmth(&listed.files, None)).unwrap_or_default();
                Pin { path: shown(&pin.path), warmth }
            };
            Ok(pins.iter().map(pin).collect())
        })
        .await
    }
}

async fn run(shared: Arc<PinContext>) {
    loop {
        let began = Instant::now();
        if let Err(error) = shared.refresh().await {
            tracing::debug!(%error, "pinned paths are checked again later");
        }
        let pause = CHECK_INTERVAL_MIN.max(began.elapsed() * CHECK_PAUSE_FACTOR);
        if shared.turn.lock().await.pins.is_empty() {
            shared.changed.notified().await;
        } else {
            tokio::time::sleep(pause).await;
        }
    }
}

impl PinContext {
    /// Lists the pinned files and fetches missing ones.
    async fn refresh(&self) -> Result<()> {
        let mut state = self.turn.lock().await;
        let PinTable { pins, warming } = &mut *state;
        if warming.as_ref().is_some_and(|(warming, _)| warming.warmth().failed_files > 0) {
            // Failed files may have been replaced, so everything is listed again.
            pins.iter_mut().filter_map(|pin| pin.listed.as_mut()).for_each(FileListing::forget_source);
        }
        let has_changed = self.refresh_all(pins).await;
        let is_due = state.warming.as_ref().is_none_or(|(_, since)| since.elapsed() >= REFETCH_INTERVAL);
        if !state.pins.is_empty() && (has_changed || is_due) {
            self.protect_and_fetch(&mut state).await
        } else {
            Ok(())
        }
    }

    async fn refresh_all(&self, pins: &mut [PinEntry]) -> bool {
        let mut has_changed = false;
        for pin in pins {
            has_changed |= self.refresh_pin(pin).await;
        }
        has_changed
    }

    /// Lists a pin again if it may have changed. Returns whether its files have changed. After an error the old list is
    /// kept.
    async fn refresh_pin(&self, pin: &mut PinEntry) -> bool {
        if let Some(listed) = &pin.listed
            && listed.is_current(&self.namespace).await
        {
            return false;
        }
        let is_gone = |error: &Error| {
            let kinds =
                [ErrorKind::NotFound, ErrorKind::NotDirectory, ErrorKind::PermissionDenied, ErrorKind::InvalidInput];
            kinds.contains(&error.kind())
        };
        let listed = match list(&self.namespace, &self.catalogs, &pin.path, &pin.owner).await {
            Err(error) if is_gone(&error) => FileListing::nothing(),
            listed => listed,
        };
        match listed {
            Ok(listed) => {
                let has_changed = pin.listed.as_ref().is_none_or(|before| !before.is_same(&listed));
                pin.listed = Some(listed);
                has_changed
            }
            Err(error) => {
                tracing::debug!(%error, path = shown(&pin.path), "a pinned path cannot be listed now");
                false
            }
        }
    }

    /// Protects all pinned files from eviction and fetches missing ones. Does nothing until every pin has been listed.
    async fn protect_and_fetch(&self, state: &mut PinTable) -> Result<()> {
        if state.pins.iter().any(|pin| pin.listed.is_none()) {
            return Ok(());
        }
        let (cache, files) = (self.cache.clone(), union(&state.pins).await?);
        // The new request takes over running fetches of the old one.
        state.warming = None;
        let warming = blocking(move || {
            cache.pin_files(&files);
            Ok(cache.warm(&files, None))
        });
        state.warming = Some((warming.await?, Instant::now()));
        Ok(())
    }
}

fn paths(pins: &[PinEntry]) -> Vec<PinnedPath> {
    pins.iter().map(|pin| (pin.path.clone(), pin.owner.clone())).collect()
}

fn bytes_of(pins: &[PinEntry]) -> u64 {
    pins.iter().filter_map(|pin| pin.listed.as_ref()).map(|listed| listed.files.bytes()).fold(0, u64::saturating_add)
}

/// Whether a path lies below a directory.
fn is_below(path: &[u8], directory: &[u8]) -> bool {
    directory.is_empty() || path.strip_prefix(directory).is_some_and(|rest| rest.starts_with(b"/"))
}

/// All pinned files without duplicates, in the order of the pins.
async fn union(pins: &[PinEntry]) -> Result<Arc<Dataset>> {
    let lists: Vec<Arc<Dataset>> =
        pins.iter().filter_map(|pin| pin.listed.as_ref()).map(|listed| listed.files.clone()).collect();
    if let [only] = &lists[..] {
        return Ok(only.clone());
    }
    blocking(move || {
        let mut all = Vec::new();
        for (at, files) in lists.iter().enumerate() {
            let is_new = |key| lists[..at].iter().all(|before| before.as_listed(key).is_none());
            all.extend(files.files().iter().filter(|file| is_new(file.key)));
        }
        Dataset::new(all)
    })
    .await
}

#[cfg(test)]
#[path = "pins_test.rs"]
mod tests;
