//! [`RenewableCredentials`]: credentials that are looked up again after a refusal. Sign-in tools replace keys and tokens
//! while mounts, agents and long copies run.

use super::INSTANCE_ORIGIN;
use crate::transport::CredentialRenewal;
use parking_lot::{Mutex, RwLock};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use torchfs_protocol::Result;

/// A program or service is asked at most so often because of refusals, which may concern single objects.
const REISSUE_INTERVAL: Duration = Duration::from_secs(10);
/// Credentials that no server has accepted are replaced only after this time.
const UNACCEPTED_TIME_MAX: Duration = Duration::from_secs(60);

pub(crate) struct FoundCredentials<T> {
    pub(crate) provider: T,
    /// For messages.
    pub(crate) origin: String,
    /// Whether a program or a service issues them, so that they can change although no file does.
    pub(crate) is_issued: bool,
}

type CredentialSearch<T> = Box<dyn Fn() -> Result<Option<FoundCredentials<T>>> + Send + Sync>;

pub(crate) struct RenewableCredentials<T> {
    /// The files that `search` reads.
    files: Vec<PathBuf>,
    search: CredentialSearch<T>,
    present: RwLock<Option<Arc<FoundCredentials<T>>>>,
    generation: AtomicU64,
    latest: Mutex<LatestSearch>,
}

struct LatestSearch {
    contents: Vec<Option<Vec<u8>>>,
    time: Instant,
    is_reissue: bool,
}

impl<T> RenewableCredentials<T> {
    pub(crate) fn new(
        files: impl IntoIterator<Item = PathBuf>,
        search: impl Fn() -> Result<Option<FoundCredentials<T>>> + Send + Sync + 'static,
    ) -> Result<Self> {
        let files: Vec<_> = files.into_iter().collect();
        let latest = Mutex::new(LatestSearch { contents: contents(&files), time: Instant::now(), is_reissue: false });
        let present = RwLock::new(search()?.map(Arc::new));
        Ok(RenewableCredentials { files, search: Box::new(search), present, generation: AtomicU64::new(0), latest })
    }

    pub(crate) fn get(&self) -> Option<Arc<FoundCredentials<T>>> {
        self.present.read().clone()
    }
}

impl<T: Send + Sync> CredentialRenewal for RenewableCredentials<T> {
    fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    fn renew(&self, refused_generation: u64, was_accepted: bool) -> bool {
        let mut latest = self.latest.lock();
        if self.generation() != refused_generation {
            return true;
        }
        let (present, contents, age) = (self.get(), contents(&self.files), latest.time.elapsed());
        let is_due = age > UNACCEPTED_TIME_MAX || (was_accepted && (!latest.is_reissue || age > REISSUE_INTERVAL));
        let is_unchanged = contents == latest.contents;
        if is_unchanged && !(is_due && present.as_ref().is_some_and(|present| present.is_issued)) {
            return false;
        }
        *latest = LatestSearch { contents, time: Instant::now(), is_reissue: is_unchanged };
        // A file that is being written has no credentials for a moment. The role of the machine must not replace them.
        let is_instance = |found: &FoundCredentials<T>| found.origin == INSTANCE_ORIGIN;
        match (self.search)() {
            Ok(Some(found)) if !is_instance(&found) || present.as_deref().is_some_and(is_instance) => {
                *self.present.write() = Some(Arc::new(found));
                self.generation.fetch_add(1, Ordering::Release);
                return true;
            }
            Ok(_) => (),
            Err(error) => tracing::warn!("the previous credentials stay in use: {error}"),
        }
        false
    }
}

/// A pipe is left alone: its content can be read only once.
fn contents(files: &[PathBuf]) -> Vec<Option<Vec<u8>>> {
    files.iter().map(|path| path.is_file().then(|| std::fs::read(path).ok()).flatten()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_of_the_machine_never_replaces_keys_that_have_gone() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_owned();
        std::fs::write(&file, "first").unwrap();
        let credentials = RenewableCredentials::new([path.clone()], move || {
            let provider = std::fs::read_to_string(&path).unwrap();
            let origin = if provider.is_empty() { INSTANCE_ORIGIN } else { "the file" }.to_owned();
            Ok(Some(FoundCredentials { provider, origin, is_issued: false }))
        })
        .unwrap();
        for (content, is_renewed, expected) in [("first", false, "first"), ("", false, "first"), ("next", true, "next")]
        {
            std::fs::write(&file, content).unwrap();
            assert_eq!(credentials.renew(0, true), is_renewed);
            assert_eq!(credentials.get().unwrap().provider, expected);
        }
        assert!(credentials.renew(0, true) && !credentials.renew(1, true));
    }
}
