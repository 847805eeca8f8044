//! `torchfs ls`: lists directories like ls(1), or as JSON.

mod owners;

use super::paths::{RemotePaths, or_current_directory};
use crate::args::{GlobalArgs, LsArgs, RemotePath};
use crate::exit::{BatchResult, CommandError, CommandResult};
use crate::output::{self, NameStyle, json, mode_text, short_size_text, short_time_text};
use futures::{StreamExt, stream};
use owners::Owners;
use std::cmp::Reverse;
use std::io::{self, Write};
use torchfs_core::Client;
use torchfs_protocol::meta::{Attr, FileKind};

/// Concurrent requests: enough to hide the round trip.
const REQUESTS: usize = 16;

/// One line of a listing.
#[derive(Clone)]
struct ListingLine {
    name: Vec<u8>,
    path: RemotePath,
    attr: Attr,
    target: Option<Vec<u8>>,
}

pub async fn run(global: &GlobalArgs, mut args: LsArgs) -> CommandResult {
    let mut results = BatchResult::new("ls");
    let given = or_current_directory(std::mem::take(&mut args.paths));
    let RemotePaths { client, paths, .. } = RemotePaths::expand(global, &given, &mut results).await?;
    let mut printer = ListingPrinter::new(&args);
    let (mut files, mut directories) = (Vec::new(), Vec::new());
    let lookups = stream::iter(&paths).map(async |path| (path, line_for(&client, path, &args).await));
    let mut lookups = lookups.buffered(REQUESTS);
    while let Some((path, line)) = lookups.next().await {
        match line {
            Ok(line) if line.attr.kind == FileKind::Directory && !args.directory => directories.push(line),
            Ok(line) => files.push(line),
            Err(failure) => results.note(Err(failure.context(path)))?,
        }
    }
    sort(&mut files, &args);
    if !files.is_empty() {
        printer.section(None, &files)?;
    }
    printer.titles = args.recursive || given.len() > 1 || paths.len() > 1;
    sort(&mut directories, &args);
    // A stack, so that subdirectories directly follow their parent.
    let mut directories: Vec<RemotePath> = directories.into_iter().rev().map(|line| line.path).collect();
    while let Some(directory) = directories.pop() {
        let Some(mut lines) = results.check(&directory, entries(&client, &directory).await)? else { continue };
        sort(&mut lines, &args);
        printer.section(Some(&directory), &lines)?;
        if args.recursive {
            let below = lines.into_iter().filter(|line| line.attr.kind == FileKind::Directory);
            directories.extend(below.map(|line| line.path).rev());
        }
    }
    printer.finish()?;
    results.finish()
}

/// Sorts lines that are sorted by name, or in the order of the command line.
fn sort(lines: &mut [ListingLine], args: &LsArgs) {
    if args.by_time {
        lines.sort_by_key(|line| Reverse((line.attr.mtime.seconds, line.attr.mtime.nanos)));
    } else if args.by_size {
        lines.sort_by_key(|line| Reverse(line.attr.size));
    }
    if args.reverse {
        lines.reverse();
    }
}

/// Looks up a path of the command line. A link to a directory lists that directory, except with `-l`.
async fn line_for(client: &Client, path: &RemotePath, args: &LsArgs) -> CommandResult<ListingLine> {
    let mut attr = client.lstat(path.bytes()).await?;
    let mut target = None;
    if attr.kind == FileKind::Symlink {
        target = Some(client.namespace().read_link(attr.ino).await?);
        if !(args.long || args.directory) || path.has_trailing_slash() {
            attr = client.stat(path.bytes()).await.unwrap_or(attr);
        }
    }
    Ok::<_, CommandError>(ListingLine { name: path.bytes().to_vec(), path: path.clone(), attr, target })
}

async fn entries(client: &Client, directory: &RemotePath) -> CommandResult<Vec<ListingLine>> {
    let entries = client.list(directory.bytes()).await?;
    let line = |entry: torchfs_protocol::meta::DirEntry| ListingLine {
        name: entry.name.as_bytes().to_vec(),
        path: directory.join(entry.name.as_bytes()),
        attr: entry.attr,
        target: entry.target,
    };
    Ok(entries.into_iter().map(line).collect())
}

/// Prints listings as they arrive, or collects them for JSON.
struct ListingPrinter {
    out: io::BufWriter<io::StdoutLock<'static>>,
    names: NameStyle,
    long: bool,
    human_readable: bool,
    titles: bool,
    sections: usize,
    owners: Owners,
    json: Option<Vec<ListingLine>>,
}

impl ListingPrinter {
    fn new(args: &LsArgs) -> Self {
        ListingPrinter {
            out: output::stdout(),
            names: NameStyle::for_stdout(),
            long: args.long,
            human_readable: args.human_readable,
            titles: false,
            sections: 0,
            owners: Owners::default(),
            json: args.json.then(Vec::new),
        }
    }

    fn section(&mut self, directory: Option<&RemotePath>, lines: &[ListingLine]) -> io::Result<()> {
        if let Some(entries) = &mut self.json {
            entries.extend_from_slice(lines);
            return Ok(());
        }
        if self.sections > 0 {
            writeln!(self.out)?;
        }
        self.sections += 1;
        if let Some(directory) = directory
            && self.titles
        {
            self.out.write_all(&self.names.bytes(directory.bytes()))?;
            writeln!(self.out, ":")?;
        }
        if self.long {
            self.long_lines(lines)?
        } else {
            self.short_lines(lines)?
        }
        // Large trees take a while: show each directory at once.
        self.out.flush()
    }

    fn short_lines(&mut self, lines: &[ListingLine]) -> io::Result<()> {
        for line in lines {
            self.out.write_all(&self.names.bytes(&line.name))?;
            self.out.write_all(b"\n")?;
        }
        Ok(())
    }

    fn long_lines(&mut self, lines: &[ListingLine]) -> io::Result<()> {
        let rows: Vec<[String; 4]> = lines.iter().map(|line| self.long_columns(&line.attr)).collect();
        let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
        let widths = [width(0), width(1), width(2), width(3)];
        for (line, [links, owner, group, size]) in lines.iter().zip(&rows) {
            let [a, b, c, d] = widths;
            let mode = mode_text(line.attr.kind, line.attr.mode);
            let time = short_time_text(line.attr.mtime);
            write!(self.out, "{mode} {links:>a$} {owner:<b$} {group:<c$} {size:>d$} {time} ")?;
            self.out.write_all(&self.names.bytes(&line.name))?;
            if let Some(target) = &line.target
                && line.attr.kind == FileKind::Symlink
            {
                self.out.write_all(b" -> ")?;
                self.out.write_all(&self.names.bytes(target))?;
            }
            self.out.write_all(b"\n")?;
        }
        Ok(())
    }

    fn long_columns(&mut self, attr: &Attr) -> [String; 4] {
        let size = match attr.kind {
            FileKind::CharDevice | FileKind::BlockDevice => {
                format!("{},{}", rustix::fs::major(attr.rdev.into()), rustix::fs::minor(attr.rdev.into()))
            }
            _ if self.human_readable => short_size_text(attr.size),
            _ => attr.size.to_string(),
        };
        [attr.nlink.to_string(), self.owners.user(attr.uid), self.owners.group(attr.gid), size]
    }

    fn finish(mut self) -> io::Result<()> {
        if let Some(entries) = &self.json {
            let entries = entries.iter().map(|line| json::entry(line.path.bytes(), &line.attr, line.target.as_deref()));
            json::write(&mut self.out, &entries.collect::<Vec<_>>())?;
        }
        self.out.flush()
    }
}
