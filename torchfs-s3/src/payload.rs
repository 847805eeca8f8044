//! [`PayloadDecoder`]: turns the body of a request into its content, and verifies each length, hash and checksum that the
//! request names. It does no I/O.

use crate::checksum::{ChecksumAlgorithm, ContentHasher, ObjectChecksum, algorithm_of_header};
use crate::chunked::ChunkDecoder;
use crate::digests::ObjectDigests;
use crate::error::{S3Error, S3Result};
use crate::request::{S3Request, number};
use crate::signature::{SignatureChain, UNSIGNED_PAYLOAD, hex};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use hyper::StatusCode;

const CONTENT_SHA256: &str = "x-amz-content-sha256";
pub const DECODED_LENGTH: &str = "x-amz-decoded-content-length";
const CONTENT_MD5: &str = "content-md5";

/// The limit of a body without a length. S3 has the same for each put and part.
const UNSIZED_BYTES_MAX: u64 = 5 << 30;

pub struct PayloadDecoder {
    chunks: Option<ChunkDecoder>,
    length: u64,
    /// Whether the request states no length, so that `length` is only a limit.
    is_unsized: bool,
    decoded_bytes: u64,
    /// The name of the checksum after the last chunk.
    trailer: Option<String>,
    /// The name of a header or trailer, and its value.
    claims: Vec<(String, String)>,
    /// One for each algorithm.
    hashers: Vec<(ChecksumAlgorithm, ContentHasher)>,
    /// The checksum that is wanted even if the request has none.
    wanted: Option<ChecksumAlgorithm>,
}

/// What is known of a content that has passed all checks.
#[derive(Debug)]
pub struct VerifiedPayload {
    /// In hexadecimal. Empty without [`PayloadDecoder::for_storing`].
    md5: String,
    /// The answer repeats them, and the first one is stored.
    pub checksums: Vec<ObjectChecksum>,
}

