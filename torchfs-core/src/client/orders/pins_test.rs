//! Tests of pins: pinned files are fetched and stay in the cache, also after a restart, and are never outdated.

use super::*;
use crate::cache::Cache;
use crate::client::test::{ClientRig, open_or_create, pattern};
use crate::client::{Client, ClientBuilder};
use tempfile::TempDir;
use torchfs_protocol::shard::fault::Fault;

const DEADLINE: Duration = Duration::from_secs(60);
const FILE_BYTES: usize = 3000;
const LIMIT: u64 = 20 * FILE_BYTES as u64;

struct PinFixture {
    rig: ClientRig,
    client: Option<Client>,
    dir: TempDir,
}

fn content(path: &str) -> Vec<u8> {
    pattern(path.bytes().map(u64::from).sum::<u64>() + 1, FILE_BYTES).to_vec()
}

impl PinFixture {
    /// Ten files in /kept, forty in /others, and a cache for twenty files.
    async fn new() -> PinFixture {
        let (rig, dir) = (ClientRig::new().await, tempfile::tempdir().expect("directory"));
        let mut fixture = PinFixture { rig, client: None, dir };
        fixture.restart().await;
        for path in files("/kept", 10).chain(files("/others", 40)) {
            fixture.client().mkdir_all(path.rsplit_once('/').expect("a directory").0).await.expect("made");
            fixture.client().write_file(&path, content(&path)).await.expect("written");
        }
        fixture
    }

    fn builder(&self) -> ClientBuilder {
        Client::builder().cache(Cache::builder(self.dir.path()).max_bytes(LIMIT))
    }

    async fn restart(&mut self) {
        self.client = None;
        // Tasks of the old client may hold the directory for a moment.
        let again = async {
            loop {
                let client = self.rig.client_with(self.builder()).await;
                if client.cache_dir() == Some(self.dir.path()) {
                    return client;
                }
                drop(client);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        self.client = Some(tokio::time::timeout(DEADLINE, again).await.expect("the directory is free"));
    }

    fn client(&self) -> &Client {
        self.client.as_ref().expect("it runs")
    }

    async fn read(&self, path: &str) {
        let data = tokio::time::timeout(DEADLINE, self.client().read_file(path)).await.expect("in time");
        assert!(data.expect("read") == content(path), "{path}");
        self.client().inner.cache.as_ref().expect("a cache").settle().await;
    }

    async fn read_others(&self) {
        for path in files("/others", 40) {
            self.read(&path).await;
        }
    }

    async fn wait_for(&self, what: &str, condition: impl Fn(&[Pin]) -> bool) {
        let waiting = async {
            while !condition(&self.client().pins().await.expect("a cache")) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(DEADLINE, waiting).await.unwrap_or_else(|_| panic!("waited in vain until {what}"));
    }

    fn pinned_bytes(&self) -> u64 {
        self.client().cache_stats().expect("a cache").pinned_bytes
    }
}

fn files(directory: &'static str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |file| format!("{directory}/{file:03}"))
}

fn are_cached(pins: &[Pin]) -> bool {
    !pins.is_empty() && pins.iter().all(|pin| pin.warmth.is_complete() && pin.warmth.files > 0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pinned_files_are_fetched_and_stay_until_they_are_unpinned() {
    let mut fixture = PinFixture::new().await;
    fixture.client().pin("/kept/").await.expect("pinned");
    fixture.wait_for("all is there", are_cached).await;
    assert_eq!(fixture.pinned_bytes(), 10 * FILE_BYTES as u64);
    for _ in 0..2 {
        fixture.read_others().await;
        fixture.restart().await;
        // This holds even before the pinned files are listed.
        fixture.read_others().await;
    }
    fixture.wait_for("all is there", are_cached).await;
    let stats = fixture.client().cache_stats().expect("a cache");
    assert!(stats.used_bytes <= LIMIT && stats.pinned_files == 10, "{stats:?}");
    fixture.rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    for path in files("/kept", 10) {
        fixture.read(&path).await;
    }
    fixture.rig.set_faults(0, None);

    fixture.client().unpin("kept").await.expect("unpinned");
    assert_eq!((fixture.pinned_bytes(), fixture.client().pins().await.expect("a cache")), (0, Vec::new()));
    fixture.read_others().await;
    let warmth = fixture.client().warmth(crate::WarmOrder::below("/kept")).await.expect("listed");
    assert_eq!(warmth.cached_files, 0, "they left as others did");
    fixture.restart().await;
    assert!(fixture.client().pins().await.expect("a cache").is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pin_that_exceeds_the_cache_is_refused_with_numbers() {
    let fixture = PinFixture::new().await;
    let error = fixture.client().pin("/others").await.expect_err("twice as much");
    let message = error.to_string();
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    assert!(message.contains("/others") && message.contains("120000") && message.contains("60000"), "{message}");
    fixture.client().pin("/kept").await.expect("fits");
    for path in files("/others", 10) {
        fixture.client().pin(&path).await.expect("fits");
    }
    let error = fixture.client().pin("/others/010").await.expect_err("one more");
    assert!(error.kind() == ErrorKind::NoSpace && error.to_string().contains("now 60000"), "{error}");
    assert_eq!(fixture.client().pins().await.expect("a cache").len(), 11);
    // Other files do not fit into the cache, but all can be read.
    fixture.wait_for("all is there", are_cached).await;
    fixture.read_others().await;
    assert_eq!(fixture.pinned_bytes(), LIMIT);
    // Files in a pinned directory need no additional space.
    fixture.client().pin("/kept/003").await.expect("fits");
    for (path, kind, said) in [
        ("/none", ErrorKind::NotFound, "/none"),
        ("/others", ErrorKind::NotFound, "not pinned"),
        ("/kept/004", ErrorKind::NotFound, "its parent /kept is"),
    ] {
        let done = if path == "/none" { fixture.client().pin(path).await } else { fixture.client().unpin(path).await };
        let error = done.expect_err(path);
        assert!(error.kind() == kind && error.to_string().contains(said), "{error}");
    }
    assert_eq!(fixture.rig.client().await.pin("/kept").await.expect_err("no cache").kind(), ErrorKind::Unsupported);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_by_other_clients_are_followed() {
    let fixture = PinFixture::new().await;
    fixture.client().pin("/kept").await.expect("pinned");
    fixture.wait_for("all is there", are_cached).await;
    let other = fixture.rig.client().await;
    other.write_file("/kept/new", content("/kept/new")).await.expect("written");
    other.unlink("/kept/000").await.expect("removed");
    // One file is overwritten, another is replaced under the same name.
    let file = open_or_create(&other, "/kept/001").await;
    file.write_at(0, "changed".into()).await.expect("written");
    file.commit().await.expect("committed");
    other.write_file("/kept/002", "another").await.expect("replaced");
    assert!(fixture.client().read_file("/kept/001").await.expect("read").starts_with(b"changed"), "never the old one");
    assert_eq!(fixture.client().read_file("/kept/002").await.expect("read"), "another");
    let bytes = 9 * FILE_BYTES as u64 + 7;
    fixture.wait_for("it is followed", |pins| pins[0].warmth.is_complete() && pins[0].warmth.bytes == bytes).await;
    let is_exact = async {
        while fixture.pinned_bytes() != bytes {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, is_exact).await.expect("old versions are gone");
    fixture.rig.set_faults(0, Some(Fault::Fail(ErrorKind::Unavailable)));
    fixture.read("/kept/new").await;
}
