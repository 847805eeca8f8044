//! `torchfs versions`: lists earlier versions of files, and what was deleted in a directory.

use super::paths::{PatternScope, RemotePaths, expand_all};
use crate::args::{GlobalArgs, RemotePath, VersionsArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, NameStyle, json, short_time_text, size_text, table};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use tokio::io::AsyncWriteExt;
use torchfs_core::client::{ListedVersion, VersionDepth};
use torchfs_core::{Client, IoContext};
use torchfs_protocol::meta::{FileKind, FileVersion, Timestamp, VersionEnd};
use torchfs_transfer::ContentReader;

pub async fn run(global: &GlobalArgs, args: VersionsArgs) -> CommandResult {
    let RemotePaths { client, paths, .. } = RemotePaths::find(global, &args.paths).await?;
    let mut results = BatchResult::new("versions");
    let mut found = Vec::new();
    for path in &expand_all(&client, &paths, PatternScope::ExistingAndDeleted, &mut results).await? {
        found.extend(results.check(path, find(&client, path, args.recursive).await)?.unwrap_or_default());
    }
    let mut out = output::stdout();
    if args.json {
        let entry = |found: &ListedVersion| json::version(found, end_word(found.version.end));
        json::write(&mut out, &found.iter().map(entry).collect::<Vec<_>>())?;
    } else if !found.is_empty() {
        let names = NameStyle::for_stdout();
        let mut rows =
            table(&["written", "ended", "by", "size", "kept until", "token", "client", "version"], "<<<><<<<");
        for ListedVersion { path, version, client, token, token_name, .. } in &found {
            let name = names.bytes(&[path.bytes(), format!("@{}", version.id()).as_bytes()].concat());
            let size = match version.attr.kind {
                FileKind::File => size_text(version.attr.size),
                kind => output::kind_text(kind).to_owned(),
            };
            let (written, ended) = (exact_time_text(version.attr.mtime), exact_time_text(version.ended));
            let until = short_time_text(version.kept_until);
            let end = end_word(version.end).to_owned();
            let token = token_name.clone().or_else(|| token.map(|id| id.to_string()));
            let [token, client] =
                [&token, client].map(|text| output::printable(text.as_deref().unwrap_or("-").as_bytes()));
            rows.add_row([
                written,
                ended,
                end,
                size,
                until,
                token,
                client,
                String::from_utf8_lossy(&name).into_owned(),
            ]);
        }
        output::write_table(&mut out, &rows)?;
    }
    std::io::Write::flush(&mut out)?;
    results.finish()
}

/// A time with seconds. Several versions may end in one minute.
pub fn exact_time_text(time: Timestamp) -> String {
    format!("{}:{:02}", short_time_text(time), time.seconds.rem_euclid(60))
}

/// How a version ended.
pub fn end_word(end: VersionEnd) -> &'static str {
    match end {
        VersionEnd::Deleted => "deleted",
        VersionEnd::Replaced => "replaced",
        VersionEnd::Overwritten => "overwritten",
    }
}

async fn find(client: &Client, path: &RemotePath, is_recursive: bool) -> CommandResult<Vec<ListedVersion>> {
    let depth = if is_recursive { VersionDepth::Tree } else { VersionDepth::Entries };
    let found = client.list_versions(path, depth).await?;
    if found.is_empty() && super::stat_if_exists(client, path).await?.is_none() {
        return Err(no_versions());
    }
    Ok(found)
}

/// The failure for a path of which nothing is kept.
pub fn no_versions() -> CommandError {
    let hint = "`torchfs versions -r DIR` lists everything that was deleted below a directory and is still kept";
    CommandError::new(Exit::NotFound, "no earlier version is kept").hint(hint)
}

/// Copies a version to a local file, which gets its name when it is complete. It gets no permission that a file with this
/// name lacks.
pub async fn copy_out(client: &Client, version: &FileVersion, target: &Path) -> CommandResult {
    let shown = || format!("write {}", target.display());
    let directory = target.parent().filter(|parent| *parent != Path::new("")).unwrap_or(Path::new("."));
    let (partial, path) = tempfile::NamedTempFile::new_in(directory).io(shown)?.into_parts();
    let mut partial = tokio::fs::File::from_std(partial);
    write_content(client, version, &mut partial, target).await?;
    partial.sync_all().await.io(shown)?;
    let allowed = tokio::fs::metadata(target).await.map_or(0o777, |replaced| replaced.mode() & 0o777);
    let mode = version.attr.mode & allowed & !super::umask();
    rustix::fs::fchmod(&partial, rustix::fs::Mode::from_raw_mode(mode)).io(shown)?;
    path.persist(target).map_err(|error| error.error).io(shown)?;
    Ok(())
}

/// Writes the content of a version to an open file. `target` names that file in errors.
pub async fn write_content(
    client: &Client,
    version: &FileVersion,
    out: &mut tokio::fs::File,
    target: &Path,
) -> CommandResult {
    if version.attr.kind != FileKind::File {
        let failure = CommandError::new(Exit::WrongType, "is not a file");
        return Err(failure.hint("restore it with `torchfs undelete --to NEWPATH`, then copy it"));
    }
    let shown = || format!("write {}", target.display());
    // The open file keeps the content from being deleted meanwhile.
    let file = client.open_inode(version.attr.ino).await?;
    let mut content = ContentReader::open(client, file.ino()).await?;
    while let Some(bytes) = content.next_bytes().await? {
        out.write_all(&bytes).await.io(shown)?;
    }
    Ok(out.flush().await.io(shown)?)
}
