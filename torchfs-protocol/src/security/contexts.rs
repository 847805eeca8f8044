//! [`ClusterContext`]: a cluster that the commands of a user find without addresses. The first one is the default.
//!
//! Besides the credentials, a [`Keyring`] has a file `CLUSTER.plain` for each cluster without TLS, and a file
//! `CLUSTER.up` for each cluster of `torchfs up`. That process locks it while it runs.
//!
//! The times of the files give the order. `torchfs up` displaces no default: beside one, its cluster is a *spare*, which
//! comes last until the user chooses it. A stopped cluster that the user has not chosen yields to all but spares.

use super::credentials::TlsCredentials;
use super::keyring::{ADDRS_LINE, Keyring, KnownCluster, NODES_SUFFIX, addrs_in, replace_saved, set_saved};
use super::subject::Role;
use crate::error::{IoContext, Result};
use crate::ids::ClusterId;
use crate::private_dir;
use rustix::fs::OFlags;
use std::ffi::OsStr;
use std::fs::{File, TryLockError};
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

/// Suffix of the file with the addresses of a cluster without TLS.
const PLAIN: &str = "plain";

/// Suffix of the file that `torchfs up` locks.
const UP: &str = "up";

/// Follows the data directory in the file of `torchfs up` if the user has chosen the cluster. No path contains a zero
/// byte.
const CHOSEN: &[u8] = b"\0chosen";

/// The time of a spare cluster.
const SPARE: SystemTime = SystemTime::UNIX_EPOCH;

/// How long to wait for commands that check the lock at this moment.
const LOCK_DEADLINE: Duration = Duration::from_secs(1);

/// Time between two attempts to take the lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A cluster that the commands of a user find without addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterContext {
    /// The cluster.
    pub cluster: ClusterId,
    /// `host:port` of its metadata nodes.
    pub metadata_addrs: Vec<String>,
    /// What the credentials allow. `None` for a cluster without TLS.
    pub role: Option<Role>,
    /// The data directory, if the cluster belongs to `torchfs up` on this machine.
    pub data_dir: Option<PathBuf>,
    /// Whether `torchfs up` has ended.
    pub is_stopped: bool,
    /// Whether the user has chosen this cluster of `torchfs up`. It then keeps its place when it ends.
    pub is_chosen: bool,
}

impl ClusterContext {
    /// Whether the cluster has ended without being chosen, so that the next new one becomes the default.
    pub fn is_last_choice(&self) -> bool {
        self.is_stopped && !self.is_chosen
    }
}

/// The content of the file of `torchfs up`, and whether the process has ended.
#[derive(Debug)]
struct UpMark {
    data_dir: PathBuf,
    is_stopped: bool,
    is_chosen: bool,
}

impl Keyring {
    /// The known clusters with addresses, the default first: the one saved or chosen last.
    pub fn contexts(&self) -> Result<Vec<ClusterContext>> {
        Ok(self.saved_contexts()?.into_iter().map(|(_, context)| context).collect())
    }

    /// The [contexts](Keyring::contexts), with the times when they were saved.
    fn saved_contexts(&self) -> Result<Vec<(SystemTime, ClusterContext)>> {
        let mut found = Vec::new();
        for (saved, known) in self.saved_clusters()? {
            let subject = known.credentials.subject();
            found.push((saved, self.context(subject.cluster, known.metadata_addrs, Some(subject.role))));
        }
        for (saved, cluster, addrs) in self.plain_clusters()? {
            found.push((saved, self.context(cluster, addrs, None)));
        }
        found.retain(|(_, context)| !context.metadata_addrs.is_empty());
        found.sort_by_key(|(saved, context)| (*saved == SPARE, context.is_last_choice(), std::cmp::Reverse(*saved)));
        Ok(found)
    }

    fn context(&self, cluster: ClusterId, metadata_addrs: Vec<String>, role: Option<Role>) -> ClusterContext {
        let mark = self.read_mark(cluster);
        let (is_stopped, is_chosen) = mark.as_ref().map_or((false, false), |mark| (mark.is_stopped, mark.is_chosen));
        let data_dir = mark.map(|mark| mark.data_dir);
        ClusterContext { cluster, metadata_addrs, role, data_dir, is_stopped, is_chosen }
    }

