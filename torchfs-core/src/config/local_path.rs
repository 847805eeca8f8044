//! Absolute paths on this machine, in the form that the table of mounts has.

use std::io;
use std::path::{Path, PathBuf};

/// The absolute path of a file that need not exist, with links followed.
pub fn real_path(path: &Path) -> io::Result<PathBuf> {
    match path.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => path_without_links(path),
        real => real,
    }
}

/// The absolute path of a file that need not exist. A link is followed only if it is not the last component.
pub fn path_without_links(path: &Path) -> io::Result<PathBuf> {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => {
            Ok(real_path(if parent.as_os_str().is_empty() { Path::new(".") } else { parent })?.join(name))
        }
        _ => path.canonicalize(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_on_the_way_are_followed() {
        let home = tempfile::tempdir().expect("a directory");
        let root = home.path().canonicalize().expect("exists");
        std::fs::create_dir(root.join("d")).expect("mkdir");
        std::os::unix::fs::symlink("d", root.join("l")).expect("link");
        let real = |path: &str| path_without_links(&root.join(path)).expect("found");
        assert_eq!(real("l"), root.join("l"));
        assert_eq!(real("l/x/y"), root.join("d/x/y"));
        assert_eq!(real("l/.."), root);
        assert_eq!(real("d/../l/x"), root.join("d/x"));
    }
}
