//! Restoring a directory succeeds exactly if all its files come back. Otherwise the error names the cause.

use crate::cluster::{TestCluster, until};
use crate::seeded::{scenario, seed};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use std::time::Duration;
use tokio::time::sleep;
use torchfs_core::{Client, ErrorKind};
use torchfs_meta::MetaSettings;
use torchfs_protocol::meta::FORMAT_LEVEL;

/// Longer than the pause that separates two deletions.
const PAUSE: Duration = Duration::from_secs(11);

/// How one file of a tree is lost.
#[derive(Clone, Copy, Debug)]
enum FileLoss {
    NoRetention,
    Expiry,
    HardLink,
    Purge,
}

impl FileLoss {
    fn words(self) -> &'static str {
        match self {
            FileLoss::NoRetention => "keeps no deleted files",
            FileLoss::Expiry => "has passed",
            FileLoss::HardLink => "hard link",
            FileLoss::Purge => "rm --now",
        }
    }

    /// Deletes the file at `path` in this way. [`FileLoss::Purge`] is completed by [`purge`].
    async fn delete(self, client: &Client, path: &str) {
        let (directory, _) = path.rsplit_once('/').expect("an absolute path");
        let retention = match self {
            FileLoss::NoRetention => Some(Duration::ZERO),
            FileLoss::Expiry => Some(Duration::from_secs(1)),
            FileLoss::HardLink | FileLoss::Purge => None,
        };
        client.set_retention(directory, retention).await.expect("sets");
        client.unlink(path).await.expect("removes");
        client.set_retention(directory, None).await.expect("sets");
    }
}

async fn purge(client: &Client, path: &str) {
    client.drop_versions(client.versions(path).await.expect("lists")).await.expect("drops");
}

/// A generated tree. Its first file has the loss, and may be deleted long before the others.
#[derive(Debug)]
struct DeletedTree {
    top: String,
    files: Vec<String>,
    loss: FileLoss,
    is_loss_earlier: bool,
}

#[test]
fn a_restoration_fails_exactly_if_a_file_of_its_deletion_stays_deleted() {
    scenario(async {
        let brief = Duration::from_secs(1);
        let settings = MetaSettings {
            garbage_grace: brief,
            collect_interval: brief,
            open_files_expiry: brief,
            ..MetaSettings::default()
        };
        let mut cluster = TestCluster::start(1, settings).await;
        cluster.wait_for_format_level(FORMAT_LEVEL).await;
        cluster.add_stores(6).await;
        let client = cluster.file_client().await;
        let mut random = StdRng::seed_from_u64(seed());

        let mut trees = Vec::new();
        let losses = [FileLoss::NoRetention, FileLoss::Expiry, FileLoss::HardLink, FileLoss::Purge];
        for (number, loss) in losses.repeat(3).into_iter().enumerate() {
            let top = format!("/{number}");
            client.mkdir_all(format!("{top}/a/b")).await.expect("creates");
            let mut files = Vec::new();
            for directory in ["", "/a", "/a/b"] {
                files.extend((0..random.random_range(1..4)).map(|name| format!("{top}{directory}/{name}")));
            }
            files.shuffle(&mut random);
            for file in &files {
                client.write_file(file, "").await.expect("writes");
            }
            if let FileLoss::HardLink = loss {
                client.link(&files[0], format!("/pool-{number}")).await.expect("links");
            }
            trees.push(DeletedTree { top, files, loss, is_loss_earlier: number < losses.len() });
        }

        for tree in trees.iter().filter(|tree| tree.is_loss_earlier) {
            tree.loss.delete(&client, &tree.files[0]).await;
        }
        sleep(PAUSE).await;
        for tree in &trees {
            if !tree.is_loss_earlier {
                tree.loss.delete(&client, &tree.files[0]).await;
            }
            // A save by link and unlink loses nothing.
            let temporary = format!("{}/temporary", tree.top);
            client.write_file(&temporary, "").await.expect("writes");
            client.link(&temporary, format!("{}/saved", tree.top)).await.expect("links");
            client.unlink(&temporary).await.expect("removes");
            client.remove_all(&tree.top).await.expect("removes");
            if let FileLoss::Purge = tree.loss {
                purge(&client, &tree.files[0]).await;
            }
        }

        for tree in &trees {
            let (lost, kept) = tree.files.split_first().expect("a file");
            until("the version is gone", async || client.versions(lost).await.expect("lists").is_empty()).await;
            let deleted = client.versions(&tree.top).await.expect("lists").remove(0);
            match client.restore_version(&deleted, &tree.top).await {
                Ok(_) => assert!(tree.is_loss_earlier, "{tree:?}"),
                Err(error) => {
                    assert!(!tree.is_loss_earlier, "{tree:?}: {error}");
                    assert_eq!(error.kind(), ErrorKind::NotFound);
                    assert!(error.to_string().contains(tree.loss.words()), "{tree:?}: {error}");
                }
            }
            for file in kept {
                client.stat(file).await.expect("is back");
            }
        }
        client.restore_contents("/").await.expect("no file gave way to a full cluster");
    });
}
