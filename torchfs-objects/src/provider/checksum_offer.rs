//! [`ChecksumOffer`]: the checksum in the headers of a response. The ETag of a bucket never counts as one, because
//! nothing tells whether it is an MD5.

use crate::access::Access;
use crate::checksum::{ChecksumAlgorithm, ChecksumType, ObjectChecksum, TYPE_HEADER};
use crate::transport::header;
use http::HeaderMap;
use std::sync::atomic::AtomicBool;

/// Requests checksums from S3.
pub(crate) const MODE_HEADER: &str = "x-amz-checksum-mode";

/// With the value 1, checksums are neither requested nor verified.
pub(crate) const SKIP_VARIABLE: &str = "TORCHFS_SKIP_IMPORT_CHECKSUMS";

#[derive(Clone, Debug)]
pub(crate) enum ChecksumOffer {
    /// Of all bytes of the object.
    Content(ObjectChecksum),
    /// Of Git's header for a blob, followed by all bytes.
    GitBlob(ObjectChecksum),
    /// Derived from the checksums of the parts of a multipart upload.
    Parts(ObjectChecksum),
}

/// How one source uses checksums.
#[derive(Debug, Default)]
pub(crate) struct ChecksumUse {
    /// Whether the server sends them only for [`MODE_HEADER`], and has not refused that.
    pub(crate) needs_mode: AtomicBool,
    /// Whether the log has named an object that could not be verified.
    pub(crate) has_warned: AtomicBool,
}

impl ChecksumUse {
    /// `None` if the user has turned verification off.
    pub(crate) fn of(access: &Access) -> Option<Self> {
        access.environment.get(SKIP_VARIABLE).is_none_or(|value| value != "1").then(Self::default)
    }
}

impl ChecksumOffer {
    /// Only for a response about the whole object. Servers disagree on what these headers mean for a range.
    pub(super) fn of_s3(headers: &HeaderMap) -> Option<Self> {
        let stated =
            |algorithm: ChecksumAlgorithm| ObjectChecksum::parse(algorithm, header(headers, &algorithm.header())?);
        let checksum = ChecksumAlgorithm::ALL.into_iter().find_map(stated)?;
        // Some servers mark a composite checksum neither by its type nor by the number of parts.
        let may_be_composite = match header(headers, TYPE_HEADER) {
            Some(kind) => kind != ChecksumType::FullObject.name(),
            None => {
                checksum.algorithm != ChecksumAlgorithm::Crc64Nvme && header(headers, "etag").is_some_and(is_multipart)
            }
        };
        if may_be_composite || checksum.kind() == ChecksumType::Composite {
            return Some(Self::Parts(checksum));
        }
        Some(Self::Content(checksum))
    }

    /// Google states the CRC32C of the whole object, also for a range.
    pub(super) fn of_google(headers: &HeaderMap) -> Option<Self> {
        let lists = headers.get_all("x-goog-hash").iter().filter_map(|list| list.to_str().ok());
        let value = lists.flat_map(|list| list.split(',')).find_map(|hash| hash.trim().strip_prefix("crc32c="))?;
        ObjectChecksum::parse(ChecksumAlgorithm::Crc32c, value).map(Self::Content)
    }

    pub(super) fn of_md5_header(headers: &HeaderMap, name: &str) -> Option<Self> {
        ObjectChecksum::parse(ChecksumAlgorithm::Md5, header(headers, name)?).map(Self::Content)
    }

    /// The Hub names a file in large file storage by its SHA-256, and any other by its id in Git.
    pub(super) fn of_hub(hash: &str) -> Option<Self> {
        let byte = |index| u8::from_str_radix(hash.get(index..index + 2)?, 16).ok();
        let digest = (0..hash.len()).step_by(2).map(byte).collect::<Option<Vec<u8>>>()?;
        match digest.len() {
            20 => Some(Self::GitBlob(ObjectChecksum::new(ChecksumAlgorithm::Sha1, &digest))),
            32 => Some(Self::Content(ObjectChecksum::new(ChecksumAlgorithm::Sha256, &digest))),
            _ => None,
        }
    }
}

/// Whether an ETag of S3 has the number of the parts of an upload.
pub(crate) fn is_multipart(etag: &str) -> bool {
    etag.contains('-')
}
