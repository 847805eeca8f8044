//! Copies between local files and a cluster: whole directory trees with [`put_tree`] and [`get_tree`], single streams
//! with [`put_stream`] and [`get_stream`]. [`sync_to_cluster`] and [`sync_from_cluster`] copy only what has changed.
//! [`sync_from_objects`] and [`sync_to_objects`] do that for buckets. [`copy_tree`] and [`sync_within_cluster`] copy
//! inside a cluster, and move no data. [`diff_trees`] compares two directories of a cluster, and [`restore_snapshot`]
//! makes one equal to a snapshot. [`index_snapshot`] lets large jobs start without a listing.
//! [`export_snapshot`] and [`receive_snapshot`] copy a snapshot to another site, with the same digest.
//!
//! Copies leave out the snapshots below their source, and delete none in their target.
//!
//! Small files are packed into shared stripes, and many requests are in flight at a time. Memory stays limited whatever
//! the size of a tree.
//!
//! ```no_run
//! use std::path::Path;
//! use torchfs_core::Client;
//! use torchfs_transfer::{TreeOptions, put_tree};
//!
//! # async fn run() -> torchfs_core::Result<()> {
//! let client = Client::connect(["127.0.0.1:7100"]).await?;
//! let report = put_tree(&client, Path::new("images"), "/data/images", TreeOptions::default()).await?;
//! println!("{} files, {} failed", report.files, report.failed.len());
//! # Ok(())
//! # }
//! ```

mod cluster_page;
mod cluster_walk;
mod compact;
mod content_reader;
mod copy;
mod daily_compaction;
mod diff;
mod directory_reader;
mod exclusions;
mod fetch_plan;
mod get;
mod import;
mod import_check;
mod index;
#[cfg(test)]
mod index_test;
mod links;
mod local_file;
mod local_tree;
mod objects;
mod offsite;
mod op_queue;
mod options;
mod put;
mod report;
mod restore;
mod restore_target;
#[cfg(test)]
mod rig_test;
#[cfg(test)]
mod room_test;
mod scratch;
mod sharing;
#[doc(hidden)]
pub mod snapshot_paths;
#[cfg(test)]
mod snapshot_test;
mod source;
mod source_walk;
mod stream;
mod sync;
mod tasks;
#[cfg(test)]
mod tree_test;
mod tree_upload;
mod unpack;
#[cfg(test)]
mod untrusted_test;
mod walk;
mod xattr;

pub use compact::{CompactOptions, CompactReport, RecodeReport, compact_tree, recode_tree};
pub use content_reader::ContentReader;
pub use copy::copy_tree;
pub use daily_compaction::compact_if_due;
pub use diff::{TreeChange, TreeChangeKind, TreeDiff, diff_trees};
pub use exclusions::Exclusions;
pub use get::get_tree;
pub use import::{import_lazy, import_object_lazy};
pub use index::{index_snapshot, remove_snapshot_index};
pub use objects::report::{ObjectReport, SkipReason};
pub use objects::{get_object, put_object, put_objects, sync_from_objects, sync_to_objects};
pub use offsite::export::export_snapshot;
pub use offsite::receive::{ReceiveOptions, receive_snapshot};
pub use offsite::report::SnapshotSyncReport;
pub use offsite::source::SnapshotSender;
pub use options::{Progress, SourceLink, TreeOptions};
pub use put::put_tree;
pub use report::TreeReport;
pub use restore::{RestoreOptions, restore_snapshot};
pub use stream::{get_stream, put_stream};
pub use sync::options::SyncOptions;
pub use sync::report::{PlannedAction, SyncReport};
pub use sync::{sync_from_cluster, sync_to_cluster, sync_within_cluster};
#[doc(inline)]
pub use torchfs_core::archive::indexing::IndexReport;
pub use unpack::decompress::decompress_tree;
pub use unpack::decompress::source::CompressedSource;
pub use unpack::options::{ArchiveSource, UnpackOptions};
pub use unpack::report::{NameCollision, UnpackProblem, UnpackReport};
pub use unpack::unpack;
pub use unpack::zip_encoding::ZipEncoding;

// For the front ends of this workspace.
#[doc(hidden)]
pub use {
    copy::copy_tree_outcome,
    import::import_listing,
    index::index_large_snapshot,
    links::{LinkCount, SourceLinks, links_out_of},
    objects::report::{EXPORT_MARKER_KEY, MANIFEST_KEY},
    put::put_tree_outcome,
    report::CopyOutcome,
    restore::restore_snapshot_outcome,
    restore_target::{RestoreTarget, choose_restore_target},
    sync::{sync_to_cluster_outcome, sync_within_cluster_outcome},
};
