//! Decompresses all streams of a file, also with the zeros that programs such as bsdtar write behind them.

use super::format::{ArchiveFormat, other_data, refusal};
use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use std::io::{self, BufRead, Read};

/// The largest window that zstd(1) writes, with `--long=31`.
const ZSTD_WINDOW_LOG_MAX: u32 = 31;

/// The plain bytes of `input`.
///
/// # Errors
/// If a decoder cannot be made.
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
    Ok(Box::new(PaddedStreams { format, has_content: false, decoder: Some(begin(input)?), begin, end }))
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
            let bytes = decoder.read(room)?;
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
                next if self.format.may_begin_with(next) => self.decoder = Some((self.begin)(input)?),
                // The skippable frames of lz4 are those of zstd.
                next if !self.has_content => return Err(refusal(next)),
                _ => return Err(other_data("the compressed stream")),
            }
        }
        Ok(0)
    }
}
