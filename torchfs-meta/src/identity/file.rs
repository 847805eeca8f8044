//! The file `node` of a data directory: the node's identity, its incarnation, and what it knows about its peers. Only
//! [`MetaIdentity::write`] does I/O.

use super::{DirectoryLocation, MetaId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use torchfs_protocol::private_dir::replace_file;
use torchfs_protocol::{Error, ErrorKind, Result};

pub(super) const FILE: &str = "node";
const TITLE: &str = "torchfs metadata node";

/// The format version of the whole directory: this file, the log, the state and the snapshots.
const FORMAT: u32 = 1;

/// Maximum number of remembered starts. There are few unless a peer is away for long. A peer that has missed more
/// starts takes the directory for a copy, and the node does not vote until it has caught up.
const STARTS_MAX: usize = 64;

/// The content of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MetaIdentity {
    pub(super) id: MetaId,
    /// The metadata nodes when the directory was created. Later changes are in the Raft log.
    pub(super) members: BTreeSet<MetaId>,
    /// A random id. It is drawn when the directory is created, and again when the directory turns out to be a copy.
    pub(super) incarnation: u128,
    /// Whether the node may vote.
    pub(super) admitted: bool,
    /// The location of the directory at its last start; `None` if an older release wrote the file.
    pub(super) place: Option<DirectoryLocation>,
    /// The ids of this incarnation's starts that some peers may not know, and one earlier start. The last id is the
    /// current start.
    pub(super) starts: Vec<u128>,
    pub(super) met: BTreeMap<MetaId, KnownPeer>,
    /// The damage of the data, from its detection until the node has received everything again.
    pub(super) damage: Option<StoreDamage>,
}

/// Damage of the stores in the same directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoreDamage {
    /// A description in one line.
    pub(super) description: String,
    /// Whether the damaged stores were moved aside.
    pub(super) is_quarantined: bool,
    /// Whether the damaged stores are kept after the node votes again, because the cluster continued without them.
    pub(super) is_kept: bool,
}

/// What a node knows about a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KnownPeer {
    /// The first incarnation that this node met.
    pub(super) incarnation: u128,
    /// The id of the latest start. Messages of other starts are refused.
    pub(super) start: Option<u128>,
}

impl MetaIdentity {
    pub(super) fn new(id: MetaId, mut members: BTreeSet<MetaId>, place: DirectoryLocation) -> Self {
        members.insert(id);
        let (incarnation, starts) = (rand::random(), vec![rand::random()]);
        let (met, place) = (BTreeMap::new(), Some(place));
        MetaIdentity { id, members, incarnation, admitted: false, place, starts, met, damage: None }
    }

    /// Adds the start of a new process.
    pub(super) fn start(&mut self) {
        self.starts.push(rand::random());
        let excess = self.starts.len().saturating_sub(STARTS_MAX);
        self.starts.drain(..excess);
    }

    /// Begins a new incarnation, because the data may be old. The known starts of peers may be old too and are dropped.
    /// The first incarnations of peers stay valid.
    pub(super) fn renew(&mut self) {
        self.incarnation = rand::random();
        self.admitted = false;
        self.starts = vec![rand::random()];
        self.met.values_mut().for_each(|peer| peer.start = None);
    }

    fn render(&self) -> String {
        let admitted = if self.admitted { "yes" } else { "no" };
        let mut body = format!(
            "{TITLE}\nformat {FORMAT}\nid {}\nmembers {}\nincarnation {:032x}\nadmitted {admitted}\n",
            self.id,
            super::list(&self.members),
            self.incarnation
        );
        if let Some(place) = &self.place {
            let born = place.born_ns.map_or(String::new(), |born| format!(" {born}"));
            body.push_str(&format!("place {}{born}\n", place.inode));
        }
        self.starts.iter().for_each(|start| body.push_str(&format!("start {start:032x}\n")));
        for (peer, KnownPeer { incarnation, start }) in &self.met {
            let start = start.map_or(String::new(), |start| format!(" {start:032x}"));
            body.push_str(&format!("met {peer} {incarnation:032x}{start}\n"));
        }
        if let Some(StoreDamage { description, is_quarantined, is_kept }) = &self.damage {
            let name = if *is_quarantined { "damage-set-aside" } else { "damage" };
            body.push_str(&format!("{name} {}\n", description.replace('\n', " ")));
            if *is_kept {
                body.push_str("keep-damaged yes\n");
            }
        }
        let checksum = crc32c::crc32c(body.as_bytes());
        format!("{body}checksum {checksum:08x}\n")
    }

