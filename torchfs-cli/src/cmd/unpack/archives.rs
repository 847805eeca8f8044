//! Decides which archives or trees the arguments of `torchfs unpack` mean. A path that exists on both sides is refused.

use crate::args::{GlobalArgs, RemotePath, UnpackArgs};
use crate::cmd::objects::{check_flags, copy_failure, parse_url};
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
use torchfs_objects::{ObjectSource, ObjectUrl};
use torchfs_protocol::meta::FileKind;
use torchfs_transfer::{ArchiveSource, CompressedSource};

/// What the form of an argument and this machine say about it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArchiveSide {
    Stdin,
    Url,
    Local,
    Stored,
    /// An absolute path that exists on this machine. It may exist in TorchFS too.
    LocalUnlessStored,
}

/// The archives and the directory of a command line.
pub struct UnpackPaths {
    pub client: Client,
    pub sources: UnpackSources,
    pub target: RemotePath,
}

pub enum UnpackSources {
    Archives(Vec<ArchiveSource>),
    Trees(Vec<CompressedSource>),
}

impl UnpackSources {
    pub fn names(&self) -> Vec<String> {
        match self {
            UnpackSources::Archives(archives) => archives.iter().map(ToString::to_string).collect(),
            UnpackSources::Trees(trees) => trees.iter().map(ToString::to_string).collect(),
        }
    }

    /// Archives, unless a URL, the flag or a directory in the first place selects decompression.
    async fn of(
        client: &Client,
        args: &UnpackArgs,
        paths: Vec<ArchiveSource>,
        urls: &[ObjectUrl],
    ) -> CommandResult<Self> {
        if let ([first, ..], [], false) = (paths.as_slice(), urls, args.decompress)
            && !is_directory(client, first.clone()).await?
        {
            return Ok(UnpackSources::Archives(paths));
        }
        let mut trees = Vec::new();
        for path in paths {
            if !args.decompress && !is_directory(client, path.clone()).await? {
                let hint = "unpack archives with a command of their own, or add --decompress";
                return Err(CommandError::usage("is a file among directories").hint(hint).context(path.to_string()));
            }
            trees.push(match path {
                ArchiveSource::Stored(path) => CompressedSource::Stored(path),
                ArchiveSource::Local(path) => CompressedSource::Local(path),
                _ => return Err(CommandError::usage("stdin has no name that its decompressed file could get")),
            });
        }
        for url in urls {
            let (objects, object) =
                Box::pin(ObjectSource::locate(url, &args.bucket.access())).await.map_err(copy_failure)?;
            if object.is_some() && !args.decompress {
                let hint = "copy an archive into TorchFS first, with `torchfs put`; for other files, add --decompress";
                return Err(CommandError::usage("the URL names a single file").hint(hint));
            }
            trees.push(CompressedSource::Objects(objects, object));
        }
        Ok(UnpackSources::Trees(trees))
    }
}

async fn is_directory(client: &Client, path: ArchiveSource) -> CommandResult<bool> {
    match path {
        ArchiveSource::Stored(path) => Ok(client.stat(path).await?.kind == FileKind::Directory),
        ArchiveSource::Local(path) => blocking(move || Ok(path.is_dir())).await,
        _ => Ok(false),
    }
}

impl UnpackPaths {
    /// Finds the archives, and connects to the cluster. Fails if an archive does not exist, or may mean two files.
    pub async fn find(global: &GlobalArgs, args: &UnpackArgs) -> CommandResult<Self> {
        let (given, target) = sources_and_target(&args.paths)?;
        let (names, is_local) = (given.to_vec(), args.local);
        let sides =
            blocking(move || names.iter().map(|name| side_of(name, is_local)).collect::<CommandResult<Vec<_>>>());
        let sides = sides.await?;
        check_flags(sides.contains(&ArchiveSide::Url), &args.bucket, &[("-p", args.preserve_permissions)])?;
        if sides.iter().filter(|&&side| side == ArchiveSide::Stdin).count() > 1 {
            return Err(CommandError::usage("stdin can be read only once"));
        }
        let may_be_stored = |side: &ArchiveSide| matches!(side, ArchiveSide::Stored | ArchiveSide::LocalUnlessStored);
        let remote = given.iter().zip(&sides).filter(|(_, side)| may_be_stored(side)).map(|(name, _)| name);
        let remote: Vec<&OsString> = [&target].into_iter().chain(remote).collect();
        let RemotePaths { client, paths, .. } = RemotePaths::find(global, &remote).await?;
        let mut paths = paths.into_iter();
        let mut archives = Vec::new();
        let mut urls = Vec::new();
        let mut next_path = || paths.next().expect("each argument has a path");
        let target = next_path();
        for (name, side) in given.iter().zip(sides) {
            match side {
                ArchiveSide::Stdin => archives.push(ArchiveSource::Stdin),
                ArchiveSide::Url => urls.extend(parse_url(name)?),
                ArchiveSide::Local => archives.push(ArchiveSource::Local(name.into())),
                ArchiveSide::Stored => archives.extend(stored(&client, &next_path()).await?),
                ArchiveSide::LocalUnlessStored => archives.push(only_local(&client, name, &next_path()).await?),
            }
        }
        let sources = Box::pin(UnpackSources::of(&client, args, archives, &urls)).await?;
        Ok(UnpackPaths { client, sources, target })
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
    if config::url_path(name).is_none() && parse_url(name)?.is_some() {
        return Ok(ArchiveSide::Url);
    }
    let path = Path::new(name);
    let bytes = name.as_bytes();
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
        ErrorKind::NotFound => CommandError::from(error).hint("for archives on this machine, omit the quotes"),
        _ => error.into(),
    });
    Ok(found.map_err(|failure| failure.context(path))?.into_iter().map(ArchiveSource::Stored))
}

async fn only_local(client: &Client, name: &OsStr, path: &RemotePath) -> CommandResult<ArchiveSource> {
    if stat_if_exists(client, path).await?.is_none() {
        return Ok(ArchiveSource::Local(name.into()));
    }
    let hint = format!("write torchfs://{path} for the one in TorchFS, or add --local");
    Err(CommandError::usage("exists in TorchFS and on this machine").hint(hint).context(path))
}
