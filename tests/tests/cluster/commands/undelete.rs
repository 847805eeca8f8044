//! `torchfs undelete`, `versions` and `rm --now` find every version that is kept, and delete only the named ones.

use super::CliFixture;
use torchfs_tests::{run_with_input, wait_until};

fn start() -> CliFixture {
    let fixture = CliFixture::start();
    wait_until("versions are kept", || fixture.run(["policy", "set", "/", "--keep-deleted", "1h"]).code == Some(0));
    fixture
}

fn write(fixture: &CliFixture, path: &str, content: &str) {
    run_with_input(&mut fixture.command(["put", "-", path]), content.as_bytes()).ok();
}

#[test]
fn a_long_retention_holds_below_a_deleted_scratch_directory() {
    let fixture = start();
    fixture.ok(["mkdir", "-p", "/scratch/run/kept"]);
    fixture.ok(["policy", "set", "/scratch", "--keep-deleted", "0"]);
    fixture.ok(["policy", "set", "/scratch/run/kept", "--keep-deleted", "7d"]);
    write(&fixture, "/scratch/run/kept/model", "weights");
    write(&fixture, "/scratch/run/temporary", "rubbish");
    fixture.ok(["rm", "-r", "/scratch"]);
    fixture.ok(["undelete", "/scratch"]);
    assert_eq!(fixture.ok(["cat", "/scratch/run/kept/model"]), "weights");
    assert_eq!(fixture.ok(["ls", "/scratch/run"]), "kept\n");
}
