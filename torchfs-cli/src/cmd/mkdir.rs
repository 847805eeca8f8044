//! `torchfs mkdir`: creates directories.

use super::paths::{RemotePaths, check_parent};
use super::stat_if_exists;
use crate::args::{GlobalArgs, MkdirArgs, RemotePath};
use crate::exit::{BatchResult, CommandResult};
use torchfs_core::{Client, ErrorKind};
use torchfs_protocol::meta::{AttrChange, FileKind};

pub async fn run(global: &GlobalArgs, args: MkdirArgs) -> CommandResult {
    let RemotePaths { client, paths, .. } = RemotePaths::find(global, &args.paths).await?;
    let mut results = BatchResult::new("mkdir");
    for path in &paths {
        results.check(path, make(&client, path, &args).await)?;
    }
    results.finish()
}

async fn make(client: &Client, path: &RemotePath, args: &MkdirArgs) -> CommandResult {
    let Some(mode) = args.mode.as_ref().map(|mode| mode.of_directory(0o777)) else {
        return if args.parents {
            Ok(client.mkdir_all(path.bytes()).await.map(drop)?)
        } else {
            make_one(client, path).await
        };
    };
    // The directory is never more open than its mode.
    let creator = client.with_creator(client.owner(), !mode & 0o777);
    if args.parents {
        client.mkdir_all(path.parent().bytes()).await?;
        if stat_if_exists(client, path).await?.is_some_and(|attr| attr.kind == FileKind::Directory) {
            return Ok(());
        }
    }
    make_one(&creator, path).await?;
    if mode & !0o777 != 0 {
        client.set_attr(path.bytes(), AttrChange { mode: Some(mode), ..AttrChange::default() }).await?;
    }
    Ok(())
}

async fn make_one(client: &Client, path: &RemotePath) -> CommandResult {
    match client.mkdir(path.bytes()).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            check_parent(client, path).await?;
            Err(error.into())
        }
        made => Ok(made.map(drop)?),
    }
}
