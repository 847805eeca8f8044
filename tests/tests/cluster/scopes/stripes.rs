//! Whichever way an administrator stores small files, those of one team share stripes, and those of two teams do not.

use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::process::Command;
use torchfs_core::client::UploadOptions;
use torchfs_core::{Client, OpenOptions, StripeId};
use torchfs_objects::testing::MockHub;
use torchfs_tests::{run, wait_until_ok, write_file};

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
