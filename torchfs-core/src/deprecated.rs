//! The names of the release d9b5c61 that its examples used. Each is re-exported at its old path.

/// Items of `torchfs_core::cache`.
pub(crate) mod cache_items {
    use crate::cache::{Cache, PendingFetch};
    use crate::policy::eviction::EvictionPolicy;
    use crate::policy::prefetch::Prefetch;
    use crate::{ClusterId, FileKey, Result};
    use std::path::Path;

    #[doc(hidden)]
    #[deprecated(note = "use `torchfs_core::FileKey`")]
    pub type CacheKey = FileKey;

    #[doc(hidden)]
    #[deprecated(note = "use `torchfs_core::cache::PendingFetch`")]
    pub type Coming = PendingFetch;

    #[doc(hidden)]
    pub mod policy {
        #[deprecated(note = "use `torchfs_core::policy::eviction::EvictionKind`")]
        pub type Eviction = crate::policy::eviction::EvictionKind;
    }

    impl Cache {
        #[doc(hidden)]
        #[deprecated(note = "use `Cache::builder`")]
        pub fn open(
            dir: &Path,
            limit_bytes: u64,
            cluster: ClusterId,
            policy: Box<dyn EvictionPolicy>,
            prefetch: Prefetch,
        ) -> Result<Cache> {
            Cache::builder(dir).max_bytes(limit_bytes).source_id(cluster.0).eviction(policy).prefetch(prefetch).open()
        }
    }
}

#[doc(hidden)]
pub mod prefetch {
    #[deprecated(note = "use `torchfs_core::policy::DataFile`")]
    pub type DataFile = crate::policy::DataFile;

    #[deprecated(note = "use `torchfs_core::policy::Dataset`")]
    pub type Dataset = crate::policy::Dataset;

    #[deprecated(note = "use `torchfs_core::policy::prefetch::Prefetch`")]
    pub type Prefetch = crate::policy::prefetch::Prefetch;

    #[deprecated(note = "use `torchfs_core::policy::Schedule`")]
    pub type Schedule = crate::policy::Schedule;
}
