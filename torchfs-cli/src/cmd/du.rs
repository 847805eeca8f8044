//! `torchfs du`: sizes of directories with everything below them, as du(1) prints them.

use super::paths::{RemotePaths, or_current_directory};
use super::tree;
use crate::args::{DuArgs, GlobalArgs, RemotePath};
use crate::exit::{BatchResult, CommandResult};
use crate::output::json::UsageJson;
use crate::output::{self, NameStyle, json, short_size_text};
use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::io::{self, Write};
use torchfs_core::meta::{Attr, FileKind};
use torchfs_core::{Client, InodeId};

pub async fn run(global: &GlobalArgs, mut args: DuArgs) -> CommandResult {
    let mut results = BatchResult::new("du");
    let given = or_current_directory(std::mem::take(&mut args.paths));
    let RemotePaths { client, paths, .. } = RemotePaths::expand(global, &given, &mut results).await?;
    let mut out = output::stdout();
    let (mut seen, mut total, mut printed) = (HashSet::new(), UsageJson::default(), Vec::new());
    let max_depth = if args.summarize { 0 } else { args.max_depth.unwrap_or(usize::MAX) };
    for path in &paths {
        let mut usage = TreeUsage { directories: Vec::new(), max_depth, lists_files: args.all, seen: &mut seen };
        if let Err(failure) = usage.add_tree(&client, path).await {
            results.note(Err(failure.context(path)))?;
            continue;
        }
        for directory in usage.finish() {
            if directory.depth == 0 {
                total.add(&directory.usage);
            }
            if args.json {
                printed.push(directory.usage_json());
            } else {
                write_line(&mut out, &args, &directory.usage, directory.path.bytes())?;
            }
        }
        out.flush()?;
    }
    if args.json {
        json::write(&mut out, &printed)?;
    } else if args.total {
        write_line(&mut out, &args, &total, b"total")?;
    }
    out.flush()?;
    results.finish()
}

/// `SIZE<tab>PATH`, which `sort -h` and `cut -f` understand.
fn write_line(out: &mut impl Write, args: &DuArgs, usage: &UsageJson, path: &[u8]) -> io::Result<()> {
    let number = match () {
        () if args.inodes && args.human_readable => short_size_text(usage.inodes()),
        () if args.inodes => usage.inodes().to_string(),
        () if args.bytes => usage.bytes.to_string(),
        () if args.human_readable => short_size_text(usage.allocated),
        () => usage.allocated.div_ceil(1024).to_string(),
    };
    write!(out, "{number}\t")?;
    out.write_all(&NameStyle::for_stdout().bytes(path))?;
    writeln!(out)
}

/// A directory to print.
struct DirectoryUsage {
    path: RemotePath,
    /// Levels below the path of the command line.
    depth: usize,
    /// The directory above it, as an index. It comes earlier.
    parent: Option<usize>,
    usage: UsageJson,
}

impl DirectoryUsage {
    fn usage_json(self) -> UsageJson {
        UsageJson { path: String::from_utf8_lossy(self.path.bytes()).into_owned(), ..self.usage }
    }
}

/// The usage of a path and of the directories below it, down to a depth.
struct TreeUsage<'a> {
    directories: Vec<DirectoryUsage>,
    max_depth: usize,
    /// Whether other entries are printed like directories.
    lists_files: bool,
    /// Files with several names, which count once.
    seen: &'a mut HashSet<InodeId>,
}

impl TreeUsage<'_> {
    async fn add_tree(&mut self, client: &Client, path: &RemotePath) -> CommandResult {
        let attr = client.stat(path.bytes()).await?;
        self.directories.push(DirectoryUsage {
            path: path.clone(),
            depth: 0,
            parent: None,
            usage: UsageJson::default(),
        });
        self.add(0, &attr);
        if attr.kind != FileKind::Directory {
            return Ok(());
        }
        // The directory that counts the entries of each listed one.
        let mut counted_by = HashMap::from([(path.clone(), 0)]);
        tree::walk(client, path, |directory, entries| {
            let counter = counted_by.remove(directory).unwrap_or(0);
            let depth = self.directories[counter].depth + 1;
            for entry in entries {
                let is_directory = entry.attr.kind == FileKind::Directory;
                let path = directory.join(entry.name.as_bytes());
                let mut own = counter;
                if depth <= self.max_depth && (is_directory || self.lists_files) {
                    own = self.directories.len();
                    let usage = UsageJson::default();
                    self.directories.push(DirectoryUsage { path: path.clone(), depth, parent: Some(counter), usage });
                }
                self.add(own, &entry.attr);
                counted_by.extend(is_directory.then_some((path, own)));
            }
            Ok(())
        })
        .await
    }

    fn add(&mut self, directory: usize, attr: &Attr) {
        if attr.nlink > 1 && attr.kind != FileKind::Directory && !self.seen.insert(attr.ino) {
            return;
        }
        let usage = &mut self.directories[directory].usage;
        match attr.kind {
            FileKind::File => {
                usage.files += 1;
                usage.bytes += attr.size;
                usage.allocated += attr.allocated;
            }
            FileKind::Directory => usage.directories += 1,
            _ => usage.others += 1,
        }
    }

    /// Adds each directory to the one above it. Returns them in the order of du(1).
    fn finish(mut self) -> Vec<DirectoryUsage> {
        for at in (1..self.directories.len()).rev() {
            let (above, rest) = self.directories.split_at_mut(at);
            if let Some(parent) = rest[0].parent {
                above[parent].usage.add(&rest[0].usage);
            }
        }
        self.directories.sort_by(|one, other| children_first(one.path.bytes(), other.path.bytes()));
        self.directories
    }
}

/// Sorts paths by name, and a directory behind everything below it.
fn children_first(one: &[u8], other: &[u8]) -> Ordering {
    let components = |path| <[u8]>::split(path, |&byte| byte == b'/').filter(|name| !name.is_empty());
    let (mut one, mut other) = (components(one), components(other));
    loop {
        match (one.next(), other.next()) {
            (None, None) => return Ordering::Equal,
            (None, Some(_)) => return Ordering::Greater,
            (Some(_), None) => return Ordering::Less,
            (Some(one), Some(other)) if one != other => return one.cmp(other),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_follow_their_children() {
        let mut paths = ["/", "/a", "/a/b", "/a/b/c", "/a.b", "/b"];
        paths.sort_by(|one, other| children_first(one.as_bytes(), other.as_bytes()));
        assert_eq!(paths, ["/a/b/c", "/a/b", "/a", "/a.b", "/b", "/"]);
    }
}
