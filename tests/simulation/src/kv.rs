//! [`SimulatedKvEngine`]: the key-value stores of one metadata node. A power cut takes their unsynchronised writes.

use imbl::OrdMap;
use parking_lot::Mutex;
use rand::RngExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;
use torchfs_core::{Error, IoContext, Result};
use torchfs_meta::kv::{ClosedSignal, Durability, Kv, KvEngine, KvRead, KvStore, StoreOptions, WriteBatch};

/// Each write copies some nodes of the tree, with all their keys and values.
type Space = OrdMap<Arc<[u8]>, Arc<[u8]>>;
type Spaces = OrdMap<String, Space>;

/// The file in the directory of a store that has its number. So the store is deleted or moved with its directory.
const NUMBER_FILE: &str = "simulated";

/// Stores in memory. They outlive the node.
#[derive(Clone, Debug, Default)]
pub struct SimulatedKvEngine {
    stores: Arc<Mutex<Vec<Arc<Mutex<StoreVersions>>>>>,
    has_stale_views: bool,
}

/// The content after the last synchronisation, and after each later write.
#[derive(Debug)]
struct StoreVersions(Vec<Spaces>);

#[derive(Clone, Debug)]
struct SimulatedKvStore {
    path: PathBuf,
    options: StoreOptions,
    history: Arc<Mutex<StoreVersions>>,
    damage: watch::Sender<Option<Error>>,
    has_stale_views: bool,
}

#[derive(Debug)]
struct SimulatedKv {
    store: SimulatedKvStore,
    name: String,
}

#[derive(Debug)]
struct SimulatedView(Space);

impl StoreVersions {
    fn current(&self) -> &Spaces {
        self.0.last().expect("a history is never empty")
    }

    fn sync(&mut self) {
        self.0.drain(..self.0.len() - 1);
    }
}

impl SimulatedKvEngine {
    /// Plants a bug: views lack the latest write, as if queries did not wait for it.
    pub fn with_stale_views(has_stale_views: bool) -> Self {
        SimulatedKvEngine { has_stale_views, ..SimulatedKvEngine::default() }
    }

    /// Loses a random number of the latest writes that were not synchronised.
    pub fn cut_power(&self, rng: &mut impl RngExt) {
        for history in self.stores.lock().iter() {
            let versions = &mut history.lock().0;
            versions.truncate(rng.random_range(1..=versions.len()));
            versions.drain(..versions.len() - 1);
        }
    }
}

impl KvEngine for SimulatedKvEngine {
    fn exists(&self, path: &Path) -> Result<bool> {
        Ok(path.join(NUMBER_FILE).exists())
    }

    fn open(&self, path: &Path, options: &StoreOptions) -> Result<Arc<dyn KvStore>> {
        let file = path.join(NUMBER_FILE);
        let mut stores = self.stores.lock();
        if !file.exists() {
            std::fs::create_dir_all(path).io(|| format!("make {}", path.display()))?;
            std::fs::write(&file, stores.len().to_string()).io(|| format!("write {}", file.display()))?;
            stores.push(Arc::new(Mutex::new(StoreVersions(vec![Spaces::new()]))));
        }

        let number = std::fs::read_to_string(&file).io(|| format!("read {}", file.display()))?;
        let history = stores[number.parse::<usize>().expect("this engine has written it")].clone();
        let damage = watch::channel(None).0;
        Ok(Arc::new(SimulatedKvStore {
            path: path.to_owned(),
            options: *options,
            history,
            damage,
            has_stale_views: self.has_stale_views,
        }))
    }
}

impl SimulatedKvStore {
    fn change(&self, durability: Durability, change: impl FnOnce(&mut Spaces)) {
        let mut history = self.history.lock();
        let mut next = history.current().clone();
        change(&mut next);
        history.0.push(next);
        if durability == Durability::Disk || self.options.durability == Durability::Disk {
            history.sync();
        }
    }
}

impl KvStore for SimulatedKvStore {
    fn closing(&self) -> ClosedSignal {
        // Nothing but memory is left open.
        ClosedSignal::new(&Arc::new(()))
    }

    fn path(&self) -> &Path {
        &self.path
    }

    fn options(&self) -> &StoreOptions {
        &self.options
    }

    fn damage(&self) -> watch::Receiver<Option<Error>> {
        self.damage.subscribe()
    }

    fn space(&self, name: &str) -> Result<Arc<dyn Kv>> {
        if !self.history.lock().current().contains_key(name) {
            self.change(Durability::Disk, |spaces| drop(spaces.insert(name.to_owned(), Space::new())));
        }
        Ok(Arc::new(SimulatedKv { store: self.clone(), name: name.to_owned() }))
    }

    fn spaces(&self) -> Result<Vec<String>> {
        Ok(self.history.lock().current().keys().cloned().collect())
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.change(Durability::Disk, |spaces| drop(spaces.remove(name)));
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.history.lock().sync();
        Ok(())
    }

    fn table_bytes(&self) -> Result<u64> {
        Ok(0)
    }

    fn compact(&self) -> Result<()> {
        Ok(())
    }

    fn drop_journals(&self) -> Result<bool> {
        Ok(true)
    }
}

impl SimulatedKv {
    fn content(&self) -> Space {
        self.store.history.lock().current().get(&self.name).cloned().unwrap_or_default()
    }
}

impl Kv for SimulatedKv {
    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        self.store.change(durability, |spaces| {
            let space = spaces.entry(self.name.clone()).or_default();
            for (key, value) in batch.changes {
                match value {
                    Some(value) => space.insert(key.into(), value.into()),
                    None => space.remove(&key[..]),
                };
            }
        });
        Ok(())
    }

    fn view(&self) -> Result<Box<dyn KvRead>> {
        let history = &self.store.history.lock().0;
        let age = if self.store.has_stale_views && history.len() > 1 { 2 } else { 1 };
        let space = history[history.len() - age].get(&self.name).cloned();
        Ok(Box::new(SimulatedView(space.unwrap_or_default())))
    }
}

impl KvRead for SimulatedKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        SimulatedView(self.content()).get(key)
    }

    fn visit(&self, from: &[u8], to: &[u8], limit: usize, found: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        SimulatedView(self.content()).visit(from, to, limit, found)
    }
}

impl KvRead for SimulatedView {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.0.get(key).map(|value| value.to_vec()))
    }

    fn visit(&self, from: &[u8], to: &[u8], limit: usize, found: &mut dyn FnMut(&[u8], &[u8])) -> Result<()> {
        if from < to {
            self.0.range(Arc::<[u8]>::from(from)..Arc::from(to)).take(limit).for_each(|(key, value)| found(key, value));
        }
        Ok(())
    }
}
