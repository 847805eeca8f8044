//! Memory and connections have bounds, and clients that hold them keep no others out for good.

use super::*;
use torchfs_core::MemoryBudget;

#[tokio::test]
#[ignore = "long tier"]
async fn uploads_beyond_the_memory_get_503_and_reads_continue() {
    let mut rig = GatewayRig::start().await;
    rig.put("small", "content").await;
    let tight = Client::builder().memory(MemoryBudget::new(MemoryBudget::BYTES_MIN).expect("is enough"));
    rig.addr = rig.add_gateway(tight, |settings| settings.memory_deadline = Duration::from_millis(200)).await;
    let content = pattern(5 << 20, 3);
    let mut streams = Vec::new();
    for number in 0..12 {
        let put = rig
            .request(&format!("PUT /b/{number}"))
            .with("content-length", content.len())
            .with("expect", "100-continue");
        streams.push((number, put.unhashed().signed().0.begin().await));
    }
    let mut admitted = Vec::new();
    for (number, mut stream) in streams {
        let mut start = [0; 25];
        stream.read_exact(&mut start).await.expect("receives");
        match &start[9..12] {
            b"100" => admitted.push((number, stream)),
            status => assert_eq!(status, b"503"),
        }
    }
    assert_eq!(admitted.len(), 5);
    assert_eq!(rig.get("small").await, "content");
    // The last ones get no memory for their whole content, and store smaller stripes.
    for (_, stream) in &mut admitted {
        stream.write_all(&content[..content.len() - 1]).await.expect("sends");
    }
    for (number, mut stream) in admitted {
        stream.write_all(&content[content.len() - 1..]).await.expect("sends");
        TestAnswer::read(&mut stream).await.ok();
        assert!(rig.files.read_file(format!("/top/b/{number}")).await.expect("reads") == content);
    }
}

#[tokio::test]
async fn silent_connections_give_way() {
    let mut rig = GatewayRig::start().await;
    rig.addr = rig.add_gateway(Client::builder(), |settings| settings.connections_max = 4).await;
    let mut silent = Vec::new();
    for _ in 0..8 {
        silent.push(TcpStream::connect(rig.addr).await.expect("connects"));
    }
    rig.put("k", "content").await;
    let is_closed = |stream: &TcpStream| matches!(stream.try_read(&mut [0]), Ok(0));
    wait_until("the oldest have ended", async || silent.iter().filter(|it| is_closed(it)).count() >= 5).await;
}

#[tokio::test]
async fn a_stop_lets_a_begun_upload_finish() {
    let rig = GatewayRig::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listens");
    let (addr, (stop, stopped)) = (listener.local_addr().expect("has one"), tokio::sync::oneshot::channel::<()>());
    let settings = GatewaySettings::new(AccessKeys::parse(KEYS).expect("parses"));
    let serving = serve(rig.client(Client::builder()).await, listener, settings, async { drop(stopped.await) });
    let upload = async {
        let put = TestRequest::new(addr, "PUT /b/k").with("content-length", 3).with("expect", "100-continue");
        let mut stream = put.unhashed().signed().0.begin().await;
        stream.read_exact(&mut [0; 25]).await.expect("may continue");
        drop(stop);
        wait_until("the port is closed", async || TcpStream::connect(addr).await.is_err()).await;
        stream.write_all(b"new").await.expect("sends");
        TestAnswer::read(&mut stream).await.ok();
    };
    tokio::join!(serving, upload);
    assert_eq!(rig.get("k").await, "new");
}

#[tokio::test]
async fn a_connection_ends_after_an_answer_in_place_of_100_continue() {
    let rig = GatewayRig::start().await;
    let put = rig.request("PUT /b/empty").with("expect", "100-continue").with("connection", "keep-alive");
    assert_eq!(put.send().await.ok().header("connection"), "close");
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_only_behind_those_of_its_own_kind_and_size() {
    use crate::memory::{BodyMemory, MemoryPurpose::*};
    let (memory, mut held) = (BodyMemory::new(36 << 20, DEADLINE), Vec::new());
    let transfers = [1 << 30, 1 << 20, 100_000].into_iter().flat_map(|length| [Upload(length), Download(length)]);
    for purpose in transfers.chain([Document, Change, Listing]) {
        let before = held.len();
        while let Ok(mut reserved) = memory.reserve(purpose, 200_000).await {
            reserved.grow_towards(32 << 20);
            held.push(reserved);
        }
        assert!(held.len() > before, "{purpose:?}");
    }
    assert!(held.iter().map(|reserved| reserved.bytes()).sum::<u64>() <= 36 << 20);
    memory.reserve(Download(12_000), 12_000).await.expect("needs no reservation");
}

#[tokio::test]
#[ignore = "long tier"]
async fn short_requests_pass_while_slow_downloads_hold_all_they_can() {
    let mut rig = GatewayRig::start().await;
    rig.files.write_file("/top/b/shard", pattern(40 << 20, 0)).await.expect("writes");
    let tight = Client::builder().memory(MemoryBudget::new(MemoryBudget::BYTES_MIN).expect("is enough"));
    rig.addr = rig.add_gateway(tight, |settings| settings.memory_deadline = Duration::from_millis(200)).await;
    let (mut streams, mut start) = (Vec::new(), [0; 12]);
    while !start.ends_with(b"503") {
        assert!(streams.len() < 30);
        let mut stream = rig.request("GET /b/shard").signed().0.begin().await;
        stream.read_exact(&mut start).await.expect("receives");
        streams.push(stream);
    }
    for bytes in [1, 110_000, 1 << 20] {
        rig.put("sample", pattern(bytes, 1)).await;
        assert!(rig.send("GET /b/sample").await.ok().body == pattern(bytes, 1));
    }
    assert_eq!(rig.send("GET /b").await.texts_after("<Key>"), ["sample", "shard"]);
}
