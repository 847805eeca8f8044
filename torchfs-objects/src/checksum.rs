//! The checksums of objects: their algorithms, and how those of parts give that of an object. Imports and the S3 gateway
//! share them.

use aws_lc_rs::digest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crc_fast::CrcAlgorithm;
use md5::{Digest, Md5};

pub const TYPE_HEADER: &str = "x-amz-checksum-type";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChecksumAlgorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
    Sha512,
    Md5,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChecksumType {
    /// Of the content.
    FullObject,
    /// Of the checksums of the parts.
    Composite,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectChecksum {
    pub algorithm: ChecksumAlgorithm,
    /// Base64. A composite one ends with `-` and the number of parts.
    pub value: String,
}

pub enum ContentHasher {
    /// With the number of its bytes.
    Crc(Box<crc_fast::Digest>, usize),
    Sha(Box<digest::Context>),
    Md5(Box<Md5>),
}

impl ChecksumAlgorithm {
    pub const ALL: [Self; 7] =
        [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256, Self::Sha512, Self::Md5];

    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name))
    }

    pub fn header(self) -> String {
        format!("x-amz-checksum-{}", self.name().to_ascii_lowercase())
    }

    pub fn element(self) -> &'static str {
        match self {
            Self::Crc32 => "ChecksumCRC32",
            Self::Crc32c => "ChecksumCRC32C",
            Self::Crc64Nvme => "ChecksumCRC64NVME",
            Self::Sha1 => "ChecksumSHA1",
            Self::Sha256 => "ChecksumSHA256",
            Self::Sha512 => "ChecksumSHA512",
            Self::Md5 => "ChecksumMD5",
        }
    }

    pub fn name(self) -> &'static str {
        &self.element()["Checksum".len()..]
    }

    /// Whether the checksums of parts give that of their joined content.
    pub fn is_crc(self) -> bool {
        self.crc().is_some()
    }

    pub fn hasher(self) -> ContentHasher {
        let sha = |algorithm| ContentHasher::Sha(Box::new(digest::Context::new(algorithm)));
        match (self.crc(), self) {
            (Some((crc, bytes)), _) => ContentHasher::Crc(Box::new(crc_fast::Digest::new(crc)), bytes),
            (_, Self::Sha1) => sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            (_, Self::Sha256) => sha(&digest::SHA256),
            (_, Self::Sha512) => sha(&digest::SHA512),
            _ => ContentHasher::Md5(Box::default()),
        }
    }

    pub fn digest(self, content: &[u8]) -> Vec<u8> {
        let mut hasher = self.hasher();
        hasher.update(content);
        hasher.finish()
    }

    /// The checksum of an object, from the size and the checksum of each part. `None` if one is no Base64.
    pub fn join(self, kind: ChecksumType, parts: &[(u64, &str)]) -> Option<ObjectChecksum> {
        let digests = parts.iter().map(|(_, value)| STANDARD.decode(value).ok()).collect::<Option<Vec<_>>>()?;
        if kind == ChecksumType::Composite {
            let value = format!("{}-{}", STANDARD.encode(self.digest(&digests.concat())), parts.len());
            return Some(ObjectChecksum { algorithm: self, value });
        }
        let (crc, bytes) = self.crc()?;
        // Each of the three CRCs is zero for no bytes.
        let whole = parts.iter().zip(digests).fold(0, |before, ((size, _), digest)| {
            let part = digest.iter().fold(0, |number, &byte| number << 8 | u64::from(byte));
            crc_fast::checksum_combine(crc, before, part, *size)
        });
        Some(ObjectChecksum::new(self, &whole.to_be_bytes()[8 - bytes..]))
    }

    pub(crate) fn crc(self) -> Option<(CrcAlgorithm, usize)> {
        match self {
            Self::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
            Self::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
            Self::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
            _ => None,
        }
    }
}

impl ChecksumType {
    pub fn name(self) -> &'static str {
        if self == ChecksumType::Composite { "COMPOSITE" } else { "FULL_OBJECT" }
    }
}

impl ObjectChecksum {
    pub fn new(algorithm: ChecksumAlgorithm, digest: &[u8]) -> Self {
        ObjectChecksum { algorithm, value: STANDARD.encode(digest) }
    }

    /// `None` unless the value has the form that the algorithm gives.
    pub(crate) fn parse(algorithm: ChecksumAlgorithm, value: &str) -> Option<Self> {
        let checksum = ObjectChecksum { algorithm, value: value.to_owned() };
        let digest = STANDARD.decode(checksum.without_parts_count()).ok()?;
        (digest.len() == algorithm.digest(&[]).len()).then_some(checksum)
    }

    pub fn kind(&self) -> ChecksumType {
        if self.value.contains('-') { ChecksumType::Composite } else { ChecksumType::FullObject }
    }

    pub fn without_parts_count(&self) -> &str {
        self.value.split_once('-').map_or(&self.value, |(digest, _)| digest)
    }
}

impl ContentHasher {
    pub fn update(&mut self, bytes: &[u8]) {
        match self {
            ContentHasher::Crc(crc, _) => crc_fast::Digest::update(crc, bytes),
            ContentHasher::Sha(context) => context.update(bytes),
            ContentHasher::Md5(md5) => Digest::update(&mut **md5, bytes),
        }
    }

    pub fn finish(self) -> Vec<u8> {
        match self {
            ContentHasher::Crc(crc, bytes) => crc_fast::Digest::finalize(&crc).to_be_bytes()[8 - bytes..].to_vec(),
            ContentHasher::Sha(context) => context.finish().as_ref().to_vec(),
            ContentHasher::Md5(md5) => Digest::finalize(*md5).to_vec(),
        }
    }
}
