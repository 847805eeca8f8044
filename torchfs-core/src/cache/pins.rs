//! The file `pins` of a cache directory: the paths that users have pinned. docs/internals/on-disk-format.md describes
//! it.
//!
//! It is replaced as a whole and synced, because a lost pin is a lost request of a user. A damaged file, or one of
//! another cluster, pins nothing.

use super::Cache;
use crate::credentials::UserCredentials;
use crate::error::{Error, ErrorKind, Result};
use crate::ids::{ClusterId, FileKey};
use crate::policy::{Dataset, PinSet};
use std::path::PathBuf;
use torchfs_protocol::private_dir;
use torchfs_protocol::private_dir::read_bounded;

const MAGIC: &[u8; 8] = b"TFSCPINS";
const FORMAT_VERSION: u32 = 1;
const HEADER_BYTES: usize = 8 + 4 + 16 + 4 + 4;

/// The longest file: the maximum number of pins, with paths of 4 KiB.
const BODY_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// A pinned path, and the credentials of the process that pinned it.
pub(crate) type PinnedPath = (Vec<u8>, UserCredentials);

/// Stores the pins of one cache.
#[derive(Debug)]
pub(super) struct PinFile {
    dir: PathBuf,
    cluster: ClusterId,
}

impl PinFile {
    /// The file in the directory of a cache.
    pub fn new(dir: PathBuf, cluster: ClusterId) -> Self {
        PinFile { dir, cluster }
    }

    /// The pinned paths.
    pub fn read(&self) -> Vec<PinnedPath> {
        let path = self.dir.join("pins");
        let Some(bytes) = read_bounded(&path, BODY_BYTES_MAX).transpose() else { return Vec::new() };
        let pins = bytes.and_then(|bytes| decode(&bytes, self.cluster).map_err(|error| error.context(path.display())));
        pins.unwrap_or_else(|error| {
            tracing::warn!(%error, "nothing is pinned");
            Vec::new()
        })
    }

    /// Replaces the pinned paths. After a failure, the old pins stay.
    pub fn write(&self, pins: &[PinnedPath]) -> Result<()> {
        private_dir::replace_file(&self.dir.join("pins"), &self.dir.join("pins.new"), &encode(pins, self.cluster)?)
    }
}

impl Cache {
    /// The pinned paths, as [`Cache::set_pins`] stored them. Blocks on the disk.
    pub(crate) fn pins(&self) -> Vec<PinnedPath> {
        self.shared.pins.read()
    }

    /// Stores the pinned paths for the next start. Blocks on the disk. After a failure, the old pins stay.
    pub(crate) fn set_pins(&self, pins: &[PinnedPath]) -> Result<()> {
        self.shared.pins.write(pins)
    }

    /// Pins files in all their versions: the first of them, as many as fit. Unpins all others. Blocks on the disk, and
    /// examines all files in the cache.
    pub fn pin_files(&self, files: &Dataset) {
        let (shared, pins) = (&self.shared, PinSet::new(files, self.shared.limit_bytes));
        let keys: Vec<FileKey> = {
            let mut index = shared.index();
            index.residency.set_pins(pins);
            index.residency.keys().collect()
        };
        shared.in_steps(&keys, |index, keys| keys.iter().for_each(|&key| index.residency.update_pin(key)));
        let evicted = shared.index().make_room(0);
        shared.remove(&evicted);
        shared.remove_misplaced();
    }

    /// How many bytes the cache can store, given its limit and the free space of its disk.
    pub(crate) fn room_bytes(&self) -> u64 {
        self.shared.room_bytes()
    }
}

fn encode(pins: &[PinnedPath], cluster: ClusterId) -> Result<Vec<u8>> {
    let (paths, owners): (Vec<_>, Vec<_>) = pins.iter().map(|(path, owner)| (path, owner)).unzip();
    let body = postcard::to_vec(&(paths, owners));
    let body = body.map_err(|error| Error::caused(ErrorKind::Io, "encode the pins", error))?;
    if body.len() as u64 > BODY_BYTES_MAX - HEADER_BYTES as u64 {
        return Err(Error::new(
            ErrorKind::TooLarge,
            "the pinned paths are too long in total: pin a parent directory instead",
        ));
    }
    let header =
        [&MAGIC[..], &FORMAT_VERSION.to_le_bytes(), &cluster.0.to_le_bytes(), &(body.len() as u32).to_le_bytes()]
            .concat();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&header), &body);
    Ok([&header[..], &checksum.to_le_bytes(), &body].concat())
}

