//! `torchfs du`: sizes of directories with everything below them, as du(1) prints them.

use super::paths::{RemotePaths, or_current_directory};
use crate::args::{DuArgs, GlobalArgs};
use crate::exit::{BatchResult, CommandResult};
use crate::output::{self, NameStyle, json, short_size_text};
use std::io::{self, Write};
use torchfs_core::namespace::{TreeUsage, UsageCounter};

pub async fn run(global: &GlobalArgs, mut args: DuArgs) -> CommandResult {
    let mut results = BatchResult::new("du");
    let given = or_current_directory(std::mem::take(&mut args.paths));
    let RemotePaths { client, paths, .. } = RemotePaths::expand(global, &given, &mut results).await?;
    let mut out = output::stdout();
    let (mut counter, mut total, mut printed) = (UsageCounter::default(), TreeUsage::default(), Vec::new());
    counter.max_depth = if args.summarize { 0 } else { args.max_depth.unwrap_or(usize::MAX) };
    counter.lists_files = args.all;
    for path in &paths {
        let Some(found) = results.check(path, counter.count(client.namespace(), path).await)? else { continue };
        total += found.last().map(|(_, usage)| *usage).unwrap_or_default();
        for (path, usage) in &found {
            if args.json {
                printed.push(json::usage(path.bytes(), usage));
            } else {
                write_line(&mut out, &args, usage, path.bytes())?;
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
    if let Some(line) =
        output::origin_text(total.origin_files, total.origin_bytes).filter(|_| !args.json && !global.quiet)
    {
        note!("{line}");
    }
    results.finish()
}

/// `SIZE<tab>PATH`, which `sort -h` and `cut -f` understand.
fn write_line(out: &mut impl Write, args: &DuArgs, usage: &TreeUsage, path: &[u8]) -> io::Result<()> {
    let inodes = usage.files + usage.directories + usage.others;
    let number = match () {
        () if args.inodes && args.human_readable => short_size_text(inodes),
        () if args.inodes => inodes.to_string(),
        () if args.bytes => usage.bytes.to_string(),
        () if args.human_readable => short_size_text(usage.allocated_bytes),
        () => usage.allocated_bytes.div_ceil(1024).to_string(),
    };
    write!(out, "{number}\t")?;
    out.write_all(&NameStyle::for_stdout().bytes(path))?;
    writeln!(out)
}
