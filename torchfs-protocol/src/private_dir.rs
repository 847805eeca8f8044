//! Directories that belong to this program: caches, data directories of nodes, local clusters. Also replaces files in
//! them safely.
//!
//! Only the user of the process and root can read such a directory or replace it.

use crate::error::{Error, ErrorKind, IfFound, IoContext, Result};
use std::ffi::OsStr;
use std::fs::{DirBuilder, File, Metadata, Permissions};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The mode of a directory that only its owner may enter.
const PRIVATE: u32 = 0o700;

/// Creates a directory that only its owner may enter, with missing parents. Returns `true` if it is new.
///
/// Fails with:
/// - `NotDirectory` if the path is a file.
/// - `InvalidInput` for a directory that is shared on purpose, like /tmp.
/// - `PermissionDenied` if the directory belongs to another user. For root, also if a parent does.
/// - The error of the operating system.
pub fn make_private(directory: &Path) -> Result<bool> {
    let directory = std::path::absolute(directory).io(|| directory.display().to_string())?;
    let there = directory.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("/"));
    let found = std::fs::metadata(there).io(|| format!("open directory {}", there.display()))?;
    if !found.is_dir() {
        let message = format!("{} is a file: choose a new or empty directory", there.display());
        return Err(Error::new(ErrorKind::NotDirectory, message));
    }
    let is_new = there != directory;
    if !is_new && found.mode() & 0o1002 == 0o1002 {
        let shown = directory.display();
        let message = format!("{shown} is shared by all users: choose a directory inside it, such as {shown}/torchfs");
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    if is_new {
        if is_root() {
            // Root must not create anything where another user directs it.
            check_owners(there)?;
        }
        let made = DirBuilder::new().recursive(true).mode(PRIVATE).create(&directory);
        made.io(|| format!("make the directory {}", directory.display()))?;
    }
    check_owners(&directory)?;
    if !is_new {
        // Other users may have put something there before the directory became private, such as a link with the name of
        // a later file.
        for path in list(&directory)? {
            // Another process that uses the directory may have removed it meanwhile.
            check_owner(&path).if_found()?;
        }
    }
    Ok(is_new)
}