    /// Saves a cluster without TLS, which becomes the default. Other clusters lose its addresses.
    pub fn save_plain(&self, cluster: ClusterId, metadata_addrs: &[String]) -> Result<()> {
        private_dir::make_private(self.directory())?;
        self.release_addrs(cluster, metadata_addrs)?;
        self.write_plain(cluster, metadata_addrs, SystemTime::now())?;
        self.mark_chosen(cluster)
    }

    /// Saves the cluster of `torchfs up` and [marks it](Keyring::mark_running). It becomes the default if there is none,
    /// or if that is a [last choice](ClusterContext::is_last_choice) and this cluster was no spare before.
    pub fn save_running(
        &self,
        cluster: ClusterId,
        credentials: Option<TlsCredentials>,
        metadata_addrs: Vec<String>,
        data_dir: &Path,
    ) -> Result<File> {
        private_dir::make_private(self.directory())?;
        let mut known = self.saved_contexts()?;
        let was_spare = known.iter().any(|(saved, context)| context.cluster == cluster && *saved == SPARE);
        // A cluster whose addresses all lead to this one now can be no default.
        known.retain(|(_, context)| {
            context.cluster == cluster || context.metadata_addrs.iter().any(|addr| !metadata_addrs.contains(addr))
        });
        let saved = match known.first() {
            Some((_, default)) if default.cluster != cluster && (was_spare || !default.is_last_choice()) => {
                // It may be a spare itself.
                self.put_first(default)?;
                SPARE
            }
            _ => SystemTime::now(),
        };

        self.release_addrs(cluster, &metadata_addrs)?;
        match credentials {
            Some(credentials) => drop(self.write(&KnownCluster { credentials, metadata_addrs }, saved)?),
            None => self.write_plain(cluster, &metadata_addrs, saved)?,
        }
        self.mark_running(cluster, data_dir)
    }

    /// Replaces the addresses of a known cluster, which keeps its place in [`Keyring::contexts`].
    pub(super) fn move_context(&self, cluster: ClusterId, metadata_addrs: Vec<String>) -> Result<()> {
        if let Some(known) = self.clusters()?.into_iter().find(|known| known.credentials.subject().cluster == cluster) {
            return self.renew(&KnownCluster { metadata_addrs, ..known });
        }
        match self.plain_clusters()?.into_iter().find(|(_, other, _)| *other == cluster) {
            Some((saved, ..)) => self.write_plain(cluster, &metadata_addrs, saved),
            None => Ok(()),
        }
    }

    /// Makes a known cluster the default, also if it is stopped.
    pub fn make_default(&self, context: &ClusterContext) -> Result<()> {
        self.put_first(context)?;
        self.mark_chosen(context.cluster)
    }

    fn put_first(&self, context: &ClusterContext) -> Result<()> {
        let suffix = if context.role.is_some() { "pem" } else { PLAIN };
        set_saved(&self.file(context.cluster, suffix), SystemTime::now())
    }

    /// Lets a cluster of `torchfs up` keep its place when it ends.
    pub(super) fn mark_chosen(&self, cluster: ClusterId) -> Result<()> {
        if self.read_mark(cluster).is_none_or(|mark| mark.is_chosen) {
            return Ok(());
        }
        let path = self.file(cluster, UP);
        let choose = || File::options().append(true).open(&path)?.write_all(CHOSEN);
        choose().io(|| path.display().to_string())
    }

    /// Deletes the credentials and addresses of a cluster.
    pub fn forget(&self, cluster: ClusterId) -> Result<()> {
        ["pem", PLAIN, UP, NODES_SUFFIX].into_iter().try_for_each(|suffix| self.remove(cluster, suffix))
    }

    fn remove(&self, cluster: ClusterId, suffix: &str) -> Result<()> {
        private_dir::remove_file(&self.file(cluster, suffix))
    }

