//! [`MountPath`]: a file that a mount on this machine shows, for commands that send requests to the mount.

use super::{DEADLINE, RemotePaths};
use crate::args::{GlobalArgs, RemotePath};
use crate::cmd::blocking;
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::printable;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use torchfs_core::Error;
use torchfs_core::config::local_path::real_path;
use torchfs_core::config::mount_table::bucket_url_of;
use torchfs_core::config::{MountedDirectory, mount_of, mounted_directories};
use torchfs_core::namespace::may_be_pattern;
use torchfs_protocol::text::shell_quoted;

/// A path in a mount on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountPath {
    pub mountpoint: PathBuf,
    /// From the root of the mount.
    pub path: String,
}

/// Whether a path has to exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Existence {
    Required,
    Optional,
}

impl MountPath {
    /// Finds the mount of an existing path, following links. A path in TorchFS is found if there is only one mount.
    /// Fails with `NotFound` if the path does not exist or is on no mount, and `Unavailable` if the mount hangs.
    pub async fn find(path: &Path) -> CommandResult<MountPath> {
        MountPath::of(path, Existence::Required).await
    }

    /// Finds the mount of a path that may no longer exist. Links are followed in the part that exists.
    pub async fn find_gone(path: &Path) -> CommandResult<MountPath> {
        MountPath::of(path, Existence::Optional).await
    }

    /// Finds existing paths, and replaces patterns by the paths that match. Reports paths that are not found.
    pub async fn find_all(
        global: &GlobalArgs,
        paths: &[PathBuf],
        results: &mut BatchResult,
    ) -> CommandResult<Vec<(String, MountPath)>> {
        let mut found = Vec::new();
        for path in paths {
            let shown = printable(path.as_os_str().as_bytes());
            match MountPath::find(path).await {
                Ok(place) => found.push((shown, place)),
                Err(failure) if failure.exit == Exit::NotFound && may_be_pattern(path.as_os_str().as_bytes()) => {
                    let matching = RemotePaths::expand(global, &[path], results).await?.paths;
                    let local = matching.iter().map(|remote| on_machine(path, remote));
                    for local in local.collect::<CommandResult<Vec<PathBuf>>>()? {
                        found.push((printable(local.as_os_str().as_bytes()), MountPath::find(&local).await?));
                    }
                }
                Err(failure) => results.note(Err(failure))?,
            }
        }
        Ok(found)
    }

    async fn of(path: &Path, existence: Existence) -> CommandResult<MountPath> {
        let shown = printable(path.as_os_str().as_bytes());
        let given = path.to_owned();
        let finding = tokio::time::timeout(DEADLINE, blocking(move || find(&given, existence))).await;
        let hangs = |_| Err(CommandError::new(Exit::Unavailable, "the mount does not respond"));
        finding.unwrap_or_else(hangs).map_err(|failure| failure.context(shown))
    }
}

/// The path on this machine of a match of `pattern`.
fn on_machine(pattern: &Path, matching: &RemotePath) -> CommandResult<PathBuf> {
    let mount = match mount_of(&std::path::absolute(pattern).unwrap_or_else(|_| pattern.to_owned()))? {
        Some(mount) => mount,
        None => only_of(cluster_mounts()?)?,
    };
    mount.path_on_machine(matching.bytes()).ok_or_else(|| not_shown(&mount, matching))
}

fn not_shown(mount: &MountedDirectory, path: &RemotePath) -> CommandError {
    let (point, directory) = (mount.point.display(), printable(&mount.directory));
    CommandError::new(Exit::NotFound, format!("the mount on {point} shows only {directory}")).context(path)
}

/// Finds the only mount on this machine. Fails with `NotFound` if there is no mount, and `Usage` if there are several.
pub fn only_mount() -> CommandResult<MountedDirectory> {
    only_of(mounted_directories()?)
}

/// The mounts that can show a path in TorchFS. Those of buckets cannot.
pub fn cluster_mounts() -> CommandResult<Vec<MountedDirectory>> {
    let mut mounts = mounted_directories()?;
    mounts.retain(|mount| !matches!(bucket_url_of(&mount.point), Ok(Some(_))));
    Ok(mounts)
}

fn only_of(mut mounts: Vec<MountedDirectory>) -> CommandResult<MountedDirectory> {
    match (mounts.pop(), mounts.as_slice()) {
        (Some(only), []) => Ok(only),
        (None, _) => Err(CommandError::new(Exit::NotFound, "there is no TorchFS mount on this machine")
            .hint("`torchfs mount MOUNTPOINT` creates one; torchfs:// as the path means the agent instead")),
        (Some(last), others) => {
            let all: Vec<String> =
                others.iter().chain([&last]).map(|mount| mount.point.display().to_string()).collect();
            let message = format!("there are several mounts: {}", all.join(", "));
            Err(CommandError::new(Exit::Usage, message).hint("add one of them to the command"))
        }
    }
}

