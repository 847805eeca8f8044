//! The requests about names and attributes.

use crate::answer::{EntryErrors, RequestError, RequestResult, attributes, done, listed, quoted, with_attributes};
use crate::frame::{FrameStream, header_pieces};
use crate::indexes::bound_directory;
use crate::request::{AgentRequest, check_entries, required, required_path};
use crate::state::OWN_BYTES;
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, stream};
use serde_json::json;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::client::DatasetListing;
use torchfs_core::namespace::{TreePage, TreePages, TreeRoot};
use torchfs_core::{Client, Context, Error, ErrorKind, RemotePath, Result};
use torchfs_protocol::meta::publish::is_staging_name;
use torchfs_protocol::meta::{AttrChange, DirEntry, FileKind, RenameMode, SetTime, Timestamp};

/// Paths that are removed at a time. Concurrent changes share requests to metadata.
const REMOVALS_AT_A_TIME: usize = 128;

/// Trees that are removed at a time. Each sends large batches.
const TREES_AT_A_TIME: usize = 8;

/// Directories whose first pages are requested at a time.
const DIRECTORIES_AT_A_TIME: usize = 8;

/// Entries in one answer of `list_directories`. Its links are resolved at the same time.
const ENTRIES_PER_ANSWER: usize = 128;

/// While a listing takes long, an empty answer follows after this time, so that the peer keeps waiting.
const LISTING_SIGN_INTERVAL: Duration = Duration::from_secs(2);

