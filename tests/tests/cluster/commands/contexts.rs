//! Which cluster a new shell uses: the default changes with `torchfs connect`, and not with `torchfs up`.

use super::administration::{UpProcess, ports};
use super::{CliFixture, torchfs};
use std::path::Path;
use std::process::Command;
use torchfs_core::ClusterId;
use torchfs_protocol::security::Keyring;
use torchfs_tests::{Cluster, ClusterOptions, exit, run, wait_until};

/// A command in a new shell of a user with this directory of credentials.
fn shell(credentials: &Path, words: &[&str]) -> Command {
    let mut command = torchfs(words);
    command.env("TORCHFS_CREDENTIALS", credentials);
    command
}

#[test]
#[ignore = "long tier"]
fn the_cluster_of_torchfs_up_is_the_default_only_by_choice() {
    let first = CliFixture::start();
    first.ok(["mkdir", "/first"]);
    let home = first.path("home");
    let say = |words: &[&str]| run(&mut shell(&home, words)).ok();
    say(&["connect", first.run(["token", "create", "client"]).ok().trim()]);
    assert_eq!(say(&["ls"]), "first\n");

    let data = first.path("up");
    // Without TLS, there are no credentials from which a shell could learn the address.
    let up = UpProcess::start_as(&home, &data, &["--insecure", "--port", &ports()]);
    let (up_addr, first_addr) = (up.metas().to_owned(), first.cluster.meta_addrs().join(","));
    assert_eq!(say(&["ls"]), "first\n");
    let named = up.said.lines().find_map(|line| line.strip_prefix("  export TORCHFS_META=")).expect("names itself");
    run(shell(&home, &["mkdir", "/second"]).env("TORCHFS_META", named)).ok();
    let list = say(&["connect", "--list"]);
    let lines: Vec<&str> = list.lines().collect();
    assert!(
        lines[1].starts_with("default") && lines[1].contains(&first_addr) && lines[1].contains(" reachable"),
        "{list}"
    );
    assert!(lines[2].contains(&up_addr) && lines[2].contains(" reachable"), "{list}");

    // An explicit choice holds, and a command never changes another cluster instead.
    say(&["connect", &up_addr]);
    assert_eq!(say(&["ls"]), "second\n");
    assert_eq!(up.stop(), Some(0));
    run(&mut shell(&home, &["mkdir", "/third"])).failed_with(exit::UNAVAILABLE);
    say(&["connect", "--default", &first_addr]);
    assert!(say(&["connect", "--list"]).lines().nth(2).is_some_and(|line| line.contains("stopped")));
    let chosen = run(&mut shell(&home, &["connect", "--default", &up_addr]));
    assert!(chosen.stderr.contains(&format!("{up_addr} is the default now, which does not run")), "{chosen:?}");
    say(&["connect", "--default", &first_addr]);
    assert_eq!(say(&["ls"]), "first\n");

    say(&["connect", "--forget", &first_addr]);
    let away = run(&mut shell(&home, &["ls"])).failed_with(exit::UNAVAILABLE);
    let start = format!(
        "{up_addr} is the default cluster, which does not run: `torchfs up --data {}` starts it",
        data.display()
    );
    assert!(away.contains(&start), "{away}");
}

/// A new cluster of `torchfs meta` becomes the default and says so. A restart does not change the default.
#[test]
#[ignore = "long tier"]
fn only_a_new_metadata_node_changes_the_default() {
    let mut cluster =
        Cluster::start_with(ClusterOptions { metas: 1, stores: 2, ec: "1+1", ..ClusterOptions::default() });
    let keyring = Keyring::at(cluster.credentials());
    let first = || keyring.contexts().expect("reads").remove(0).metadata_addrs.join(",");
    let said = format!("commands of this user use the cluster at {} now", cluster.meta_addrs());
    assert_eq!(first(), cluster.meta_addrs());
    assert!(cluster.log("meta-1").contains(&said), "{}", cluster.log("meta-1"));

    keyring.save_plain(ClusterId(1), &["127.0.0.1:1".to_owned()]).expect("saves");
    let credentials = || keyring.clusters().expect("reads").remove(0).credentials;
    let before = credentials();
    cluster.kill_meta(0);
    cluster.start_meta(0);
    wait_until("the credentials are renewed", || credentials() != before && first() == "127.0.0.1:1");
    assert_eq!(cluster.log("meta-1").matches(&said).count(), 1);
}

#[test]
#[ignore = "long tier"]
fn a_cluster_is_chosen_by_its_address() {
    let cluster = CliFixture::start();
    let home = cluster.path("home");
    let addr = cluster.cluster.meta_addrs().join(",");
    let refused = run(&mut shell(&home, &["connect", &addr])).failed_with(5);
    assert!(refused.contains("torchfs connect TOKEN"), "{refused}");
    let ls = run(shell(&home, &["ls", "--meta", &addr]).env_remove("TORCHFS_META")).failed_with(5);
    for text in [refused, ls] {
        assert!(text.contains(&format!("searches credentials in {}", home.display())), "{text}");
    }
    run(&mut shell(&home, &["connect", cluster.run(["token", "create", "client"]).ok().trim()])).ok();
    run(&mut shell(&home, &["connect", &addr])).ok();
    run(&mut shell(&home, &["connect", "--default", "127.0.0.1:1"])).failed_with(exit::NOT_FOUND);
    run(&mut shell(&home, &["connect", "127.0.0.1:1"])).failed_with(exit::UNAVAILABLE);
    assert_eq!(run(&mut shell(&home, &["ls"])).ok(), "");
}
