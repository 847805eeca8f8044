//! A program finds and administers a cluster with the library, as the commands do.

use super::CliFixture;
use std::process::Command;
use torchfs_core::admin::{self, CheckDepth, Verdict};
use torchfs_core::{Client, ErrorKind, NodeId};
use torchfs_tests::run;

/// Set in the process that [`a_program_finds_the_cluster_of_the_commands`] starts: the settings are its environment.
const CHILD: &str = "TORCHFS_TEST_CONNECT_DEFAULT";

#[test]
fn a_program_finds_the_cluster_of_the_commands() {
    if std::env::var_os(CHILD).is_some() {
        let read = async { Client::connect_default().await?.list("/").await };
        let found = tokio::runtime::Runtime::new().expect("runtime").block_on(read);
        return println!("result: {:?}", found.map(|entries| entries[0].name.to_string()));
    }
    let fixture = CliFixture::start();
    fixture.ok(["mkdir", "/here"]);
    let program = |change: &dyn Fn(&mut Command) -> &mut Command| {
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args(["--nocapture", "a_program_finds_the_cluster_of_the_commands"]).env(CHILD, "1");
        fixture.give_access(&mut command);
        String::from_utf8(run(change(&mut command)).stdout).expect("text")
    };
    for output in [program(&|named| named), program(&|default| default.env_remove("TORCHFS_META"))] {
        assert!(output.contains(r#"result: Ok("here")"#), "{output}");
    }
    let output = program(&|none| none.env_remove("TORCHFS_META").env("TORCHFS_CREDENTIALS", fixture.path("none")));
    assert!(output.contains("InvalidInput(no cluster is given: `torchfs up"), "{output}");
}

#[test]
#[ignore = "long tier"]
fn a_program_gets_typed_results_of_administration() {
    let fixture = CliFixture::start();
    fixture.runtime.block_on(async {
        let client = fixture.cluster.client().await.expect("connects");
        client.write_file("/file", vec![7; 300_000]).await.expect("writes");
        assert_eq!(admin::health(&client).await.expect("answers").findings.status.files, 1);
        assert_eq!(admin::storage_nodes(&client).await.expect("answers").len(), 3);

        let check = admin::fsck(&client, "/", CheckDepth::Data, Default::default()).await.expect("begins");
        let report = check.finish().await.expect("checks all files, also if no finding was requested");
        assert_eq!((report.verdict, report.checked_files), (Verdict::Healthy, 1));
        assert!(admin::repair(&client, "/file").await.expect("reads").failed.is_empty());

        let unknown = admin::drain_node(&client, NodeId(99)).await.expect_err("there is no such node");
        assert_eq!(unknown.kind(), ErrorKind::NotFound);
        assert!(unknown.to_string().ends_with(": `torchfs node ls` lists the storage nodes"), "{unknown}");
    });
}
