//! Moves damaged stores of a data directory aside. Moves them back if an operator wants to use their readable part.

use std::path::{Path, PathBuf};
use torchfs_protocol::{IfFound, IoContext, Result};

/// Where damaged stores are kept until the node has received everything again.
const ASIDE: &str = "damaged";

/// Where damaged stores stay if the cluster continued without them.
const KEPT: &str = "damaged-kept";

/// The stores in a data directory.
const STORES: [&str; 3] = ["log", "state", "snapshots"];

/// Moves the stores aside. Stores that are already there are kept instead, because the newer ones are only copies of
/// the peers' data. Can be repeated after a crash.
pub(super) fn quarantine(directory: &Path) -> Result<()> {
    let aside = directory.join(ASIDE);
    std::fs::create_dir_all(&aside).io(|| format!("make {}", aside.display()))?;
    for store in STORES {
        if aside.join(store).exists() {
            remove(&directory.join(store))?;
        } else {
            rename(&directory.join(store), &aside.join(store))?;
        }
    }
    torchfs_protocol::private_dir::sync(&aside)?;
    torchfs_protocol::private_dir::sync(directory)
}

/// Moves the stores back. Can be repeated after a crash.
pub(super) fn restore(directory: &Path) -> Result<()> {
    let aside = directory.join(ASIDE);
    for store in STORES {
        if aside.join(store).exists() {
            remove(&directory.join(store))?;
            rename(&aside.join(store), &directory.join(store))?;
        }
    }
    remove(&aside)?;
    torchfs_protocol::private_dir::sync(directory)
}

/// The directory of stores that were moved aside.
pub(super) fn directory(of: &Path) -> PathBuf {
    of.join(ASIDE)
}

/// Keeps the stores that were moved aside permanently, and replaces those kept before. Returns their new path, if there
/// are any.
pub(super) fn keep(directory: &Path) -> Result<Option<PathBuf>> {
    let (aside, kept) = (directory.join(ASIDE), directory.join(KEPT));
    if !aside.exists() {
        return Ok(None);
    }
    remove(&kept)?;
    rename(&aside, &kept)?;
    torchfs_protocol::private_dir::sync(directory)?;
    Ok(Some(kept))
}

/// Deletes the stores that were moved aside.
pub(super) fn discard(directory: &Path) -> Result<()> {
    remove(&directory.join(ASIDE))
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    std::fs::rename(from, to).io(|| format!("rename {} to {}", from.display(), to.display())).if_found().map(drop)
}

fn remove(directory: &Path) -> Result<()> {
    std::fs::remove_dir_all(directory).io(|| format!("remove {}", directory.display())).if_found().map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_damaged_stores_are_kept_and_can_be_restored() {
        let directory = tempfile::tempdir().expect("directory");
        let path = directory.path();
        let write = |text: &str| {
            std::fs::create_dir_all(path.join("log")).expect("makes");
            std::fs::write(path.join("log/0.jnl"), text).expect("writes");
        };
        write("original");
        quarantine(path).expect("moves");
        quarantine(path).expect("repeats");
        assert!(!path.join("log").exists());
        write("from the peers");
        quarantine(path).expect("removes");
        assert!(!path.join("log").exists());
        write("from the peers");
        restore(path).expect("moves back");
        assert_eq!(std::fs::read_to_string(path.join("log/0.jnl")).expect("reads"), "original");
        assert_eq!(std::fs::read_dir(path).expect("lists").count(), 1);
    }
}
