//! Memory and connections have bounds, and clients that hold them keep no others out for good.

use super::*;
use torchfs_core::MemoryBudget;

#[tokio::test]
#[ignore = "long tier"]
async fn uploads_beyond_the_memory_get_503_and_reads_go_on() {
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