/// Removes all access of other users, which an operator or an earlier release may have granted. Use it only for a
/// directory with nothing but files of this program.
pub fn restrict(directory: &Path) -> Result<()> {
    let found = std::fs::metadata(directory).io(|| format!("stat {}", directory.display()))?;
    let mode = found.mode() & 0o7777;
    let may_set = is_root() || found.uid() == rustix::process::geteuid().as_raw();
    if mode & 0o077 == 0 || !may_set {
        return Ok(());
    }
    let set = std::fs::set_permissions(directory, Permissions::from_mode(PRIVATE));
    set.io(|| format!("set mode of {}", directory.display()))?;
    tracing::info!("{} was open to other users (mode {mode:o}); now only its owner has access", directory.display());
    Ok(())
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Whether this process trusts files of a user. It trusts itself, root, the user who called sudo, and the owner of `/`,
/// who could replace everything anyway. In a container that is not always root.
fn is_trusted(uid: u32) -> bool {
    let sudo = || std::env::var("SUDO_UID").is_ok_and(|caller| caller == uid.to_string());
    let owns_all = || std::fs::metadata("/").is_ok_and(|root| root.uid() == uid);
    uid == 0 || uid == rustix::process::geteuid().as_raw() || sudo() || owns_all()
}

/// Refuses a directory of another user, and a link of another user that leads to it. The owner of a parent directory
/// could also replace it. So could every user, if the parent is writable for all without a sticky bit. Ordinary users
/// accept that, for example when a home directory belongs to a group's leader. Root does not. The path must exist.
fn check_owners(path: &Path) -> Result<()> {
    check_owner(path)?;
    for above in path.ancestors().skip(1).filter(|_| is_root()) {
        let mode = check_owner(above)?.mode();
        if mode & 0o1002 == 0o0002 {
            let shown = above.display();
            let message = format!(
                "every user may replace what is in {shown}: set its sticky bit (chmod +t {shown}), or choose another directory"
            );
            return Err(Error::new(ErrorKind::PermissionDenied, message));
        }
    }
    Ok(())
}

/// Refuses an object of another user, and a link to one. Returns the object's metadata.
fn check_owner(place: &Path) -> Result<Metadata> {
    let found = std::fs::symlink_metadata(place).io(|| format!("stat {}", place.display()))?;
    if !is_trusted(found.uid()) {
        let (shown, uid) = (place.display(), found.uid());
        let message = format!(
            "{shown} belongs to another user (uid {uid}), who could read or replace what is kept there: choose another \
             directory"
        );
        return Err(Error::new(ErrorKind::PermissionDenied, message));
    }
    if !found.is_symlink() {
        return Ok(found);
    }
    let target = std::fs::read_link(place).io(|| format!("read link {}", place.display()))?;
    let target = place.parent().unwrap_or(place).join(target);
    check_owners(&target)?;
    std::fs::metadata(&target).io(|| format!("stat {}", target.display()))
}

/// Returns the name of a foreign file in a directory. A program that is about to fill the directory must refuse it
/// then. `is_ours` recognises the program's own names. The `lost+found` of a new file system is never foreign.
pub fn foreign_entry(directory: &Path, is_ours: impl Fn(&OsStr) -> bool) -> Result<Option<String>> {
    let what = || format!("list {}", directory.display());
    for entry in std::fs::read_dir(directory).io(what)? {
        let name = entry.io(what)?.file_name();
        if name != "lost+found" && !is_ours(&name) {
            return Ok(Some(name.to_string_lossy().into_owned()));
        }
    }
    Ok(None)
}

/// The paths in a directory, sorted. A missing directory has none.
pub fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    let what = || format!("list {}", directory.display());
    let entries = std::fs::read_dir(directory).io(what).if_found()?.into_iter().flatten();
    let mut paths = entries.map(|entry| Ok(entry.io(what)?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// As [`list`], but only the paths with this extension.
pub fn list_with_extension(directory: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    Ok(list(directory)?.into_iter().filter(|path| path.extension().is_some_and(|found| found == extension)).collect())
}

/// Removes a file. A missing file is no error.
pub fn remove_file(path: &Path) -> Result<()> {
    std::fs::remove_file(path).io(|| format!("remove {}", path.display())).if_found().map(drop)
}

/// Reads a file of at most `bytes_max` bytes; `None` if it is missing. Fails if it is larger.
pub fn read_bounded(path: &Path, bytes_max: u64) -> Result<Option<Vec<u8>>> {
    let read = |found: Metadata| {
        if found.len() <= bytes_max { std::fs::read(path) } else { Err(std::io::ErrorKind::FileTooLarge.into()) }
    };
    std::fs::metadata(path).and_then(read).io(|| format!("read {}", path.display())).if_found()
}

/// Reads a file of text, also as an editor has saved it; `None` if it is missing.
pub fn read_text(path: &Path) -> Result<Option<String>> {
    let text = std::fs::read(path).and_then(|bytes| std::io::read_to_string(&crate::text_file::decode_text(bytes)[..]));
    text.io(|| format!("read {}", path.display())).if_found()
}

/// Makes the names in a directory durable: fsync(2).
pub fn sync(directory: &Path) -> Result<()> {
    File::open(directory).and_then(|directory| directory.sync_all()).io(|| format!("fsync {}", directory.display()))
}

/// Renames a synced file to its final name, and makes the name durable.
pub fn publish(aside: &Path, path: &Path) -> Result<()> {
    std::fs::rename(aside, path).io(|| format!("rename {} to {}", aside.display(), path.display()))?;
    sync(path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new(".")))
}

/// Replaces a file atomically: afterwards it has either the old or the new content. Once this has returned, the new
/// content is durable. It is first written to `aside`, which may remain after a failure.
pub fn replace_file(path: &Path, aside: &Path, bytes: &[u8]) -> Result<()> {
    let write = || {
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(aside)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().io(|| format!("write {}", aside.display()))?;
    publish(aside, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole() {
        let directory = tempfile::tempdir().expect("directory");
        let (path, aside) = (directory.path().join("file"), directory.path().join("file.new"));
        std::fs::write(&aside, "left over of an earlier try").expect("writes");
        for text in ["one", "two"] {
            replace_file(&path, &aside, text.as_bytes()).expect("replaces");
            assert_eq!(std::fs::read_to_string(&path).expect("reads"), text);
        }
        assert!(!aside.exists());
        let error =
            replace_file(&path, &directory.path().join("none/file.new"), b"three").expect_err("no such directory");
        assert!(error.to_string().contains("none/file.new"), "{error}");
        assert_eq!(std::fs::read_to_string(&path).expect("reads"), "two");
    }

    #[test]
    fn a_file_in_the_way_is_named() {
        let directory = tempfile::tempdir().expect("directory");
        let file = directory.path().join("file");
        std::fs::write(&file, "x").expect("writes");
        for wanted in [file.clone(), file.join("below/it")] {
            let error = make_private(&wanted).expect_err("a file");
            assert_eq!(error.kind(), ErrorKind::NotDirectory);
            assert!(error.to_string().starts_with(&format!("{} is a file", file.display())), "{error}");
        }
    }

    fn mode(path: &Path) -> u32 {
        std::fs::metadata(path).expect("is there").mode() & 0o7777
    }

    #[test]
    fn other_users_cannot_enter_what_is_made_or_was_left_open() {
        let directory = tempfile::tempdir().expect("directory");
        let data = directory.path().join("a/b");
        assert!(make_private(&data).expect("makes"));
        assert_eq!(mode(&data), 0o700);
        std::fs::set_permissions(&data, Permissions::from_mode(0o755)).expect("chmod");
        assert!(!make_private(&data).expect("is there"));
        assert_eq!(mode(&data), 0o755, "whose files it holds is not known yet");
        restrict(&data).expect("is ours");
        assert_eq!(mode(&data), 0o700);
        std::fs::set_permissions(&data, Permissions::from_mode(0o1777)).expect("chmod");
        assert_eq!(make_private(&data).expect_err("like /tmp").kind(), ErrorKind::InvalidInput);
    }

    #[test]
    fn a_directory_that_another_user_prepared_is_refused() {
        if !rustix::process::geteuid().is_root() {
            torchfs_skip::skip("only root may give files to another user");
            return;
        }
        let directory = tempfile::tempdir().expect("directory");
        let [theirs, ours, link] = ["theirs", "ours", "link"].map(|name| directory.path().join(name));
        make_private(&theirs.join("below")).expect("makes");
        make_private(&ours).expect("makes");
        std::os::unix::fs::chown(&theirs, Some(1234), None).expect("chown");
        std::os::unix::fs::symlink(&ours, &link).expect("links");
        make_private(&link.join("new")).expect("a link of our own");
        std::os::unix::fs::lchown(&link, Some(1234), None).expect("chown");
        // The directory itself, a directory below it, one that does not exist yet, and a link to one of our
        // directories.
        for path in [theirs.clone(), theirs.join("below"), theirs.join("new"), link.clone(), link.join("newer")] {
            let error = make_private(&path).expect_err("refused");
            assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{}: {error}", path.display());
            assert!(error.to_string().contains("uid 1234"), "{error}");
        }
        // A file that other users put into a directory while it was open to them is also theirs.
        let open = directory.path().join("open");
        make_private(&open).expect("makes");
        std::fs::set_permissions(&open, Permissions::from_mode(0o777)).expect("chmod");
        make_private(&open).expect("is empty");
        std::os::unix::fs::symlink(&ours, open.join("files")).expect("links");
        std::os::unix::fs::lchown(open.join("files"), Some(1234), None).expect("chown");
        assert_eq!(make_private(&open).expect_err("refused").kind(), ErrorKind::PermissionDenied);
        assert!(!theirs.join("new").exists() && !ours.join("newer").exists(), "something was made before the check");
    }

    #[test]
    fn a_directory_that_every_user_can_replace_is_refused() {
        if !rustix::process::geteuid().is_root() {
            torchfs_skip::skip("ordinary users may use such a directory");
            return;
        }
        let directory = tempfile::tempdir().expect("a directory");
        let (shared, mine) = (directory.path().join("shared"), directory.path().join("shared/mine"));
        make_private(&mine).expect("makes");
        let set_mode = |mode| std::fs::set_permissions(&shared, Permissions::from_mode(mode)).expect("chmod");
        set_mode(0o777);
        for path in [&mine, &shared.join("new")] {
            let error = make_private(path).expect_err("refused");
            assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
            assert!(error.to_string().contains("chmod +t"), "{error}");
        }
        set_mode(0o1777);
        make_private(&mine).expect("as in /tmp");
    }

    #[test]
    fn a_link_that_another_user_left_in_a_directory_is_not_followed_after_chown() {
        if !rustix::process::geteuid().is_root() {
            torchfs_skip::skip("only root may give files to another user");
            return;
        }
        let directory = tempfile::tempdir().expect("directory");
        let [taken_over, private] = ["taken over", "private"].map(|name| directory.path().join(name));
        make_private(&taken_over).expect("makes");
        make_private(&private).expect("makes");
        std::os::unix::fs::symlink(&private, taken_over.join("recover")).expect("links");
        std::os::unix::fs::lchown(taken_over.join("recover"), Some(1234), None).expect("chown");
        let error = make_private(&taken_over).expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::PermissionDenied);
        assert!(error.to_string().contains("recover belongs to another user (uid 1234)"), "{error}");
    }
}
