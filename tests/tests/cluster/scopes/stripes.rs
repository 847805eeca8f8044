//! Whichever way an administrator stores small files, those of one team share stripes, and those of two teams do not.
//! That also holds for a later token, and for files that enter a scope.

use super::{SECRET, ino};
use futures::TryStreamExt;
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::process::Command;
use torchfs_core::client::UploadOptions;
use torchfs_core::{Client, FileKind, InodeId, OpenOptions, StripeId};
use torchfs_objects::testing::MockHub;
use torchfs_tests::{Cluster, run, wait_until_ok, write_file};

/// The directories of two teams, one of them with a subdirectory that only a third token may read, and one of no team.
const SCOPES: [&str; 3] = ["a", "a/inner", "b"];
const DIRECTORIES: [&str; 4] = ["a", "a/inner", "b", "c"];
const FILES: usize = 24;

const WRITERS: [&str; 8] = ["put", "sync", "unpack", "fill", "uploads", "commits", "queue", "compact"];

/// Half of them are in a subdirectory that the writer creates.
fn files_in(directory: &str) -> impl Iterator<Item = String> {
    (0..FILES).map(move |number| format!("{directory}/{}{number}", if number % 2 == 0 { "new/" } else { "" }))
}

/// The directories take turns.
fn all_files() -> Vec<String> {
    let each = DIRECTORIES.map(|directory| files_in(directory).collect::<Vec<_>>());
    (0..FILES).flat_map(|number| each.iter().map(move |files| files[number].clone())).collect()
}

async fn stripes_in(admin: &Client, directory: &str) -> BTreeSet<StripeId> {
    let mut stripes = BTreeSet::new();
    for path in files_in(directory) {
        let ino = admin.stat(&path).await.expect("is there").ino;
        stripes.extend(admin.meta().open(ino).await.expect("opens").1.extents.iter().map(|extent| extent.stripe));
    }
    stripes
}

async fn make_subdirectories(admin: &Client, writer: &str) {
    for directory in DIRECTORIES {
        admin.mkdir(&format!("/{writer}/{directory}/new")).await.expect("creates");
    }
}

