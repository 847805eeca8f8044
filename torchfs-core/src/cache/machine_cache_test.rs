//! A machine cache with processes that die or stop, and with damaged files.

use super::*;
use crate::cache::chunks::cut;
use crate::ids::FileKey;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use std::os::unix::fs::{FileExt, MetadataExt};

const LIMIT_BYTES: u64 = 1 << 20;

struct CacheUser {
    cache: MachineCache,
    disk: Disk,
}

fn generated(number: u64) -> (DataFile, Bytes) {
    let mut random = StdRng::seed_from_u64(number);
    let mut content = vec![0; random.random_range(1..50_000)];
    random.fill_bytes(&mut content);
    (DataFile { key: FileKey::new(number / 2, number % 2), bytes: content.len() as u64 }, content.into())
}

impl CacheUser {
    fn join(dir: &Path, limit_bytes: u64) -> CacheUser {
        let health = DiskHealth::new(dir.into());
        let cache = MachineCache::open(dir, ClusterId(1), SharedLimit::Chosen(limit_bytes), health.clone()).unwrap();
        CacheUser { cache, disk: Disk::unopened(dir.into(), health) }
    }

    fn claim(&self, number: u64) -> Result<Vec<PageClaim>, PageRefusal> {
        let (file, _) = generated(number);
        let begun = self.cache.begin_claims(file.bytes, &self.disk);
        let mut transaction = begun.ok_or(PageRefusal::Full)?;
        let mut claims = Vec::new();
        let mut refusal = PageRefusal::Full;
        for page in cut(0..file.bytes, PAGE_BYTES) {
            if let Some(region) = transaction.unneeded_region(|_| false).filter(|_| !transaction.has_room(&page)) {
                transaction.evict(region);
            }
            transaction.claim(file, page, RegionReader::Other).map_or_else(|it| refusal = it, |it| claims.extend(it));
        }
        transaction.commit();
        if claims.is_empty() { Err(refusal) } else { Ok(claims) }
    }

    /// Returns whether it was a hit, and stores the file otherwise.
    fn read(&self, number: u64) -> bool {
        let (file, content) = generated(number);
        if let Some(found) = self.cache.read(file, &(0..file.bytes), RegionReader::Other, DiskWait::Blocking) {
            assert!(found == content, "file {number} has wrong bytes");
            return true;
        }
        for claim in self.claim(number).unwrap_or_default() {
            let page = content.slice(claim.range().start as usize..claim.range().end as usize);
            self.cache.fill(&[claim], &page);
        }
        false
    }
}

#[test]
fn races_and_damage_cause_only_misses() {
    let dir = tempfile::tempdir().unwrap();
    let work = |seed| {
        let mut random = StdRng::seed_from_u64(seed);
        let user = CacheUser::join(dir.path(), LIMIT_BYTES);
        for step in 0..300 {
            user.read(random.random_range(0..80));
            if step % 20 == 0 {
                let file = open_file(dir.path(), ["ledger", "table", "pages"][random.random_range(0..3)]).unwrap();
                let len = file.metadata().unwrap().len();
                let start = random.random_range(0..=len);
                let mut noise = vec![0; (len - start).min(50_000) as usize];
                random.fill_bytes(&mut noise);
                file.write_all_at(&noise, start).unwrap();
            }
        }
    };
    std::thread::scope(|scope| (0..4).for_each(|seed| _ = scope.spawn(move || work(seed))));

    let user = CacheUser::join(dir.path(), LIMIT_BYTES);
    (0..30).for_each(|step| _ = user.read(100 + step % 10));
    assert!((100..110).all(|number| user.read(number)));
    assert!(user.cache.pages.metadata().unwrap().len() <= LIMIT_BYTES);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a claim expires by the wall clock")]
fn a_dead_or_stopped_process_blocks_no_other() {
    let dir = tempfile::tempdir().unwrap();
    let survivor = CacheUser::join(dir.path(), LIMIT_BYTES);
    let victim = CacheUser::join(dir.path(), LIMIT_BYTES);
    victim.read(1);
    victim.claim(2).unwrap();
    assert!(matches!(survivor.claim(2), Err(PageRefusal::Taken { .. })));

    let stopped = victim.cache.ledger.lock().unwrap();
    assert!(survivor.read(1) && matches!(survivor.claim(3), Err(PageRefusal::Full)));
    drop(stopped);
    drop(victim);

    std::thread::sleep(CLAIM_DEADLINE);
    let used_bytes = survivor.cache.used_bytes();
    assert!(!survivor.read(2) && survivor.read(2));
    assert_eq!(survivor.cache.used_bytes(), used_bytes, "the claim keeps its space");
}

#[test]
fn running_processes_set_the_limit_and_writers_get_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let first = CacheUser::join(dir.path(), LIMIT_BYTES);
    first.read(1);
    let second = CacheUser::join(dir.path(), 2 * LIMIT_BYTES);
    assert!(second.cache.limit_bytes() == LIMIT_BYTES && second.read(1));
    // A child that another test is starting would keep the locks for a moment.
    [first, second].iter().for_each(|user| user.cache.pages.unlock().unwrap());

    let later = CacheUser::join(dir.path(), 2 * LIMIT_BYTES);
    assert!(later.cache.limit_bytes() == 2 * LIMIT_BYTES && later.read(1));
    assert!(later.cache.free_disk(1) > 0 && later.cache.pages.metadata().unwrap().blocks() == 0);
    assert!(!later.read(1) && later.read(1));
}

#[test]
fn a_process_without_a_limit_takes_the_stored_one() {
    let dir = tempfile::tempdir().unwrap();
    let limit_of = |cluster| {
        let cache = MachineCache::open(
            dir.path(),
            ClusterId(cluster),
            SharedLimit::IfNew(1 << 30),
            DiskHealth::new(dir.path().into()),
        )
        .unwrap();
        cache.pages.unlock().unwrap();
        cache.limit_bytes()
    };
    CacheUser::join(dir.path(), LIMIT_BYTES).cache.pages.unlock().unwrap();
    assert_eq!(limit_of(1), LIMIT_BYTES);
    assert_eq!(limit_of(2), (1 << 30).min(disk::disk_bytes(dir.path()).unwrap()));
}

#[test]
fn any_limits_in_turn_keep_the_pages_that_fit_and_few_tables() {
    let dir = tempfile::tempdir().unwrap();
    let mut random = StdRng::seed_from_u64(1);
    for stored in 0..12 {
        let user = CacheUser::join(dir.path(), random.random_range(4..2000) << 20);
        // The table with the fewest pages is dropped.
        let hits = (0..stored).filter(|&number| user.read(number)).count() as u64;
        assert!(hits + 1 >= stored - stored / 4, "{hits} of {stored}");
        assert!(!user.read(stored) && user.read(stored));
        assert!(std::fs::read_dir(dir.path()).unwrap().count() <= 6);
        user.cache.pages.unlock().unwrap();
    }
}