    /// Marks a cluster as running until the returned file is closed. Blocks the thread for a moment if a command checks
    /// the mark.
    #[expect(clippy::disallowed_methods, reason = "the caller is a thread that may block")]
    pub fn mark_running(&self, cluster: ClusterId, data_dir: &Path) -> Result<File> {
        let path = self.file(cluster, UP);
        let what = || path.display().to_string();
        private_dir::make_private(self.directory())?;
        let choice = if self.read_mark(cluster).is_some_and(|mark| mark.is_chosen) { CHOSEN } else { b"" };
        let mut file = open_mark(&path, true).io(what)?;
        let end = Instant::now() + LOCK_DEADLINE;
        while let Err(error) = file.try_lock() {
            match error {
                TryLockError::WouldBlock if Instant::now() < end => std::thread::sleep(RETRY_INTERVAL),
                // Another process with a copy of the directory.
                TryLockError::WouldBlock => return Ok(file),
                TryLockError::Error(error) => return Err(error).io(what),
            }
        }
        file.set_len(0).and_then(|()| file.write_all(&[data_dir.as_os_str().as_bytes(), choice].concat())).io(what)?;
        Ok(file)
    }

    fn read_mark(&self, cluster: ClusterId) -> Option<UpMark> {
        let mut file = open_mark(&self.file(cluster, UP), false).ok()?;
        let is_stopped = file.try_lock_shared().is_ok();
        let mut content = Vec::new();
        file.read_to_end(&mut content).ok()?;
        let (path, is_chosen) = match content.strip_suffix(CHOSEN) {
            Some(path) => (path, true),
            None => (&content[..], false),
        };
        Some(UpMark { data_dir: PathBuf::from(OsStr::from_bytes(path)), is_stopped, is_chosen })
    }

    /// Removes the addresses of a cluster from all others, because their nodes are no longer there. A cluster with
    /// credentials is no longer one without TLS.
    pub(super) fn release_addrs(&self, cluster: ClusterId, addrs: &[String]) -> Result<()> {
        for mut other in self.clusters()?.into_iter().filter(|other| other.credentials.subject().cluster != cluster) {
            let before = other.metadata_addrs.len();
            other.metadata_addrs.retain(|addr| !addrs.contains(addr));
            if other.metadata_addrs.len() < before {
                self.update(&other)?;
            }
        }
        for (saved, other, mut left) in self.plain_clusters()? {
            let before = left.len();
            left.retain(|addr| !addrs.contains(addr));
            if other == cluster || left.is_empty() {
                self.remove(other, PLAIN)?;
            } else if left.len() < before {
                self.write_plain(other, &left, saved)?;
            }
        }
        Ok(())
    }

    fn write_plain(&self, cluster: ClusterId, addrs: &[String], saved: SystemTime) -> Result<()> {
        replace_saved(&self.file(cluster, PLAIN), &format!("{ADDRS_LINE}{}\n", addrs.join(",")), saved)
    }

    /// The clusters without TLS, with their addresses and the times when they were saved.
    fn plain_clusters(&self) -> Result<Vec<(SystemTime, ClusterId, Vec<String>)>> {
        let read = |path: PathBuf| {
            let cluster = u128::from_str_radix(path.file_stem()?.to_str()?, 16).ok()?;
            let saved = path.metadata().and_then(|metadata| metadata.modified()).ok()?;
            Some((saved, ClusterId(cluster), addrs_in(&std::fs::read_to_string(path).ok()?)))
        };
        Ok(self.files(PLAIN)?.into_iter().filter_map(read).collect())
    }
}

fn open_mark(path: &Path, is_new: bool) -> std::io::Result<File> {
    let mut options = File::options();
    options.read(true).write(is_new).create(is_new).truncate(false);
    options.custom_flags(OFlags::NOFOLLOW.bits() as i32).open(path)
}

#[cfg(test)]
mod tests {
    use super::super::{CertificateAuthority, KnownCluster};
    use super::*;

    fn addrs(addrs: &[&str]) -> Vec<String> {
        addrs.iter().map(ToString::to_string).collect()
    }

    fn save(keyring: &Keyring, id: u128, addr: &str, age_seconds: u64) {
        let authority = CertificateAuthority::create(ClusterId(id)).expect("an authority");
        let known = KnownCluster::administered(&authority, addrs(&[addr])).expect("credentials");
        let file = File::options().append(true).open(keyring.save(&known).expect("saved")).expect("opens");
        file.set_modified(SystemTime::now() - Duration::from_secs(age_seconds)).expect("changes the time");
    }

