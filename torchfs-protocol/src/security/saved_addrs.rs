//! [`SavedAddrs`]: the addresses of a cluster's metadata nodes on the disk of a storage node or a user.
//!
//! A file lists the present addresses and former ones. So a command line that names only nodes that were replaced still
//! leads to its cluster. The address of a member is added once it has answered this machine. Another address stays while
//! it answers, because it is another name of a member.

use super::keyring::{ADDRS_LINE, Keyring, NODES_SUFFIX, addrs_after};
use crate::error::{IoContext, Result};
use crate::ids::ClusterId;
use crate::private_dir;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The beginning of the line with former addresses.
const FORMER_LINE: &str = "former nodes: ";

/// Maximum number of former addresses. The first ones stay, because service files name them.
const FORMER_MAX: usize = 256;

/// Clients of one process use the same temporary files.
static WRITING: Mutex<()> = Mutex::new(());

/// Where a process saves the addresses of the metadata nodes. Its methods block.
#[derive(Clone, Debug)]
pub struct SavedAddrs {
    file: PathBuf,
    /// The addresses with which the process was started.
    given: Vec<String>,
    /// The credentials of a user have addresses too.
    keyring: Option<(Keyring, ClusterId)>,
}

/// The content of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct AddrLists {
    present: Vec<String>,
    former: Vec<String>,
}

impl AddrLists {
    fn read(file: &Path) -> Result<Option<Self>> {
        use std::io::ErrorKind::{NotADirectory, NotFound};
        match std::fs::read(file) {
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
            read => {
                let text = String::from_utf8_lossy(&read.io(|| format!("read {}", file.display()))?).into_owned();
                Ok(Some(AddrLists { present: addrs_after(ADDRS_LINE, &text), former: addrs_after(FORMER_LINE, &text) }))
            }
        }
    }

    fn knows_any(&self, addrs: &[String]) -> bool {
        self.present.iter().chain(&self.former).any(|addr| addrs.contains(addr))
    }
}

impl SavedAddrs {
    /// The addresses in a file, for a node that was started with the `given` ones.
    pub fn in_file(file: PathBuf, given: Vec<String>) -> Self {
        SavedAddrs { file, given, keyring: None }
    }

    /// The addresses in a keyring, for a client that was started with the `given` ones.
    pub fn in_keyring(keyring: Keyring, cluster: ClusterId, given: Vec<String>) -> Self {
        SavedAddrs { file: keyring.file(cluster, NODES_SUFFIX), given, keyring: Some((keyring, cluster)) }
    }

    /// The addresses to start with: the saved ones and the given ones. Only the given ones if none of them is known,
    /// because they may mean another cluster.
    pub fn for_start(&self) -> Result<Vec<String>> {
        let lists = AddrLists::read(&self.file)?.filter(|lists| lists.knows_any(&self.given)).unwrap_or_default();
        Ok(union(&lists.present, &self.given))
    }

    /// All addresses that are not known to be former ones.
    pub(crate) fn present(&self) -> Result<Vec<String>> {
        let lists = AddrLists::read(&self.file)?.unwrap_or_default();
        let mut given = self.given.clone();
        given.retain(|addr| !lists.former.contains(addr));
        Ok(union(&union(&lists.present, &self.of_context()?.unwrap_or_default()), &given))
    }

    /// The addresses with which commands find the cluster, if the user knows it.
    fn of_context(&self) -> Result<Option<Vec<String>>> {
        let Some((keyring, cluster)) = &self.keyring else { return Ok(None) };
        let context = keyring.contexts()?.into_iter().find(|context| context.cluster == *cluster);
        Ok(context.map(|context| context.metadata_addrs))
    }

    /// The addresses that are saved and no members, or members and not saved. `None` if there is nothing to save.
    pub(crate) fn differences(&self, members: &[String]) -> Result<Option<BTreeSet<String>>> {
        let in_file = AddrLists::read(&self.file)?.map(|lists| lists.present);
        // A user gets the file only when there is news.
        let is_missing = in_file.is_none() && self.keyring.is_none();
        let members: BTreeSet<String> = members.iter().cloned().collect();
        let lists = [Some(self.present()?), in_file, self.of_context()?].into_iter().flatten();
        let differences: BTreeSet<String> = lists.flat_map(|list| &BTreeSet::from_iter(list) ^ &members).collect();
        Ok((is_missing || !differences.is_empty()).then_some(differences))
    }

    /// Saves the members. `answering` are those of the [differences](SavedAddrs::differences) where the cluster answers.
    pub(crate) fn revise(&self, members: &[String], answering: &BTreeSet<String>) -> Result<()> {
        let _turn = WRITING.lock();
        let revised = |addrs: &[String]| {
            let is_kept = |addr: &String| answering.contains(addr) || members.contains(addr) && addrs.contains(addr);
            union(addrs, members).into_iter().filter(is_kept).collect::<Vec<_>>()
        };
        let (old, before) = (AddrLists::read(&self.file)?, self.present()?);
        let present = revised(&before);
        if present.is_empty() {
            return Ok(());
        }
        let mut former = union(&old.clone().unwrap_or_default().former, &before);
        former.retain(|addr| !present.contains(addr));
        former.truncate(FORMER_MAX);
        let is_news = present != before || self.keyring.is_none();
        let lists = AddrLists { present, former };
        if old.map_or(is_news, |old| old != lists) {
            self.write(&lists)?;
        }
        if let (Some((keyring, cluster)), Some(addrs)) = (&self.keyring, self.of_context()?) {
            let now = revised(&addrs);
            if now != addrs && !now.is_empty() {
                keyring.move_context(*cluster, now)?;
            }
        }
        Ok(())
    }

