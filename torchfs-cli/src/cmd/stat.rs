//! `torchfs stat`: attributes of a path and where its content is stored.

use super::paths::RemotePaths;
use crate::args::{GlobalArgs, RemotePath, StatArgs};
use crate::exit::{BatchResult, CommandError, CommandResult};
use crate::output::json::StoredContent;
use crate::output::{self, count_text, json, kind_text, mode_text, size_text, time_text};
use futures::{StreamExt, stream};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::SystemTime;
use torchfs_core::Client;
use torchfs_core::layout::Profile;
use torchfs_protocol::meta::{Attr, FileKind};

/// Concurrent requests: enough to hide the round trip.
const REQUESTS: usize = 16;

/// Attributes and content of a path.
struct FileInfo {
    attr: Attr,
    target: Option<Vec<u8>>,
    content: Option<StoredContent>,
    policy: Option<(Profile, bool)>,
    /// Why its last save has failed.
    failed_save: Option<String>,
}

pub async fn run(global: &GlobalArgs, args: StatArgs) -> CommandResult {
    let mut results = BatchResult::new("stat");
    let RemotePaths { client, paths, .. } = RemotePaths::expand(global, &args.paths, &mut results).await?;
    let mut out = output::stdout();
    let mut entries = Vec::new();
    let mut found = stream::iter(&paths).map(async |path| (path, find(&client, path).await)).buffered(REQUESTS);
    while let Some((path, info)) = found.next().await {
        match info {
            Ok(info) if args.json => entries.push(json_entry(path, &info)),
            Ok(info) => write_text(&mut out, path, &info)?,
            Err(failure) => results.note(Err(failure.context(path)))?,
        }
    }
    if args.json {
        json::write(&mut out, &entries)?;
    }
    out.flush()?;
    results.finish()
}

async fn find(client: &Client, path: &RemotePath) -> CommandResult<FileInfo> {
    let attr = client.lstat(path.bytes()).await?;
    let mut info = FileInfo { attr, target: None, content: None, policy: None, failed_save: None };
    match info.attr.kind {
        FileKind::File => {
            let file = client.content().open(info.attr.ino).await?;
            let (extents, mut stripes): (_, Vec<_>) = file.stripe_extents()?.into_iter().unzip();
            stripes.sort_by_key(|stripe| stripe.id);
            stripes.dedup_by_key(|stripe| stripe.id);
            let stripes = stripes.into_iter().map(Arc::unwrap_or_clone).collect();
            let (origin_bytes, origin_url) = (file.origin_bytes(), client.content().origin_url(&file).await?);
            info.content = Some(StoredContent { extents, stripes, origin_bytes, origin_url });
            info.attr = file.attr().clone();
            let save = client.namespace().failed_save(info.attr.ino).await?;
            info.failed_save = save.filter(|save| save.counts_at(SystemTime::now().into())).map(|save| save.message);
        }
        FileKind::Directory => info.policy = Some(client.namespace().profile(info.attr.ino).await?),
        FileKind::Symlink => info.target = Some(client.namespace().read_link(info.attr.ino).await?),
        FileKind::Fifo | FileKind::Socket | FileKind::CharDevice | FileKind::BlockDevice => {}
    }
    Ok::<_, CommandError>(info)
}

fn json_entry(path: &RemotePath, info: &FileInfo) -> impl Serialize + use<> {
    let entry = json::entry(path.bytes(), &info.attr, info.target.as_deref());
    json::stat(entry, info.policy.map(|(profile, _)| profile), info.content.as_ref(), info.failed_save.clone())
}

fn write_text(out: &mut impl Write, path: &RemotePath, info: &FileInfo) -> io::Result<()> {
    let attr = &info.attr;
    writeln!(out, "{path}")?;
    let mut line = |name: &str, value: String| writeln!(out, "  {name:<9} {value}");
    match &info.target {
        Some(target) => line("type", format!("link to {}", output::printable(target)))?,
        None => line("type", kind_text(attr.kind).to_owned())?,
    }
    line("size", size_line(attr))?;
    line("mode", format!("{:04o} {}", attr.mode, mode_text(attr.kind, attr.mode)))?;
    line("owner", format!("{}:{}", attr.uid, attr.gid))?;
    line("links", attr.nlink.to_string())?;
    line("inode", format!("{}, version {}", attr.ino, attr.version))?;
    line("modified", time_text(attr.mtime))?;
    line("changed", time_text(attr.ctime))?;
    if let Some(cause) = &info.failed_save {
        line("last save", format!("failed: {}", output::printable(cause.as_bytes())))?;
    }
    if let Some((profile, own)) = info.policy {
        line("policy", format!("{profile} ({})", if own { "set here" } else { "inherited" }))?;
    }
    if let Some(content) = &info.content {
        line("stored", stored_line(content))?;
        line("nodes", nodes_line(content))?;
        if let Some(url) = &content.origin_url {
            line(
                "origin",
                format!("{} only at {}", size_text(content.origin_bytes), output::printable(url.as_bytes())),
            )?;
        }
    }
    Ok(())
}

fn size_line(attr: &Attr) -> String {
    match attr.kind {
        FileKind::Directory => format!("{} entries", count_text(attr.size)),
        _ if attr.allocated < attr.size => {
            format!("{} bytes ({}), {} allocated", attr.size, size_text(attr.size), size_text(attr.allocated))
        }
        _ => format!("{} bytes ({})", attr.size, size_text(attr.size)),
    }
}

fn stored_line(content: &StoredContent) -> String {
    let shapes: BTreeMap<String, usize> = content.stripes.iter().fold(BTreeMap::new(), |mut shapes, stripe| {
        *shapes.entry(stripe.shape.profile.to_string()).or_default() += 1;
        shapes
    });
    let stripes: Vec<String> = shapes.iter().map(|(profile, count)| format!("{count} of {profile}")).collect();
    let degraded = content.stripes.iter().filter(|stripe| stripe.is_under_spread()).count();
    let extents = content.extents.len();
    let stripes = if stripes.is_empty() { "none".to_owned() } else { stripes.join(", ") };
    let note = if degraded > 0 { format!(", {degraded} DEGRADED") } else { String::new() };
    format!("extents: {extents}, stripes: {stripes}{note}")
}

fn nodes_line(content: &StoredContent) -> String {
    let shards = content.stripes.iter().flat_map(|stripe| &stripe.nodes).flatten();
    let per_node: BTreeMap<_, usize> = shards.fold(BTreeMap::new(), |mut counts, &node| {
        *counts.entry(node).or_default() += 1;
        counts
    });
    let nodes: Vec<String> = per_node.iter().map(|(node, shards)| format!("{node} ({shards})")).collect();
    if nodes.is_empty() { "none".to_owned() } else { format!("{} (shards)", nodes.join(", ")) }
}
