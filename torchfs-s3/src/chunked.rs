//! [`ChunkDecoder`]: removes the framing of an `aws-chunked` body, and verifies the signatures of its chunks and trailer.
//!
//! It returns bytes before their signature is verified. So nothing may be committed before [`ChunkDecoder::finish`].

use crate::error::{S3Error, S3Result};
use crate::signature::{SignatureChain, is_equal, mismatch};
use aws_lc_rs::digest::{Context, SHA256};

const LINE_BYTES_MAX: usize = 256;

/// A checksum, its signature, and the empty lines that clients put around them.
const TRAILER_LINES_MAX: usize = 8;

pub struct ChunkDecoder {
    /// `None` if the chunks are not signed.
    chain: Option<SignatureChain>,
    position: FramePosition,
    line: Vec<u8>,
    /// The claimed signature of the present chunk, and the hash of its bytes so far.
    signed: Option<(String, Context)>,
    trailer_lines: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FramePosition {
    Header,
    Data { left: u64 },
    AfterData,
    Trailer,
}

impl ChunkDecoder {
    pub fn new(chain: Option<SignatureChain>) -> Self {
        ChunkDecoder {
            chain,
            position: FramePosition::Header,
            line: Vec::new(),
            signed: None,
            trailer_lines: Vec::new(),
        }
    }

    /// Returns the content in the next bytes of the body.
    pub fn push(&mut self, mut raw: &[u8]) -> S3Result<Vec<u8>> {
        let mut content = Vec::with_capacity(raw.len());
        while let Some((&byte, rest)) = raw.split_first() {
            if let FramePosition::Data { left } = self.position {
                let data;
                (data, raw) = raw.split_at(left.min(raw.len() as u64) as usize);
                content.extend_from_slice(data);
                self.signed.iter_mut().for_each(|(_, hash)| hash.update(data));
                let left = left - data.len() as u64;
                self.position = if left > 0 { FramePosition::Data { left } } else { FramePosition::AfterData };
                continue;
            }
            raw = rest;
            match byte {
                b'\n' => self.end_line()?,
                _ if self.line.len() < LINE_BYTES_MAX => self.line.push(byte),
                _ => return Err(malformed("a line is too long")),
            }
        }
        Ok(content)
    }

    /// Checks that the body is complete, and returns the name and the value of its trailer.
    pub fn finish(mut self) -> S3Result<Option<(String, String)>> {
        if self.position != FramePosition::Trailer || !self.line.is_empty() {
            return Err(S3Error::bad_request("IncompleteBody", "the body ends before its last chunk or within a line"));
        }
        let lines = self.trailer_lines.iter().filter(|line| !line.is_empty());
        let fields: Option<Vec<_>> = lines.map(|line| line.split_once(':')).collect();
        let (name, value) = match (fields.as_deref(), &mut self.chain) {
            (Some([]), _) => return Ok(None),
            (Some(&[field]), None) => field,
            (Some(&[(name, value), ("x-amz-trailer-signature", claimed)]), Some(chain)) => {
                if !is_equal(&chain.sign_trailer(&format!("{name}:{}\n", value.trim())), claimed.trim()) {
                    return Err(mismatch("the signature of the trailer is wrong"));
                }
                (name, value)
            }
            _ => return Err(malformed("the trailer must be one checksum, with a signature if the chunks have one")),
        };
        Ok(Some((name.to_ascii_lowercase(), value.trim().to_owned())))
    }

    fn end_line(&mut self) -> S3Result<()> {
        let line = String::from_utf8(std::mem::take(&mut self.line)).map_err(|_| malformed("a line is no text"))?;
        let line = line.strip_suffix('\r').unwrap_or(&line);
        match self.position {
            FramePosition::Header => self.begin_chunk(line),
            FramePosition::AfterData if line.is_empty() => {
                self.position = FramePosition::Header;
                self.verify_chunk()
            }
            FramePosition::Trailer if self.trailer_lines.len() < TRAILER_LINES_MAX => {
                self.trailer_lines.push(line.to_owned());
                Ok(())
            }
            _ => Err(malformed("a chunk or the trailer is longer than it may be")),
        }
    }

    fn begin_chunk(&mut self, header: &str) -> S3Result<()> {
        let (size, extension) = header.split_once(';').unwrap_or((header, ""));
        let left = u64::from_str_radix(size, 16).map_err(|_| malformed("the size of a chunk is no number"))?;
        if self.chain.is_some() {
            let claimed =
                extension.strip_prefix("chunk-signature=").ok_or_else(|| malformed("a chunk is not signed"))?;
            self.signed = Some((claimed.to_owned(), Context::new(&SHA256)));
        }
        self.position = if left > 0 { FramePosition::Data { left } } else { FramePosition::Trailer };
        if left > 0 { Ok(()) } else { self.verify_chunk() }
    }

    fn verify_chunk(&mut self) -> S3Result<()> {
        let (Some(chain), Some((claimed, hash))) = (&mut self.chain, self.signed.take()) else { return Ok(()) };
        let is_valid = is_equal(&chain.sign_chunk(hash.finish().as_ref()), &claimed);
        if is_valid { Ok(()) } else { Err(mismatch("the signature of a chunk is wrong")) }
    }
}

fn malformed(cause: &str) -> S3Error {
    S3Error::bad_request("InvalidRequest", format!("the body is not aws-chunked: {cause}"))
}
