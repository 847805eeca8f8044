//! Decompresses all streams of a file, also with the zeros that programs such as bsdtar write behind them.

use super::archive_file::cause_of;
use super::format::{ArchiveFormat, other_data, refusal};
use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use std::io::{self, BufRead, Read};
use torchfs_core::{Error, ErrorKind};

/// The largest window that zstd(1) writes, with `--long=31`.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;

/// The plain bytes of `input`.
pub fn decompressed<'a, R: BufRead + 'a>(format: ArchiveFormat, input: R) -> io::Result<Box<dyn Read + 'a>> {
    let zstd_frame = |input: R| {
        let mut decoder = zstd::Decoder::with_buffer(input)?.single_frame();
        decoder.window_log_max(ZSTD_WINDOW_LOG_MAX).map(|()| decoder)
    };
    match format {
        ArchiveFormat::Gzip => padded(format, input, |input| Ok(GzDecoder::new(input)), GzDecoder::into_inner),
        ArchiveFormat::Bzip2 => padded(format, input, |input| Ok(BzDecoder::new(input)), BzDecoder::into_inner),
        ArchiveFormat::Zstd => padded(format, input, zstd_frame, zstd::Decoder::finish),
        ArchiveFormat::Xz => padded(format, input, |input| Ok(XzReader::new(input, false)), XzReader::into_inner),
        _ => Ok(Box::new(input)),
    }
}

fn padded<'a, R: BufRead + 'a, D: Read + 'a>(
    format: ArchiveFormat,
    input: R,
    begin: fn(R) -> io::Result<D>,
    end: fn(D) -> R,
) -> io::Result<Box<dyn Read + 'a>> {
    Ok(Box::new(PaddedStreams {
        format,
        has_content: false,
        decoder: Some(begin(input).map_err(unless_damage)?),
        begin,
        end,
    }))
}

/// Gives a cause to the errors that an intact stream can have. Callers take those without one for damage.
fn unless_damage(error: io::Error) -> io::Error {
    // The crate zstd has only the texts of its errors.
    let text = error.to_string();
    let (kind, message) = match error.kind() {
        _ if cause_of(&error).is_some() => return error,
        kind if kind == io::ErrorKind::OutOfMemory || text.starts_with("Allocation error") => {
            (ErrorKind::TooLarge, "its window does not fit in memory; raise the limit of this process".to_owned())
        }
        _ if text.starts_with("Frame requires too much memory") => {
            (ErrorKind::Unsupported, "its header asks for a window above 2 GiB, which is not supported".to_owned())
        }
        _ if text.starts_with("Dictionary mismatch") => {
            (ErrorKind::Unsupported, "was compressed with a dictionary; decompress it with `zstd -D`".to_owned())
        }
        io::ErrorKind::Unsupported => (ErrorKind::Unsupported, format!("needs another program: {text}")),
        _ => return error,
    };
    io::Error::other(Error::new(kind, message))
}

/// Gives each stream a decoder of its own.
struct PaddedStreams<R, D> {
    format: ArchiveFormat,
    has_content: bool,
    decoder: Option<D>,
    begin: fn(R) -> io::Result<D>,
    end: fn(D) -> R,
}

impl<R: BufRead, D: Read> Read for PaddedStreams<R, D> {
    fn read(&mut self, room: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let bytes = decoder.read(room).map_err(unless_damage)?;
            self.has_content |= bytes > 0;
            if bytes > 0 || room.is_empty() {
                return Ok(bytes);
            }
            let Some(mut input) = self.decoder.take().map(self.end) else { break };
            while input.fill_buf()?.first() == Some(&0) {
                input.consume(1);
            }
            match input.fill_buf()? {
                [] => {}
                next if self.format.may_begin_with(next) => {
                    self.decoder = Some((self.begin)(input).map_err(unless_damage)?)
                }
                // The skippable frames of lz4 are those of zstd.
                next if !self.has_content => return Err(refusal(next)),
                _ => return Err(other_data("the compressed stream")),
            }
        }
        Ok(0)
    }
}
