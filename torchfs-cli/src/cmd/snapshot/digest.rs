//! `torchfs snapshot digest`: prints the hash of a snapshot, or the manifest that is hashed.

use crate::args::{GlobalArgs, SnapshotDigestArgs};
use crate::cmd::paths::find_path;
use crate::cmd::summary::Summary;
use crate::exit::{CommandError, CommandResult};
use crate::output::{counted, json};
use crate::progress::ProgressDisplay;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::mpsc;
use torchfs_core::DigestOptions;
use torchfs_transfer::Progress;

pub async fn run(global: &GlobalArgs, args: &SnapshotDigestArgs, is_json: bool) -> CommandResult {
    if args.manifest && is_json {
        return Err(CommandError::usage("--manifest prints the bytes that are hashed, so it cannot print JSON"));
    }
    let summary = Summary::start(global).unless_json(is_json);
    let (client, path) = find_path(global, &args.path).await?;
    let snapshot = client.snapshot_info(path.bytes()).await?;
    let progress = Arc::<Progress>::default();
    let whole = snapshot.as_ref().filter(|snapshot| snapshot.path == path.bytes());
    progress.files_total.store(whole.map_or(0, |snapshot| snapshot.files), Relaxed);
    let has_bar = !(args.manifest && io::stdout().is_terminal());
    let bar = has_bar.then(|| ProgressDisplay::start("digest", progress.clone(), global));
    let update = |files: u64, _: u64| {
        progress.files_total.fetch_max(files, Relaxed);
        progress.files.store(files, Relaxed);
    };
    let (mut out, (failures, mut failed)) = (BufWriter::new(io::stdout()), mpsc::channel::<io::Error>(1));
    let write = |record: &[u8]| {
        if args.manifest
            && let Err(error) = out.write_all(record)
        {
            // The first failure ends the command.
            drop(failures.try_send(error));
        }
    };
    let mut options = DigestOptions::default();
    (options.verifies, options.wants_manifest) = (args.verify, args.manifest);
    let digest = tokio::select! {
        digest = client.snapshot_digest_with(path.bytes(), options, update, write) => digest,
        Some(error) = failed.recv() => return Err(error.into()),
    };
    let digest = digest.map_err(|error| CommandError::from(error).context(&path))?;
    drop(bar);
    if let Ok(error) = failed.try_recv() {
        return Err(error.into());
    }
    if is_json {
        let fields = json::object! {
            path: String::from_utf8_lossy(path.bytes()),
            /// That of the snapshot with this directory.
            id: snapshot.map(|snapshot| snapshot.id()),
            digest: digest.to_string(),
            files: digest.files,
            /// What had no stored hash, or was verified.
            read_files: digest.files_read,
            read_bytes: digest.bytes_read,
        };
        json::write(&mut out, &fields)?;
    } else if !args.manifest {
        writeln!(out, "{digest}")?;
    }
    out.flush()?;
    let read = summary.text(digest.files_read, digest.bytes_read);
    summary.show(format_args!("read {read}; the digest covers {}", counted(digest.files, "file", "files")));
    Ok(())
}
