//! A lazy file of three parts, whose origin states only a checksum of the whole object.

use crate::rig_test::{TransferRig, bytes};
use crate::{TreeOptions, import_object_lazy};
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use torchfs_core::content::ORIGIN_PART_BYTES;
use torchfs_core::{Client, ErrorKind, OpenOptions, Result};
use torchfs_objects::checksum::{ChecksumAlgorithm, ObjectChecksum};
use torchfs_objects::testing::{MockResponse, MockServer};
use torchfs_objects::{Access, ObjectInfo, ObjectSource};

const SIZE: u64 = 2 * ORIGIN_PART_BYTES + 5;

#[derive(Default)]
struct OriginState {
    /// The part in which it sends a wrong byte.
    damaged: Option<u64>,
    sent_bytes: u64,
}

struct LargeFileRig {
    client: Client,
    source: ObjectSource,
    state: Arc<Mutex<OriginState>>,
    _server: MockServer,
}

impl LargeFileRig {
    async fn new() -> Self {
        let content = Bytes::from(bytes(1, 1_000_003).repeat(34)).slice(..SIZE as usize);
        let checksum = ObjectChecksum::new(ChecksumAlgorithm::Crc32c, &crc32c::crc32c(&content).to_be_bytes()).value;
        let state = Arc::new(Mutex::new(OriginState::default()));
        let shared = state.clone();
        let server = MockServer::start(move |request| {
            let range = request.headers.get("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'));
            let Some((first, last)) = range else { return MockResponse::new(200, content.clone()).header("etag", "e") };
            let first: u64 = first.parse().unwrap();
            let mut body = content[first as usize..=last.parse().unwrap()].to_vec();
            let mut state = shared.lock();
            state.sent_bytes += body.len() as u64;
            body[0] ^= u8::from(state.damaged == Some(first / ORIGIN_PART_BYTES));
            let response = MockResponse::new(206, body).header("content-range", format!("bytes {first}-{last}/{SIZE}"));
            response.header("etag", "e").header("x-goog-hash", format!("crc32c={checksum}"))
        });

        let mut access = Access::default();
        access.endpoint = Some(format!("http://{}", server.address()));
        access.anonymous = true;
        let source = ObjectSource::open(&"gs://bucket".parse().unwrap(), &access).unwrap();
        LargeFileRig { client: TransferRig::new().await.client, source, state, _server: server }
    }

    async fn import(&self, path: &str, damaged: Option<u64>) {
        let object = ObjectInfo::new("key", SIZE, "e");
        let report =
            import_object_lazy(&self.client, &self.source, object, path, TreeOptions::default()).await.unwrap();
        assert_eq!(report.sync.copied.files, 1, "{report:?}");
        *self.state.lock() = OriginState { damaged, sent_bytes: 0 };
    }

    /// Reads a byte, and waits until its part is stored.
    async fn read_part(&self, path: &str, part: u64) -> Result<()> {
        let file = self.client.content().open(self.client.stat(path).await?.ino).await?;
        let start = part * ORIGIN_PART_BYTES;
        self.client.content().read_pieces(file.range(start..start + 1)?).await?;
        assert!(self.client.finish_filling(Duration::from_secs(60)).await);
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn the_part_that_completes_a_lazy_file_verifies_it() {
    let rig = LargeFileRig::new().await;
    rig.import("/ranges", Some(2)).await;
    rig.read_part("/ranges", 2).await.unwrap();
    assert_eq!(rig.state.lock().sent_bytes, 5);
    rig.read_part("/ranges", 0).await.unwrap();
    rig.state.lock().damaged = None;
    for _ in 0..2 {
        assert_eq!(rig.read_part("/ranges", 1).await.unwrap_err().kind(), ErrorKind::Corrupt);
    }

    rig.import("/filled", Some(1)).await;
    let failed = rig.client.fill_tree("/filled", Arc::default()).await.unwrap().failed;
    assert!(failed.len() == 1 && failed[0].1.to_string().contains("checksum mismatch"), "{failed:?}");

    rig.import("/intact", None).await;
    rig.read_part("/intact", 0).await.unwrap();
    assert_eq!(rig.client.fill_tree("/intact", Arc::default()).await.unwrap().files, 1);
    assert!(rig.state.lock().sent_bytes <= SIZE + 1);

    rig.import("/written", None).await;
    let file = OpenOptions::new().write(true).open(&rig.client, "/written").await.unwrap();
    file.write_at(SIZE - 5, "other".into()).await.unwrap();
    file.close().await.unwrap();
    assert_eq!(rig.client.fill_tree("/written", Arc::default()).await.unwrap().files, 1);
}