pub async fn stat(client: &Client, request: AgentRequest) -> RequestResult {
    let path = required_path(request.path, "path")?;
    let attr = if request.no_follow { client.lstat(&path).await? } else { client.stat(&path).await? };
    if attr.kind != FileKind::Symlink {
        return Ok(with_attributes(&attr));
    }
    let target = client.namespace().read_link(attr.ino).await?;
    Ok(format!(r#"{{"attributes":{},"target":{}}}"#, attributes(&attr), quoted(&target)))
}

/// The settings that each directory has itself, and does not inherit.
pub async fn settings(client: &Client, request: AgentRequest) -> RequestResult {
    let paths = required(request.paths, "paths")?;
    check_entries(paths.len())?;
    let mut directories = Vec::new();
    for some in paths.chunks(ENTRIES_PER_ANSWER) {
        directories
            .extend(try_join_all(some.iter().map(|path| client.stat(&path.0))).await?.into_iter().map(|attr| attr.ino));
    }
    Ok(json!({"settings": client.own_settings(&directories).await?}).to_string())
}

/// Sends all answers of a listing but the last, which it returns.
pub async fn list(client: &Client, request: AgentRequest, stream: &mut FrameStream) -> io::Result<RequestResult> {
    let (path, depth) = match (required_path(request.path, "path"), request.depth.unwrap_or(Some(1))) {
        (Err(error), _) => return Ok(Err(error)),
        (_, Some(0)) => return Ok(Err(RequestError::invalid("`depth` is 1 or more, or null"))),
        (Ok(path), depth) => (path, depth.unwrap_or(usize::MAX)),
    };
    let header = |entries: &str, more: &str| format!(r#"{{"entries":[{entries}],"more":{more}}}"#);
    let top = match client.stat(&path).await {
        Ok(top) => top,
        Err(error) => return Ok(Err(error.into())),
    };
    let top = match depth {
        1 => TreeRoot::whole(top.ino),
        _ if request.skip_snapshots => TreeRoot::from(&top),
        _ => TreeRoot::from(&top).with_snapshots(),
    };
    let mut tree = TreePages::new(client.namespace(), top, RemotePath::new(&path[..]), depth);
    let mut entries = String::new();
    while let Some(page) = tree.next_page().await.transpose() {
        let page = match page {
            Ok(page) => page,
            Err(error) => return Ok(Err(error.into())),
        };
        let snapshots = page.omitted.iter().filter(|entry| !is_staging_name(entry.name.as_bytes()));
        for entry in page.listing.entries.iter().chain(snapshots) {
            if entries.len() >= OWN_BYTES {
                stream.answer(header(&std::mem::take(&mut entries), "true")).await?;
            }
            entries.extend((!entries.is_empty()).then_some(','));
            let path = page.directory.join(entry.name.as_bytes());
            entries += &listed(last_names(path.bytes(), page.depth), &entry.attr);
        }
    }
    Ok(Ok(header(&entries, "false")))
}

/// Sends the entries of several directories, with the attributes of what their links lead to. Returns the last answer.
pub async fn list_directories(
    client: &Client,
    request: AgentRequest,
    stream: &mut FrameStream,
) -> io::Result<RequestResult> {
    let paths = match required(request.paths, "paths").and_then(|paths| check_entries(paths.len()).map(|()| paths)) {
        Ok(paths) => paths,
        Err(error) => return Ok(Err(error)),
    };
    let mut index = 0;
    for some in paths.chunks(DIRECTORIES_AT_A_TIME) {
        for begun in join_all(some.iter().map(|path| first_page(client, &path.0))).await {
            match begun {
                Ok((tree, page)) => match send_directory(client, index, tree, page, stream).await? {
                    Ok(()) => index += 1,
                    Err(error) => return Ok(Err(error.into())),
                },
                Err(error) => return Ok(Err(error.into())),
            }
        }
    }
    Ok(Ok(json!({"more": false}).to_string()))
}

async fn first_page(client: &Client, path: &[u8]) -> Result<(TreePages, Option<TreePage>)> {
    let top = TreeRoot::from(&client.stat(path).await?).with_snapshots();
    let mut tree = TreePages::new(client.namespace(), top, RemotePath::new(path), 1);
    let page = tree.next_page().await?;
    Ok((tree, page))
}

async fn send_directory(
    client: &Client,
    index: usize,
    mut tree: TreePages,
    mut next: Option<TreePage>,
    stream: &mut FrameStream,
) -> io::Result<Result<()>> {
    while let Some(TreePage { directory, listing, .. }) = next {
        for some in listing.entries.chunks(ENTRIES_PER_ANSWER) {
            let (links, others): (Vec<_>, Vec<_>) = some.iter().partition(|entry| entry.attr.kind == FileKind::Symlink);
            let links = match try_join_all(links.into_iter().map(|link| followed(client, &directory, link))).await {
                Ok(links) => links.join(","),
                Err(error) => return Ok(Err(error)),
            };
            let others: Vec<_> = others.into_iter().map(|entry| listed(entry.name.as_bytes(), &entry.attr)).collect();
            let entries = others.join(",");
            stream
                .answer(format!(r#"{{"index":{index},"entries":[{entries}],"links":[{links}],"more":true}}"#))
                .await?;
        }
        next = match tree.next_page().await {
            Ok(next) => next,
            Err(error) => return Ok(Err(error)),
        };
    }
    Ok(Ok(()))
}

/// The entry of a link with the attributes of its target. One that leads nowhere keeps its own.
async fn followed(client: &Client, directory: &RemotePath, link: &DirEntry) -> Result<String> {
    use ErrorKind::{NameTooLong, NotDirectory, NotFound, PermissionDenied, SymlinkLoop};
    let name = link.name.as_bytes();
    match client.stat(directory.join(name)).await {
        Ok(target) => Ok(listed(name, &target)),
        Err(error)
            if matches!(error.kind(), NotFound | NotDirectory | SymlinkLoop | NameTooLong | PermissionDenied) =>
        {
            Ok(listed(name, &link.attr))
        }
        Err(error) => Err(error),
    }
}

/// Sends the sizes and paths of all regular files below a directory, in several answers.
pub async fn list_files(client: &Client, request: AgentRequest, stream: &mut FrameStream) -> io::Result<()> {
    let mut listing = pin!(async { listing_at(client, &required_path(request.path, "path")?, request.bound).await });
    let listing = loop {
        match timeout(LISTING_SIGN_INTERVAL, &mut listing).await {
            Ok(Ok(listing)) => break listing,
            Ok(Err(error)) => return stream.answer(error.header()).await,
            Err(_) => stream.answer(json!({"count": 0, "more": true}).to_string()).await?,
        }
    };
    let mut files = (0..listing.count()).map(|position| listing.get(position));
    loop {
        let (mut sizes, mut ends, mut paths) = (Vec::new(), Vec::new(), Vec::new());
        while sizes.len() + ends.len() + paths.len() < OWN_BYTES
            && let Some((size, [directory, name])) = files.next()
        {
            [directory, name, b"\0"].iter().for_each(|part| paths.extend_from_slice(part));
            sizes.extend(size.to_le_bytes());
            ends.extend((paths.len() as u32).to_le_bytes());
        }
        let (count, more) = (ends.len() / 4, files.len() > 0);
        let header = json!({"count": count, "more": more, "digest": listing.digest(), "links": listing.links(),
            "special_files": listing.special_files()});
        let length = ((sizes.len() + ends.len() + paths.len()) as u64).to_le_bytes().to_vec();
        let mut pieces = Vec::from([length, sizes, ends, paths].map(Into::into));
        pieces.extend(header_pieces(header.to_string()));
        stream.send(&pieces).await?;
        if !more {
            return Ok(());
        }
    }
}

pub async fn listing_at(client: &Client, path: &[u8], bound: Option<u64>) -> RequestResult<DatasetListing> {
    Ok(match bound {
        Some(bound) => bound_directory(client, path, bound).await?.listing(client).await?,
        None => client.list_files(path).await?,
    })
}

/// The last `count` names of a path.
fn last_names(path: &[u8], count: usize) -> &[u8] {
    let mut slashes = (0..path.len()).rev().filter(|&at| path[at] == b'/');
    slashes.nth(count.saturating_sub(1)).map_or(path, |slash| &path[slash + 1..])
}

pub async fn mkdir(client: &Client, request: AgentRequest) -> RequestResult {
    let path = required_path(request.path, "path")?;
    if request.parents {
        match client.stat(&path).await {
            Ok(attr) if attr.kind == FileKind::Directory => return Ok(done()),
            _ => {}
        }
    }
    let restricted = client.with_creator(client.owner(), client.umask() | !request.mode.unwrap_or(0o777));
    if request.parents {
        restricted.mkdir_all(path).await?
    } else {
        restricted.mkdir(path).await?
    };
    Ok(done())
}

pub async fn rename(client: &Client, request: AgentRequest) -> RequestResult {
    let (from, to) = (required_path(request.from, "from")?, required_path(request.to, "to")?);
    let mode = match (request.exclusive, request.exchange) {
        (false, false) => return Ok(client.rename(from, to).await.map(|()| done())?),
        (true, false) => RenameMode::NoReplace,
        (false, true) => RenameMode::Exchange,
        (true, true) => return Err(RequestError::invalid("a rename is `exclusive` or an `exchange`, not both")),
    };
    let entry = async |path| {
        let resolved = client.namespace().resolve_no_follow(path).await?;
        let root = || Error::new(ErrorKind::InvalidInput, "this is the root directory");
        Ok::<_, Error>((resolved.parent, resolved.name.ok_or_else(root)?))
    };
    let renamed = async { client.vfs().rename(entry(&from).await?, entry(&to).await?, mode).await };
    renamed
        .await
        .context(|| format!("rename {} to {}", String::from_utf8_lossy(&from), String::from_utf8_lossy(&to)))?;
    Ok(done())
}

pub async fn remove(client: &Client, request: AgentRequest) -> RequestResult {
    let (paths, is_recursive) = (required(request.paths, "paths")?, request.recursive);
    check_entries(paths.len())?;
    let removals = stream::iter(paths).map(|path| async move {
        if is_recursive { client.remove_all(path.0).await.map(drop) } else { client.unlink(path.0).await }
    });
    let at_a_time = if is_recursive { TREES_AT_A_TIME } else { REMOVALS_AT_A_TIME };
    let results: Vec<Result<()>> = removals.buffered(at_a_time).collect().await;
    Ok(results.into_iter().collect::<EntryErrors>().header())
}

pub async fn rmdir(client: &Client, request: AgentRequest) -> RequestResult {
    client.rmdir(required_path(request.path, "path")?).await?;
    Ok(done())
}

pub async fn touch(client: &Client, request: AgentRequest) -> RequestResult {
    let mtime = request.mtime_ns.map_or(SetTime::Now, |nanos| SetTime::At(Timestamp::from_nanos(nanos.into())));
    let change = AttrChange { mtime: Some(mtime), ..AttrChange::default() };
    Ok(with_attributes(&client.set_attr(required_path(request.path, "path")?, change).await?))
}
