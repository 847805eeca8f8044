//! `torchfs cat`, and `torchfs get` to stdout.

use super::paths::RemotePaths;
use super::{blocking, check_stdin};
use crate::args::{CatArgs, GlobalArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output;
use std::io::{self, Write};
use torchfs_core::Client;
use torchfs_protocol::meta::FileKind;
use torchfs_transfer::ContentReader;

pub async fn run(global: &GlobalArgs, args: CatArgs) -> CommandResult {
    let mut results = BatchResult::new("cat");
    // Files between two dashes are found together.
    for paths in args.paths.chunk_by(|one, next| (one == "-") == (next == "-")) {
        if paths[0] == "-" {
            results.note(stdin().await)?;
            continue;
        }
        let RemotePaths { client, paths, .. } = RemotePaths::expand(global, paths, &mut results).await?;
        for path in &paths {
            results.check(path, to_stdout(&client, path).await)?;
        }
    }
    results.finish()
}

/// Copies stdin to stdout.
async fn stdin() -> CommandResult {
    check_stdin()?;
    blocking(|| {
        let mut out = output::stdout();
        io::copy(&mut io::stdin().lock(), &mut out)?;
        Ok(out.flush()?)
    })
    .await
}

/// Writes the content of a file to stdout while it arrives. After an error, the bytes written so far are correct.
pub async fn to_stdout(client: &Client, path: &RemotePath) -> CommandResult {
    let file = match client.named_version(path.bytes()).await? {
        Some(version) => client.open_inode(version.attr.ino).await?,
        None => client.open(path.bytes()).await?,
    };
    if file.attr().kind == FileKind::Directory {
        return Err(CommandError::new(Exit::WrongType, "is a directory"));
    }
    // The open file keeps the content from being deleted meanwhile.
    let mut content = ContentReader::open(client, file.ino()).await?;
    while let Some(chunk) = content.next_bytes().await? {
        // On a thread of its own, since the reader of the pipe may be slow.
        blocking(move || Ok(io::stdout().lock().write_all(&chunk)?)).await?;
    }
    Ok(io::stdout().lock().flush()?)
}
