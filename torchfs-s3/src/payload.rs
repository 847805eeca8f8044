//! [`PayloadDecoder`]: turns the body of a request into its content, and verifies each length, hash and checksum that the
//! request names. It does no I/O.

use crate::chunked::ChunkDecoder;
use crate::error::{S3Error, S3Result};
use crate::request::{S3Request, number};
use crate::signature::{SignatureChain, UNSIGNED_PAYLOAD, hex};
use aws_lc_rs::digest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use crc_fast::CrcAlgorithm;
use hyper::StatusCode;
use md5::{Digest, Md5};

const CONTENT_SHA256: &str = "x-amz-content-sha256";
const CONTENT_MD5: &str = "content-md5";

pub struct PayloadDecoder {
    chunks: Option<ChunkDecoder>,
    length: u64,
    decoded_bytes: u64,
    /// The name of the checksum after the last chunk.
    trailer: Option<String>,
    /// The name of a header or trailer, and its value.
    claims: Vec<(String, String)>,
    /// One for each algorithm.
    hashers: Vec<(&'static str, ContentHasher)>,
}

/// What is known of a content that has passed all checks.
#[derive(Debug)]
pub struct VerifiedPayload {
    /// In hexadecimal, if it was computed.
    pub md5: Option<String>,
    /// The headers `x-amz-checksum-*`, which the answer repeats.
    pub checksums: Vec<(String, String)>,
}

enum ContentHasher {
    /// With the number of its bytes.
    Crc(Box<crc_fast::Digest>, usize),
    Sha(Box<digest::Context>),
    Md5(Box<Md5>),
}

impl PayloadDecoder {
    /// `body_bytes` is the length of the body with its framing, if HTTP has told it.
    pub fn new(request: &S3Request, chain: &SignatureChain, body_bytes: Option<u64>) -> S3Result<Self> {
        let mut claims = Vec::new();
        let chunks = match request.header(CONTENT_SHA256)?.unwrap_or(UNSIGNED_PAYLOAD) {
            UNSIGNED_PAYLOAD => None,
            "STREAMING-UNSIGNED-PAYLOAD-TRAILER" => Some(ChunkDecoder::new(None)),
            "STREAMING-AWS4-HMAC-SHA256-PAYLOAD" | "STREAMING-AWS4-HMAC-SHA256-PAYLOAD-TRAILER" => {
                Some(ChunkDecoder::new(Some(chain.clone())))
            }
            hash if hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                claims.push((CONTENT_SHA256.to_owned(), hash.to_ascii_lowercase()));
                None
            }
            other => return Err(S3Error::invalid(format!("{CONTENT_SHA256} cannot be '{other}'"))),
        };
        let trailer = request.header("x-amz-trailer")?.map(str::to_ascii_lowercase);
        let is_framed = request.header("content-encoding")?.is_some_and(|codings| codings.contains("aws-chunked"));
        if chunks.is_none() && (is_framed || trailer.is_some()) {
            return Err(S3Error::invalid(format!("chunks and trailers need a {CONTENT_SHA256} of STREAMING-...")));
        }
        let length_header = if chunks.is_some() { "x-amz-decoded-content-length" } else { "content-length" };
        let declared = request.header(length_header)?.map(|text| number(length_header, text)).transpose()?;
        let length = if chunks.is_some() { declared } else { body_bytes }.ok_or_else(|| {
            S3Error::new(StatusCode::LENGTH_REQUIRED, "MissingContentLength", format!("{length_header} is missing"))
        })?;
        for name in request.headers.keys().map(|name| name.as_str()).filter(|name| is_checksum(name)) {
            claims.extend(request.header(name)?.map(|value| (name.to_owned(), value.to_owned())));
        }
        let names: Vec<String> = claims.iter().map(|(name, _)| name).chain(&trailer).cloned().collect();
        let mut decoder = PayloadDecoder { chunks, length, decoded_bytes: 0, trailer, claims, hashers: Vec::new() };
        names.iter().try_for_each(|name| decoder.compute(name))?;
        Ok(decoder)
    }

    /// Also computes the MD5.
    pub fn with_md5(mut self) -> S3Result<Self> {
        self.compute(CONTENT_MD5).map(|()| self)
    }

    /// The length of the content.
    pub fn length(&self) -> u64 {
        self.length
    }

    /// Whether [`PayloadDecoder::push`] looks at the bytes.
    pub fn has_work(&self) -> bool {
        self.chunks.is_some() || !self.hashers.is_empty()
    }

