//! Shards move to other storage nodes while files are open.

use super::{ClientRig, open_or_create, pattern};
use crate::client::Client;
use crate::ids::NodeId;
use torchfs_protocol::shard::{ShardRead, ShardStore};

/// A file of one data shard, so three of the six nodes have none of its shards.
const LEN: usize = 60_000;

/// Moves every shard of a file to another node.
async fn move_shards(rig: &ClientRig, client: &Client, path: &str) {
    let ino = client.open(path).await.expect("opened").ino();
    let (_, content) = rig.client().await.meta().open(ino).await.expect("its content");
    for stripe in &content.stripes {
        for index in stripe.shape.stored_shards() {
            let present = client.meta().stripe_records(vec![stripe.id]).await.expect("answers").remove(0);
            let present = present.expect("is in use").nodes;
            let (shard, from) = (stripe.shard(index), present[index].expect("stored"));
            let to = (1..=6).map(NodeId).find(|node| !present.contains(&Some(*node))).expect("a free node");
            let (former, new) = (&rig.nodes[from.0 as usize - 1], &rig.nodes[to.0 as usize - 1]);
            let whole = ShardRead { shard, range: 0..stripe.shape.shard_len(index) as u32 };
            let copy = former.get(whole).await.expect("read");
            new.put(shard, copy.data, copy.checksums).await.expect("stored");
            client.meta().move_shard(shard, Some(from), to).await.expect("moved");
            former.delete(vec![shard]).await.expect("deleted");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_files_are_read_and_copied_after_their_shards_have_moved() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    let content = pattern(1, LEN);
    client.write_file("/data", content.clone()).await.expect("written");
    let (file, copy) = (client.open("/data").await.expect("opened"), open_or_create(&client, "/copy").await);
    file.copy_range(0, &copy, 0, LEN as u64).expect("copied");
    for _ in 0..2 {
        move_shards(&rig, &client, "/data").await;
        assert!(file.read_at(0, LEN).await.expect("read") == content);
    }
    assert!(copy.read_at(0, LEN).await.expect("read") == content);
    copy.commit().await.expect("its stripe is the one that moved");
    assert!(rig.client().await.read_file("/copy").await.expect("read") == content);
    assert_eq!(client.meta().bad_shards().await.expect("answers"), [], "no good shard is reported");
}
