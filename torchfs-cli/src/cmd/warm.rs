//! `torchfs warm`: requests a mount or agent to load files into its cache, and shows progress and result.

use super::cache_owner::{CacheOwner, CachePath};
use super::check_stdin;
use super::control::send_request;
use super::summary::{REPEAT_HINT, Summary};
use crate::args::{GlobalArgs, WarmArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, count_text, counted, json, shell_quoted, size_text};
use crate::progress::ProgressDisplay;
use crate::signal::StopSignals;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use torchfs_core::cache::{CacheCoverage, CacheStats};
use torchfs_fuse::control::{ControlAnswer, ControlRequest};
use torchfs_transfer::Progress;

pub async fn run(global: &GlobalArgs, args: WarmArgs, stop: &mut StopSignals) -> CommandResult {
    let (progress, summary) = (Arc::<Progress>::default(), Summary::start(global).unless_json(args.json));
    match stop.before(Box::pin(warm_all(global, &args, &progress))).await {
        Some(done) => done,
        None if args.check => Err(CommandError::silent(Exit::Interrupted)),
        None => {
            let shown: Vec<String> = args.paths.iter().map(|path| path.display().to_string()).collect();
            summary.interrupted(&progress, cache_text(&shown.join(" ")), REPEAT_HINT)
        }
    }
}

fn cache_text(path: &str) -> String {
    format!("the cache for {path}")
}

async fn warm_all(global: &GlobalArgs, args: &WarmArgs, progress: &Arc<Progress>) -> CommandResult {
    let mut results = BatchResult::new("warm");
    if args.schedule.as_deref() == Some(Path::new("-")) {
        check_stdin()?;
    }
    let places = CachePath::find_all(global, &args.paths, &mut results).await?;
    if args.schedule.is_some() && args.paths.len().max(places.len()) > 1 {
        return Err(CommandError::usage("--schedule takes only one path"));
    }
    for (shown, place) in places {
        results.note(warm(global, args, &shown, place, progress.clone()).await)?;
    }
    results.finish()
}

