//! Checksums in the headers and documents of S3.

use crate::error::{S3Error, S3Result};
use crate::response::{S3Response, set_header};
use crate::xml::XmlWriter;
pub use torchfs_objects::checksum::{ChecksumAlgorithm, ChecksumType, ContentHasher, ObjectChecksum, TYPE_HEADER};

pub const ALGORITHM_HEADER: &str = "x-amz-checksum-algorithm";

pub fn parse_algorithm(name: &str) -> S3Result<ChecksumAlgorithm> {
    ChecksumAlgorithm::named(name).ok_or_else(|| S3Error::unsupported(format!("the checksum {name}")))
}

/// `None` for a header that has no checksum, or only a setting for checksums.
pub fn algorithm_of_header(name: &str) -> Option<S3Result<ChecksumAlgorithm>> {
    let rest = name.strip_prefix("x-amz-checksum-")?;
    (!matches!(rest, "algorithm" | "type" | "mode")).then(|| parse_algorithm(rest))
}

/// The type that a multipart upload gets if it asks for `wanted`.
pub fn type_of_upload(algorithm: ChecksumAlgorithm, wanted: Option<&str>) -> S3Result<ChecksumType> {
    match wanted.map(str::to_ascii_uppercase).as_deref() {
        None | Some("COMPOSITE") if algorithm != ChecksumAlgorithm::Crc64Nvme => Ok(ChecksumType::Composite),
        None | Some("FULL_OBJECT") if algorithm.is_crc() => Ok(ChecksumType::FullObject),
        other => {
            let message = format!("{TYPE_HEADER} cannot be '{}' with {}", other.unwrap_or_default(), algorithm.name());
            Err(S3Error::bad_request("InvalidRequest", message))
        }
    }
}

pub fn set_checksum_header(response: &mut S3Response, checksum: &ObjectChecksum) -> S3Result<()> {
    set_header(response, &checksum.algorithm.header(), &checksum.value)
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
