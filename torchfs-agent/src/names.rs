//! The requests about names and attributes.

use crate::answer::{EntryErrors, RequestError, RequestResult, attributes, done, listed, quoted, with_attributes};
use crate::frame::{FrameStream, header_pieces};
use crate::request::{AgentRequest, check_entries, required, required_path};
use crate::state::OWN_BYTES;
use futures::{StreamExt, stream};
use serde_json::json;
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;
use torchfs_core::meta::{AttrChange, FileKind, RenameMode, SetTime, Timestamp};
use torchfs_core::{Client, Context, Error, ErrorKind, Result};

/// Paths that are removed at a time. Concurrent changes share requests to metadata.
const REMOVALS_AT_A_TIME: usize = 128;

/// Trees that are removed at a time. Each sends large batches.
const TREES_AT_A_TIME: usize = 8;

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

/// Sends all answers of a listing but the last, which it returns.
pub async fn list(client: &Client, request: AgentRequest, stream: &mut FrameStream) -> io::Result<RequestResult> {
    let (path, depth) = match (required_path(request.path, "path"), request.depth.unwrap_or(Some(1))) {
        (Err(error), _) => return Ok(Err(error)),
        (_, Some(0)) => return Ok(Err(RequestError::invalid("`depth` is 1 or more, or null"))),
        (Ok(path), depth) => (path, depth.unwrap_or(usize::MAX)),
    };
    let header = |entries: &str, more: &str| format!(r#"{{"entries":[{entries}],"more":{more}}}"#);
    let (mut walk, mut entries) = (client.walk_to_depth(&path, depth), String::new());
    while let Some(entry) = walk.next().await {
        let entry = match entry {
            Ok(entry) => entry,
            Err(error) => return Ok(Err(error.into())),
        };
        if entries.len() >= OWN_BYTES {
            stream.answer(header(&std::mem::take(&mut entries), "true")).await?;
        }
        entries.extend((!entries.is_empty()).then_some(','));
        entries += &listed(last_names(entry.path.bytes(), entry.depth), &entry.attr);
    }
    Ok(Ok(header(&entries, "false")))
}

/// Sends the sizes and paths of all regular files below a directory, in several answers.
pub async fn list_files(client: &Client, request: AgentRequest, stream: &mut FrameStream) -> io::Result<()> {
    let mut listing =
        pin!(async { RequestResult::Ok(client.list_files(&required_path(request.path, "path")?).await?) });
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
        let header = json!({"count": count, "more": more, "digest": listing.digest(), "links": listing.links()});
        let length = ((sizes.len() + ends.len() + paths.len()) as u64).to_le_bytes().to_vec();
        let mut pieces = Vec::from([length, sizes, ends, paths].map(Into::into));
        pieces.extend(header_pieces(header.to_string()));
        stream.send(&pieces).await?;
        if !more {
            return Ok(());
        }
    }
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
    if !request.exclusive {
        client.rename(from, to).await?;
        return Ok(done());
    }
    let entry = async |path| {
        let resolved = client.namespace().resolve_no_follow(path).await?;
        let root = || Error::new(ErrorKind::InvalidInput, "this is the root directory");
        Ok::<_, Error>((resolved.parent, resolved.name.ok_or_else(root)?))
    };
    let renamed =
        async { client.namespace().rename(entry(&from).await?, entry(&to).await?, RenameMode::NoReplace).await };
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