    fn write(&self, lists: &AddrLists) -> Result<()> {
        let aside = match &self.keyring {
            Some((keyring, _)) => {
                private_dir::make_private(keyring.directory())?;
                // Several processes of the user may save at the same time.
                self.file.with_extension(format!("{NODES_SUFFIX}-{}", std::process::id()))
            }
            None => self.file.with_extension("new"),
        };
        let text = format!("{ADDRS_LINE}{}\n{FORMER_LINE}{}\n", lists.present.join(","), lists.former.join(","));
        private_dir::replace_file(&self.file, &aside, text.as_bytes())
    }
}

impl Keyring {
    /// The cluster that had a metadata node at one of these addresses and has others now, with its present addresses.
    /// `None` if the user knows another cluster there.
    pub(crate) fn moved_cluster(&self, addrs: &[String]) -> Result<Option<(ClusterId, Vec<String>)>> {
        let read = |path: PathBuf| {
            let cluster = ClusterId(u128::from_str_radix(path.file_stem()?.to_str()?, 16).ok()?);
            let lists = AddrLists::read(&path).ok()?.filter(|lists| lists.knows_any(addrs))?;
            Some((path.metadata().and_then(|metadata| metadata.modified()).ok()?, cluster, lists.present))
        };
        let latest = self.files(NODES_SUFFIX)?.into_iter().filter_map(read).max_by_key(|(saved, ..)| *saved);
        let Some((_, cluster, present)) = latest else { return Ok(None) };
        let others = self.contexts()?.into_iter().filter(|context| context.cluster != cluster);
        let is_taken = others.flat_map(|context| context.metadata_addrs).any(|addr| addrs.contains(&addr));
        Ok((!is_taken && present.iter().any(|addr| !addrs.contains(addr))).then_some((cluster, present)))
    }
}

/// The addresses of both lists in their order, each once.
fn union(first: &[String], second: &[String]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    first.iter().chain(second).filter(|addr| seen.insert(*addr)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addrs(text: &str) -> Vec<String> {
        text.split_whitespace().map(|host| format!("{host}:1")).collect()
    }

    /// Saves these members while the cluster answers at some addresses.
    fn follow(saved: &SavedAddrs, members: &str, answering: &str) {
        let doubtful = saved.differences(&addrs(members)).expect("reads").unwrap_or_default();
        let answering = doubtful.into_iter().filter(|addr| addrs(answering).contains(addr)).collect();
        saved.revise(&addrs(members), &answering).expect("saves");
    }

    #[test]
    fn a_node_starts_with_the_present_members_unless_it_is_given_unknown_addresses() {
        let directory = tempfile::tempdir().expect("a directory");
        let started = |given| SavedAddrs::in_file(directory.path().join("nodes"), addrs(given));
        let node = started("a b alias");
        follow(&node, "b c learner", "b c alias");
        assert_eq!(node.present().expect("reads"), addrs("b alias c"));
        follow(&node, "c d", "d");
        assert_eq!(node.differences(&addrs("c d")).expect("reads"), None);
        assert_eq!(started("a").for_start().expect("reads"), addrs("c d a"));
        assert_eq!(started("x").for_start().expect("reads"), addrs("x"));
        std::fs::write(directory.path().join("nodes"), b"metadata nodes: \xff\0,b").expect("writes");
        assert_eq!(started("a").for_start().expect("a damaged file names no nodes"), addrs("a"));
    }

    #[test]
    fn former_addresses_lead_to_their_cluster_until_another_one_has_them() {
        let directory = tempfile::tempdir().expect("a directory");
        let (keyring, cluster) = (Keyring::at(directory.path()), ClusterId(1));
        keyring.save_plain(cluster, &addrs("a b")).expect("saves");
        let client = SavedAddrs::in_keyring(keyring.clone(), cluster, addrs("a"));
        follow(&client, "a b", "a b");
        assert!(!client.file.exists(), "there is no news");
        follow(&client, "c d", "c d");
        assert_eq!(keyring.contexts().expect("reads")[0].metadata_addrs, addrs("c d"));
        assert_eq!(keyring.moved_cluster(&addrs("a b")).expect("reads"), Some((cluster, addrs("c d"))));
        assert_eq!(keyring.moved_cluster(&addrs("x")).expect("reads"), None);
        keyring.save_plain(ClusterId(2), &addrs("a")).expect("saves");
        assert_eq!(keyring.moved_cluster(&addrs("a")).expect("reads"), None);
        keyring.forget(cluster).expect("forgets");
        assert_eq!(keyring.moved_cluster(&addrs("b")).expect("reads"), None);
    }
}