async fn write_with_library(admin: &Client) {
    let paths = |writer: &str| all_files().into_iter().map(|file| format!("/{writer}/{file}")).collect::<Vec<_>>();

    make_subdirectories(admin, "uploads").await;
    let uploads = paths("uploads").into_iter().map(|path| (path.clone().into_bytes(), path.into())).collect();
    assert!(admin.write_files(uploads, UploadOptions::default()).await.iter().all(Result::is_ok));

    make_subdirectories(admin, "commits").await;
    let mut open = Vec::new();
    for path in paths("commits") {
        let file = OpenOptions::new().write(true).create(true).open(admin, &path).await.expect("opens");
        file.write_at(0, path.into()).await.expect("writes");
        open.push(file);
    }
    try_join_all(open.into_iter().map(|file| file.close())).await.expect("closes");

    make_subdirectories(admin, "compact").await;
    for path in paths("compact") {
        admin.write_file(&path, vec![1; 20_000]).await.expect("writes");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn no_writer_puts_files_of_two_scopes_into_one_stripe() {
    let (cluster, admin) = super::start().await;
    let mut create = vec!["token".to_owned(), "create".to_owned(), "client".to_owned()];
    for writer in WRITERS {
        for directory in DIRECTORIES {
            admin.mkdir_all(&format!("/{writer}/{directory}")).await.expect("creates");
        }
        create.extend(SCOPES.map(|scope| format!("--read=/{writer}/{scope}")));
    }
    cluster.torchfs(create).ok();

    let (source, hub) = (cluster.dir().join("source"), MockHub::start().await);
    for file in all_files() {
        std::fs::create_dir_all(source.join(&file).parent().expect("has one")).expect("creates");
        write_file(&source.join(&file), file.as_bytes());
        hub.put(&file, file.clone());
    }
    let (source, archive) = (source.display().to_string(), cluster.dir().join("source.tar").display().to_string());
    run(Command::new("tar").args(["-cf", &archive, "-C", &source, "."])).ok();
    cluster.torchfs(["put", "-r", &format!("{source}/."), "/put"]).ok();
    cluster.torchfs(["sync", &source, "torchfs:/sync"]).ok();
    cluster.torchfs(["unpack", &archive, "/unpack"]).ok();
    let mut import = cluster.command(["import", "--lazy", "--fill", &hub.url().to_string(), "/fill"]);
    run(import.envs(hub.variables(hub.address()))).ok();

    write_with_library(&admin).await;
    cluster.torchfs(["compact", "/compact"]).ok();

    admin.set_write_back("/queue", Some(true)).await.expect("sets");
    admin.allow_write_back().await;
    make_subdirectories(&admin, "queue").await;
    for file in all_files() {
        admin.write_file(&format!("/queue/{file}"), file.into_bytes()).await.expect("writes");
    }
    wait_until_ok("the queue is committed", async || admin.sync().await).await;

    let (mut mixing, mut scattering) = (BTreeSet::new(), BTreeSet::new());
    for writer in WRITERS {
        let mut seen = BTreeSet::new();
        for directory in DIRECTORIES {
            let stripes = stripes_in(&admin, &format!("/{writer}/{directory}")).await;
            mixing.extend((!seen.is_disjoint(&stripes)).then_some(writer));
            // A busy machine may lose its lease, and then queues nothing.
            scattering.extend((stripes.len() > FILES / 2 && writer != "queue").then_some(writer));
            seen.extend(stripes);
        }
    }
    assert!(mixing.is_empty() && scattering.is_empty(), "{mixing:?} mix scopes, and {scattering:?} do not pack");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_hard_link_across_scopes_shares_no_stripe() {
    let (cluster, admin) = super::start().await;
    for directory in ["/put/b", "/sync/b"] {
        admin.mkdir_all(directory).await.expect("creates");
    }
    cluster.torchfs(["token", "create", "client", "--read=/put/b", "--read=/sync/b"]).ok();

    let source = cluster.dir().join("source");
    for directory in ["a", "b"] {
        std::fs::create_dir_all(source.join(directory)).expect("creates");
    }
    for file in ["a/linked", "a/secret", "b/own"] {
        write_file(&source.join(file), file.as_bytes());
    }
    std::fs::hard_link(source.join("a/linked"), source.join("b/link")).expect("links");
    let source = source.display().to_string();
    cluster.torchfs(["put", "-r", &format!("{source}/."), "/put"]).ok();
    cluster.torchfs(["sync", &source, "torchfs:/sync"]).ok();

    for writer in ["put", "sync"] {
        let mut stripes = BTreeSet::new();
        for file in ["a/secret", "b/link", "b/own"] {
            let ino = admin.stat(&format!("/{writer}/{file}")).await.expect("is there").ino;
            stripes.insert(admin.meta().open(ino).await.expect("opens").1.extents[0].stripe);
        }
        assert_eq!(stripes.len(), 3, "{writer}");
    }
}

/// A local tree whose directory `a` is for a team. Its files have their names as content, and those of `b` a secret.
fn two_teams(cluster: &Cluster) -> String {
    let source = cluster.dir().join("source");
    for file in files_in("a").chain(files_in("b")) {
        std::fs::create_dir_all(source.join(&file).parent().expect("has one")).expect("creates");
        write_file(&source.join(&file), if file.starts_with('a') { file.as_str() } else { SECRET }.as_bytes());
    }
    source.display().to_string()
}

async fn files_below(admin: &Client, directory: &str) -> Vec<InodeId> {
    let entries: Vec<_> = admin.walk(directory).try_collect().await.expect("lists");
    let files: Vec<_> = entries.iter().filter(|it| it.attr.kind == FileKind::File).map(|it| it.attr.ino).collect();
    assert!(!files.is_empty(), "{directory}");
    files
}

/// Whether one of the whole stripes of these files has a text.
async fn stripes_have(admin: &Client, files: &[InodeId], text: &str) -> bool {
    for file in files {
        for stripe in admin.meta().open(*file).await.expect("opens").1.stripes {
            let all = 0..stripe.shape.data_bytes;
            let bytes = admin.stripes().read(&stripe.into(), all).await.expect("reads");
            if bytes.windows(text.len()).any(|window| window == text.as_bytes()) {
                return true;
            }
        }
    }
    false
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn a_later_token_gets_no_stripe_with_bytes_of_others() {
    let (cluster, admin) = super::start().await;
    cluster.torchfs(["put", "-r", &two_teams(&cluster), "/teams"]).ok();
    cluster.torchfs(["snapshot", "/teams/a", "v1"]).ok();
    cluster.torchfs(["snapshot", "index", "/teams/a@v1"]).ok();
    admin.write_file("/teams/a/1", "replaced").await.expect("writes");
    admin.unlink("/teams/a/3").await.expect("removes");
    // Only a snapshot outside of the scope has these two.
    let late = [("/teams/a/late", "late"), ("/teams/b/late", SECRET)].map(|(path, text)| (path.into(), text.into()));
    assert!(admin.write_files(late.to_vec(), UploadOptions::default()).await.iter().all(Result::is_ok));
    cluster.torchfs(["snapshot", "/teams", "v1"]).ok();
    let root = ino(&admin, "/teams/a@v1").await;
    let index = async || admin.meta().snapshot_index(root).await.expect("answers").file.expect("has one").0.ino;
    let old_index = index().await;

    cluster.torchfs(["token", "create", "client", "--write=/teams/a"]).ok();
    cluster.torchfs(["snapshot", "/teams/a", "v2"]).ok();
    for directory in ["/teams/a", "/teams/a@v1", "/teams/a@v2"] {
        assert!(!stripes_have(&admin, &files_below(&admin, directory).await, SECRET).await, "{directory}");
    }
    for path in ["/teams/a/1", "/teams/a/3"] {
        let version = admin.versions(path).await.expect("lists")[0].attr.ino;
        assert!(!stripes_have(&admin, &[version], SECRET).await, "{path}");
    }
    for file in files_in("a") {
        assert_eq!(admin.read_file(format!("/teams/{}", file.replacen('a', "a@v1", 1))).await.expect("reads"), file);
    }
    let (stripes, new_index) = (stripes_in(&admin, "/teams/a@v1").await, index().await);
    assert!(stripes.len() == 1 && new_index != old_index);

    // The old stripes of `b` still have the bytes that `a` has left. Those of `a` are its own, and stay.
    cluster.torchfs(["token", "create", "client", "--write=/teams/b"]).ok();
    assert!(!stripes_have(&admin, &files_below(&admin, "/teams/b").await, "a/new/").await);
    cluster.torchfs(["token", "create", "client", "--read=/teams/a"]).ok();
    assert_eq!((stripes_in(&admin, "/teams/a@v1").await, index().await), (stripes, new_index));
}

/// Brings the file `a/1` of a tree to the directory `to`, and none of `b`.
async fn hand_over(cluster: &Cluster, admin: &Client, way: &str, from: &str, to: &str) {
    let (tree, file, target) = (format!("{from}/a"), format!("{from}/a/1"), format!("{to}/1"));
    match way {
        "cp" => drop(cluster.torchfs(["cp", "-r", &format!("{tree}/."), to]).ok()),
        "sync" => drop(cluster.torchfs(["sync", &format!("torchfs:{tree}"), &format!("torchfs:{to}")]).ok()),
        "copy_file" => drop(admin.copy_file(&file, &target).await.expect("copies")),
        "publish_copy" => {
            let copy = admin.upload_copy(file.as_bytes(), target.as_bytes(), UploadOptions::default()).await;
            copy.expect("begins").publish(target.as_bytes(), Default::default()).await.expect("publishes");
        }
        "copy_range" => {
            let source = OpenOptions::new().read(true).open(admin, &file).await.expect("opens");
            let copy = OpenOptions::new().write(true).create(true).open(admin, &target).await.expect("opens");
            source.copy_range(0, &copy, 0, u64::MAX).expect("copies");
            copy.close().await.expect("closes");
        }
        "rename_tree" => admin.rename(&tree, to).await.expect("renames"),
        "rename_file" => admin.rename(&file, &target).await.expect("renames"),
        "link" => drop(admin.link(&file, &target).await.expect("links")),
        "undelete" => {
            admin.unlink(&file).await.expect("removes");
            let versions = admin.versions(&file).await.expect("lists");
            admin.restore_version(&versions[0], &target).await.expect("restores");
        }
        "queue" => {
            admin.set_write_back("/", Some(true)).await.expect("sets");
            admin.allow_write_back().await;
            for (name, text) in [("new", "a/1"), ("other", SECRET)] {
                admin.write_file(format!("{from}/{name}"), text).await.expect("writes");
            }
            admin.rename(format!("{from}/new"), &target).await.expect("renames");
            admin.sync().await.expect("commits");
        }
        _ => unreachable!(),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn files_enter_a_scope_without_their_neighbours() {
    let (cluster, admin) = super::start().await;
    let source = two_teams(&cluster);
    for directory in ["/from", "/team", "/linked/a", "/unpacked/a", "/published/a"] {
        admin.mkdir_all(directory).await.expect("creates");
    }
    let scopes = ["--write=/team", "--read=/linked/a", "--read=/unpacked/a", "--read=/published/a"];
    cluster.torchfs([&["token", "create", "client"][..], &scopes].concat()).ok();

    let archive = cluster.dir().join("source.tar").display().to_string();
    run(Command::new("tar").args(["-cf", &archive, "-C", &source, "."])).ok();
    cluster.torchfs(["put", &archive, "/from/source.tar"]).ok();
    cluster.torchfs(["unpack", "torchfs:/from/source.tar", "/unpacked"]).ok();

    let staged = admin.stage_directory("/published").await.expect("stages");
    cluster.torchfs(["put", "-r", &format!("{source}/."), &staged.path().to_string()]).ok();
    staged.publish().await.expect("publishes");

    let linked = cluster.dir().join("linked");
    std::fs::create_dir_all(linked.join("a")).expect("creates");
    write_file(&linked.join("first"), b"a/1");
    write_file(&linked.join("other"), SECRET.as_bytes());
    std::fs::hard_link(linked.join("first"), linked.join("a/1")).expect("links");
    run(Command::new("tar").args(["-cf", &archive, "first", "other", "a"]).current_dir(&linked)).ok();
    cluster.torchfs(["unpack", &archive, "/linked"]).ok();

    let mut targets = ["/unpacked/a", "/published/a", "/linked/a"].map(str::to_owned).to_vec();
    let copies = ["cp", "sync", "copy_file", "publish_copy", "copy_range"];
    for way in copies.into_iter().chain(["rename_tree", "rename_file", "link", "undelete", "queue"]) {
        let (from, to) = (format!("/from/{way}"), format!("/team/{way}"));
        cluster.torchfs(["put", "-r", &source, &from]).ok();
        admin.mkdir(&to).await.expect("creates");
        Box::pin(hand_over(&cluster, &admin, way, &from, &to)).await;
        targets.push(to);
    }

    let mut leaking = Vec::new();
    for target in targets {
        assert_eq!(admin.read_file(format!("{target}/1")).await.expect("reads"), "a/1", "{target}");
        leaking.extend(stripes_have(&admin, &files_below(&admin, &target).await, SECRET).await.then_some(target));
    }
    assert!(leaking.is_empty(), "{leaking:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn stripes_stay_if_they_have_no_other_bytes_or_no_new_reader() {
    let (cluster, admin) = super::start().await;
    let source = two_teams(&cluster);
    admin.mkdir("/team").await.expect("creates");
    cluster.torchfs(["put", "-r", &source, "/shared"]).ok();
    // These leave padding at the ends of shards.
    for name in ["large", "larger", "largest"] {
        write_file(&cluster.dir().join("source/a").join(name), &[1; 700_000]);
    }
    cluster.torchfs(["put", "-r", &format!("{source}/a"), "/staged"]).ok();
    let (shared, staged) = (stripes_in(&admin, "/shared/a").await, stripes_in(&admin, "/staged").await);

    cluster.torchfs(["token", "create", "client", "--write=/team", "--read=/shared"]).ok();
    cluster.torchfs(["cp", "-r", "/shared/a", "/team/shared"]).ok();
    cluster.torchfs(["cp", "-r", "/staged", "/team/copied"]).ok();
    cluster.torchfs(["mv", "/staged", "/team/published"]).ok();
    assert_eq!(stripes_in(&admin, "/team/shared").await, shared);
    assert_eq!(stripes_in(&admin, "/team/copied").await, staged);
    assert_eq!(stripes_in(&admin, "/team/published").await, staged);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier"]
async fn files_are_separated_while_a_storage_node_is_down() {
    // Each tree is large enough for shards on all six nodes.
    const FILE_BYTES: usize = 48_000;
    let mut cluster = Cluster::start();
    let admin = super::administrator(&cluster).await;
    let content = |text: &str| text.bytes().cycle().take(FILE_BYTES).collect::<Vec<u8>>();
    let mut uploads = Vec::new();
    for directory in ["/team", "/moved", "/other"] {
        admin.mkdir_all(&format!("{directory}/new")).await.expect("creates");
        let text = if directory == "/other" { SECRET } else { directory };
        uploads.extend(files_in(directory).map(|path| (path.into_bytes(), content(text).into())));
    }
    assert!(admin.write_files(uploads, UploadOptions::default()).await.iter().all(Result::is_ok));
    assert!(stripes_have(&admin, &files_below(&admin, "/moved").await, SECRET).await);

    cluster.kill_store(0);
    cluster.torchfs(["token", "create", "client", "--write=/team"]).ok();
    cluster.torchfs(["mv", "/moved", "/team/moved"]).ok();
    assert!(!stripes_have(&admin, &files_below(&admin, "/team").await, SECRET).await);
    for (directory, text) in [("/team", "/team"), ("/team/moved", "/moved")] {
        for path in files_in(directory) {
            assert!(admin.read_file(&path).await.expect("reads") == content(text), "{path}");
        }
    }
}
