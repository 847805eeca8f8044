//! [`WriteBackWorkload`]: one process of a client. It changes its own directories, reads those of all clients, and
//! competes for shared names.

use super::history::{ExpectedTree, WorkloadChange, parent};
use super::ledger::{Ledger, MARKED, SharedLedger, UNMARKED, name_prefix};
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::{Client, Error, ErrorKind, File, OpenOptions, Result};
use torchfs_protocol::IfFound;
use torchfs_protocol::meta::{Attr, AttrChange};

/// Number of directories with names for which all clients compete, and of the names in each.
pub const SHARED_DIRECTORIES: u32 = 4;
const SHARED_NAMES: u32 = 2;

/// Number of names for files, and for subdirectories, in a directory. They are few, so that they are used again.
const FILE_NAMES: u32 = 5;
const DIRECTORY_NAMES: u32 = 2;

/// Pause after an operation. A sequence has several operations.
const PAUSE_MS: Range<u64> = 0..80;

/// Pause after a failed operation.
const FAILURE_PAUSE: Duration = Duration::from_millis(300);

/// Time between two looks at the ledger.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The path of a directory with shared names.
pub fn shared_directory(number: u32) -> String {
    format!("{MARKED}/shared-{number}")
}

/// Waits for other machines, or for the faults.
pub async fn wait_until(ledger: &SharedLedger, condition: impl Fn(&Ledger) -> bool) {
    let holds = || condition(&ledger.lock());
    while !holds() {
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a fault can cause this error of a valid call.
fn is_of_fault(error: &Error) -> bool {
    error.kind().is_transient() || matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::Io | ErrorKind::Stale)
}

/// Makes one call at a time.
#[derive(Debug)]
pub struct WriteBackWorkload {
    ledger: SharedLedger,
    client: Client,
    own: usize,
    rng: StdRng,
    history: usize,
    /// The directory in which it works. It moves on, because a recalled directory is not delegated for a while.
    directory: Option<String>,
    /// The file between its create and its close.
    file: Option<File>,
}

impl WriteBackWorkload {
    /// Begins a process of the client `own`.
    pub fn new(ledger: SharedLedger, client: Client, own: usize, seed: u64) -> Self {
        let process = ledger.lock().begin_process(own, client.namespace().client_id());
        let history = ledger.lock().begin_history(own);
        let rng = StdRng::seed_from_u64(seed.wrapping_mul(1000) + process as u64);
        WriteBackWorkload { ledger, client, own, rng, history, directory: None, file: None }
    }

    /// Runs the remaining operations of the client. Leaves after the faults.
    pub async fn run(&mut self) {
        while self.take_operation() {
            let outcome = Box::pin(self.operate()).await;
            self.settle(outcome).await;
            sleep(Duration::from_millis(self.rng.random_range(PAUSE_MS))).await;
        }
        // All clients recall each other, also one that is crashed or cut off.
        let histories = self.ledger.lock().histories.len();
        for history in 0..histories {
            let last = self.last_path(history).filter(|path| path.starts_with(MARKED));
            if let Some(path) = last.filter(|path| parent(path) != MARKED) {
                let outcome = Box::pin(self.list(history, parent(&path))).await;
                self.settle(outcome).await;
            }
        }
        self.log("waits for the end of the faults");
        wait_until(&self.ledger, |ledger| ledger.are_faults_over).await;
        self.end_history().await;
        self.log("leaves");
        self.client.namespace().leave().await;
        self.ledger.lock().clients[self.own].has_left = true;
    }

    fn take_operation(&self) -> bool {
        let mut ledger = self.ledger.lock();
        let left = &mut ledger.clients[self.own].operations_left;
        std::mem::replace(left, left.saturating_sub(1)) > 0
    }

    /// Records what the client does, and the state of its queue.
    fn log(&self, activity: &str) {
        let mut ledger = self.ledger.lock();
        let time = turmoil::sim_elapsed().unwrap_or_default();
        ledger.machines.log(time, &format!("client {} in history {}: {activity}", self.own, self.history));
        let record = &mut ledger.clients[self.own];
        (record.activity, record.stats) = (activity.to_owned(), self.client.write_back_stats().unwrap_or_default());
    }

    /// Fails if the queue was refused. The client's view then lacks changes of its history.
    fn check_not_refused(&self) -> Result<()> {
        let refusal = self.client.write_back_stats().and_then(|stats| stats.refusal);
        refusal.map_or(Ok(()), |refusal| Err(Error::new(ErrorKind::Io, refusal)))
    }

    /// Begins another history after a failed operation, whose outcome is unknown.
    async fn settle(&mut self, outcome: Result<()>) {
        let Err(error) = self.check_not_refused().and(outcome) else { return self.log("pauses") };
        {
            let ledger = self.ledger.lock();
            ledger.machines.failed_operations.fetch_add(1, Ordering::Relaxed);
            if !is_of_fault(&error) {
                let activity = &ledger.clients[self.own].activity;
                ledger.violation(format!("client {} gets {:?} for {activity}: {error}", self.own, error.kind()));
            }
        }
        self.log(&format!("fails: {error}"));
        self.file = None;
        self.end_history().await;
        self.begin_history();
        sleep(FAILURE_PAUSE).await;
    }

    fn begin_history(&mut self) {
        (self.history, self.directory) = (self.ledger.lock().begin_history(self.own), None);
    }

    async fn end_history(&self) {
        self.sync().await;
        self.ledger.lock().histories[self.history].is_ended = true;
    }

    /// Returns whether all accepted changes are durable. Otherwise the history cannot continue.
    async fn sync(&self) -> bool {
        self.log("sync");
        let was_refused = self.check_not_refused().is_err();
        let synced = Box::pin(self.client.sync()).await;
        self.log(&format!("sync returns {synced:?}"));
        let mut ledger = self.ledger.lock();
        match &synced {
            Ok(()) if was_refused => ledger.violation(format!("sync of client {} hides a refusal", self.own)),
            Ok(()) => ledger.make_durable(self.history),
            Err(error) => ledger.check_refusal(self.own, error),
        }
        synced.is_ok()
    }

    async fn operate(&mut self) -> Result<()> {
        let kind = self.rng.random_range(0..100);
        let Some(directory) = self.directory.clone().filter(|_| kind >= 5) else {
            let directory = self.new_path(MARKED);
            self.directory = Some(directory.clone());
            return self.change(WorkloadChange::Mkdir(directory)).await;
        };
        match kind {
            0..78 => {
                for change in self.choose_changes(&directory) {
                    self.change(change).await?;
                }
                Ok(())
            }
            78..81 => {
                if !self.sync().await {
                    self.ledger.lock().histories[self.history].is_ended = true;
                    self.begin_history();
                }
                Ok(())
            }
            81..91 => Box::pin(self.look()).await,
            _ => Box::pin(self.compete()).await,
        }
    }

    /// A name that no other change has used.
    fn new_path(&self, directory: &str) -> String {
        let changes = self.ledger.lock().histories[self.history].changes.len();
        format!("{directory}/{}{changes}", name_prefix(self.history))
    }

    /// Chooses calls that must succeed, mostly in the directory `top`.
    fn choose_changes(&mut self, top: &str) -> Vec<WorkloadChange> {
        let tree: ExpectedTree = self.ledger.lock().histories[self.history].latest().clone();
        let marker = self.new_path(UNMARKED);
        let (rng, below) = (&mut self.rng, if tree.len().is_multiple_of(5) { MARKED } else { top });
        let mut choose = |is_file: bool| {
            let fitting =
                tree.iter().filter(|(path, inode)| path.starts_with(below) && inode.content.is_some() == is_file);
            fitting.map(|(path, _)| path.clone()).choose(&mut *rng)
        };
        let (file, directory) = (choose(true), choose(false).unwrap_or_else(|| top.to_owned()));
        let path = format!("{directory}/f{}", rng.random_range(0..FILE_NAMES));
        let subdirectory = format!("{top}/d{}", rng.random_range(0..DIRECTORY_NAMES));
        let content = format!("{:08x}.", rng.random::<u32>()).repeat(rng.random_range(1..4));
        let mode = 0o700 | rng.random_range(0..0o100_u32);
        let id = |path: &str| tree.get(path).map(|inode| inode.id);
        let names = tree.values().filter(|inode| Some(inode.id) == id(&path)).count();
        let is_empty = !tree.keys().any(|entry| parent(entry) == subdirectory);
        let is_movable = parent(&directory) == top && id(&subdirectory).is_none();
        match (rng.random_range(0..100), file) {
            (0..4, _) => vec![WorkloadChange::WriteFile(marker, content)],
            (4..7, Some(file)) if names == 0 => vec![WorkloadChange::Link(file, path)],
            (7..10, _) if names == 1 => vec![WorkloadChange::WriteFile(path, content)],
            (10..13, _) if is_movable => vec![WorkloadChange::Rename(directory, subdirectory)],
            (13..25, _) if id(&subdirectory).is_none() => vec![WorkloadChange::Mkdir(subdirectory)],
            (13..25, _) if is_empty => vec![WorkloadChange::Rmdir(subdirectory)],
            (25..29, _) => vec![WorkloadChange::Chmod(directory, mode)],
            (29..35, Some(file)) => vec![WorkloadChange::Chmod(file, mode)],
            (35..48, Some(file)) if id(&file) != id(&path) => vec![WorkloadChange::Rename(file, path)],
            (48..56, Some(file)) => vec![WorkloadChange::Unlink(file)],
            _ if names > 0 => vec![WorkloadChange::Unlink(path)],
            (56..70, _) => {
                vec![WorkloadChange::Create(path.clone(), content.clone()), WorkloadChange::Close(path, content)]
            }
            // As archivers do.
            (70..80, _) => vec![
                WorkloadChange::Create(path.clone(), content.clone()),
                WorkloadChange::Chmod(path.clone(), mode),
                WorkloadChange::Close(path, content),
            ],
            _ => vec![WorkloadChange::WriteFile(path, content)],
        }
    }

    /// Makes a change, and records the attributes that the client shows of the inodes that it changes.
    async fn change(&mut self, change: WorkloadChange) -> Result<()> {
        self.check_not_refused()?;
        self.log(&format!("{change:?}"));
        let [_, path] = change.paths();
        self.ledger.lock().histories[self.history].begin(&change);
        let returned = Box::pin(self.call(&change)).await?;
        self.check_not_refused()?;
        let changed: Vec<String> = {
            let mut ledger = self.ledger.lock();
            ledger.histories[self.history].accepted += 1;
            if let Some(attr) = &returned {
                ledger.show(self.history, path, attr);
            }
            if path.starts_with(UNMARKED) || matches!(change, WorkloadChange::Link(..)) {
                ledger.make_durable(self.history);
            }
            let unknown = ledger.histories[self.history].latest().iter().filter(|(_, inode)| inode.shown.is_none());
            unknown.map(|(path, _)| path.clone()).collect()
        };
        for path in changed {
            let attr = Box::pin(self.client.stat(&path)).await?;
            self.check_not_refused()?;
            self.ledger.lock().show(self.history, &path, &attr);
        }
        Ok(())
    }

    /// Returns the attributes of the changed inode, if the call tells them.
    async fn call(&mut self, change: &WorkloadChange) -> Result<Option<Attr>> {
        let client = &self.client;
        match change {
            WorkloadChange::Mkdir(path) => client.mkdir(path).await.map(Some),
            WorkloadChange::Create(path, content) => {
                let file = Box::pin(client.create(path)).await?;
                let attr = file.attr();
                // The ledger knows of a file that is never closed, so `sync` need not report it.
                file.clone().abort();
                Box::pin(file.write_at(0, Bytes::from(content.clone()))).await?;
                self.file = Some(file);
                Ok(Some(attr))
            }
            WorkloadChange::Close(..) => {
                Box::pin(self.file.take().expect("a create came first").close()).await.map(Some)
            }
            WorkloadChange::WriteFile(path, content) => {
                Box::pin(client.write_file(path, content.clone())).await.map(Some)
            }
            WorkloadChange::Chmod(path, mode) => {
                client.set_attr(path, AttrChange { mode: Some(*mode), ..AttrChange::default() }).await.map(Some)
            }
            WorkloadChange::Rename(from, to) => client.rename(from, to).await.map(|()| None),
            WorkloadChange::Link(from, to) => client.link(from, to).await.map(Some),
            WorkloadChange::Unlink(path) => client.unlink(path).await.map(|()| None),
            WorkloadChange::Rmdir(path) => client.rmdir(path).await.map(|()| None),
        }
    }

    /// The path of the last accepted change of a history.
    fn last_path(&self, history: usize) -> Option<String> {
        let ledger = self.ledger.lock();
        let history = &ledger.histories[history];
        history.changes[..history.accepted].last().map(|change| change.paths()[1].to_owned())
    }

    /// Reads a file or lists a directory of any history: often the one that it has changed last.
    async fn look(&mut self) -> Result<()> {
        let histories = self.ledger.lock().histories.len();
        let history = self.rng.random_range(0..histories);
        let last = self.last_path(history).filter(|_| self.rng.random_ratio(1, 2));
        let chosen = {
            let ledger = self.ledger.lock();
            let history = &ledger.histories[history];
            // An earlier tree has names that are removed since.
            let tree = &history.trees[history.accepted.saturating_sub(self.rng.random_range(0..2))];
            let fitting = tree.iter().filter(|(path, _)| last.as_ref().is_none_or(|last| last == *path));
            let all = history.trees[history.accepted].iter().filter(|(path, _)| last.as_ref() == Some(*path));
            fitting.chain(all).map(|(path, inode)| (path.clone(), inode.content.is_some())).choose(&mut self.rng)
        };
        match chosen {
            Some((path, true)) => Box::pin(self.read(history, &path)).await,
            Some((path, false)) => Box::pin(self.list(history, &path)).await,
            None => Ok(()),
        }
    }

    /// Whether this client may answer from the queue of a delegation that it has lost.
    fn may_be_outdated(&self) -> bool {
        self.ledger.lock().clients[self.own].was_silent
    }

    /// The number of changes of a history that a look at a path must see, if it begins now. A client that caches may
    /// see a removed name until the removal is committed.
    fn begin_look(&self, history: usize, path: &str) -> Option<usize> {
        let (may_be_outdated, caches) = (self.may_be_outdated(), self.client.write_back_stats().is_some());
        let ledger = self.ledger.lock();
        let from = ledger.histories[history].accepted;
        let may_be_cached =
            caches && history != self.history && !ledger.histories[history].trees[from].contains_key(path);
        (!may_be_outdated && !may_be_cached).then_some(from)
    }

    /// Records whether the history allows the result of a look.
    fn end_look(&self, history: usize, from: usize, is_allowed: Option<bool>, result: &str) {
        let Some(is_allowed) = is_allowed.filter(|_| !self.may_be_outdated()) else { return };
        let mut ledger = self.ledger.lock();
        ledger.counts.checked_reads += 1;
        if !is_allowed && !ledger.histories[history].is_void {
            ledger.note_miss(history, from, format!("client {} {result}", self.own));
        }
    }

    async fn read(&self, history: usize, path: &str) -> Result<()> {
        self.log(&format!("reads {path}"));
        let from = self.begin_look(history, path);
        let content = match Box::pin(self.client.open(path)).await.if_found()? {
            None => None,
            Some(file) => {
                let attr = file.attr();
                let content = Box::pin(file.read_at(0, attr.size as usize)).await?;
                // A read of replaced content may continue with the next version.
                if file.attr().version != attr.version {
                    return Ok(());
                }
                Some(content)
            }
        };
        let Some(from) = from else { return Ok(()) };
        let is_allowed = self.ledger.lock().histories[history].allows_content(from, path, content.as_deref());
        self.end_look(history, from, is_allowed, &format!("reads {content:?} in {path}"));
        Ok(())
    }

    async fn list(&self, history: usize, path: &str) -> Result<()> {
        self.log(&format!("lists {path}"));
        let from = self.begin_look(history, path);
        let entries = Box::pin(self.client.list(path)).await.if_found()?;
        let listed: Option<Vec<String>> =
            entries.map(|entries| entries.iter().map(|entry| format!("{path}/{}", entry.name)).collect());
        let Some(from) = from else { return Ok(()) };
        let caches = self.client.write_back_stats().is_some() && history != self.history;
        let is_allowed = self.ledger.lock().histories[history].allows_listing(from, path, listed.as_deref(), caches);
        self.end_look(history, from, is_allowed, &format!("lists {listed:?} in {path}"));
        Ok(())
    }

    /// Creates a shared name exclusively, often the one that another client has just created. Or fills or reads that.
    async fn compete(&mut self) -> Result<()> {
        let latest = self.ledger.lock().shared.last().cloned();
        let (path, is_filled) = match (latest, self.rng.random_range(0..4)) {
            (Some(name), 0) => return Box::pin(self.create_exclusively(&name.path)).await,
            (Some(name), 1) => (name.path, name.is_filled),
            _ => {
                let directory = shared_directory(self.rng.random_range(0..SHARED_DIRECTORIES));
                let path = format!("{directory}/f{}", self.rng.random_range(0..SHARED_NAMES));
                return Box::pin(self.create_exclusively(&path)).await;
            }
        };
        if !is_filled {
            self.log(&format!("fills {path}"));
            Box::pin(self.client.write_file(&path, "filled")).await?;
            self.ledger
                .lock()
                .shared
                .iter_mut()
                .filter(|name| name.path == path)
                .for_each(|name| name.is_filled = true);
            return Ok(());
        }
        self.log(&format!("examines {path}"));
        let was_outdated = self.may_be_outdated();
        let attr = Box::pin(self.client.stat(&path)).await.if_found()?;
        let is_checked = !was_outdated && !self.may_be_outdated();
        let ledger = self.ledger.lock();
        let may_be_lost = ledger.shared.iter().any(|name| name.path == path && ledger.may_lose(name.creator));
        if is_checked && !may_be_lost && attr.as_ref().is_none_or(|attr| attr.size == 0) {
            ledger.violation(format!("client {} sees {attr:?} in {path}, which a client has filled", self.own));
        }
        Ok(())
    }

    async fn create_exclusively(&self, path: &str) -> Result<()> {
        self.log(&format!("creates {path} exclusively"));
        match Box::pin(OpenOptions::new().write(true).create_new(true).open(&self.client, path)).await {
            Err(error) if error.kind() == ErrorKind::Exists => self.ledger.lock().counts.taken_names += 1,
            created => {
                let file = created?;
                self.ledger.lock().note_creation(self.own, path, file.ino());
                Box::pin(file.close()).await?;
            }
        }
        Ok(())
    }
}