impl VerifiedPayload {
    pub fn digests(&self) -> ObjectDigests {
        ObjectDigests { tag: self.md5.clone(), checksum: self.checksums.first().cloned() }
    }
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
        // The coding alone says nothing: clients copy it from the headers of other objects.
        let is_framed = request.header("content-encoding")?.is_some_and(|codings| codings.contains("aws-chunked"))
            && request.headers.contains_key(DECODED_LENGTH);
        if chunks.is_none() && (is_framed || trailer.is_some()) {
            return Err(S3Error::invalid(format!("chunks and trailers need a {CONTENT_SHA256} of STREAMING-...")));
        }
        let length_header = if chunks.is_some() { DECODED_LENGTH } else { "content-length" };
        let declared = request.header(length_header)?.map(|text| number(length_header, text)).transpose()?;
        let length = if chunks.is_some() { declared } else { body_bytes }.ok_or_else(|| {
            S3Error::new(StatusCode::LENGTH_REQUIRED, "MissingContentLength", format!("{length_header} is missing"))
        })?;
        for name in request.headers.keys().map(|name| name.as_str()).filter(|name| is_checksum(name)) {
            claims.extend(request.header(name)?.map(|value| (name.to_owned(), value.to_owned())));
        }
        if request.header(CONTENT_MD5)?.is_some_and(|md5| !STANDARD.decode(md5).is_ok_and(|md5| md5.len() == 16)) {
            return Err(S3Error::bad_request("InvalidDigest", "Content-MD5 must be 16 bytes in Base64"));
        }
        let names = claims.iter().map(|(name, _)| name).chain(&trailer);
        let algorithms = names.map(|name| algorithm(name)).collect::<S3Result<Vec<_>>>()?;
        let decoder = PayloadDecoder {
            chunks,
            length,
            is_unsized: false,
            decoded_bytes: 0,
            trailer,
            claims,
            hashers: Vec::new(),
            wanted: None,
        };
        Ok(algorithms.into_iter().fold(decoder, PayloadDecoder::computing))
    }

    /// For a body in the chunked transfer coding of HTTP, which marks its end.
    pub fn without_body_length(request: &S3Request, chain: &SignatureChain) -> S3Result<Self> {
        let decoder = Self::new(request, chain, Some(UNSIZED_BYTES_MAX))?;
        Ok(PayloadDecoder { is_unsized: decoder.chunks.is_none(), ..decoder })
    }

    /// Also computes the MD5, and a checksum that the request need not have.
    pub fn for_storing(self, wanted: Option<ChecksumAlgorithm>) -> Self {
        wanted.into_iter().chain([ChecksumAlgorithm::Md5]).fold(PayloadDecoder { wanted, ..self }, Self::computing)
    }

    /// Takes out the checksum in the headers of a completion, which is that of the object and not of the body.
    pub fn take_checksum(&mut self) -> S3Result<Option<ObjectChecksum>> {
        let mut taken = self.claims.extract_if(.., |(name, _)| algorithm_of_header(name).is_some());
        match (taken.next(), taken.next()) {
            (None, _) => Ok(None),
            (Some((name, value)), None) => Ok(Some(ObjectChecksum { algorithm: algorithm(&name)?, value })),
            _ => Err(S3Error::bad_request("InvalidRequest", "an object can have only one checksum")),
        }
    }

    pub fn stated_length(&self) -> Option<u64> {
        (!self.is_unsized).then_some(self.length)
    }

    /// The length of the content, or its limit if the request states none.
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
        if self.stated_length().is_some_and(|length| length != self.decoded_bytes) {
            return Err(self.wrong_length());
        }
        if trailer.as_ref().map(|(name, _)| name) != self.trailer.as_ref() {
            return Err(S3Error::bad_request("MalformedTrailerError", "the trailer is not that of x-amz-trailer"));
        }
        self.claims.extend(trailer);
        let digests: Vec<_> =
            self.hashers.into_iter().map(|(algorithm, hasher)| (algorithm, hasher.finish())).collect();
        let digest_for = |algorithm| digests.iter().find(|(it, _)| *it == algorithm).map(|(_, it)| it);
        for (name, claimed) in &self.claims {
            let is_hex = name == CONTENT_SHA256;
            let computed =
                digest_for(algorithm(name)?).map(|digest| if is_hex { hex(digest) } else { STANDARD.encode(digest) });
            if computed.as_ref() != Some(claimed) {
                let message = format!("{name} is {claimed}, and the content has {}", computed.unwrap_or_default());
                return Err(S3Error::bad_request(
                    if is_hex { "XAmzContentSHA256Mismatch" } else { "BadDigest" },
                    message,
                ));
            }
        }
        let claimed = self.claims.iter().filter_map(|(name, _)| algorithm_of_header(name)?.ok());
        let checksum = |algorithm| Some(ObjectChecksum::new(algorithm, digest_for(algorithm)?));
        let checksums = self.wanted.into_iter().chain(claimed).filter_map(checksum).collect();
        Ok(VerifiedPayload {
            md5: digest_for(ChecksumAlgorithm::Md5).map(|md5| hex(md5)).unwrap_or_default(),
            checksums,
        })
    }

    fn computing(mut self, wanted: ChecksumAlgorithm) -> Self {
        if self.hashers.iter().all(|(algorithm, _)| *algorithm != wanted) {
            self.hashers.push((wanted, wanted.hasher()));
        }
        self
    }

    fn wrong_length(&self) -> S3Error {
        if self.is_unsized {
            let message = format!("a body without a length has at most {} bytes", self.length);
            return S3Error::bad_request("EntityTooLarge", message);
        }
        S3Error::bad_request("IncompleteBody", format!("the content does not have its {} bytes", self.length))
    }
}

fn is_checksum(header: &str) -> bool {
    header == CONTENT_MD5 || algorithm_of_header(header).is_some()
}

fn algorithm(header: &str) -> S3Result<ChecksumAlgorithm> {
    match header {
        CONTENT_MD5 => Ok(ChecksumAlgorithm::Md5),
        CONTENT_SHA256 => Ok(ChecksumAlgorithm::Sha256),
        _ => algorithm_of_header(header).ok_or_else(|| S3Error::unsupported(format!("the trailer {header}")))?,
    }
}
