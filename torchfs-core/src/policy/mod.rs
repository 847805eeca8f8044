//! Which files a cache holds, fetches and evicts.
//!
//! Everything here is pure: no clock, no disk, no network. [`ResidencyEngine`] makes all decisions. It asks two
//! policies: an [`EvictionPolicy`](eviction::EvictionPolicy) orders the files that may leave, and a
//! [`PrefetchPolicy`](prefetch::PrefetchPolicy) names the file to fetch next. A [`Timeline`] knows the announced
//! orders of one reader, and when each file is read next. Several readers announce theirs under an [`OrderName`] each.
//! The rules by which it follows a reader are in `follower`, which orders that wait in memory use too.
//!
//! A cache of two files, whose reader has announced that it will read three:
//!
//! ```
//! use torchfs_core::policy::eviction::EvictionKind;
//! use torchfs_core::policy::prefetch::Prefetch;
//! use torchfs_core::policy::{DataFile, Dataset, PinSet, ResidencyEngine, Schedule};
//! use torchfs_core::FileKey;
//!
//! # fn main() -> torchfs_core::Result<()> {
//! let file = |number| DataFile { key: FileKey::new(number, 1), bytes: 100 };
//! let dataset = Dataset::new((1..=3).map(file).collect())?;
//! let mut cache = ResidencyEngine::new(200, EvictionKind::Schedule.policy(), Prefetch::Schedule, PinSet::default());
//! cache.announce(Schedule::new(0, dataset, vec![2, 0, 1])?)?;
//!
//! // There is space for two files: those that are read first.
//! let mut fetch = |cache: &mut ResidencyEngine<()>| cache.next_fetch(200, |_| ()).map(|fetch| fetch.file);
//! assert_eq!([fetch(&mut cache), fetch(&mut cache), fetch(&mut cache)], [Some(file(3)), Some(file(1)), None]);
//!
//! // The reader opens the first one. It is evicted for the last one.
//! cache.used(file(3).key);
//! let changed = cache.opened(file(3)).keys(cache.keys());
//! cache.replan(changed);
//! assert_eq!(fetch(&mut cache), Some(file(2)));
//! assert!(cache.get(file(3).key).is_none());
//! # Ok(())
//! # }
//! ```

pub mod eviction;
pub(crate) mod follower;
#[doc(hidden)]
pub mod group;
mod order_name;
mod order_position;
mod orders;
mod pin_set;
mod planner;
pub mod prefetch;
mod reopened;
mod residency;
mod timeline;

pub use follower::EpochProgress;
pub use order_name::OrderName;
pub use pin_set::PinSet;
pub use planner::AffectedFiles;
pub use residency::{Fetch, InsertCause, ResidencyEngine, Resident, Usage};
pub(crate) use timeline::FileList;
pub use timeline::{
    AnnouncedOpen, DataFile, Dataset, ENTRIES_MAX, PreparedSchedule, REORDER_DEFAULT, Schedule, Timeline, interleave,
};

// For the front ends of this workspace.
#[doc(hidden)]
pub use order_position::OrderPosition;
