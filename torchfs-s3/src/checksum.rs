//! The checksums of S3: their algorithms, and how those of parts give that of an object.

use crate::error::{S3Error, S3Result};
use crate::response::{S3Response, set_header};
use crate::xml::XmlWriter;
use aws_lc_rs::digest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use crc_fast::CrcAlgorithm;
use md5::{Digest, Md5};

pub const ALGORITHM_HEADER: &str = "x-amz-checksum-algorithm";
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
    pub fn parse(name: &str) -> S3Result<Self> {
        let all = [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256, Self::Sha512, Self::Md5];
        let found = all.into_iter().find(|known| known.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| S3Error::unsupported(format!("the checksum {name}")))
    }

    /// `None` for a header that has no checksum, or only a setting for checksums.
    pub fn of_header(name: &str) -> Option<S3Result<Self>> {
        let rest = name.strip_prefix("x-amz-checksum-")?;
        (!matches!(rest, "algorithm" | "type" | "mode")).then(|| Self::parse(rest))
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

    /// The type that a multipart upload gets if it asks for `wanted`.
    pub fn type_of_upload(self, wanted: Option<&str>) -> S3Result<ChecksumType> {
        match wanted.map(str::to_ascii_uppercase).as_deref() {
            None | Some("COMPOSITE") if self != Self::Crc64Nvme => Ok(ChecksumType::Composite),
            None | Some("FULL_OBJECT") if self.crc().is_some() => Ok(ChecksumType::FullObject),
            other => {
                let message = format!("{TYPE_HEADER} cannot be '{}' with {}", other.unwrap_or_default(), self.name());
                Err(S3Error::bad_request("InvalidRequest", message))
            }
        }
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

    fn crc(self) -> Option<(CrcAlgorithm, usize)> {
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

    pub fn kind(&self) -> ChecksumType {
        if self.value.contains('-') { ChecksumType::Composite } else { ChecksumType::FullObject }
    }

    pub fn without_parts_count(&self) -> &str {
        self.value.split_once('-').map_or(&self.value, |(digest, _)| digest)
    }

    pub fn set_header(&self, response: &mut S3Response) -> S3Result<()> {
        set_header(response, &format!("x-amz-checksum-{}", self.algorithm.name()), &self.value)
    }
}

impl XmlWriter {
    pub fn checksum(&mut self, checksum: Option<&ObjectChecksum>) -> &mut Self {
        match checksum {
            Some(checksum) => self.field(checksum.algorithm.element(), &checksum.value),
            None => self,
        }
    }

    pub fn checksum_with_type(&mut self, checksum: Option<&ObjectChecksum>) -> &mut Self {
        self.checksum(checksum).optional("ChecksumType", checksum.map(|checksum| checksum.kind().name()))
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