fn find(given: &Path, existence: Existence) -> CommandResult<MountPath> {
    let real = match existence {
        Existence::Required => given.canonicalize(),
        Existence::Optional => real_path(given),
    };
    let mount = match &real {
        Ok(real) => mount_of(real)?,
        Err(_) => None,
    };
    match (real, mount) {
        (Ok(real), Some(mount)) => below(mount.point, &real),
        (Err(error), _) if error.kind() != io::ErrorKind::NotFound => Err(mount_error(given, "find it", error)),
        _ => find_in_only_mount(given, existence),
    }
}

/// Finds a path that is on no mount as a path of this machine: it is one in TorchFS.
fn find_in_only_mount(given: &Path, existence: Existence) -> CommandResult<MountPath> {
    let missing = CommandError::new(Exit::NotFound, "no such file or directory");
    if std::path::absolute(given).is_ok_and(|path| mount_of(&path).is_ok_and(|mount| mount.is_some())) {
        return Err(missing);
    }
    let mounts = cluster_mounts()?;
    let remote = RemotePath::parse(given.as_os_str()).ok();
    let local = mounts.first().zip(remote).and_then(|(mount, remote)| mount.path_on_machine(remote.bytes()));
    if let ([only], Some(local)) = (mounts.as_slice(), &local) {
        match local.canonicalize() {
            Ok(real) => return below(only.point.clone(), &real),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(mount_error(local, "find it", error)),
            Err(_) if existence == Existence::Optional => return below(only.point.clone(), local),
            Err(_) => {}
        }
    }
    let is_here = given.exists();
    let hint = match (mounted_directories()?.first(), local) {
        (None, _) => "there is no mount on this machine; `torchfs mount MOUNTPOINT` creates one, and torchfs:///PATH \
                      means the cache of the agent"
            .to_owned(),
        (Some(_), Some(local)) if !is_here => format!("use the path in a mount, like {}", local.display()),
        (Some(first), _) => format!("use a path below {}, where TorchFS is mounted", first.point.display()),
    };
    let failure = if is_here { CommandError::new(Exit::NotFound, "is in no mounted TorchFS") } else { missing };
    Err(failure.hint(hint))
}

fn below(mountpoint: PathBuf, real: &Path) -> CommandResult<MountPath> {
    let below = real.strip_prefix(&mountpoint).unwrap_or(real);
    let path = below.to_str().ok_or_else(|| {
        let hint = "use its parent directory, which may contain such names";
        CommandError::usage("the path is not valid UTF-8").hint(hint)
    })?;
    Ok(MountPath { path: format!("/{path}"), mountpoint })
}

/// The failure for an I/O error of a mount, with a hint for a killed mount or an unreachable cluster.
pub fn mount_error(path: &Path, what: &str, error: io::Error) -> CommandError {
    explain_mount_error(path, Error::io(what, error))
}

/// As [`mount_error`], for an error of the library.
pub fn explain_mount_error(path: &Path, error: Error) -> CommandError {
    match error.os_error() {
        Some(libc::ENOTCONN) => killed_mount_error(path),
        Some(libc::EIO) => {
            CommandError::from(error).hint("the cluster may be down: check `torchfs status` and the log of the mount")
        }
        _ => error.into(),
    }
}

fn killed_mount_error(path: &Path) -> CommandError {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mount = mount_of(&absolute).ok().flatten();
    let mountpoint = mount.map_or("MOUNTPOINT".to_owned(), |mount| shell_quoted(mount.point));
    let url = bucket_url_of(&absolute).ok().flatten().map(|url| shell_quoted(url) + " ").unwrap_or_default();
    let hint =
        format!("`torchfs mount {url}{mountpoint}` mounts it again; `torchfs umount {mountpoint}` only cleans up");
    CommandError::new(Exit::Unavailable, "the process of the mount was killed").hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hint_for_a_killed_mount_mounts_it_again() {
        let text_of = |errno| {
            let failure = mount_error(Path::new("/no/mount"), "ask", io::Error::from_raw_os_error(errno));
            failure.context("/no/mount").lines("stats").join("\n")
        };
        let text = text_of(libc::ENOTCONN);
        assert!(text.starts_with("torchfs: stats /no/mount: the process of the mount was killed\n"), "{text}");
        assert!(text.contains("`torchfs mount ") && text.contains("`torchfs umount "), "{text}");
        let text = text_of(libc::EIO);
        assert!(text.contains("ask: Input/output error") && text.contains("`torchfs status`"), "{text}");
        assert!(!text_of(libc::EACCES).contains('`'), "no hint for other errors");
    }
}