    /// Parses the file. A file from before incarnations existed belongs to a node that has voted.
    pub(super) fn parse(text: &str, directory: &Path) -> Result<Self> {
        let damaged = || {
            let path = directory.join(FILE);
            let message = format!("{} is damaged: empty the directory and let the node join again", path.display());
            Error::new(ErrorKind::Corrupt, message)
        };
        let value = |name| values(text, name).next();
        if text.lines().next() != Some(TITLE) {
            return Err(damaged());
        }
        let format: u32 = value("format").and_then(|format| format.parse().ok()).ok_or_else(damaged)?;
        if format != FORMAT {
            let message = format!(
                "data directory {} has format version {format}, this program reads {FORMAT}: use the version that \
                 wrote it",
                directory.display()
            );
            return Err(Error::new(ErrorKind::Protocol, message));
        }
        let end = text.rfind("checksum ").ok_or_else(damaged)?;
        if text[end..] != format!("checksum {:08x}\n", crc32c::crc32c(&text.as_bytes()[..end])) {
            return Err(damaged());
        }
        let incarnation = value("incarnation").map_or_else(|| Some(rand::random()), hex);
        let damage = |name, is_quarantined| {
            let is_kept = value("keep-damaged").is_some();
            value(name).map(|description| StoreDamage { description: description.to_owned(), is_quarantined, is_kept })
        };
        let identity = || {
            Some(MetaIdentity {
                id: number(value("id")?)?,
                members: value("members")?.split(' ').map(number).collect::<Option<_>>()?,
                incarnation: incarnation?,
                admitted: value("admitted").is_none_or(|admitted| admitted == "yes"),
                place: value("place").map(place).map_or(Some(None), |place| place.map(Some))?,
                starts: values(text, "start").map(hex).collect::<Option<_>>()?,
                met: values(text, "met").map(known_peer).collect::<Option<_>>()?,
                damage: damage("damage", false).or_else(|| damage("damage-set-aside", true)),
            })
        };
        identity().ok_or_else(damaged)
    }

    /// Writes the file atomically and durably.
    pub(super) fn write(&self, directory: &Path) -> Result<()> {
        replace_file(&directory.join(FILE), &directory.join(aside()), self.render().as_bytes())
    }
}

/// The name of the temporary file.
pub(super) fn aside() -> PathBuf {
    Path::new(FILE).with_extension("tmp")
}

fn values<'a>(text: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
    text.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix(' '))
}

fn number(text: &str) -> Option<MetaId> {
    text.parse().map(MetaId).ok()
}

fn hex(text: &str) -> Option<u128> {
    u128::from_str_radix(text, 16).ok()
}

fn place(text: &str) -> Option<DirectoryLocation> {
    let (inode, born) = text.split_once(' ').map_or((text, None), |(inode, born)| (inode, Some(born)));
    let born_ns = born.map(|born| born.parse().ok()).map_or(Some(None), |born| born.map(Some))?;
    Some(DirectoryLocation { inode: inode.parse().ok()?, born_ns })
}

fn known_peer(text: &str) -> Option<(MetaId, KnownPeer)> {
    let mut words = text.split(' ');
    let (peer, incarnation) = (number(words.next()?)?, hex(words.next()?)?);
    let start = words.next().map(hex).map_or(Some(None), |start| start.map(Some))?;
    Some((peer, KnownPeer { incarnation, start }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_corpus::Corpus;

    fn sample(place: DirectoryLocation) -> MetaIdentity {
        let mut identity = MetaIdentity::new(MetaId(2), [1, 2, 3].map(MetaId).into(), place);
        identity.start();
        identity.met.insert(MetaId(1), KnownPeer { incarnation: 7, start: Some(9) });
        identity.met.insert(MetaId(3), KnownPeer { incarnation: 8, start: None });
        identity
    }

    #[test]
    fn what_is_written_is_read() {
        for born_ns in [None, Some(1_795_347_200_467_602_032)] {
            let mut identity = sample(DirectoryLocation { inode: 12, born_ns });
            for state in [None, Some((false, false)), Some((true, false)), Some((true, true))] {
                identity.damage = state.map(|(is_quarantined, is_kept)| StoreDamage {
                    description: "log: lost".to_owned(),
                    is_quarantined,
                    is_kept,
                });
                assert_eq!(MetaIdentity::parse(&identity.render(), Path::new("/x")).expect("parses"), identity);
            }
        }
    }

    #[test]
    fn damage_of_any_byte_is_noticed() {
        let text = sample(DirectoryLocation { inode: 12, born_ns: None }).render();
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] ^= 1;
            let error =
                MetaIdentity::parse(&String::from_utf8(bytes).expect("text"), Path::new("/x")).expect_err("damaged");
            assert!(matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Protocol), "byte {at}: {error}");
        }
    }

    #[test]
    fn starts_are_bounded_and_a_renewed_directory_has_one() {
        let mut identity = sample(DirectoryLocation { inode: 12, born_ns: None });
        let first = identity.starts[0];
        (0..2 * STARTS_MAX).for_each(|_| identity.start());
        assert_eq!(identity.starts.len(), STARTS_MAX);
        assert!(!identity.starts.contains(&first));
        let before = identity.clone();
        identity.renew();
        assert_ne!(identity.incarnation, before.incarnation);
        assert!(identity.starts.len() == 1 && !before.starts.contains(&identity.starts[0]));
        assert_eq!(identity.met[&MetaId(1)], KnownPeer { incarnation: 7, start: None });
    }

    #[test]
    fn no_bytes_in_the_identity_file_crash_a_node_or_make_it_another() {
        let directory = Path::new("/x");
        Corpus::read("meta_identity").fuzz_checksummed(|bytes| {
            let parsed = MetaIdentity::parse(&String::from_utf8_lossy(bytes), directory);
            parsed.map_err(|error| assert!(error.to_string().contains("/x"), "{error}")).ok()
        });
    }
}
