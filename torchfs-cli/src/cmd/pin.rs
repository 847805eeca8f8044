//! `torchfs pin` and `torchfs unpin`: keep files in the cache of a mount or agent.

use super::cache_owner::{CacheOwner, CachePath};
use super::control::send_request;
use super::paths::MountPath;
use super::warm::{cache_stats, check_complete, fetch_into_cache, write_text};
use crate::args::{GlobalArgs, PinArgs, UnpinArgs};
use crate::exit::{BatchResult, CommandError, CommandResult, Exit};
use crate::output::{self, count_text, json, printable, size_text, table};
use std::io::Write;
use std::path::Path;
use std::time::Instant;
use torchfs_core::cache::CacheCoverage;
use torchfs_fuse::control::{ControlAnswer, ControlRequest};

pub async fn run(global: &GlobalArgs, args: PinArgs) -> CommandResult {
    if args.list {
        return list(global, args).await;
    }
    let (mut results, mut out, mut pinned) = (BatchResult::new("pin"), output::stdout(), Vec::new());
    for (shown, place) in CachePath::find_all(global, &args.paths, &mut results).await? {
        let began = Instant::now();
        let Some(warmth) = results.check(&shown, pin(global, place.clone()).await)? else { continue };
        if !args.json {
            write_text(&mut out, &shown, &warmth, Some(began.elapsed().as_secs_f64()))?;
        }
        results.note(check_complete(&shown, &place.owner, &warmth).await)?;
        pinned.push(warmth);
    }
    if args.json {
        json::write(&mut out, &pinned)?;
    }
    out.flush()?;
    results.finish()
}

/// Pins a path. Returns how much of it is cached.
async fn pin(global: &GlobalArgs, place: CachePath) -> CommandResult<CacheCoverage> {
    let request = ControlRequest::Pin { path: place.path.clone() };
    match fetch_into_cache(global, place.clone(), request, None, Default::default()).await {
        Err(refused) if refused.exit == Exit::NoSpace => Err(too_much(place, refused).await),
        done => done,
    }
}

/// The failure for a pin that does not fit, with sizes.
async fn too_much(place: CachePath, refused: CommandError) -> CommandError {
    let asked = send_request(place.owner.clone(), ControlRequest::Check { path: place.path }, None, |_| {}).await;
    match asked {
        Ok(ControlAnswer::Done(warmth)) if warmth.bytes > warmth.room_bytes => {
            let (bytes, room) = (size_text(warmth.bytes), size_text(warmth.room_bytes));
            let cache = cache_stats(&place.owner).await;
            if cache.is_some_and(|cache| warmth.bytes + cache.pinned_bytes <= cache.limit_bytes) {
                let message = format!("the files have {bytes}, but the cache disk can hold only {room}");
                return CommandError::new(Exit::NoSpace, message).hint(place.owner.full_disk_hint());
            }
            let hint = format!(
                "`torchfs pin --list` shows all pins; the size of the cache is set by {}",
                place.owner.size_setting()
            );
            CommandError::new(
                Exit::NoSpace,
                format!("the files have {bytes}, but only {room} of the cache are not pinned"),
            )
            .hint(hint)
        }
        _ => refused.without_hint(),
    }
}

async fn list(global: &GlobalArgs, args: PinArgs) -> CommandResult {
    let owner = match args.paths.as_slice() {
        [] => CacheOwner::only(global).await?,
        [path] => match CachePath::in_agent(global, path).await? {
            Some(place) => place.owner,
            None => CacheOwner::Mount(MountPath::find(path).await?.mountpoint),
        },
        _ => return Err(CommandError::usage("--list takes only one mount")),
    };
    let ControlAnswer::Pinned { pins } = send_request(owner.clone(), ControlRequest::Pins, None, |_| {}).await? else {
        return Err(CommandError::new(Exit::WrongPeer, "the mount runs another version of torchfs"));
    };
    let mut out = output::stdout();
    if args.json {
        json::write(&mut out, &pins)?;
    } else {
        let mut rows = table(&["pinned", "files", "size", "cached"], "<>>>");
        for pin in &pins {
            let path = owner.shown(&pin.path);
            let warmth = &pin.warmth;
            rows.add_row([
                printable(path.as_os_str().as_encoded_bytes()),
                count_text(warmth.files),
                size_text(warmth.bytes),
                size_text(warmth.cached_bytes),
            ]);
        }
        output::write_table(&mut out, &rows)?;
    }
    Ok(out.flush()?)
}

pub async fn unpin(global: &GlobalArgs, args: UnpinArgs) -> CommandResult {
    let mut results = BatchResult::new("unpin");
    for path in &args.paths {
        results.check(path.display(), unpin_one(global, path).await)?;
    }
    results.finish()
}

async fn unpin_one(global: &GlobalArgs, path: &Path) -> CommandResult {
    let place = match CachePath::in_agent(global, path).await? {
        Some(place) => place,
        None => MountPath::find_gone(path).await?.into(),
    };
    let asked = send_request(place.owner, ControlRequest::Unpin { path: place.path }, None, |_| {}).await;
    asked.map(drop).map_err(|failure| match failure.exit {
        Exit::NotFound => failure.hint("`torchfs pin --list` shows all pins"),
        _ => failure,
    })
}
