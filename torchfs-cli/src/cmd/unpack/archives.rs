//! Decides which archives the arguments of `torchfs unpack` mean. A path that exists on both sides is refused.

use crate::args::{GlobalArgs, RemotePath, UnpackArgs};
use crate::cmd::paths::RemotePaths;
use crate::cmd::{blocking, check_stdin, sources_and_target, stat_if_exists};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::printable;
use std::ffi::{OsStr, OsString};
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use torchfs_core::namespace::may_be_pattern;
use torchfs_core::{Client, ErrorKind, config};
use torchfs_transfer::ArchiveSource;

/// What the form of an argument and this machine say about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArchiveSide {
    Stdin,
    Local,
    Stored,
    /// An absolute path that exists on this machine. It may exist in TorchFS too.
    LocalUnlessStored,
}

/// The archives and the directory of a command line.
pub struct UnpackPaths {
    pub client: Client,
    pub archives: Vec<ArchiveSource>,
    pub target: RemotePath,
}

impl UnpackPaths {
    /// Finds the archives, and connects to the cluster.
    ///
    /// # Errors
    /// If an archive does not exist, or may mean two files.
    pub async fn find(global: &GlobalArgs, args: &UnpackArgs) -> CommandResult<Self> {
        let (given, target) = sources_and_target(&args.paths)?;
        let (names, is_local) = (given.to_vec(), args.local);
        let sides =
            blocking(move || names.iter().map(|name| side_of(name, is_local)).collect::<CommandResult<Vec<_>>>());
        let sides = sides.await?;
        if sides.iter().filter(|&&side| side == ArchiveSide::Stdin).count() > 1 {
            return Err(CommandError::usage("stdin can be read only once"));
        }
        let may_be_stored = |side: &ArchiveSide| matches!(side, ArchiveSide::Stored | ArchiveSide::LocalUnlessStored);
        let remote = given.iter().zip(&sides).filter(|(_, side)| may_be_stored(side)).map(|(name, _)| name);
        let remote: Vec<&OsString> = [&target].into_iter().chain(remote).collect();
        let RemotePaths { client, paths, .. } = RemotePaths::find(global, &remote).await?;
        let (mut paths, mut archives) = (paths.into_iter(), Vec::new());
        let mut next_path = || paths.next().expect("each argument has a path");
        let target = next_path();
        for (name, side) in given.iter().zip(sides) {
            match side {
                ArchiveSide::Stdin => archives.push(ArchiveSource::Stdin),
                ArchiveSide::Local => archives.push(ArchiveSource::Local(name.into())),
                ArchiveSide::Stored => archives.extend(stored(&client, &next_path()).await?),
                ArchiveSide::LocalUnlessStored => archives.push(only_local(&client, name, &next_path()).await?),
            }
        }
        Ok(UnpackPaths { client, archives, target })
    }
}

fn side_of(name: &OsStr, is_local: bool) -> CommandResult<ArchiveSide> {
    if name == "-" {
        check_stdin()?;
        return match std::io::stdin().is_terminal() {
            true => Err(CommandError::usage("stdin is a terminal, not an archive")),
            false => Ok(ArchiveSide::Stdin),
        };
    }
    let (path, bytes) = (Path::new(name), name.as_bytes());
    let is_marked = bytes.starts_with(b"//") || config::url_path(name).is_some();
    match (!is_local).then(|| config::locate(name)) {
        Some(Ok(located)) if located.mount.is_some() || is_marked || !path.exists() => Ok(ArchiveSide::Stored),
        Some(Ok(_)) => Ok(ArchiveSide::LocalUnlessStored),
        _ if path.try_exists().is_ok_and(|exists| !exists) => {
            let hint = match () {
                () if bytes.windows(3).any(|part| part == b"://") => "copy it into TorchFS first, with `torchfs put`",
                () if may_be_pattern(bytes) => {
                    "the shell expands patterns for this machine; a path in TorchFS begins with '/'"
                }
                () => "a path in TorchFS begins with '/'",
            };
            Err(CommandError::new(Exit::NotFound, "no such file on this machine").hint(hint).context(printable(bytes)))
        }
        _ => Ok(ArchiveSide::Local),
    }
}

/// The archives that a path or pattern names.
async fn stored(client: &Client, path: &RemotePath) -> CommandResult<impl Iterator<Item = ArchiveSource> + use<>> {
    let found = client.expand_sources(path).await.map_err(|error| match error.kind() {
        ErrorKind::NotFound => CommandError::from(error).hint("for archives on this machine, leave out the quotes"),
        _ => error.into(),
    });
    Ok(found.map_err(|failure| failure.context(path))?.into_iter().map(ArchiveSource::Stored))
}

async fn only_local(client: &Client, name: &OsStr, path: &RemotePath) -> CommandResult<ArchiveSource> {
    if stat_if_exists(client, path).await?.is_none() {
        return Ok(ArchiveSource::Local(name.into()));
    }
    let hint = format!("write /{path} for the one in TorchFS, or add --local");
    Err(CommandError::usage("exists in TorchFS and on this machine").hint(hint).context(path))
}
