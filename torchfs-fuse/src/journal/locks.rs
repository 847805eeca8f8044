//! [`LockRecords`]: a slot for each lock that a program holds, and for the last request of each owner.
//!
//! New entries are added before old ones are removed. The request that caused the change is repeated, and settles it.

use super::slots::{JournalSlot, SlotTable};
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use torchfs_core::namespace::{LockEntry, LockWitness};
use torchfs_core::{ClientId, InodeId};
use torchfs_protocol::meta::{FileLock, LockMode, LockOwner};

#[derive(Debug)]
pub struct LockRecords {
    table: &'static SlotTable,
    files: Mutex<HashMap<InodeId, HashMap<LockEntry, JournalSlot>>>,
}

fn encode(ino: InodeId, LockEntry { lock, handle }: LockEntry) -> [u64; 8] {
    let FileLock { owner, pid, mode, start, end } = lock;
    let is_shared = u64::from(mode == LockMode::Shared);
    [ino.0, owner.client.0, owner.number, pid.into(), is_shared, start, end, handle.unwrap_or(0)]
}

fn decode(slot: JournalSlot) -> (InodeId, LockEntry) {
    let [ino, client, number, pid, is_shared, start, end, handle] = std::array::from_fn(|at| slot.get(at));
    let mode = if is_shared == 0 { LockMode::Exclusive } else { LockMode::Shared };
    let lock = FileLock { owner: LockOwner { client: ClientId(client), number }, pid: pid as u32, mode, start, end };
    (InodeId(ino), LockEntry { lock, handle: Some(handle).filter(|handle| *handle != 0) })
}

impl LockRecords {
    pub(super) fn new(table: &'static SlotTable) -> Self {
        let mut files = HashMap::<_, HashMap<_, _>>::new();
        for slot in table.occupied() {
            let (ino, entry) = decode(slot);
            files.entry(ino).or_default().insert(entry, slot);
        }
        LockRecords { table, files: Mutex::new(files) }
    }

    /// The entries of each file.
    pub fn all(&self) -> Vec<(InodeId, Vec<LockEntry>)> {
        self.files.lock().iter().map(|(ino, entries)| (*ino, entries.keys().copied().collect())).collect()
    }
}

impl LockWitness for LockRecords {
    fn locks_changed(&self, ino: InodeId, entries: HashSet<LockEntry>) {
        let mut files = self.files.lock();
        let slots = files.entry(ino).or_default();
        for &entry in &entries {
            slots.entry(entry).or_insert_with(|| self.table.insert(&encode(ino, entry)));
        }
        slots.extract_if(|entry, _| !entries.contains(entry)).for_each(|(_, slot)| slot.free());
        if slots.is_empty() {
            files.remove(&ino);
        }
    }
}
