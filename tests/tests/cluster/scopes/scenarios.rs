//! The ways by which a client with a scope might reach foreign files, and what it must be able to do with its own.

use super::{
    CLIENT, DELEGATION, SECRET, TokenHolder, create_file, delegate, exclusive_lock, ino, name, snapshot, start,
};
use std::fmt::Debug;
use std::time::SystemTime;
use torchfs_core::admin::{self, TokenOptions};
use torchfs_core::layout::Stripe;
use torchfs_core::{Client, ErrorKind, InodeId, Result, Version};
use torchfs_protocol::integrity::ShardHash;
use torchfs_protocol::meta::{
    Attr, ChangedObject, ContentChange, DeferredOp, FeatureOp, LeaseRequest, LockAction, MetaOp, OpReply, Quota,
    QuotaRoom, RenameMode, SequenceStep, SnapshotOp, Watch,
};
use torchfs_protocol::rpc::renew;
use torchfs_protocol::security::{ClientAccess, TokenGrant};
use torchfs_tests::{Cluster, wait_until_ok};

/// Each directory has a `file` with 7 bytes of its own.
const FILES: [(&str, &str); 4] =
    [("/teams/vision", "own one"), ("/teams/vision/fixed", "is kept"), ("/datasets", "dataset"), (FOREIGN, "foreign")];

const FOREIGN: &str = "/teams/secret";

/// A cluster, and a client that may write `/teams/vision`, and read `/teams/vision/fixed` and `/datasets`.
struct Team {
    admin: Client,
    holder: TokenHolder,
    cluster: Cluster,
}

impl Team {
    async fn start() -> Self {
        let (cluster, admin) = Box::pin(start()).await;
        for (directory, content) in FILES {
            admin.mkdir_all(directory).await.expect("creates");
            admin.write_file(format!("{directory}/file"), content).await.expect("writes");
        }
        let scope = TokenOptions::default().write("/teams/vision").read("/teams/vision/fixed").read("/datasets");
        let holder = Box::pin(TokenHolder::join(&cluster, &admin, scope)).await;
        Team { admin, holder, cluster }
    }

    /// The change that gives a file the content of another one.
    async fn content_of(&self, path: &str) -> ContentChange {
        let (_, content) = self.admin.meta().open(ino(&self.admin, path).await).await.expect("opens");
        ContentChange { extents: content.extents, stripes: content.stripes, ..ContentChange::nothing() }
    }

    /// Changes that name the foreign stripe without proving that its hashes are known.
    async fn forged_contents(&self) -> Vec<ContentChange> {
        let real = self.content_of("/teams/secret/file").await;
        let with_hashes = |hashes: Vec<Option<ShardHash>>| ContentChange {
            stripes: vec![Stripe { hashes, ..real.stripes[0].clone() }],
            ..real.clone()
        };
        let hashes = &real.stripes[0].hashes;
        vec![
            ContentChange { stripes: Vec::new(), ..real.clone() },
            with_hashes(Vec::new()),
            with_hashes(hashes.iter().map(|hash| hash.map(|_| ShardHash::of(b"a guess"))).collect()),
            // The second shard of so small a stripe has no bytes, so nothing contradicts this hash.
            with_hashes(vec![None, Some(ShardHash::of(b"")), None]),
            ContentChange { stripes: self.content_of("/datasets/file").await.stripes, ..real.clone() },
        ]
    }
}

#[track_caller]
fn assert_denied<T: Debug>(result: Result<T>) {
    let error = result.expect_err("is outside the scope");
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
}

#[track_caller]
fn assert_missing<T: Debug>(result: Result<T>) {
    let error = result.expect_err("is hidden in an ancestor directory");
    assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
}

async fn names_in(client: &Client, path: &str) -> Vec<String> {
    client.list(path).await.expect(path).iter().map(|entry| entry.name.to_string()).collect()
}