async fn warm(
    global: &GlobalArgs,
    args: &WarmArgs,
    shown: &str,
    place: CachePath,
    progress: Arc<Progress>,
) -> CommandResult {
    let summary = Summary::start(global).unless_json(args.json);
    let asked = match &args.schedule {
        Some(order) => format!("{shown} --schedule {}", order.display()),
        None => shown.to_owned(),
    };
    let (path, owner) = (place.path.clone(), place.owner.clone());
    let request = if args.check { ControlRequest::Check { path } } else { ControlRequest::Warm { path } };
    let fetched = fetch_into_cache(global, place, request, args.schedule.clone(), progress).await;
    let warmth = fetched.map_err(|failure| failure.context(&asked))?;
    let in_group = if args.check { None } else { group_held_bytes(&owner, &warmth).await };
    let mut out = output::stdout();
    if !args.json {
        write_text(&mut out, shown, &warmth, None)?;
    } else if let Some(held_bytes) = in_group {
        let result = json::object! { #[serde(flatten)] coverage: &warmth, group_bytes: held_bytes };
        json::write(&mut out, &result)?;
    } else {
        json::write(&mut out, &warmth)?;
    }
    out.flush()?;
    if !args.check {
        let text = summary.text(warmth.cached_files, warmth.cached_bytes);
        summary.show(format_args!("{text} to {}", cache_text(shown)));
    }
    if warmth.unknown > 0 && !global.quiet {
        let first = warmth.first_unknown.as_deref().unwrap_or_default();
        let entries = counted(warmth.unknown, "entry of the order leads", "entries of the order lead");
        note!("{entries} to no file; the first is {first}");
    }
    if args.check {
        return check_result(&warmth);
    }
    if let Some(held_bytes) = in_group {
        if !global.quiet {
            note!("{shown}: {} of {} are in the cache group", size_text(held_bytes), size_text(warmth.bytes));
        }
        if held_bytes == warmth.bytes && warmth.failed_files == 0 {
            return Ok(());
        }
    }
    check_complete(shown, &owner, &warmth).await
}

/// How much of the warmed files a cache group has. `None` without one, or if another request has ended since.
async fn group_held_bytes(owner: &CacheOwner, warmth: &CacheCoverage) -> Option<u64> {
    let group = Box::pin(super::stats::read(owner)).await.ok()?.cache_group?;
    (group.warm_bytes == warmth.bytes).then_some(group.warm_held_bytes)
}

/// Sends a request that loads files into the cache, and shows its progress.
pub async fn fetch_into_cache(
    global: &GlobalArgs,
    place: CachePath,
    request: ControlRequest,
    order: Option<PathBuf>,
    progress: Arc<Progress>,
) -> CommandResult<CacheCoverage> {
    let mut start = None;
    let bar = ProgressDisplay::start("warming", progress.clone(), global);
    let said = move |answer: &ControlAnswer| {
        if let ControlAnswer::Fetching(warmth) = answer {
            show_progress(&progress, start.get_or_insert_with(|| warmth.clone()), warmth);
        }
    };
    let answer = send_request(place.owner, request, order, said).await;
    drop(bar);
    match answer? {
        ControlAnswer::Done(warmth) => Ok(warmth),
        _ => Err(CommandError::new(Exit::WrongPeer, "the mount runs another version of torchfs")),
    }
}

/// Files that were cached at the start do not count: they would distort the rate.
fn show_progress(progress: &Progress, start: &CacheCoverage, now: &CacheCoverage) {
    progress.files.store(now.cached_files.saturating_sub(start.cached_files), Relaxed);
    progress.bytes.store(now.cached_bytes.saturating_sub(start.cached_bytes), Relaxed);
    progress.files_total.store((now.files - start.cached_files).saturating_sub(now.left_out_files), Relaxed);
    progress.bytes_total.store((now.bytes - start.cached_bytes).saturating_sub(now.left_out_bytes), Relaxed);
}

/// Writes how much is cached.
pub fn write_text(out: &mut impl Write, path: &str, warmth: &CacheCoverage, seconds: Option<f64>) -> io::Result<()> {
    let took = seconds.map(|seconds| format!(", after {seconds:.1} s")).unwrap_or_default();
    writeln!(
        out,
        "{path}: {} of {} files ({} of {}) are in the cache{took}",
        count_text(warmth.cached_files),
        count_text(warmth.files),
        size_text(warmth.cached_bytes),
        size_text(warmth.bytes),
    )
}

fn check_result(warmth: &CacheCoverage) -> CommandResult {
    let is_whole = warmth.is_complete() && warmth.unknown == 0;
    if is_whole { Ok(()) } else { Err(CommandError::silent(Exit::Failed)) }
}

/// The failure if not all files are cached.
pub async fn check_complete(path: &str, owner: &CacheOwner, warmth: &CacheCoverage) -> CommandResult {
    let report = if warmth.left_out_files > 0 { Box::pin(super::stats::read(owner)).await.ok() } else { None };
    let group_bytes =
        report.as_ref().and_then(|report| report.cache_group.as_ref()).map_or(0, |group| group.size_bytes);
    let used_bytes = report.and_then(|report| report.stats.cache).map(|cache| cache.used_bytes);
    coverage_result(path, owner, warmth, used_bytes).map_err(|mut failure| {
        if failure.exit == Exit::NoSpace && group_bytes > 0 {
            let taken = size_text(group_bytes);
            failure.hint = failure
                .hint
                .map(|hint| format!("{hint}; the cache group has taken {taken} of the cache size (--group-size)"));
        }
        failure
    })
}

/// The state of a cache, for a hint. `None` if its owner does not tell.
pub async fn cache_stats(owner: &CacheOwner) -> Option<CacheStats> {
    Box::pin(super::stats::read(owner)).await.ok()?.stats.cache
}

/// `used_bytes` is all that the cache holds afterwards.
fn coverage_result(path: &str, owner: &CacheOwner, warmth: &CacheCoverage, used_bytes: Option<u64>) -> CommandResult {
    if warmth.failed_files > 0 {
        let why = warmth.first_failure.as_deref().unwrap_or("they were changed or evicted in the meantime");
        let message = format!("{} could not be fetched: {why}", counted(warmth.failed_files, "file", "files"));
        let hint = match owner.bucket_url() {
            Some(_) => "if objects have changed, mount the bucket again; then run the command again to fetch the rest",
            None => "`torchfs status` shows which nodes are down; run the command again to fetch the rest",
        };
        return Err(CommandError::new(Exit::Unavailable, message).hint(hint).context(path));
    }
    if warmth.left_out_files > 0 {
        return Err(no_room(owner, warmth, used_bytes).context(path));
    }
    if warmth.is_complete() {
        return Ok(());
    }
    Err(CommandError::new(Exit::Failed, "some cached files were evicted in the meantime")
        .hint("run the command again to fetch the rest")
        .context(path))
}

/// The failure for a cache that is too small: what uses the space, and the next step.
fn no_room(owner: &CacheOwner, warmth: &CacheCoverage, used_bytes: Option<u64>) -> CommandError {
    let message = format!(
        "{} of {} were skipped: the cache has no space for {}",
        size_text(warmth.left_out_bytes),
        size_text(warmth.bytes),
        counted(warmth.left_out_files, "file", "files"),
    );
    let limit = size_text(warmth.limit_bytes);
    // Each file that was left out is larger than the free space, unless other files use space, too.
    let others_bytes = warmth.room_bytes.saturating_sub(warmth.cached_bytes);
    let file_bytes = warmth.left_out_bytes / warmth.left_out_files.max(1);
    let has_others = others_bytes >= file_bytes;
    // The limit of the cache would have allowed another file.
    let is_disk_full = used_bytes.is_some_and(|used| warmth.limit_bytes.saturating_sub(used) > file_bytes);
    let hint = if is_disk_full {
        owner.full_disk_hint()
    } else if has_others {
        let remedy = match owner {
            CacheOwner::Mount(mountpoint) => {
                format!("`: > {}/.torchfs/schedule` forgets the order", shell_quoted(mountpoint.as_os_str().as_bytes()))
            }
            CacheOwner::Agent(_) => "the order ends with its program".to_owned(),
        };
        let (room, others) = (size_text(warmth.room_bytes), size_text(others_bytes));
        format!("of {room} that these files could have, {others} are needed by an announced order or in use: {remedy}")
    } else if warmth.room_bytes < warmth.limit_bytes {
        format!(
            "the cache may hold {limit}, of which {} are pinned (`torchfs pin --list`) or missing on its disk",
            size_text(warmth.limit_bytes - warmth.room_bytes)
        )
    } else {
        format!("the cache may hold {limit}: increase it with {}", owner.size_setting())
    };
    CommandError::new(Exit::NoSpace, message).hint(hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const WARMTH: CacheCoverage = CacheCoverage {
        files: 300,
        bytes: 300 * 3277,
        cached_files: 1,
        cached_bytes: 3277,
        left_out_files: 299,
        left_out_bytes: 299 * 3277,
        failed_files: 0,
        first_failure: None,
        room_bytes: 8 * MIB,
        limit_bytes: 8 * MIB,
        unknown: 0,
        first_unknown: None,
    };

    fn said(warmth: &CacheCoverage) -> String {
        said_with(warmth, warmth.limit_bytes)
    }

    fn said_with(warmth: &CacheCoverage, used_bytes: u64) -> String {
        let owner = CacheOwner::Mount("/mnt".into());
        let failure = coverage_result("/mnt/data", &owner, warmth, Some(used_bytes)).expect_err("not all is there");
        assert_eq!(failure.exit, Exit::NoSpace);
        failure.lines("warm").join("\n")
    }

    #[test]
    fn a_cache_below_its_limit_has_a_full_disk() {
        for room_bytes in [8 * MIB, 6 * MIB, 3277] {
            let text = said_with(&CacheCoverage { room_bytes, ..WARMTH }, 3277);
            assert!(text.contains("the cache disk is full") && !text.contains("announced"), "{text}");
        }
    }

    #[test]
    fn the_hint_tells_what_uses_the_space() {
        let text = said(&WARMTH);
        assert!(text.contains("957 KiB of 960 KiB were skipped: the cache has no space for 299 files"), "{text}");
        assert!(text.contains("of 8.00 MiB that these files could have, 8.00 MiB are needed by an"), "{text}");
        assert!(text.contains("`: > /mnt/.torchfs/schedule` forgets the order"), "{text}");

        let (cached_bytes, left_out_bytes) = (8 * MIB - 3000, 2 * MIB + 3000);
        let full = CacheCoverage { bytes: 10 * MIB, cached_files: 0, cached_bytes, left_out_bytes, ..WARMTH };
        let text = said(&full);
        assert!(text.contains("2.00 MiB of 10.0 MiB were skipped") && text.contains("--cache-size SIZE"), "{text}");
        assert!(!text.contains("announced"), "{text}");
        let text = said(&CacheCoverage { limit_bytes: 11 * MIB, ..full });
        assert!(text.contains("may hold 11.0 MiB, of which 3.00 MiB are pinned"), "{text}");
    }
}
