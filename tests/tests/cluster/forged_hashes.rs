//! A node stores the page hashes that a writer sends. The scrub finds wrong ones, and has their shard restored.

use torchfs_core::ShardId;
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::integrity::pages::PageDigests;
use torchfs_protocol::rpc::{Endpoint, StoreClient};
use torchfs_protocol::security::{Encryption, Keyring, TlsConfig};
use torchfs_protocol::settings::HASH_CHUNK_BYTES;
use torchfs_protocol::shard::{ShardRead, ShardStore};
use torchfs_tests::{Cluster, Noise, wait_until};

#[test]
#[ignore = "long tier"]
fn a_shard_with_forged_page_hashes_is_found_by_the_scrub_and_restored() {
    let cluster = Cluster::start_small();
    let content = Noise::new(1).bytes(2 << 20);
    let client = cluster.client_builder().connect_sync().expect("connects");
    client.write_file("/weights", content.clone()).expect("writes");

    let known = Keyring::at(cluster.credentials()).clusters().expect("reads").remove(0);
    let endpoint =
        Endpoint::default().secured(TlsConfig::new(known.credentials, Encryption::default()).expect("valid"));
    let stores = [0, 1, 2].map(|number| StoreClient::new(cluster.store_addr(number), endpoint.clone()));
    let get = |store: &StoreClient, shard: ShardId| {
        client.block_on(store.get(ShardRead { shard, range: 0..u32::MAX })).map(|blocks| blocks.data)
    };
    let shard_of = |store: &StoreClient| client.block_on(store.list(None, 1)).expect("lists")[0].shard;
    let store = stores.iter().find(|store| shard_of(store).index == 0).expect("has the first data shard");
    let shard = shard_of(store);
    let data = get(store, shard).expect("reads");

    let mut entries: Vec<u8> =
        PageDigests::of(&data).expect("is large").blocks().flatten().flatten().copied().collect();
    entries[0] ^= 1;
    client.block_on(store.delete(vec![shard])).expect("deletes");
    client.block_on(store.put_hashed(shard, data.clone(), PageDigests::from_entries(entries))).expect("stores");
    // The proof of the last chunk depends on the hash of the first page.
    let has_right_hashes = |store: &StoreClient| {
        let last = (data.len() - 1) / HASH_CHUNK_BYTES * HASH_CHUNK_BYTES;
        let read = ShardRead { shard: shard.proven_chunks(), range: last as u32..data.len() as u32 };
        client.block_on(store.get(read)).is_ok_and(|proven| {
            let (chunk, proof) = proven.data.split_at(data.len() - last);
            ShardHash::of(&data).verify_chunks(data.len(), last, chunk, proof).is_ok()
        })
    };
    assert!(!stores.iter().any(has_right_hashes));

    cluster.torchfs(["scrub", "--now"]).ok();
    wait_until("the shard is restored", || stores.iter().any(has_right_hashes));
    wait_until("the file is intact", || cluster.torchfs(["fsck", "--read-data", "/"]).code == Some(0));
    assert!(cluster.torchfs(["cat", "/weights"]).stdout == content);
}
