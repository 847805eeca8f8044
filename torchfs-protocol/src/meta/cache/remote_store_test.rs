//! A store behind a simulated slow network, and a watcher of its changes, for the tests of the cache.

use super::*;
use crate::meta::MetaResponse;
use crate::meta::hooked::{HookedMeta, MetaHooks};
use parking_lot::Mutex;

/// A store behind a network.
#[derive(Debug)]
pub struct RemoteStore {
    pub memory: Arc<MemoryMeta>,
    pub queries: AtomicU64,
    /// State of a simple random number generator.
    random: AtomicU64,
    latency_us_max: u64,
    /// Additional delay of commands.
    pub command_us: AtomicU64,
    /// Additional delay of watches that wait for changes.
    pub watch_us: AtomicU64,
    /// Commands that are held back, if enabled.
    delayed: Mutex<Option<Vec<Command>>>,
}

impl RemoteStore {
    pub fn new(seed: u64, latency_us_max: u64) -> Arc<Self> {
        let memory = Arc::new(MemoryMeta::new(ClusterId(1), Profile::DEFAULT));
        let random = AtomicU64::new(seed | 1);
        let (queries, command_us, watch_us, delayed) = Default::default();
        Arc::new(RemoteStore { memory, queries, random, latency_us_max, command_us, watch_us, delayed })
    }

    pub fn random(&self) -> u64 {
        let next = |mut x: u64| {
            x ^= x << 13;
            x ^= x >> 7;
            x ^ (x << 17)
        };
        let before = self.random.try_update(Ordering::Relaxed, Ordering::Relaxed, |x| Some(next(x)));
        next(before.expect("always"))
    }

    pub async fn travel(&self) {
        sleep(Duration::from_micros(self.random() % (self.latency_us_max + 1))).await;
    }

    pub fn queries(&self) -> u64 {
        self.queries.load(Ordering::Relaxed)
    }

    /// From now on commands are held back, and their senders give up.
    pub fn delay(&self) {
        *self.delayed.lock() = Some(Vec::new());
    }

    /// Executes the commands that were held back.
    pub async fn deliver(&self) {
        let delayed = self.delayed.lock().take();
        for command in delayed.expect("it delays") {
            self.memory.apply(command).await.expect("is done");
        }
    }

    pub fn client(self: &Arc<Self>) -> MetaSession {
        MetaSession::new(HookedMeta::new(self.clone()))
    }
}

#[async_trait]
impl MetaHooks for RemoteStore {
    fn inner(&self) -> &dyn MetaStore {
        &*self.memory
    }

    async fn apply(&self, command: Command) -> Result<MetaResponse> {
        if let Some(delayed) = self.delayed.lock().as_mut() {
            delayed.push(command);
            return Err(Error::new(ErrorKind::Timeout, "it takes too long"));
        }
        sleep(Duration::from_micros(self.command_us.load(Ordering::Relaxed))).await;
        self.travel().await;
        let reply = self.memory.apply(command).await;
        self.travel().await;
        reply
    }

    async fn query(&self, query: MetaQuery) -> Result<QueryReply> {
        self.queries.fetch_add(1, Ordering::Relaxed);
        self.travel().await;
        let answer = self.memory.query(query).await;
        self.travel().await;
        answer
    }

    async fn watch(&self, watch: Watch) -> Result<WatchAnswer> {
        let delay_us = self.watch_us.load(Ordering::Relaxed);
        if delay_us > 0 && watch.wish != LeaseRequest::Leave {
            sleep(Duration::from_micros(delay_us)).await;
        }
        self.travel().await;
        let changes = self.memory.watch(watch).await;
        self.travel().await;
        changes
    }
}

/// Watches for a client, and can be made to hang.
pub struct WatchTask {
    task: AbortHandle,
    hangs: Arc<AtomicBool>,
}

impl WatchTask {
    pub fn start(client: &MetaSession) -> Self {
        let (client, hangs) = (client.clone(), Arc::new(AtomicBool::new(false)));
        let is_hung = hangs.clone();
        let task = tokio::spawn(async move {
            let mut seen = None;
            loop {
                seen = Some(client.watch(seen).await.expect("answers").upto);
                while is_hung.load(Ordering::Relaxed) {
                    sleep(Duration::from_millis(1)).await;
                }
            }
        });
        WatchTask { task: task.abort_handle(), hangs }
    }

    pub fn hang(&self, hangs: bool) {
        self.hangs.store(hangs, Ordering::Relaxed);
    }
}

impl Drop for WatchTask {
    fn drop(&mut self) {
        self.task.abort();
    }
}
