//! `torchfs ln`: creates hard and symbolic links.

use super::paths::{RemotePaths, find_path};
use super::{TargetPath, program, sources_and_target};
use crate::args::{GlobalArgs, LnArgs, RemotePath};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::{printable, shell_quoted};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use torchfs_core::{Error, ErrorKind};

pub async fn run(global: &GlobalArgs, args: LnArgs) -> CommandResult {
    let last = args.target.as_bytes().rsplit(|&byte| byte == b'/').find(|part| !part.is_empty()).map(OsStr::from_bytes);
    let (made, path) = if args.symbolic {
        let (client, path) = find_path(global, &args.path).await?;
        let path = TargetPath::find(&client, path, 1).await?.path(last)?;
        (client.symlink(args.target.as_bytes(), path.bytes()).await, path)
    } else {
        let RemotePaths { client, paths, .. } = RemotePaths::find(global, &[&args.target, &args.path]).await?;
        let (existing, path) = sources_and_target(&paths)?;
        let path = TargetPath::find(&client, path, 1).await?.path(last)?;
        (client.link(existing[0].bytes(), path.bytes()).await, path)
    };
    made.map(|_| ()).map_err(|error| refused(error, &args.target, &path))
}

fn refused(error: Error, target: &OsStr, path: &RemotePath) -> CommandError {
    // The only `NotPermitted` error that all users can get here is a hard link to a directory.
    if error.kind() == ErrorKind::NotPermitted {
        let failure = CommandError::new(Exit::WrongType, "is a directory, which cannot have hard links");
        let command = format!("{} ln -s {} {}", program(), shell_quoted(target.as_bytes()), shell_quoted(path.bytes()));
        return failure.context(printable(target.as_bytes())).hint(format!("create a symbolic link: {command}"));
    }
    CommandError::from(error).context(path)
}
