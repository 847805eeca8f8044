//! The Python package with the standard library alone. `torchfs-py/test` tests it with PyTorch.

use std::path::Path;
use std::process::Command;
use torchfs_tests::{run, small_mounted_or_skip, write_file};

/// Returns a command that runs a program with the package of this repository.
fn python(program: &str) -> Command {
    let mut python = Command::new("python3");
    python.env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("../torchfs-py/src"));
    python.args(["-B", "-c", program]);
    python
}

#[test]
fn a_dataset_on_a_mount_is_announced_and_read() {
    let Some((_cluster, mount)) = small_mounted_or_skip() else { return };
    for name in ["a", "b", "c"] {
        write_file(&mount.join("data").join(name), name.as_bytes());
    }
    let program = r#"
import sys, torchfs
dataset, mount = torchfs.file_dataset(sys.argv[1]), torchfs.find_mount(sys.argv[1])
mount.announce({"epoch": 0, "folder": "data"}, ["2", "0", "1"])
print(mount.announced()["epochs"][0]["entries"], *(bytes(dataset[index]).decode() for index in (2, 0, 1)))
"#;
    assert_eq!(run(python(program).arg(mount.join("data"))).ok(), "3 c a b\n");
}
