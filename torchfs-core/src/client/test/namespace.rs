//! Leases, subscriptions and locks of a client without a mount. The clock is simulated.

use super::{ClientRig, open_or_create, pattern, write_packed};
use crate::cache::Cache;
use crate::{Client, EpochOrder, InodeId};
use futures::TryStreamExt;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use torchfs_protocol::meta::{ChangedObject, LeaseRequest, LockMode};
use torchfs_protocol::settings::{LEASE, LEASE_IDLE, WATCH_WAIT};

async fn leased_client(rig: &ClientRig) -> Client {
    let client = rig.client().await;
    client.namespace().cache_metadata().await;
    sleep(WATCH_WAIT).await;
    client
}

/// The time that a change takes.
async fn change_delay(writer: &Client) -> Duration {
    let began = Instant::now();
    writer.write_file("/changed", "").await.expect("writes");
    began.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_client_watches_only_when_it_must_and_takes_no_lease_for_locks() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.write_file("/f", "content").await.expect("writes");
    let file = client.open("/f").await.expect("opens");
    sleep(10 * LEASE).await;
    assert_eq!(rig.take_watches(), []);
    file.lock(LockMode::Shared).await.expect("locks");
    sleep(10 * LEASE).await;
    let watches = rig.take_watches();
    assert!(watches.len() >= 10 && watches.iter().all(|wish| *wish == LeaseRequest::Nothing), "{watches:?}");
    file.close().await.expect("closes");
    sleep(LEASE).await;
    rig.take_watches();
    sleep(10 * LEASE).await;
    assert_eq!(rig.take_watches(), []);
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_watches_only_for_its_locks_and_starts_again_with_frequent_queries() {
    let rig = ClientRig::new().await;
    let (writer, client) = (rig.client().await, leased_client(&rig).await);
    writer.write_file("/f", "old").await.expect("writes");
    assert_eq!(client.read_file("/f").await.expect("reads"), "old");
    let idle_watches = async || {
        sleep(2 * LEASE_IDLE).await;
        rig.take_watches();
        client.stat("/f").await.expect("exists");
        sleep(LEASE).await;
        rig.take_watches()
    };
    assert_eq!(idle_watches().await, []);
    writer.write_file("/f", "new").await.expect("writes");
    for _ in 0..20 {
        assert_eq!(client.read_file("/f").await.expect("reads"), "new");
        sleep(LEASE / 10).await;
    }
    assert_eq!(rig.take_watches().last(), Some(&LeaseRequest::Lease));
    let file = client.open("/f").await.expect("opens");
    file.lock(LockMode::Shared).await.expect("locks");
    assert_eq!(idle_watches().await.last(), Some(&LeaseRequest::Nothing));
}

#[tokio::test(start_paused = true)]
async fn the_second_announced_epoch_needs_no_metadata_unless_the_client_declines() {
    let rig = ClientRig::new().await;
    let writer = rig.client().await;
    let path = |number: u64| format!("/v1/{}/{number:02}", number / 20);
    write_packed(&writer, (0..40).map(|number| (path(number), pattern(number, 2000)))).await;
    writer.symlink("v1", "/data").await.expect("links");
    for (builder, is_cached) in [(Client::builder(), true), (Client::builder().without_metadata_cache(), false)] {
        let dir = tempfile::tempdir().expect("a directory");
        let client = rig.client_with(builder.cache(Cache::builder(dir.path()).max_bytes(8 << 20))).await;
        for epoch in 0..2 {
            rig.take_meta_requests();
            client.announce(EpochOrder::indices(epoch, "/data", (0..40).collect())).await.expect("announces");
            for number in 0..40 {
                let read = client.read_file(path(number).replace("v1", "data")).await.expect("reads");
                assert_eq!(read, pattern(number, 2000));
            }
        }
        assert_eq!(rig.take_meta_requests() == (0, 0), is_cached);
        writer.write_file("/v1/0/00", "new").await.expect("writes");
        assert_eq!(client.read_file("/data/0/00").await.expect("reads"), "new");
        writer.write_file("/v1/0/00", pattern(0, 2000)).await.expect("writes");
    }
}

#[tokio::test(start_paused = true)]
async fn paths_resolve_from_memory_as_metadata_resolves_them() {
    let rig = ClientRig::new().await;
    let writer = rig.client().await;
    writer.mkdir_all("/d/d").await.expect("creates");
    for directory in ["", "/d"] {
        writer.write_file(format!("{directory}/f"), "").await.expect("writes");
        for (name, target) in [("up", "../d/"), ("abs", "/d/f"), ("loop", "loop"), ("broken", "no"), ("dot", "f/.")] {
            writer.symlink(target, format!("{directory}/{name}")).await.expect("links");
        }
    }
    let client = leased_client(&rig).await;
    let names = ["", ".", "..", "d", "f", "no", "up", "abs", "loop", "broken", "dot"];
    let pairs = names.iter().flat_map(|first| names.map(|second| format!("{first}/{second}")));
    let mut paths: Vec<String> = pairs.flat_map(|pair| names.map(|third| format!("{pair}/{third}"))).collect();
    paths.extend(names.map(str::to_owned).into_iter().chain(["n".repeat(300), "d/".repeat(3000)]));
    for path in &paths {
        let resolve = async |client: &Client| {
            let (namespace, path) = (client.namespace(), path.as_bytes());
            [namespace.resolve(path).await, namespace.resolve_no_follow(path).await]
                .map(|resolved| resolved.map_err(|error| error.kind()))
        };
        assert_eq!(resolve(&client).await, resolve(&writer).await, "{path}");
    }
    assert!(client.namespace().remembered() > paths.len() as u64);
    let missing = client.namespace().resolve(b"/d/up/no/f").await.expect_err("is missing");
    assert_eq!(missing.to_string(), "no such directory: /d/no");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_has_left_or_is_dropped_delays_no_change() {
    let rig = ClientRig::new().await;
    let (writer, left) = (rig.client().await, leased_client(&rig).await);
    left.namespace().leave().await;
    drop(leased_client(&rig).await);
    assert!(change_delay(&writer).await < LEASE / 10);
}

#[tokio::test(start_paused = true)]
async fn a_client_whose_stall_has_delayed_a_change_goes_without_a_lease_for_a_while() {
    let rig = ClientRig::new().await;
    let (writer, _client) = (rig.client().await, leased_client(&rig).await);
    let stalled_change = async || {
        let _stall = rig.meta.watch_stall.write().await;
        sleep(2 * WATCH_WAIT).await;
        change_delay(&writer).await
    };
    assert!(stalled_change().await > LEASE / 5);
    sleep(3 * LEASE).await;
    assert!(stalled_change().await < LEASE / 10);
    rig.take_watches();
    sleep(10 * LEASE).await;
    assert_eq!(rig.take_watches().last(), Some(&LeaseRequest::Lease));
}

#[tokio::test(start_paused = true)]
async fn a_change_is_acknowledged_after_a_subscriber_has_confirmed_it() {
    let rig = ClientRig::new().await;
    let (writer, client) = (rig.client().await, leased_client(&rig).await);
    let mut subscription = client.namespace().subscribe();
    assert_eq!(subscription.next().await.changed, None, "it has missed earlier changes");
    let change = tokio::spawn(async move { writer.mkdir("/new").await });
    let changed = subscription.next().await.changed.expect("is complete");
    assert!(changed[0].what.contains(&ChangedObject::Inode(InodeId::ROOT)), "{changed:?}");
    sleep(LEASE / 10).await;
    assert!(!change.is_finished());
    assert!(timeout(LEASE / 10, subscription.next()).await.is_err(), "nothing else has changed");
    assert!(change.is_finished());
}

#[tokio::test(start_paused = true)]
async fn the_client_confirms_no_change_for_a_program_that_watches_by_itself() {
    let rig = ClientRig::new().await;
    let client = rig.client().await;
    client.meta().watch(None).await.expect("answers");
    client.namespace().cache_metadata().await;
    sleep(LEASE).await;
    assert_eq!(rig.take_watches().len(), 1);
    sleep(10 * LEASE).await;
    assert_eq!(rig.take_watches().last(), Some(&LeaseRequest::Lease), "the program has stopped watching");
}

#[tokio::test(start_paused = true)]
async fn a_lock_passes_to_the_waiting_client_with_the_writes_of_its_holder() {
    let rig = ClientRig::new().await;
    let (one, other) = (rig.client().await, rig.client().await);
    let (holder, waiter) = (open_or_create(&one, "/f").await, open_or_create(&other, "/f").await);
    holder.lock(LockMode::Exclusive).await.expect("locks");
    holder.write_at(0, "written".into()).await.expect("writes");
    assert!(!waiter.try_lock(LockMode::Shared).await.expect("answers"));
    let unlock = async {
        sleep(LEASE / 2).await;
        holder.unlock().await
    };
    // Before the waiting request is repeated by itself.
    let (locked, unlocked) = tokio::join!(timeout(LEASE, waiter.lock(LockMode::Shared)), unlock);
    locked.expect("in time").and(unlocked).expect("passes");
    assert_eq!(waiter.read_at(0, 100).await.expect("reads"), "written");
    assert!(holder.try_lock(LockMode::Shared).await.expect("answers"));
}

#[tokio::test(start_paused = true)]
async fn a_dropped_file_and_a_dropped_request_leave_no_lock() {
    let rig = ClientRig::new().await;
    let (one, other) = (rig.client().await, rig.client().await);
    let (holder, waiter) = (open_or_create(&one, "/f").await, open_or_create(&other, "/f").await);
    holder.lock(LockMode::Exclusive).await.expect("locks");
    drop(holder.clone());
    timeout(LEASE, waiter.lock(LockMode::Exclusive)).await.expect_err("a clone has the lock");
    sleep(LEASE).await;
    drop(holder);
    assert!(open_or_create(&one, "/f").await.try_lock(LockMode::Exclusive).await.expect("answers"));
}

#[tokio::test]
async fn pages_list_each_name_once() {
    let client = ClientRig::new().await.client().await;
    for name in ["a", "b", "c", "d", "e"] {
        client.write_file(name, name).await.expect("writes");
    }
    let pages = client.namespace().list(InodeId::ROOT).with_page_entries(2).with_extents();
    let sizes: Vec<usize> = pages.clone().pages().map_ok(|page| page.stripes.len()).try_collect().await.expect("lists");
    assert_eq!(sizes, [2, 2, 1]);
    let names =
        pages.after(torchfs_protocol::meta::Name::new("a").ok()).entries().map_ok(|entry| entry.name.to_string());
    assert_eq!(names.try_collect::<String>().await.expect("lists"), "bcde");
}
