//! The parts of the page that show space: the subdirectories of one directory, and quotas.
//!
//! A page lists a bounded part of a directory. Metadata leaves out what the credentials may not read.

use super::html::{Html, bar, limit_bar, name_text, remark, table};
use super::query::{PageKey, PageQuery};
use crate::output::{count_text, counted, size_text};
use futures::{StreamExt, stream};
use std::cmp::Reverse;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use torchfs_core::namespace::TreeUsage;
use torchfs_core::{Client, Error, ErrorKind, RemotePath, Result};
use torchfs_protocol::meta::{DirEntry, FileKind, QuotaUsage};

/// Number of subdirectories, or of quotas, in a table.
const ROWS_MAX: usize = 100;

/// Directories that are counted at the same time.
const COUNTS_AT_ONCE: usize = 8;

/// Deadline for counting all directories of a page. Metadata has the totals of most; the others are walked.
const COUNT_DEADLINE: Duration = Duration::from_secs(5);

/// The usage of a directory, or why it is unknown.
type CountedUsage = std::result::Result<TreeUsage, String>;

/// A path, with a link for each directory in it.
pub fn path_links(path: &RemotePath, key: &PageKey) -> Html {
    let mut above = RemotePath::new(b"/");
    let mut links = vec![link(key, b"/", b"/")];
    for name in path.bytes().split(|&byte| byte == b'/').filter(|name| !name.is_empty()) {
        above = above.join(name);
        links.push(html!(" › {}", link(key, above.bytes(), name)));
    }
    html!("<nav>{}</nav>", links.into_iter().collect::<Html>())
}

fn link(key: &PageKey, path: &[u8], name: &[u8]) -> Html {
    html!("<a href=\"{}\">{}</a>", key.link(path, None), name_text(name))
}

/// The subdirectories among the next entries of a directory, the largest first, and the sum of the files.
pub async fn directory(client: &Client, query: &PageQuery, key: &PageKey) -> Result<Html> {
    let attr = client.stat(query.path.bytes()).await?;
    if attr.kind != FileKind::Directory {
        return Err(Error::new(ErrorKind::NotDirectory, format!("{} is not a directory", query.path)));
    }
    let mut pages = client.namespace().list(attr.ino).after(query.after.clone());
    let mut entries = pages.next_page().await?.map(|page| page.entries).unwrap_or_default();
    let is_directory = |entry: &DirEntry| entry.attr.kind == FileKind::Directory;
    let excess = (0..entries.len()).filter(|&at| is_directory(&entries[at])).nth(ROWS_MAX);
    entries.truncate(excess.unwrap_or(usize::MAX));
    let has_more = excess.is_some() || pages.has_more();

    let end = Instant::now() + COUNT_DEADLINE;
    let subdirectories: Vec<&DirEntry> = entries.iter().filter(|entry| is_directory(entry)).collect();
    let paths: Vec<RemotePath> = subdirectories.iter().map(|entry| query.path.join(entry.name.as_bytes())).collect();
    let counts = stream::iter(&paths).map(|path| Box::pin(count(client, path, end)));
    let usages: Vec<CountedUsage> = counts.buffered(COUNTS_AT_ONCE).collect().await;

    let mut rows: Vec<(Html, CountedUsage)> = Vec::new();
    for ((entry, path), usage) in subdirectories.into_iter().zip(&paths).zip(usages) {
        // A snapshot shares its space with its source.
        let kind = if entry.attr.is_frozen() && !attr.is_frozen() { " (snapshot)" } else { "" };
        rows.push((html!("{}{}", link(key, path.bytes(), entry.name.as_bytes()), kind), usage));
    }
    let mut files = TreeUsage::default();
    for entry in entries.iter().filter(|entry| entry.attr.kind == FileKind::File) {
        files.files += 1;
        files.allocated_bytes = files.allocated_bytes.saturating_add(entry.attr.allocated);
    }
    if files.files > 0 {
        rows.push((html!("<span class=\"remark\">{}</span>", "files in this directory"), Ok(files)));
    }
    let part = match entries.last().filter(|_| has_more) {
        Some(last) => html!(
            "<p class=\"remark\">These are {} by name. <a href=\"{}\">Show the next</a></p>",
            counted(entries.len() as u64, "entry", "entries"),
            key.link(query.path.bytes(), Some(&last.name)),
        ),
        None if query.after.is_some() => remark("These are the last entries by name."),
        None => Html::default(),
    };
    Ok(html!("{}{}", usage_table(rows), part))
}

async fn count(client: &Client, path: &RemotePath, end: Instant) -> CountedUsage {
    match timeout_at(end, Box::pin(client.usage(path.bytes()))).await {
        Ok(counted) => counted.map_err(|error| error.to_string()),
        Err(_) => Err("not counted in time: use `torchfs du`".to_owned()),
    }
}

fn usage_table(mut rows: Vec<(Html, CountedUsage)>) -> Html {
    let bytes = |usage: &CountedUsage| usage.as_ref().map_or(0, |usage| usage.allocated_bytes);
    rows.sort_by_key(|(_, usage)| Reverse(bytes(usage)));
    let Some(largest) = rows.first().map(|(_, usage)| bytes(usage)) else { return remark("No files or directories.") };
    let row = |(name, usage): (Html, CountedUsage)| match usage {
        Ok(TreeUsage { files, allocated_bytes, .. }) => {
            let (files, size) = (html!("{}", count_text(files)), html!("{}", size_text(allocated_bytes)));
            vec![name, files, size, bar(allocated_bytes, largest, "plain")]
        }
        Err(reason) => vec![name, html!("?"), html!("?"), remark(&reason)],
    };
    table(&["directory", "files", "size", ""], "<>><", rows.into_iter().map(row))
}

/// The quotas, those nearest to a limit first.
pub fn quotas(quotas: &[QuotaUsage], key: &PageKey) -> Html {
    if quotas.is_empty() {
        return remark("No directory has a quota. `torchfs quota set` limits one.");
    }
    let part = |used: u64, limit: Option<u64>| limit.map_or(0.0, |limit| used as f64 / limit.max(1) as f64);
    let fill = |usage: &QuotaUsage| {
        let snapshots = usage.snapshots.map_or(0.0, |snapshots| part(snapshots.bytes, snapshots.limit));
        part(usage.bytes, usage.quota.bytes).max(part(usage.files, usage.quota.files)).max(snapshots)
    };
    let mut sorted: Vec<&QuotaUsage> = quotas.iter().collect();
    sorted.sort_by(|one, other| fill(other).total_cmp(&fill(one)));
    let rows = sorted.into_iter().take(ROWS_MAX).map(|usage| {
        let size = limit_cell(usage.bytes, usage.quota.bytes, size_text);
        let files = limit_cell(usage.files, usage.quota.files, count_text);
        let snapshots = usage.snapshots.map_or_else(|| html!("?"), |it| limit_cell(it.bytes, it.limit, size_text));
        vec![link(key, &usage.path, &usage.path), size, files, snapshots]
    });
    let others = match quotas.len().saturating_sub(ROWS_MAX) {
        0 => Html::default(),
        others => remark(&format!("and {others} more: `torchfs quota ls` lists all")),
    };
    html!("{}{}", table(&["directory", "size", "files and directories", "in snapshots"], "<<<<", rows), others)
}

fn limit_cell(used: u64, limit: Option<u64>, text: fn(u64) -> String) -> Html {
    match limit {
        Some(limit) => html!("{} of {}{}", text(used), text(limit), limit_bar(used, limit)),
        None => html!("{}", text(used)),
    }
}