fn decode(bytes: &[u8], cluster: ClusterId) -> Result<Vec<PinnedPath>> {
    let damaged = || Error::new(ErrorKind::Corrupt, "the pins of the cache are damaged: pin the paths again");
    let (header, body) = bytes.split_at_checked(HEADER_BYTES).ok_or_else(damaged)?;
    let field = |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
    if !header.starts_with(MAGIC) {
        return Err(damaged());
    }
    if field(8) != FORMAT_VERSION {
        let message = format!("the pins of the cache have format {}, expected {FORMAT_VERSION}", field(8));
        return Err(Error::new(ErrorKind::Protocol, message));
    }
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&header[..HEADER_BYTES - 4]), body);
    if field(28) as usize != body.len() || field(32) != checksum {
        return Err(damaged());
    }
    if header[12..28] != cluster.0.to_le_bytes() {
        return Err(Error::new(ErrorKind::WrongCluster, "the pins of the cache belong to another cluster"));
    }
    let (paths, rest): (Vec<Vec<u8>>, _) = postcard::take_from_bytes(body).map_err(|_| damaged())?;
    // Earlier releases did not store the user of a pin.
    let owners: Vec<UserCredentials> = match rest {
        [] => vec![UserCredentials::ROOT; paths.len()],
        rest => postcard::from_bytes(rest).map_err(|_| damaged())?,
    };
    if paths.len() != owners.len() {
        return Err(damaged());
    }
    Ok(paths.into_iter().zip(owners).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use torchfs_corpus::Corpus;

    fn pins() -> Vec<PinnedPath> {
        let user = UserCredentials { uid: 1000, gid: 100, groups: vec![4, 27] };
        vec![
            (b"data/train".to_vec(), user),
            (Vec::new(), UserCredentials::ROOT),
            (vec![0xff, b'/', b'x'], UserCredentials::ROOT),
        ]
    }

    #[test]
    fn pins_of_an_earlier_release_are_those_of_root() {
        let body = b"\x02\x04data\x00";
        let mut bytes = [MAGIC.as_slice(), &1_u32.to_le_bytes(), &5_u128.to_le_bytes(), &7_u32.to_le_bytes()].concat();
        bytes.extend(crc32c::crc32c_append(crc32c::crc32c(&bytes), body).to_le_bytes());
        bytes.extend(body);
        let expected = vec![(b"data".to_vec(), UserCredentials::ROOT), (Vec::new(), UserCredentials::ROOT)];
        assert_eq!(decode(&bytes, ClusterId(5)).expect("is understood"), expected);
    }

    #[test]
    fn pins_are_read_by_the_same_cluster_only() {
        let dir = tempfile::tempdir().expect("directory");
        let file = PinFile::new(dir.path().to_owned(), ClusterId(5));
        assert!(file.read().is_empty());
        file.write(&pins()).expect("written");
        assert_eq!(file.read(), pins());
        assert!(PinFile::new(dir.path().to_owned(), ClusterId(6)).read().is_empty());
        file.write(&[]).expect("written");
        assert!(file.read().is_empty());
        assert!(!dir.path().join("pins.new").exists());
    }

    #[test]
    fn the_format_is_as_documented_and_damaged_pins_are_refused() {
        let bytes = encode(&pins(), ClusterId(1)).expect("encodes");
        assert_eq!(&bytes[..12], b"TFSCPINS\x01\0\0\0");
        assert_eq!((bytes[12], bytes[28] as usize), (1, bytes.len() - HEADER_BYTES));
        assert_eq!(decode(&bytes, ClusterId(1)).expect("whole"), pins());
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            decode(&damaged, ClusterId(1)).expect_err("a bit is another");
            decode(&bytes[..at], ClusterId(1)).expect_err("cut off");
        }
        let newer = [&bytes[..8], &[2], &bytes[9..]].concat();
        assert_eq!(decode(&newer, ClusterId(1)).expect_err("a later format").kind(), ErrorKind::Protocol);
    }

    /// The same body with a header that fits it.
    fn sealed(bytes: &[u8]) -> Vec<u8> {
        let body = bytes.get(HEADER_BYTES..).unwrap_or_default();
        let mut sealed =
            [&MAGIC[..], &FORMAT_VERSION.to_le_bytes(), &[0; 16], &(body.len() as u32).to_le_bytes()].concat();
        sealed.extend(crc32c::crc32c_append(crc32c::crc32c(&sealed), body).to_le_bytes());
        sealed.extend(body);
        sealed
    }

    #[test]
    fn damaged_pins_do_not_panic() {
        let corpus = Corpus::read("cache_pins");
        let header = corpus.contents().next().expect("one");
        let cluster = ClusterId(u128::from_le_bytes(*header[12..].first_chunk().expect("a header")));
        corpus.fuzz_checksummed(|bytes| decode(bytes, cluster).ok());
        corpus.fuzz(|bytes| drop(decode(&sealed(bytes), ClusterId(0))));
    }
}
