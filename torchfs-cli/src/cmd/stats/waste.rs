//! The verdict on a job that has received over twice what its readers requested.

use crate::output::size_text;
use torchfs_core::cache::{TrafficWaste, WasteCause};
use torchfs_fuse::control::MountReport;

pub const RECORD_HINT: &str = "`torchfs.announce(loader, record=PATH)`";

/// That of the latest epochs. A client without a cache has none, and neither has one that only reads unannounced ranges.
pub fn of_report(report: &MountReport) -> Option<String> {
    let waste = if !report.epochs.is_empty() {
        TrafficWaste::of_epochs(&report.epochs)
    } else if report.stats.cache.as_ref().is_none_or(|cache| cache.used_bytes == 0) && report.cache_group.is_none() {
        TrafficWaste::of_total(report.traffic, report.stats.requests.storage_reads.requests)
    } else {
        // This is the traffic of warming, or of the group.
        None
    };
    waste.map(verdict)
}

pub fn verdict(TrafficWaste { received_bytes, used_bytes, cause }: TrafficWaste) -> String {
    let received = size_text(received_bytes);
    let fact = match used_bytes {
        0 => format!("{received} were received, and the readers requested nothing"),
        used => {
            let factor = received_bytes as f64 / used as f64;
            format!("{received} were received, {factor:.1} times what the readers requested ({})", size_text(used))
        }
    };
    let cause = match cause {
        WasteCause::Prefetching => format!(
            "Most of the waste was announced and not read. Unless epochs end early or the page cache has these bytes, \
             announce only what each sample reads: {RECORD_HINT}"
        ),
        WasteCause::OpenedFiles => format!(
            "Most of the waste is announced files that were opened, but came from the page cache or were read only in part. \
             For parts, announce their ranges: {RECORD_HINT}"
        ),
        WasteCause::Readahead => format!(
            "Most of the waste is readahead, which also fetches a small file whole when its first bytes are read. \
             Announce the ranges of each sample: {RECORD_HINT}"
        ),
        WasteCause::PrefetchingOrReadahead => format!(
            "Most of the waste was prefetched or read ahead, and not read. Announce the ranges of each sample: {RECORD_HINT}"
        ),
        WasteCause::DegradedReads => {
            "Most of the waste is degraded reads, because storage nodes were down or slow: see `torchfs status`"
                .to_owned()
        }
        WasteCause::SmallReads => {
            "The reads are so small that their pages and Merkle proofs outweigh them: read larger ranges".to_owned()
        }
    };
    format!("Wasted traffic: {fact}. {cause}")
}