    /// Returns the content in the next bytes of the body.
    pub fn push(&mut self, raw: Bytes) -> S3Result<Bytes> {
        let content = match &mut self.chunks {
            Some(chunks) => {
                let mut content = chunks.push(&raw)?;
                // Tiny chunks must not keep the room of their framing.
                if content.len() < raw.len() / 16 * 15 {
                    content.shrink_to_fit();
                }
                content.into()
            }
            None => raw,
        };
        self.decoded_bytes += content.len() as u64;
        if self.decoded_bytes > self.length {
            return Err(self.wrong_length());
        }
        self.hashers.iter_mut().for_each(|(_, hasher)| hasher.update(&content));
        Ok(content)
    }

    pub fn finish(mut self) -> S3Result<VerifiedPayload> {
        let trailer = self.chunks.take().map(ChunkDecoder::finish).transpose()?.flatten();
        if self.decoded_bytes != self.length {
            return Err(self.wrong_length());
        }
        if trailer.as_ref().map(|(name, _)| name) != self.trailer.as_ref() {
            return Err(S3Error::bad_request("MalformedTrailerError", "the trailer is not that of x-amz-trailer"));
        }
        self.claims.extend(trailer);
        let digests: Vec<_> =
            self.hashers.into_iter().map(|(algorithm, hasher)| (algorithm, hasher.finish())).collect();
        let digest_for = |name: &str| digests.iter().find(|(it, _)| Some(*it) == algorithm(name)).map(|(_, it)| it);
        for (name, claimed) in &self.claims {
            let is_hex = name == CONTENT_SHA256;
            let computed = digest_for(name).map(|digest| if is_hex { hex(digest) } else { STANDARD.encode(digest) });
            if computed.as_ref() != Some(claimed) {
                let message = format!("{name} is {claimed}, and the content has {}", computed.unwrap_or_default());
                return Err(S3Error::bad_request(
                    if is_hex { "XAmzContentSHA256Mismatch" } else { "BadDigest" },
                    message,
                ));
            }
        }
        self.claims.retain(|(name, _)| name.starts_with("x-amz-checksum-"));
        Ok(VerifiedPayload { md5: digest_for(CONTENT_MD5).map(|digest| hex(digest)), checksums: self.claims })
    }

    /// Computes what the header or trailer with this name has.
    fn compute(&mut self, name: &str) -> S3Result<()> {
        let wanted = algorithm(name).ok_or_else(|| S3Error::unsupported(format!("the checksum {name}")))?;
        if self.hashers.iter().all(|(algorithm, _)| *algorithm != wanted) {
            self.hashers.push((wanted, ContentHasher::new(wanted)));
        }
        Ok(())
    }

    fn wrong_length(&self) -> S3Error {
        S3Error::bad_request("IncompleteBody", format!("the content does not have its {} bytes", self.length))
    }
}

/// Whether a header has a checksum, and no setting for checksums.
pub fn is_checksum(name: &str) -> bool {
    let rest = name.strip_prefix("x-amz-checksum-");
    name == CONTENT_MD5 || rest.is_some_and(|rest| !matches!(rest, "algorithm" | "type" | "mode"))
}

fn algorithm(header: &str) -> Option<&'static str> {
    let name = match header {
        CONTENT_MD5 => "md5",
        CONTENT_SHA256 => "sha256",
        _ => header.strip_prefix("x-amz-checksum-")?,
    };
    ["crc32", "crc32c", "crc64nvme", "sha1", "sha256", "sha512", "md5"].into_iter().find(|known| *known == name)
}

impl ContentHasher {
    /// Takes a result of [`algorithm`].
    fn new(algorithm: &str) -> Self {
        let crc = |algorithm, bytes| ContentHasher::Crc(Box::new(crc_fast::Digest::new(algorithm)), bytes);
        let sha = |algorithm| ContentHasher::Sha(Box::new(digest::Context::new(algorithm)));
        match algorithm {
            "crc32" => crc(CrcAlgorithm::Crc32IsoHdlc, 4),
            "crc32c" => crc(CrcAlgorithm::Crc32Iscsi, 4),
            "crc64nvme" => crc(CrcAlgorithm::Crc64Nvme, 8),
            "sha1" => sha(&digest::SHA1_FOR_LEGACY_USE_ONLY),
            "sha256" => sha(&digest::SHA256),
            "sha512" => sha(&digest::SHA512),
            _ => ContentHasher::Md5(Box::default()),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            ContentHasher::Crc(crc, _) => crc_fast::Digest::update(crc, bytes),
            ContentHasher::Sha(context) => context.update(bytes),
            ContentHasher::Md5(md5) => Digest::update(&mut **md5, bytes),
        }
    }

    fn finish(self) -> Vec<u8> {
        match self {
            ContentHasher::Crc(crc, bytes) => crc_fast::Digest::finalize(&crc).to_be_bytes()[8 - bytes..].to_vec(),
            ContentHasher::Sha(context) => context.finish().as_ref().to_vec(),
            ContentHasher::Md5(md5) => Digest::finalize(*md5).to_vec(),
        }
    }
}
