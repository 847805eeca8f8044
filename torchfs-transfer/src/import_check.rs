//! [`ImportCheck`]: finds the objects of a lazy import that could not be read later.
//!
//! A request for each object would slow large imports down. So it asks for samples, and for all objects that resemble a
//! sample with a surprise. Settings such as an encoding usually go by the type of a file. It tries each file of a web
//! server, which has no listing to trust, and each object that would replace a file.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use tokio::sync::OnceCell;
use torchfs_core::content::ORIGIN_PART_BYTES;
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_objects::{Delivery, LazySource, ObjectInfo};
use torchfs_protocol::meta::DirEntry;

/// So many objects at the beginning are samples, and also the first of each group.
const FIRST_OBJECTS: u64 = 100;

/// Further objects share one group.
const GROUPS_MAX: usize = 256;

/// Times of web servers have whole seconds.
const NEXT_SECOND: Duration = Duration::from_millis(1100);

#[derive(Debug)]
pub struct ImportCheck {
    objects: LazySource,
    /// What to do about an object that only a copy can hold.
    pub remedy: &'static str,
    count: AtomicU64,
    groups: Mutex<HashMap<SimilarityKey, Arc<SimilarObjects>>>,
    /// Set once a second has passed since the listing.
    next_second: OnceCell<()>,
}

#[derive(Debug, Default, PartialEq, Eq, Hash)]
struct SimilarityKey {
    suffix: String,
    has_parts: bool,
}

/// Objects that resemble each other.
#[derive(Debug, Default)]
struct SimilarObjects {
    sampled: OnceCell<()>,
    needs_requests: AtomicBool,
}

impl ImportCheck {
    pub fn new(objects: LazySource) -> Self {
        ImportCheck {
            objects,
            remedy: "import it without --lazy",
            count: AtomicU64::new(0),
            groups: Mutex::default(),
            next_second: OnceCell::new(),
        }
    }

    /// Says how the object is delivered, and may add its version id. `there` is the entry that it would replace.
    /// The error says why it cannot be a lazy file.
    pub async fn admit(&self, object: &mut ObjectInfo, there: Option<&DirEntry>) -> Result<Delivery> {
        let remedy = self.remedy;
        if object.size == 0 {
            return Ok(Delivery::ByParts);
        }
        if object.etag.is_empty() {
            let message =
                format!("its server sends neither an ETag nor a time, so changes would go unnoticed: {remedy}");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        if self.objects.is_gated(object) {
            let message =
                "the repository is gated: accept its terms on the Hub, and set HF_TOKEN or run `hf auth login`";
            return Err(Error::new(ErrorKind::PermissionDenied, message));
        }
        if self.objects.source().is_on_web() {
            return self.admit_from_web(object).await.map_err(|error| match error.kind() {
                ErrorKind::Stale => Error::new(
                    ErrorKind::InvalidInput,
                    format!(
                        "its server names no lasting version, as with generated files and mirrors that have their own \
                         ETags: {remedy} ({error})"
                    ),
                ),
                _ => error,
            });
        }
        if self.objects.is_doubtful(object) {
            return self.objects.check(object).await;
        }
        let is_due = self.objects.may_be_archived(object) || self.count.fetch_add(1, Relaxed) < FIRST_OBJECTS;
        let delivery = self.sample_if_due(object, is_due).await?;
        if there.is_some() { self.objects.check(object).await } else { Ok(delivery) }
    }

    /// Whether an object that was imported earlier may stay at its origin.
    pub async fn admits_again(&self, object: &ObjectInfo) -> bool {
        let is_doubtful = self.objects.is_doubtful(object)
            || (self.objects.may_be_archived(object) && !self.objects.confirm(&mut object.clone()).await);
        !is_doubtful || matches!(self.objects.check(object).await, Ok(Delivery::ByParts))
    }

    async fn admit_from_web(&self, object: &mut ObjectInfo) -> Result<Delivery> {
        if self.objects.has_present_time(object) {
            self.next_second.get_or_init(|| tokio::time::sleep(NEXT_SECOND)).await;
        }
        match self.objects.check(object).await {
            Ok(Delivery::ByParts) => self.sample_if_due(object, false).await,
            Err(error) if error.kind() == ErrorKind::Stale => {
                self.group_of(object).needs_requests.store(true, Relaxed);
                Err(error)
            }
            other => other,
        }
    }

    /// The first object of a group is always due, and so are all after a surprise.
    async fn sample_if_due(&self, object: &mut ObjectInfo, is_due: bool) -> Result<Delivery> {
        let (group, mut first) = (self.group_of(object), None);
        group.sampled.get_or_init(|| async { first = Some(self.sample(object, &group).await) }).await;
        match first {
            Some(delivery) => delivery,
            None if is_due || group.needs_requests.load(Relaxed) => self.sample(object, &group).await,
            None => Ok(Delivery::ByParts),
        }
    }

    async fn sample(&self, object: &mut ObjectInfo, group: &SimilarObjects) -> Result<Delivery> {
        let had_version = object.version.is_some();
        let delivery = if self.objects.source().is_on_web() {
            Box::pin(self.objects.check_mirrors(object)).await.map(|()| Delivery::ByParts)
        } else if self.objects.confirm(object).await {
            Ok(Delivery::ByParts)
        } else {
            self.objects.check(object).await
        };
        if !matches!(delivery, Ok(Delivery::ByParts)) || object.version.is_some() != had_version {
            group.needs_requests.store(true, Relaxed);
        }
        delivery
    }

    fn group_of(&self, object: &ObjectInfo) -> Arc<SimilarObjects> {
        let suffix = Path::new(&object.key).extension().unwrap_or_default().to_string_lossy().into_owned();
        let mut key = SimilarityKey { suffix, has_parts: object.size > ORIGIN_PART_BYTES };
        let mut groups = self.groups.lock();
        if groups.len() >= GROUPS_MAX && !groups.contains_key(&key) {
            key.suffix.clear();
        }
        Arc::clone(groups.entry(key).or_default())
    }
}