    fn order(keyring: &Keyring) -> Vec<u128> {
        keyring.contexts().expect("read").into_iter().map(|context| context.cluster.0).collect()
    }

    /// Starts `torchfs up` with a cluster that has an address of its own, and TLS if its number is odd.
    fn up(keyring: &Keyring, id: u128) -> File {
        let addrs = vec![format!("up:{id}")];
        let authority = CertificateAuthority::create(ClusterId(id)).expect("an authority");
        let credentials = KnownCluster::administered(&authority, addrs.clone()).expect("credentials").credentials;
        let credentials = (id % 2 == 1).then_some(credentials);
        keyring.save_running(ClusterId(id), credentials, addrs, Path::new("/data/up")).expect("saved")
    }

    fn choose(keyring: &Keyring, id: u128) {
        let context = keyring.contexts().expect("read").into_iter().find(|context| context.cluster.0 == id);
        keyring.make_default(&context.expect("is known")).expect("chosen");
    }

    #[test]
    fn no_start_or_end_of_a_known_cluster_changes_the_default() {
        for (is_connected, chosen, default) in
            [(false, None, 1), (false, Some(2), 2), (true, None, 9), (true, Some(3), 3)]
        {
            let home = tempfile::tempdir().expect("a directory");
            let keyring = Keyring::at(home.path());
            if is_connected {
                save(&keyring, 9, "a:1", 60);
            }
            let mut running = [1, 2, 3].map(|id| Some(up(&keyring, id)));
            chosen.inspect(|&id| choose(&keyring, id));
            // Each cluster starts and ends beside each set of running others.
            for id in [1, 2, 3, 2, 1, 2, 3, 2, 1, 3, 1, 2, 1, 3, 2, 3, 1, 3, 2, 1, 2, 3, 1, 3] {
                let mark = &mut running[id - 1];
                *mark = mark.is_none().then(|| up(&keyring, id as u128));
                assert_eq!(order(&keyring)[0], default, "{is_connected} {chosen:?} {running:?}");
            }
        }
    }

    #[test]
    fn a_new_cluster_replaces_only_a_stopped_default_that_nobody_has_chosen() {
        let home = tempfile::tempdir().expect("a directory");
        let keyring = Keyring::at(home.path());
        drop(up(&keyring, 1));
        let stopped = keyring.contexts().expect("read").remove(0);
        assert!(stopped.is_stopped && stopped.data_dir.as_deref() == Some(Path::new("/data/up")), "{stopped:?}");
        drop(up(&keyring, 2));
        assert_eq!(order(&keyring), [2, 1]);

        choose(&keyring, 1);
        let _running = up(&keyring, 3);
        assert_eq!(order(&keyring), [1, 2, 3]);
        assert_eq!(keyring.contexts().expect("read")[0].data_dir.as_deref(), Some(Path::new("/data/up")));

        keyring.forget(ClusterId(1)).expect("forgotten");
        keyring.forget(ClusterId(2)).expect("forgotten");
        let _others = [4, 5, 6].map(|id| up(&keyring, id));
        assert_eq!(order(&keyring)[0], 3, "a spare that has become the default stays it");
    }

    #[test]
    fn clusters_without_tls_are_contexts_too() {
        let home = tempfile::tempdir().expect("a directory");
        let keyring = Keyring::at(home.path().join("new"));
        keyring.save_plain(ClusterId(0xab), &addrs(&["a:1", "b:1"])).expect("saved");
        let context = &keyring.contexts().expect("read")[0];
        assert_eq!((context.cluster, context.role), (ClusterId(0xab), None));
        assert_eq!(context.metadata_addrs, ["a:1", "b:1"]);
        // Another cluster at one of the addresses, with TLS.
        save(&keyring, 2, "a:1", 0);
        assert_eq!(keyring.contexts().expect("read")[1].metadata_addrs, ["b:1"]);
        keyring.save_plain(ClusterId(3), &addrs(&["a:1", "b:1"])).expect("saved");
        assert_eq!(order(&keyring), [3]);
    }
}
