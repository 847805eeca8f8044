//! A restore from a backup lets no revoked token in. After it is confirmed, only the tokens that `torchfs token ls` shows give access.

use crate::metadata_nodes::as_user;
use std::path::{Path, PathBuf};
use torchfs_protocol::rpc::{Endpoint, StoreClient};
use torchfs_protocol::security::{Encryption, JoinToken, Keyring, TlsConfig};
use torchfs_protocol::shard::ShardStore;
use torchfs_tests::{Cluster, ClusterOptions, wait_until};

/// Admits a user. Returns the keyring and the id of the token.
fn admit(cluster: &Cluster, name: &str, role: &str) -> (PathBuf, String) {
    let create = ["token", "create"].into_iter().chain(role.split(' '));
    let (keyring, token) = (cluster.dir().join(name), cluster.torchfs(create).ok());
    as_user(&keyring, &["connect", token.trim()]).ok();
    (keyring, token.trim().parse::<JoinToken>().expect("a token").id.to_string())
}

/// Whether a storage node lists its shards for a user that does not ask metadata first.
fn is_served_by_storage(cluster: &Cluster, keyring: &Path) -> bool {
    let known = Keyring::at(keyring).clusters().expect("reads").remove(0);
    let endpoint =
        Endpoint::default().secured(TlsConfig::new(known.credentials, Encryption::default()).expect("valid"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async { StoreClient::new(cluster.store_addr(0), endpoint).list(None, 1).await.is_ok() })
}

fn keep_only_the_first_store(cluster: &Cluster) {
    let status = cluster.status();
    for store in status["stores"].as_array().expect("a list") {
        if store["addr"] != cluster.store_addr(0) {
            cluster.torchfs(["node", "rm", &store["id"].to_string()]).ok();
        }
    }
}

fn refusal(keyring: &Path, args: &[&str]) -> String {
    let output = as_user(keyring, args);
    assert_ne!(output.code, Some(0), "{args:?} works");
    output.stderr
}

#[test]
#[ignore = "long tier"]
fn a_token_that_was_revoked_after_the_backup_never_gets_in() {
    let mut cluster = Cluster::start_small();
    let (kept, _) = admit(&cluster, "kept", "client");
    let (early, early_id) = admit(&cluster, "early", "client");
    let (file, data) = (cluster.dir().join("backup"), cluster.meta_dir(0));
    let (file, data) = (file.to_str().expect("UTF-8"), data.to_str().expect("UTF-8"));
    cluster.torchfs(["meta", "backup", file]).ok();
    let (late, late_id) = admit(&cluster, "late", "admin");

    // The first node misses the revocations, and all lose their power right after them.
    cluster.kill_store(0);
    cluster.kill_store(1);
    let failed = cluster.torchfs(["token", "revoke", &early_id]);
    assert!(failed.code == Some(1) && failed.stderr.contains("a restore would undo it: start 1 more"), "{failed:?}");
    cluster.start_store(1);
    cluster.wait_for_stores("down", 1);
    cluster.torchfs(["token", "revoke", &early_id]).ok();
    cluster.torchfs(["token", "revoke", &late_id]).ok();
    cluster.kill_all();
    std::fs::remove_dir_all(data).expect("loses the disk");
    cluster.torchfs(["meta", "restore", file, data]).ok();
    cluster.start_meta(0);
    cluster.start_store(0);
    wait_until("the metadata node leads", || cluster.torchfs(["ls", "/"]).code == Some(0));

    as_user(&admit(&cluster, "new", "client").0, &["ls", "/"]).ok();
    let message = refusal(&early, &["ls", "/"]);
    assert!(message.contains("may have been revoked since: it waits for"), "{message}");

    cluster.start_store(1);
    cluster.start_store(2);
    wait_until("the wait ends", || as_user(&kept, &["ls", "/"]).code == Some(0));
    for keyring in [&early, &late] {
        let message = refusal(keyring, &["ls", "/"]);
        assert!(message.contains("was revoked"), "{message}");
        wait_until("the first node refuses it too", || !is_served_by_storage(&cluster, keyring));
    }
    assert!(is_served_by_storage(&cluster, &kept));
}

#[test]
#[ignore = "long tier"]
fn a_revocation_fails_while_only_nodes_from_after_a_backup_store_it() {
    let mut cluster = Cluster::start_small();
    let (_, id) = admit(&cluster, "fired", "client");
    let later = [1, 2];
    for number in later {
        cluster.kill_store(number);
    }
    cluster.wait_for_stores("down", 2);
    keep_only_the_first_store(&cluster);
    let file = cluster.dir().join("backup");
    cluster.torchfs(["meta", "backup", file.to_str().expect("UTF-8")]).ok();
    for number in later {
        std::fs::remove_dir_all(cluster.store_dir(number)).expect("empties the disk");
        cluster.start_store(number);
    }
    cluster.wait_for_stores("up", 3);

    cluster.kill_store(0);
    cluster.wait_for_stores("down", 1);
    let message = cluster.torchfs(["token", "revoke", &id]).failed_with(1);
    assert!(message.contains("a restore would undo it: a backup has only"), "{message}");
    cluster.start_store(0);
    cluster.wait_for_stores("up", 3);
    cluster.torchfs(["token", "revoke", &id]).ok();
}

#[test]
#[ignore = "long tier"]
fn tokens_from_after_the_backup_can_be_revoked_and_end_with_the_confirmation() {
    let mut cluster = Cluster::start_with(ClusterOptions { metas: 1, stores: 2, ec: "1+1", ..Default::default() });
    let (early, early_id) = admit(&cluster, "early", "client");
    let (file, data) = (cluster.dir().join("backup"), cluster.meta_dir(0));
    let (file, data) = (file.to_str().expect("UTF-8"), data.to_str().expect("UTF-8"));
    cluster.torchfs(["mkdir", "/team", "/data", "/secret"]).ok();
    assert!(cluster.torchfs(["meta", "backup", "."]).stderr.contains("name a file in it"));
    cluster.torchfs(["meta", "backup", file]).ok();
    cluster.torchfs(["mkdir", "/lost"]).ok();
    let (team, _) = admit(&cluster, "team", "client --write /team --read /data --write /lost");
    let ((late, late_id), (leaked, leaked_id)) =
        (admit(&cluster, "late", "admin"), admit(&cluster, "leaked", "client"));

    cluster.kill_meta(0);
    std::fs::remove_dir_all(data).expect("loses the disk");
    cluster.torchfs(["meta", "restore", file, data]).ok();
    cluster.start_meta(0);
    cluster.wait_until_up();
    assert!(cluster.status()["warnings"].to_string().contains("confirm-restore"));
    as_user(&late, &["ls", "/"]).ok();
    as_user(&team, &["put", file, "/team/f"]).ok();
    assert!(as_user(&team, &["ls", "/team"]).ok().contains('f'));
    cluster.torchfs(["mkdir", "/lost"]).ok();
    let [read_only, ..] = ["/data/d", "/secret/d", "/lost/d"].map(|path| refusal(&team, &["mkdir", path]));
    assert!(read_only.contains("write /team") && read_only.contains("the backup lacks"), "{read_only}");
    cluster.torchfs(["token", "revoke", &leaked_id]).ok();
    wait_until("it is revoked", || as_user(&leaked, &["ls", "/"]).stderr.contains("revoked"));

    cluster.torchfs(["meta", "confirm-restore"]).ok();
    let listed = cluster.torchfs(["token", "ls"]).ok();
    assert!(listed.contains(&early_id) && !listed.contains(&late_id) && !listed.contains("00000000"), "{listed}");
    for args in [&["ls", "/"][..], &["token", "create", "admin"]] {
        let message = refusal(&late, args);
        assert!(message.contains("restored from a backup that is older than token"), "{message}");
    }
    assert!(refusal(&team, &["ls", "/team"]).contains("restored from a backup that is older than token"));
    wait_until("storage nodes refuse it too", || !is_served_by_storage(&cluster, &late));
    wait_until("they accept listed tokens", || is_served_by_storage(&cluster, &early));
    cluster.torchfs(["token", "revoke", &early_id]).ok();
    wait_until("it is revoked", || as_user(&early, &["ls", "/"]).stderr.contains("revoked"));

    let (again, _) = admit(&cluster, "late", "admin");
    as_user(&again, &["mkdir", "/directory"]).ok();
    assert!(is_served_by_storage(&cluster, &again), "a new token works at once");
}

#[test]
#[ignore = "long tier"]
fn the_confirmation_lets_no_revoked_token_in() {
    let mut cluster = Cluster::start_small();
    let (kept, _) = admit(&cluster, "kept", "client");
    let (fired, fired_id) = admit(&cluster, "fired", "admin");
    let (file, data) = (cluster.dir().join("backup"), cluster.meta_dir(0));
    let (file, data) = (file.to_str().expect("UTF-8"), data.to_str().expect("UTF-8"));
    cluster.torchfs(["meta", "backup", file]).ok();
    cluster.torchfs(["token", "revoke", &fired_id]).ok();
    cluster.kill_all();
    std::fs::remove_dir_all(data).expect("loses the disk");
    cluster.torchfs(["meta", "restore", file, data]).ok();
    cluster.start_meta(0);
    wait_until("the metadata node leads", || cluster.torchfs(["ls", "/"]).code == Some(0));
    cluster.torchfs(["meta", "confirm-restore"]).ok();
    let message = refusal(&fired, &["ls", "/"]);
    assert!(message.contains("may have been revoked since: it waits for"), "{message}");

    keep_only_the_first_store(&cluster);
    cluster.start_store(0);
    wait_until("the wait ends", || as_user(&kept, &["ls", "/"]).code == Some(0));
    assert!(refusal(&fired, &["ls", "/"]).contains("was revoked"));
}
