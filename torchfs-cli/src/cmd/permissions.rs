//! `torchfs chmod` and `torchfs chown`: change the mode and the owner, which the kernel checks on a mount.

use super::paths::RemotePaths;
use crate::args::{ChmodArgs, ChownArgs, GlobalArgs, RemotePath};
use crate::exit::{BatchResult, CommandResult};
use futures::{StreamExt, TryStreamExt};
use std::ffi::OsString;
use std::future::ready;
use torchfs_core::Client;
use torchfs_protocol::meta::{Attr, AttrChange, FileKind};

/// Changes that are sent at a time. The client batches them.
const CHANGES_MAX: usize = 512;

/// Returns the change of an inode, which may be empty.
type ChangeRule<'a> = &'a (dyn Fn(&Attr) -> AttrChange + Sync);

pub async fn chmod(global: &GlobalArgs, args: ChmodArgs) -> CommandResult {
    let rule = |attr: &Attr| {
        let mode = match attr.kind {
            FileKind::Symlink => attr.mode,
            FileKind::Directory => args.mode.of_directory(attr.mode),
            _ => args.mode.of_file(attr.mode),
        };
        AttrChange { mode: (mode != attr.mode).then_some(mode), ..AttrChange::default() }
    };
    change_all(global, &args.paths, if args.recursive { usize::MAX } else { 0 }, &rule, "chmod").await
}

pub async fn chown(global: &GlobalArgs, args: ChownArgs) -> CommandResult {
    let rule = |attr: &Attr| {
        let (uid, gid) = (args.owner.uid.filter(|uid| *uid != attr.uid), args.owner.gid.filter(|gid| *gid != attr.gid));
        // As in chown(2), a program does not get the rights of its new owner or group.
        let set_id = attr.mode & if attr.mode & 0o010 == 0 { 0o4000 } else { 0o6000 };
        let loses_set_id = attr.kind == FileKind::File && set_id != 0 && uid.or(gid).is_some();
        AttrChange { uid, gid, mode: loses_set_id.then_some(attr.mode & !set_id), ..AttrChange::default() }
    };
    change_all(global, &args.paths, if args.recursive { usize::MAX } else { 0 }, &rule, "chown").await
}

/// Changes each path, and the entries below it up to a depth.
async fn change_all(
    global: &GlobalArgs,
    given: &[OsString],
    depth: usize,
    rule: ChangeRule<'_>,
    command: &'static str,
) -> CommandResult {
    let mut results = BatchResult::new(command);
    let RemotePaths { client, paths, .. } = RemotePaths::expand_to_change(global, given, &mut results).await?;
    for path in &paths {
        results.check(path, change_tree(&client, path, depth, rule).await)?;
    }
    results.finish()
}

async fn change_tree(client: &Client, path: &RemotePath, depth: usize, rule: ChangeRule<'_>) -> CommandResult {
    let top = client.stat(path.bytes()).await?;
    change_one(client, &top, rule).await?;
    if top.kind == FileKind::Directory && depth > 0 {
        let entries = client.walk_to_depth(path.bytes(), depth).try_filter(|entry| ready(!entry.attr.is_frozen()));
        let changes = entries.map(|entry| async move {
            let entry = entry?;
            change_one(client, &entry.attr, rule).await.map_err(|error| error.context(&entry.path))
        });
        changes.buffer_unordered(CHANGES_MAX).try_collect::<()>().await?;
    }
    Ok(())
}

async fn change_one(client: &Client, attr: &Attr, rule: ChangeRule<'_>) -> torchfs_core::Result<()> {
    match rule(attr) {
        change if change == AttrChange::default() => Ok(()),
        change => client.namespace().set_attr(attr.ino, change).await.map(drop),
    }
}
