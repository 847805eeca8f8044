//! Verifies AWS Signature Version 4: in a header, in a presigned URL, and on the chunks of a body.
//!
//! Signatures are compared in constant time. Any region passes.

use crate::access_keys::AccessKeys;
use crate::error::{S3Error, S3Result};
use crate::request::{PATH_ENCODED, QUERY_ENCODED, S3Request};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::{constant_time, hmac};
use chrono::NaiveDateTime;
use percent_encoding::utf8_percent_encode;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";

/// The hash of a body that the signature does not cover.
pub const UNSIGNED_PAYLOAD: &str = "UNSIGNED-PAYLOAD";

/// Maximum difference between the clocks of a client and the gateway.
const SKEW_SECONDS_MAX: i64 = 15 * 60;

/// Maximum lifetime of a presigned URL.
const EXPIRY_SECONDS_MAX: u64 = 7 * 24 * 3600;

/// The sender of a request with a valid signature.
#[derive(Debug)]
pub struct VerifiedSender {
    pub is_read_only: bool,
    pub chain: SignatureChain,
}

/// The signatures of one request. That of a chunk covers the one before it.
#[derive(Clone, Debug)]
pub struct SignatureChain {
    key: hmac::Key,
    /// The lines with the time and the scope.
    context: String,
    previous: String,
}

/// What a request says about its signature.
struct SignatureClaim<'a> {
    credential: &'a str,
    signed_headers: &'a str,
    signature: &'a str,
    time: &'a str,
    payload_hash: &'a str,
    /// Only a presigned URL has it.
    expiry_seconds: Option<u64>,
}

/// Checks the signature of a request at a time in seconds since 1970.
pub fn authenticate(request: &S3Request, keys: &AccessKeys, now: i64) -> S3Result<VerifiedSender> {
    let claim = SignatureClaim::of(request)?;
    let (id, scope) = claim.credential.split_once('/').unwrap_or_default();
    let is_scope = matches!(scope.split('/').collect::<Vec<_>>()[..], [date, _, "s3", "aws4_request"]
        if claim.time.get(..8) == Some(date));
    if !is_scope {
        return Err(malformed("the credential must be ID/DATE/REGION/s3/aws4_request, with the date of the request"));
    }
    claim.check_time(now)?;
    // A repeated name would multiply a long value.
    let signed: Vec<&str> = claim.signed_headers.split(';').collect();
    if !signed.is_sorted_by(|one, next| one < next) || claim.signed_headers.contains(|c: char| c.is_ascii_uppercase()) {
        return Err(malformed("the signed headers must be sorted, distinct and in lower case"));
    }
    let is_signed = |name: &str| signed.binary_search(&name).is_ok();
    let guarded = request.headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-"));
    if let Some(name) = guarded.chain(["host"]).find(|name| !is_signed(name)) {
        return Err(S3Error::forbidden("AccessDenied", format!("the header {name} is not signed")));
    }
    let unknown = || S3Error::forbidden("InvalidAccessKeyId", "the gateway has no key with this id");
    let key = keys.get(id).ok_or_else(unknown)?;
    let mut chain = SignatureChain::new(&key.secret, claim.time, scope);
    // Some clients sign the path as they send it, with fewer or more escapes. Both forms name the same key.
    let encoded = utf8_percent_encode(&request.path, PATH_ENCODED).to_string();
    let is_valid = [&encoded, &request.raw_path].into_iter().any(|path| {
        let canonical = canonical_request(request, path, claim.signed_headers, claim.payload_hash);
        is_equal(&chain.sign_request(&canonical), claim.signature)
    });
    if !is_valid {
        return Err(mismatch(
            "the signature is wrong: check the secret, and that no proxy changes the host or the path",
        ));
    }
    Ok(VerifiedSender { is_read_only: key.is_read_only, chain })
}

impl<'a> SignatureClaim<'a> {
    fn of(request: &'a S3Request) -> S3Result<Self> {
        let hash = request.header("x-amz-content-sha256")?;
        match (request.header("authorization")?, request.parameter("X-Amz-Algorithm")) {
            (Some(_), Some(_)) => Err(S3Error::invalid("a request cannot have a signature in both header and URL")),
            (Some(header), None) => {
                let fields = header.strip_prefix(ALGORITHM).ok_or_else(other_algorithm)?;
                let field = |name: &str| {
                    let value = fields.split(',').find_map(|field| field.trim().strip_prefix(name)?.strip_prefix('='));
                    value.ok_or_else(|| malformed(format!("the header Authorization lacks {name}")))
                };
                Ok(SignatureClaim {
                    credential: field("Credential")?,
                    signed_headers: field("SignedHeaders")?,
                    signature: field("Signature")?,
                    time: request.header("x-amz-date")?.ok_or_else(|| malformed("the header x-amz-date is missing"))?,
                    payload_hash: hash.ok_or_else(|| malformed("the header x-amz-content-sha256 is missing"))?,
                    expiry_seconds: None,
                })
            }
            (None, Some(ALGORITHM)) => {
                let field = |name| request.parameter(name).ok_or_else(|| malformed(format!("the URL lacks {name}")));
                let expiry = request.number("X-Amz-Expires")?.filter(|&seconds| seconds <= EXPIRY_SECONDS_MAX);
                let too_long = || malformed(format!("X-Amz-Expires must be at most {EXPIRY_SECONDS_MAX} seconds"));
                Ok(SignatureClaim {
                    credential: field("X-Amz-Credential")?,
                    signed_headers: field("X-Amz-SignedHeaders")?,
                    signature: field("X-Amz-Signature")?,
                    time: field("X-Amz-Date")?,
                    payload_hash: request.parameter("X-Amz-Content-Sha256").or(hash).unwrap_or(UNSIGNED_PAYLOAD),
                    expiry_seconds: Some(expiry.ok_or_else(too_long)?),
                })
            }
            (None, None) if request.parameter("AWSAccessKeyId").is_none() => {
                Err(S3Error::forbidden("AccessDenied", "the request has no signature"))
            }
            (None, _) => Err(other_algorithm()),
        }
    }

