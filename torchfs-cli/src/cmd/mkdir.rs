//! `torchfs mkdir`: creates directories.

use super::paths::{RemotePaths, check_parent};
use crate::args::{GlobalArgs, MkdirArgs, RemotePath};
use crate::exit::{BatchResult, CommandResult};
use torchfs_core::{Client, ErrorKind};

pub async fn run(global: &GlobalArgs, args: MkdirArgs) -> CommandResult {
    let RemotePaths { client, paths, .. } = RemotePaths::find(global, &args.paths).await?;
    let mut results = BatchResult::new("mkdir");
    for path in &paths {
        match args.parents {
            true => results.check(path, client.mkdir_all(path.bytes()).await.map(drop))?,
            false => results.check(path, make_one(&client, path).await)?,
        };
    }
    results.finish()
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
