//! [`decompress_tree`]: copies trees into the cluster, and decompresses their compressed files on the way.

mod decoding;
mod listing;
mod output;
pub mod source;

use super::options::UnpackOptions;
use super::report::{UnpackProblem, UnpackReport};
use super::windows::WindowBudget;
use super::{ends_all, nearest_directory};
use crate::tasks::joined;
use futures::future::BoxFuture;
use listing::InputListing;
use output::OutputChange;
use source::CompressedSource;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::task::JoinSet;
use torchfs_core::{Client, Context, Error, ErrorKind, RemotePath, Result};

/// Bounds of the files in flight. Between them, each core gets one, if its window fits. Each file holds several stripes.
const FILES_AT_ONCE_MIN: usize = 2;
const FILES_AT_ONCE_MAX: usize = 16;

/// Copies the files of `sources` into the directory `target`. Those of gzip, zstd, bzip2 and xz are decompressed, and lose
/// that suffix. A source may be the target itself.
///
/// A file becomes visible only when it is complete and its checksums match. A repeated call skips the files that are
/// unchanged on both sides. In the report, a source counts as an archive, and its files as members.
///
/// ```no_run
/// use torchfs_transfer::{CompressedSource, UnpackOptions, decompress_tree};
///
/// # async fn run(client: &torchfs_core::Client) -> torchfs_core::Result<()> {
/// let sources = [CompressedSource::Local("c4/en".into())];
/// let report = decompress_tree(client, &sources, "/corpus/c4", UnpackOptions::default()).await?;
/// println!("{} files, {} failures", report.files, report.failed.len());
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// If a source cannot be listed, no file is compressed, an option applies only to archives, or the cluster fails. Files
/// that cannot be decompressed are listed in [`UnpackReport::failed`].
pub async fn decompress_tree(
    client: &Client,
    sources: &[CompressedSource],
    target: impl AsRef<[u8]>,
    options: UnpackOptions,
) -> Result<UnpackReport> {
    if options.is_separate || options.zip_encoding.is_some() {
        return Err(Error::new(ErrorKind::InvalidInput, "--separate and --zip-encoding apply only to archives"));
    }
    decompress_boxed(client, sources, RemotePath::new(target.as_ref()), Arc::new(options)).await
}

fn decompress_boxed<'a>(
    client: &'a Client,
    sources: &'a [CompressedSource],
    target: RemotePath,
    options: Arc<UnpackOptions>,
) -> BoxFuture<'a, Result<UnpackReport>> {
    Box::pin(async move {
        nearest_directory(client, target.bytes()).await?;
        let mut listing = InputListing::new(options.clone());
        for source in sources {
            listing = Box::pin(listing.with(client, source, &target)).await.context(|| source)?;
        }
        let (inputs, mut report) = listing.finish()?;
        options.progress.files_total.fetch_add(inputs.len() as u64, Relaxed);
        options.progress.bytes_total.fetch_add(inputs.iter().map(|input| input.size).sum(), Relaxed);

        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let windows = WindowBudget::of_process();
        let mut waiting = inputs.into_iter();
        let mut running = JoinSet::new();
        loop {
            for input in waiting.by_ref().take(cores.clamp(FILES_AT_ONCE_MIN, FILES_AT_ONCE_MAX) - running.len()) {
                let client = client.for_upload();
                let target = target.clone();
                let options = options.clone();
                let windows = windows.clone();
                running.spawn(async move {
                    (Box::pin(output::write(&client, &input, &target, &options, &windows)).await, input)
                });
            }
            let Some(done) = running.join_next().await else { break };
            let (change, input) = joined(done)?;
            options.progress.files.fetch_add(1, Relaxed);
            match change {
                Ok(OutputChange::Unchanged) => report.unchanged += 1,
                Ok(OutputChange::Written { bytes, has_replaced }) => {
                    report.files += 1;
                    report.bytes += bytes;
                    report.written_bytes += bytes;
                    report.replaced += u64::from(has_replaced);
                    report.planned.extend(options.is_dry_run.then(|| input.output_path()));
                }
                Err(error) if ends_all(error.kind()) => {
                    return Err(error.context(input.shown()).context(&sources[input.source]));
                }
                Err(error) => {
                    report.failed.push(UnpackProblem { archive: input.source, member: Some(input.path), error });
                }
            }
        }
        report.planned.sort();
        report.failed.sort_by_key(|problem| (problem.archive, problem.member.clone()));
        Ok(report)
    })
}