    fn check_time(&self, now: i64) -> S3Result<()> {
        let signed = NaiveDateTime::parse_from_str(self.time, "%Y%m%dT%H%M%SZ");
        let age = now - signed.map_err(|_| malformed("the time must be like 20260131T235959Z"))?.and_utc().timestamp();
        match self.expiry_seconds {
            Some(seconds) if age > seconds as i64 => Err(S3Error::forbidden("AccessDenied", "the URL has expired")),
            expiry if age < -SKEW_SECONDS_MAX || (expiry.is_none() && age > SKEW_SECONDS_MAX) => {
                let message = format!("the time of the request differs from the gateway's by {} seconds", age.abs());
                Err(S3Error::forbidden("RequestTimeTooSkewed", message))
            }
            _ => Ok(()),
        }
    }
}

impl SignatureChain {
    pub fn new(secret: &str, time: &str, scope: &str) -> Self {
        let key = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let derive = |before, part: &str| key(hmac::sign(&before, part.as_bytes()).as_ref());
        let key = scope.split('/').fold(key(format!("AWS4{secret}").as_bytes()), derive);
        SignatureChain { key, context: format!("{time}\n{scope}"), previous: String::new() }
    }

    pub fn sign_request(&mut self, canonical: &[u8]) -> String {
        self.sign(&format!("{ALGORITHM}\n{}\n{}", self.context, sha256_hex(canonical)))
    }

    /// Signs the next chunk, whose bytes have this SHA-256.
    pub fn sign_chunk(&mut self, hash: &[u8]) -> String {
        let SignatureChain { context, previous, .. } = self;
        let text = format!("{ALGORITHM}-PAYLOAD\n{context}\n{previous}\n{}\n{}", sha256_hex(&[]), hex(hash));
        self.sign(&text)
    }

    /// Signs the lines after the last chunk.
    pub fn sign_trailer(&mut self, lines: &str) -> String {
        self.sign(&format!(
            "{ALGORITHM}-TRAILER\n{}\n{}\n{}",
            self.context,
            self.previous,
            sha256_hex(lines.as_bytes())
        ))
    }

    fn sign(&mut self, text: &str) -> String {
        self.previous = hex(hmac::sign(&self.key, text.as_bytes()).as_ref());
        self.previous.clone()
    }
}

pub fn canonical_request(request: &S3Request, path: &str, signed_headers: &str, payload_hash: &str) -> Vec<u8> {
    let encode = |text: &str| utf8_percent_encode(text, QUERY_ENCODED).to_string();
    let signed = request.query.iter().filter(|(name, _)| *name != "X-Amz-Signature");
    let mut pairs: Vec<_> = signed.map(|(name, value)| (encode(name), encode(value))).collect();
    pairs.sort();
    let query: Vec<String> = pairs.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let mut text = format!("{}\n{path}\n{}\n", request.method, query.join("&")).into_bytes();
    for name in signed_headers.split(';') {
        text.extend_from_slice(name.as_bytes());
        text.push(b':');
        for (number, value) in request.headers.get_all(name).iter().enumerate() {
            text.extend((number > 0).then_some(b','));
            let words = value.as_bytes().split(u8::is_ascii_whitespace).filter(|word| !word.is_empty());
            text.extend(words.collect::<Vec<_>>().join(&b' '));
        }
        text.push(b'\n');
    }
    text.extend_from_slice(format!("\n{signed_headers}\n{payload_hash}").as_bytes());
    text
}

pub fn is_equal(computed: &str, claimed: &str) -> bool {
    constant_time::verify_slices_are_equal(computed.as_bytes(), claimed.as_bytes()).is_ok()
}

pub fn mismatch(message: &str) -> S3Error {
    S3Error::forbidden("SignatureDoesNotMatch", message)
}

pub fn sha256_hex(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

pub fn hex(bytes: &[u8]) -> String {
    let digit = |nibble: u8| char::from(b"0123456789abcdef"[usize::from(nibble)]);
    bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

fn malformed(message: impl Into<String>) -> S3Error {
    S3Error::bad_request("AuthorizationHeaderMalformed", message)
}

fn other_algorithm() -> S3Error {
    let message = format!(
        "only {ALGORITHM} is supported; in boto3, use Config(signature_version=\"s3v4\"); for aws 1.x, run \
         `aws configure set default.s3.signature_version s3v4`"
    );
    S3Error::bad_request("InvalidRequest", message)
}