async fn text_of(client: &Client, path: &str) -> String {
    String::from_utf8_lossy(&Box::pin(client.read_file(path)).await.expect(path)).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_name_leads_out_of_the_scope() {
    let team = Box::pin(Team::start()).await;
    Box::pin(paths_and_symbolic_links(&team)).await;
    Box::pin(hard_links(&team)).await;
    Box::pin(earlier_versions(&team)).await;
    Box::pin(locks(&team)).await;
    Box::pin(change_feed(&team)).await;
    Box::pin(renames_with_a_warm_cache(&team)).await;
}

async fn paths_and_symbolic_links(team: &Team) {
    let client = &team.holder.client;
    assert_eq!(names_in(client, "/").await, ["datasets", "teams"]);
    assert_eq!(names_in(client, "/teams").await, ["vision"]);
    assert_eq!(text_of(client, "/teams/vision/../../datasets/file").await, "dataset");
    client.mkdir_all("/teams/vision/a/b").await.expect("passes the directories that exist");
    assert_eq!(client.mkdir("/teams/vision").await.expect_err("exists").kind(), ErrorKind::Exists);
    for path in ["/teams/secret", "/teams/missing", "/teams/vision/../secret/file", "/teams/secret/../vision"] {
        assert_missing(client.stat(path).await);
    }
    assert_denied(client.mkdir("/teams/new").await);
    // The nearest directory of the scope counts.
    assert_denied(client.write_file("/teams/vision/fixed/file", "changed").await);

    for (target, link) in [("/teams/secret/file", "absolute"), ("../secret/file", "relative"), ("../secret/new", "new")]
    {
        let link = format!("/teams/vision/{link}");
        client.symlink(target, &link).await.expect("a link is only text");
        assert_missing(client.read_file(&link).await);
        assert_missing(client.write_file(&link, "changed").await);
    }
    client.symlink("/datasets", "/teams/vision/data").await.expect("links");
    assert_eq!(text_of(client, "/teams/vision/data/file").await, "dataset");
    assert_denied(client.write_file("/teams/vision/data/file", "changed").await);
    assert_eq!(names_in(&team.admin, FOREIGN).await, ["file"]);
}

async fn hard_links(team: &Team) {
    let (admin, client) = (&team.admin, &team.holder.client);
    assert_denied(client.link("/datasets/file", "/teams/vision/linked").await);
    let shared = admin.write_file("/teams/secret/shared", "first").await.expect("writes").ino;
    admin.link("/teams/secret/shared", "/datasets/shared").await.expect("links");
    assert_eq!(text_of(client, "/datasets/shared").await, "first");
    assert_denied(team.holder.session.commit(shared, ContentChange::nothing()).await);
    admin.link("/teams/secret/shared", "/teams/vision/shared").await.expect("links");
    client.write_file("/teams/vision/shared", "second").await.expect("the best right counts");
    assert_eq!(text_of(admin, "/teams/secret/shared").await, "second");
    for path in ["/teams/vision/shared", "/datasets/shared"] {
        admin.unlink(path).await.expect("removes");
    }
    assert_denied(team.holder.session.open(shared).await);
}

async fn earlier_versions(team: &Team) {
    let (admin, client) = (&team.admin, &team.holder.client);
    client.write_file("/teams/vision/a/b/lost", "own").await.expect("writes");
    client.remove_all("/teams/vision/a").await.expect("removes");
    let versions = client.versions("/teams/vision/a").await.expect("lists");
    Box::pin(client.restore_version(&versions[0], "/teams/vision/a")).await.expect("restores");
    assert_eq!(text_of(client, "/teams/vision/a/b/lost").await, "own");

    for directory in [FOREIGN, "/datasets"] {
        let path = format!("{directory}/deleted");
        admin.write_file(&path, "deleted").await.expect("writes");
        admin.unlink(&path).await.expect("removes");
        let versions = admin.versions(&path).await.expect("lists");
        assert_denied(Box::pin(client.restore_version(&versions[0], "/teams/vision/taken")).await);
        assert_denied(client.drop_versions(versions.clone()).await);
        assert_eq!(admin.versions(&path).await.expect("lists"), versions);
    }
    assert!(client.versions("/teams/secret/deleted").await.unwrap_or_default().is_empty());
    assert_eq!(client.versions("/datasets/deleted").await.expect("lists").len(), 1);

    // A version belongs to the directory in which it has ended.
    let left = client.write_file("/teams/vision/left", "own").await.expect("writes").ino;
    admin.rename("/teams/vision/left", "/teams/secret/left").await.expect("moves");
    admin.unlink("/teams/secret/left").await.expect("removes");
    assert_denied(team.holder.session.open(left).await);
}

async fn locks(team: &Team) {
    let (admin, scoped) = (team.admin.meta(), &team.holder.session);
    let (readable, foreign) = (ino(&team.admin, "/datasets/file").await, ino(&team.admin, "/teams/secret/file").await);
    let (own_lock, other_lock) = (exclusive_lock(scoped.client()), exclusive_lock(admin.client()));
    assert_eq!(scoped.set_lock(readable, LockAction::Try, own_lock).await.expect("may read").1, None);
    assert!(admin.conflicting_lock(readable, other_lock).await.expect("answers").is_some());
    scoped.set_lock(readable, LockAction::Close, own_lock).await.expect("releases");
    assert_denied(scoped.set_lock(foreign, LockAction::Queue, own_lock).await);
    for file in [readable, foreign] {
        assert_eq!(admin.conflicting_lock(file, other_lock).await.expect("answers"), None);
    }
}

async fn change_feed(team: &Team) {
    let (admin, session) = (&team.admin, &team.holder.session);
    let watch = async |seen: Option<u64>| {
        let watch = Watch { client: session.client(), seen, wish: LeaseRequest::Nothing };
        session.store().watch(watch).await.expect("answers")
    };
    let mut seen = watch(None).await.upto;
    let (own, foreign) = (ino(admin, "/teams/vision").await, ino(admin, FOREIGN).await);
    let rename = |parent, from: &str, new_parent, to: &str| MetaOp::Rename {
        parent,
        name: name(from),
        new_parent,
        new_name: name(to),
        mode: RenameMode::Replace,
    };
    let changes = [
        create_file(foreign, "secret 1", None),
        create_file(ino(admin, "/teams").await, "secret 2", None),
        rename(foreign, "secret 1", own, "arrived"),
        rename(own, "arrived", foreign, "secret 3"),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        // One request has both, so the feed cannot pass on or drop whole requests.
        let last = format!("last {number}");
        let replies = admin.meta().batch(vec![change, create_file(own, &last, None)]).await.expect("answers");
        assert!(replies.iter().all(Result::is_ok), "{replies:?}");
        let has_seen_it = async || {
            let answer = watch(Some(seen)).await;
            seen = answer.upto;
            let Some(changed) = answer.changed else { return Ok(()) };
            let objects: Vec<ChangedObject> = changed.into_iter().flat_map(|request| request.what).collect();
            assert!(!format!("{objects:?}").contains(SECRET), "{objects:?}");
            assert!(!objects.contains(&ChangedObject::Inode(foreign)), "{objects:?}");
            if objects.contains(&ChangedObject::Name(own, name(&last))) { Ok(()) } else { Err(objects) }
        };
        wait_until_ok("the feed has the change in the scope", has_seen_it).await;
    }
}

async fn renames_with_a_warm_cache(team: &Team) {
    let (admin, client) = (&team.admin, &team.holder.client);
    for (from, to) in [
        ("/teams/vision/file", "/datasets/taken"),
        ("/datasets/file", "/teams/vision/taken"),
        ("/teams/vision/file", "/teams/vision/fixed/taken"),
        ("/teams/vision", "/teams/taken"),
    ] {
        assert_denied(client.rename(from, to).await);
    }
    client.mkdir_all("/teams/vision/tree/deep").await.expect("creates");
    let file = client.write_file("/teams/vision/tree/deep/file", "deep").await.expect("writes").ino;
    let deep = ino(client, "/teams/vision/tree/deep").await;
    client.namespace().cache_metadata().await;
    let warm_up = async || {
        let hits = client.meta().remembered();
        client.meta().open(file).await.expect("opens");
        client.meta().lookup(deep, name("file")).await.expect("finds");
        if client.meta().remembered() >= hits + 2 { Ok(()) } else { Err("they were sent") }
    };
    wait_until_ok("the answers come from the cache", warm_up).await;

    admin.rename("/teams/vision/tree", "/teams/secret/tree").await.expect("moves");
    assert_denied(client.meta().open(file).await);
    assert_denied(client.meta().lookup(deep, name("file")).await);
    assert_denied(team.holder.session.commit(file, ContentChange::nothing()).await);
    admin.rename("/teams/secret/tree", "/datasets/tree").await.expect("moves");
    assert_eq!(text_of(client, "/datasets/tree/deep/file").await, "deep");
    assert_denied(team.holder.session.commit(file, ContentChange::nothing()).await);

    // The scope follows its directory, and does not pass to another one with its path.
    admin.mkdir("/archive").await.expect("creates");
    assert_eq!(names_in(client, "/").await, ["datasets", "teams"]);
    admin.rename("/teams/vision", "/archive/vision").await.expect("moves");
    admin.rename(FOREIGN, "/teams/vision").await.expect("moves");
    assert_eq!(names_in(client, "/").await, ["archive", "datasets"]);
    assert_missing(client.read_file("/teams/vision/file").await);
    client.write_file("/archive/vision/file", "changed").await.expect("writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_change_reaches_out_of_the_scope() {
    let team = Box::pin(Team::start()).await;
    Box::pin(foreign_stripes(&team)).await;
    Box::pin(mixed_batches(&team)).await;
    Box::pin(sequences(&team)).await;
    Box::pin(write_back(&team)).await;
    Box::pin(snapshots(&team)).await;
    Box::pin(daily_compaction(&team)).await;
    Box::pin(quotas(&team)).await;
    Box::pin(renewal_and_revocation(&team)).await;
    assert_eq!(names_in(&team.admin, FOREIGN).await, ["file"]);
    assert_eq!(text_of(&team.admin, "/teams/secret/file").await, "foreign");
}

async fn foreign_stripes(team: &Team) {
    let (admin, session) = (&team.admin, &team.holder.session);
    let own = ino(admin, "/teams/vision").await;
    let uses_of = |file: &Attr, change: ContentChange| {
        let (ino, version) = (file.ino, file.version);
        vec![
            MetaOp::MoveExtents { ino, version, change: change.clone() },
            MetaOp::CommitIfVersion { ino, version, change: change.clone() },
            MetaOp::Commit { ino, change: change.clone() },
            create_file(own, "copy", Some(change)),
        ]
    };
    let file = admin.stat("/teams/vision/file").await.expect("exists");
    for change in Box::pin(team.forged_contents()).await {
        let ops = uses_of(&file, change);
        for op in &ops {
            assert!(session.apply(op.clone()).await.is_err(), "{op:?}");
        }
        // A batch has the hashes of a stripe once, so a refused operation must not vouch for the next.
        let replies = session.batch(ops).await.unwrap_or_default();
        assert!(replies.iter().all(Result::is_err), "{replies:?}");
    }
    assert_eq!(text_of(admin, "/teams/vision/file").await, "own one");

    let replies = session.batch(uses_of(&file, team.content_of("/datasets/file").await)).await.expect("answers");
    assert!(replies.iter().all(Result::is_ok), "the stripe of a readable file: {replies:?}");
    assert_eq!(text_of(&team.holder.client, "/teams/vision/copy").await, "dataset");
}

async fn mixed_batches(team: &Team) {
    let (admin, session) = (&team.admin, &team.holder.session);
    let mut ops = Vec::new();
    for (number, directory) in ["/teams/vision", FOREIGN, "/datasets", "/teams", "/teams/vision"].iter().enumerate() {
        ops.push(create_file(ino(admin, directory).await, &format!("batch {number}"), None));
    }
    let replies = session.batch(ops).await.expect("each operation has its own answer");
    let kinds: Vec<_> = replies.into_iter().map(|reply| reply.err().map(|error| error.kind())).collect();
    let denied = Some(ErrorKind::PermissionDenied);
    assert_eq!(kinds, [None, denied, denied, denied, None]);
    // One operation of an administrator makes the whole batch fail.
    let own = ino(admin, "/teams/vision").await;
    assert_denied(session.batch(vec![create_file(own, "with it", None), MetaOp::SetRebalancing(true)]).await);
    assert_eq!(admin.stat("/teams/vision/with it").await.expect_err("was not created").kind(), ErrorKind::NotFound);
}

async fn sequences(team: &Team) {
    let (admin, session) = (&team.admin, &team.holder.session);
    admin.set_write_back("/teams", Some(true)).await.expect("sets");
    let (held, foreign) = (admin.mkdir("/teams/vision/held").await.expect("creates").ino, ino(admin, FOREIGN).await);
    let file = admin.write_file("/teams/vision/held/first", "first").await.expect("writes");
    let (forged, readable) = (Box::pin(team.forged_contents()).await, team.content_of("/datasets/file").await);
    session.apply(delegate(held).into()).await.expect("delegates");
    let reserved = session.apply(DeferredOp::ReserveInodes(DELEGATION).into()).await;
    let Ok(OpReply::ReservedInodes(reserved)) = reserved else { panic!("{reserved:?}") };
    assert_eq!(admin.meta().delegation_holders().await.expect("answers").len(), 1);
    assert!(session.delegation_holders().await.expect("answers").is_empty());

    // Removes a delegated name, and then does `second`. Returns whether anything has succeeded.
    let succeeds = async |second: MetaOp, is_last: bool| {
        let shown = second.content().map(|_| Attr { ino: reserved, version: Version::NEW, ..file.clone() });
        let steps = [None, shown].map(|shown| SequenceStep { time: SystemTime::now().into(), shown }).to_vec();
        let sequence = DeferredOp::Sequence { delegation: DELEGATION, steps, is_last };
        let ops = vec![sequence.into(), MetaOp::Unlink { parent: held, name: name("first") }, second];
        session.batch(ops).await.is_ok_and(|replies| replies.iter().any(Result::is_ok))
    };
    let (mode, new_name) = (RenameMode::Replace, name("taken"));
    let mut refused = vec![
        MetaOp::Unlink { parent: foreign, name: name("file") },
        MetaOp::Rename { parent: foreign, name: name("file"), new_parent: held, new_name, mode },
        create_file(foreign, "copy", Some(readable.clone())),
    ];
    refused.extend(forged.into_iter().map(|change| create_file(held, "copy", Some(change))));
    for op in refused {
        assert!(!succeeds(op.clone(), false).await, "{op:?}");
    }
    assert!(succeeds(create_file(held, "copy", Some(readable)), true).await, "no refused sequence has left a trace");
    assert_eq!(names_in(admin, "/teams/vision/held").await, ["copy"]);
}

async fn write_back(team: &Team) {
    let client = &team.holder.client;
    client.mkdir("/teams/vision/queued").await.expect("creates");
    client.allow_write_back().await;
    // A busy machine may lose its lease, and then queues nothing.
    let mut files = 0;
    while client.write_back_stats().expect("is allowed").queued_changes == 0 {
        assert!(files < 1000, "nothing is queued");
        client.write_file(format!("/teams/vision/queued/{files}"), "queued").await.expect("writes");
        files += 1;
    }
    assert_denied(client.write_file("/teams/vision/fixed/new", "refused at once").await);
    client.sync().await.expect("no queue was refused");
    assert_eq!(text_of(&team.admin, &format!("/teams/vision/queued/{}", files - 1)).await, "queued");
}

async fn snapshots(team: &Team) {
    let (admin, client, session) = (&team.admin, &team.holder.client, &team.holder.session);
    let teams = ino(admin, "/teams").await;
    let remove = async |parent: InodeId, text: &str| {
        session.apply_for_done(FeatureOp::Snapshot(SnapshotOp::Remove { parent, name: name(text) }).into()).await
    };
    for (parent, source) in [("/", "datasets"), ("/", "teams"), ("/teams", "secret")] {
        assert_denied(Box::pin(snapshot(client, parent, source)).await);
        Box::pin(snapshot(admin, parent, source)).await.expect("begins");
        assert_denied(remove(ino(admin, parent).await, &format!("{source}@v1")).await);
    }
    assert_denied(session.begin_snapshot((teams, "/teams".to_owned()), None, "v1".to_owned()).await);
    Box::pin(snapshot(client, "/teams", "vision")).await.expect("begins");
    assert_eq!(text_of(client, "/teams/vision@v1/fixed/file").await, "is kept");
    assert_eq!(text_of(client, "/datasets@v1/file").await, "dataset");
    for path in ["/teams/secret@v1/file", "/teams@v1/secret/file"] {
        assert_missing(client.read_file(path).await);
        assert_denied(session.open(ino(admin, path).await).await);
    }
    assert_eq!(names_in(client, "/teams").await, ["vision", "vision@v1"]);
    let listed = session.snapshots().await.expect("lists");
    let paths: Vec<_> = listed.iter().map(|info| String::from_utf8_lossy(&info.path)).collect();
    assert_eq!(paths, ["/datasets@v1", "/teams/vision@v1"]);
    remove(teams, "vision@v1").await.expect("is its own");
}

async fn quotas(team: &Team) {
    let (admin, client) = (&team.admin, &team.holder.client);
    for path in ["/teams/vision", FOREIGN, "/teams"] {
        admin.set_quota(path, Quota::new(Some(1), None)).await.expect("sets");
    }
    assert_denied(client.set_quota("/teams/vision", Quota::default()).await);
    assert!(client.write_file("/teams/vision/more", "more").await.is_err_and(|error| error.is_over_quota()));
    let listed = client.quotas().await.expect("lists");
    assert_eq!(listed.iter().map(|usage| String::from_utf8_lossy(&usage.path)).collect::<Vec<_>>(), ["/teams/vision"]);
    let teams = ino(admin, "/teams").await;
    assert_ne!(admin.meta().quota_room(teams).await.expect("answers"), QuotaRoom::default());
    assert_eq!(client.meta().quota_room(teams).await.expect("answers"), QuotaRoom::default());
}

async fn renewal_and_revocation(team: &Team) {
    let (credentials, _) = renew(&[team.cluster.meta_addr(0)], &team.holder.endpoint, CLIENT).await.expect("renews");
    let renewed = Box::pin(TokenHolder::with_credentials(&team.cluster, credentials)).await;
    assert_eq!(text_of(&renewed.client, "/datasets/file").await, "dataset");
    assert_missing(renewed.client.read_file("/teams/secret/file").await);

    admin::revoke_token(&team.admin, renewed.token).await.expect("revokes");
    for holder in [&team.holder, &renewed] {
        let is_refused = async || match holder.session.attr(InodeId::ROOT).await {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
            other => Err(other),
        };
        wait_until_ok("the token is refused", is_refused).await;
    }
    assert_denied(renew(&[team.cluster.meta_addr(0)], &renewed.endpoint, CLIENT).await);
}

/// Regression: it needed an attribute of the root, so a cluster with only the mounts of teams was never compacted.
async fn daily_compaction(Team { admin, holder, .. }: &Team) {
    let directories =
        ["vision/loose", "vision/loose/public", "vision/fixed/loose", "other"].map(|it| format!("/teams/{it}"));
    for directory in &directories {
        admin.mkdir_all(directory).await.expect("creates");
        for number in 0..4 {
            admin.write_file(format!("{directory}/{number}"), vec![number; 30_000]).await.expect("writes");
        }
    }
    let (grant, guests) = (TokenGrant::Client(ClientAccess::ReadOnly), TokenOptions::default().read(&directories[1]));
    admin::create_token_with(admin, grant, super::LIFETIME, &guests).await.expect("creates the token");
    let later = (SystemTime::now() + std::time::Duration::from_secs(7200)).into();
    let report = torchfs_transfer::compact_if_due(&holder.client, later).await.expect("compacts").expect("is due");
    assert!(report.failed.is_empty(), "{report:?}");
    let mut stripes = Vec::new();
    for directory in &directories {
        let mut own = std::collections::BTreeSet::new();
        for number in 0..4 {
            let file = ino(admin, &format!("{directory}/{number}")).await;
            own.insert(admin.meta().open(file).await.expect("opens").1.extents[0].stripe);
        }
        stripes.push(own);
    }
    assert_eq!(stripes.iter().map(|own| own.len()).collect::<Vec<_>>(), [1, 1, 4, 4]);
    assert_ne!(stripes[0], stripes[1], "guests could read the other files of the team");
    assert!(torchfs_transfer::compact_if_due(&holder.client, later).await.expect("answers").is_none());
}
